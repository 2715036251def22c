//! Changes of a keyspace while clients use it.

use crate::support::{TIMEOUT, World, key, put, text, writes};
use fulcrum_client::{Client, KeyspaceSpec};
use fulcrum_types::{Level, Mode, NodeId, OutcomeRequest, RequestError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

const STEPS: [Mode; 4] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Raft];

fn to_mode(mode: Mode) -> KeyspaceSpec {
    KeyspaceSpec {
        mode: Some(mode.to_string()),
        ..KeyspaceSpec::default()
    }
}

async fn until_changed(client: &Client, name: &str) {
    let began = Instant::now();
    while let Some(target) = client.admin().show_keyspace(name).await.unwrap().becoming {
        assert!(began.elapsed() < 3 * TIMEOUT, "{name} is still changing to {target:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn alter(client: &Client, name: &str, spec: KeyspaceSpec) {
    client.admin().alter_keyspace(name, spec).await.unwrap();
    until_changed(client, name).await;
}

/// Writes new keys to `cache` and records the acknowledged ones.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Ledger>,
}

#[derive(Default)]
struct Ledger {
    /// Each acknowledged key, with the replication mode that its receipt reported.
    acknowledged: Vec<(String, Mode)>,
    errors: Vec<String>,
    longest: Duration,
}

impl Writer {
    fn start(client: &Client) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, cache) = (stop.clone(), client.keyspace("cache"));
        let task = tokio::spawn(async move {
            let mut ledger = Ledger::default();
            for number in (0..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let (key, began) = (format!("key/{number}"), Instant::now());
                match cache.put(key.clone(), "1").await {
                    Ok(written) => ledger.acknowledged.push((key, written.receipt.mode)),
                    Err(error) => ledger.errors.push(error.to_string()),
                }
                ledger.longest = ledger.longest.max(began.elapsed());
                sleep(Duration::from_millis(5)).await;
            }
            ledger
        });
        Self { stop, task }
    }

    async fn finish(self) -> Ledger {
        self.stop.store(true, Ordering::Relaxed);
        let ledger = self.task.await.unwrap();
        println!(
            "{} writes, the longest took {:?}",
            ledger.acknowledged.len(),
            ledger.longest
        );
        ledger
    }
}

impl Ledger {
    /// The acknowledged keys that the keyspace lacks.
    async fn lost(&self, client: &Client) -> Vec<(String, Mode)> {
        let mut lost = Vec::new();
        for (key, mode) in &self.acknowledged {
            let read = client.keyspace("cache").get(key.clone()).await.unwrap();
            assert_eq!(read.receipt.achieved, Level::Linearizable);
            lost.extend(read.value.is_none().then(|| (key.clone(), *mode)));
        }
        lost
    }
}

#[tokio::test]
async fn no_write_fails_while_a_keyspace_goes_through_all_modes() {
    let mut world = World::new().await;
    world.in_sync().await;
    let writer = Writer::start(&world.client);
    for mode in [Mode::Sync, Mode::Async].into_iter().chain(STEPS) {
        alter(&world.client, "cache", to_mode(mode)).await;
        let written = world.client.keyspace("cache").put("probe", "1").await.unwrap();
        assert_eq!(written.receipt.mode, mode);
    }
    let ledger = writer.finish().await;
    assert!(ledger.errors.is_empty(), "{:?}", ledger.errors);

    // Stop the metadata store and crash a primary. Without the store, the group can fail over only if it has really
    // changed to `raft`.
    let groups = world.client.admin().status(Some("cache")).await.unwrap().groups;
    world.cluster.stop_metadata();
    assert!(world.cluster.crash_node(groups[0].primary.unwrap()).await);
    assert_eq!(ledger.lost(&world.client).await, []);
}

#[tokio::test]
async fn no_read_at_the_default_level_fails_during_changes_to_async() {
    let world = World::new().await;
    let is_over = std::cell::Cell::new(false);
    let reader = async |_| {
        while !is_over.get() {
            world.client.keyspace("cache").get("key").await.unwrap();
        }
    };
    let changes = async {
        for mode in [Mode::Sync, Mode::Async].repeat(3) {
            alter(&world.client, "cache", to_mode(mode)).await;
        }
        is_over.set(true);
    };
    tokio::join!(futures::future::join_all((0..16).map(&reader)), changes);
}

#[tokio::test]
async fn a_crash_during_each_change_loses_only_certified_async_writes() {
    let mut world = World::new().await;
    let admin = world.client.admin();
    let writer = Writer::start(&world.client);
    for (step, mode) in (0..).zip(STEPS) {
        world.in_sync().await;
        let id = admin.alter_keyspace("cache", to_mode(mode)).await.unwrap().id;
        let requested = async {
            while world.map().await.keyspaces()[&id]
                .alteration
                .mode_change
                .is_none_or(|change| change.to != mode)
            {
                sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, requested).await.unwrap();
        let victim = NodeId(1 + step % 3);
        assert!(world.cluster.crash_node(victim).await);
        world.cluster.restart_node(victim).await.unwrap();
        until_changed(&world.client, "cache").await;
    }
    let ledger = writer.finish().await;
    assert!(ledger.acknowledged.iter().any(|(_, mode)| !mode.may_lose_writes()));
    let report = admin.failover_report(None, true).await.unwrap();
    let entries = report.certificates.iter().flat_map(|certificate| &certificate.entries);
    let certified: Vec<_> = entries.flat_map(|entry| &entry.writes).collect();
    for (key, mode) in ledger.lost(&world.client).await {
        assert!(
            mode == Mode::Async && certified.iter().any(|write| write.key == key),
            "{key} was lost in {mode}"
        );
    }
}

#[tokio::test]
async fn transactions_finish_and_keep_their_outcomes_after_a_change_to_async() {
    let world = World::new().await;
    let both = |name: &str| writes(vec![put("accounts", name, "1"), put("stock", name, "1")]);
    let first = both("first");
    world.transactions.commit(first.clone()).await.unwrap();
    let outcome = world.transactions.settle(&first).await.unwrap().outcome;
    let until_rejected = async {
        let mut committed = 0;
        loop {
            match world.transactions.commit(both(&committed.to_string())).await {
                Ok(_) => committed += 1,
                Err(RequestError::NoTransactions { .. }) => return committed,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let (committed, ()) = tokio::join!(until_rejected, alter(&world.client, "accounts", to_mode(Mode::Async)));
    world.settled().await;
    assert_eq!(world.transactions.settle(&first).await.unwrap().outcome, outcome);
    let by_id = OutcomeRequest {
        id: first.id,
        first_written: None,
        settle: false,
    };
    assert_eq!(world.transactions.outcome(by_id).await.unwrap().outcome, outcome);

    alter(&world.client, "accounts", to_mode(Mode::Sync)).await;
    for number in 0..=committed {
        let keys = ["accounts", "stock"].map(|keyspace| key(keyspace, &number.to_string()));
        for seen in world.transactions.consistent(&keys).await {
            assert_eq!(text(&seen).is_some(), number < committed, "transaction {number}");
        }
    }
}

#[tokio::test]
async fn a_lower_min_in_sync_lets_a_group_accept_writes_again() {
    let mut world = World::new().await;
    let min = |min| KeyspaceSpec {
        min_in_sync: Some(min),
        ..KeyspaceSpec::default()
    };
    alter(&world.client, "stock", min(3)).await;
    assert!(world.cluster.crash_node(NodeId(1)).await);
    let stock = world.client.keyspace("stock");
    let refused = tokio::time::timeout(Duration::from_secs(4), stock.put("a", "1").send()).await;
    assert!(!matches!(refused, Ok(Ok(_))), "{refused:?}");
    alter(&world.client, "stock", min(2)).await;
    assert_eq!(
        stock.put("a", "2").await.unwrap().receipt.acknowledged_by,
        [NodeId(2), NodeId(3)]
    );
}

#[tokio::test]
async fn the_replication_factor_grows_and_shrinks() {
    let world = World::new().await;
    let admin = world.client.admin();
    let replicas = |replicas| KeyspaceSpec {
        replication_factor: Some(replicas),
        ..KeyspaceSpec::default()
    };
    let resize = async |mode: Mode| {
        let name = mode.name();
        let spec = KeyspaceSpec {
            groups: Some(1),
            replication_factor: Some(1),
            ..to_mode(mode)
        };
        admin.create_keyspace(name, spec).await.unwrap();
        let keyspace = world.client.keyspace(name);
        keyspace.put("old", "1").await.unwrap();
        let error = admin.alter_keyspace(name, replicas(5)).await.unwrap_err();
        assert!(error.to_string().contains("only 3 are registered"), "{error}");
        alter(&world.client, name, replicas(3)).await;
        assert!(keyspace.put("new", "1").await.unwrap().receipt.acknowledged_by.len() >= 2);
        alter(&world.client, name, replicas(1)).await;
        let began = Instant::now();
        while admin.status(Some(name)).await.unwrap().groups[0].replicas.len() > 1 {
            assert!(began.elapsed() < 3 * TIMEOUT, "{name} keeps its replicas");
            sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(keyspace.put("new", "2").await.unwrap().receipt.acknowledged_by.len(), 1);
        assert!(keyspace.get("old").await.unwrap().value.is_some());
    };
    tokio::join!(resize(Mode::Sync), resize(Mode::Raft));
}
