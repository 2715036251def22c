//! A consistent read of keys that change before each of its validations.

use super::*;
use fulcrum_api::task;
use fulcrum_client::Keyspace;
use std::sync::atomic::AtomicBool;

/// A test double for `GroupClient` that writes the keys before each validation, unless the read has locked them. It
/// loses the release of the locks, like a coordinator that crashes.
struct WritesBeforeValidations {
    groups: Arc<dyn GroupClient>,
    accounts: Keyspace,
    keys: [String; 2],
    has_locked: AtomicBool,
    /// The writes that wait for a lock.
    writes: tokio::sync::Mutex<Vec<JoinHandle<()>>>,
}

#[async_trait]
impl GroupClient for WritesBeforeValidations {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        match &operation {
            Operation::Transaction(TransactionOperation::Resolve(_)) => return Err(RequestError::Overloaded),
            Operation::Transaction(TransactionOperation::Prepare(_)) => self.has_locked.store(true, Ordering::SeqCst),
            Operation::Transaction(TransactionOperation::Validate { ranges, .. }) => {
                let (accounts, key) = (self.accounts.clone(), self.keys[ranges.len()].clone());
                let mut write = task::spawn(async move { drop(accounts.put(key, "new").await.unwrap()) });
                let patience =
                    if self.has_locked.load(Ordering::SeqCst) { Duration::from_millis(200) } else { TIMEOUT };
                if tokio::time::timeout(patience, &mut write).await.is_err() {
                    self.writes.lock().await.push(write);
                }
            }
            _ => {}
        }
        self.groups.ask(to, operation, deadline).await
    }
}

#[fulcrum_sim_hosts::test]
async fn a_starving_read_locks_its_keys_and_ranges_and_the_groups_release_them() {
    let world = World::new().await;
    let (map, cluster_view) = (world.map().await, ClusterView::of(&world).await);
    let row = key("accounts", "{range}/row");
    let mut names = (0..).map(|number| format!("hot/{number}"));
    let hot = names.find(|name| world.group_of(&map, &key("accounts", name)) != world.group_of(&map, &row)).unwrap();
    let groups = Arc::new(WritesBeforeValidations {
        groups: cluster_view.groups(),
        accounts: world.client.keyspace("accounts"),
        keys: [hot.clone(), "{range}/row".into()],
        has_locked: AtomicBool::new(false),
        writes: tokio::sync::Mutex::default(),
    });
    let range = RangeRead { prefix: "{range}/".into(), ..RangeRead::default() };
    let read = TransactionRead {
        id: attempt(),
        keys: vec![key("accounts", &hot)],
        ranges: vec![InKeyspace { keyspace: "accounts".into(), what: range }],
        consistent: true,
        ..TransactionRead::default()
    };
    let coordinator = cluster_view.coordinator(groups.clone());
    let values = coordinator.read(read, &Caller::anyone(), Instant::now() + TIMEOUT, None).await.unwrap();
    assert_eq!((values.observed.len(), values.ranges.len()), (1, 1));
    let blocked = std::mem::take(&mut *groups.writes.lock().await);
    assert!(blocked.len() >= 2, "the locks have delayed a write in each group");
    for write in blocked {
        write.await.unwrap();
    }
    world.settled().await;
}
