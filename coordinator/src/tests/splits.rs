//! Tests of requests that meet a split.

use super::*;
use fulcrum_routing::has_moved;
use fulcrum_types::Epoch;

/// Fake groups that serve only their keys in `newest`. The first call installs that map at the coordinator.
struct SplitGroups {
    newest: Arc<ClusterMap>,
    table: Arc<RoutingTable>,
    /// If set, an earlier request has committed every transaction with these parts.
    committed: Option<Vec<CommittedPart>>,
}

#[async_trait]
impl GroupClient for SplitGroups {
    async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
        self.table.set_map(self.newest.clone());
        if has_moved(&self.newest, to, &operation) {
            let map_version = self.newest.version();
            return Err(RequestError::WrongGroup { map_version });
        }
        let Operation::Transaction(step) = operation else { panic!("not a transaction operation: {operation:?}") };
        let answer = match (&step, self.committed.clone()) {
            (TransactionOperation::Prepare(prepare), Some(parts)) => {
                let fingerprint = prepare.fingerprint;
                TransactionAnswer::Vote(Vote::Decided(Decision::Committed { fingerprint, parts }))
            }
            _ => answer(to, &step),
        };
        Ok(Answered { answer: Answer::Transaction(answer), receipt: receipt(to.group, 1) })
    }
}

fn start(known: ClusterMap, newest: ClusterMap, committed: Option<Vec<CommittedPart>>) -> Coordinator {
    let table = Arc::new(RoutingTable::new(Arc::new(known)));
    let groups = Arc::new(SplitGroups { newest: Arc::new(newest), table: table.clone(), committed });
    let metrics = Metrics::new(&Registry::new());
    Coordinator::start(groups, table, Arc::new(SystemClock), TRANSACTIONS_MAX, metrics)
}

/// An earlier version of [`map`], in which the keyspace has fewer groups.
fn earlier_map(groups: u32) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::of_number(1));
    map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
    let options = KeyspaceOptions { groups, ..KeyspaceOptions::of(Mode::Sync, 1) };
    map.add_keyspace("orders", options).unwrap();
    map.with_version(MapVersion(2))
}

fn late() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

fn planned_versions() -> Vec<Version> {
    let orders = map().keyspace_by_name("orders").unwrap().clone();
    NAMES.map(|name| version(orders.group_of(name.as_bytes()))).to_vec()
}

async fn versions(coordinator: &Coordinator) -> Vec<Version> {
    match coordinator.commit(write_of(&NAMES), ANYONE, late(), None).await.unwrap().outcome {
        CommitOutcome::Committed { versions, .. } => versions,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_one_group_commit_is_planned_again_and_can_then_span_groups() {
    assert_eq!(versions(&start(earlier_map(1), map(), None)).await, planned_versions());
}

#[tokio::test]
async fn a_read_follows_its_keys() {
    let read = TransactionRead {
        id: attempt(1),
        keys: NAMES.map(|name| named(key(name))).to_vec(),
        consistent: true,
        ..TransactionRead::default()
    };
    let values = start(earlier_map(1), map(), None).read(read, ANYONE, late(), None).await.unwrap();
    assert_eq!(values.observed.len(), NAMES.len());
    assert!(values.receipts.len() > 1);
}

/// Splits the group of `key`. The child gets the key's slot and up to `others` further slots.
fn split(mut map: ClusterMap, key: &str, others: usize) -> ClusterMap {
    let orders = map.keyspace_by_name("orders").unwrap().clone();
    let parent = orders.group_of(key.as_bytes());
    let slots = orders.slots.set_of(parent).iter().take(others).chain([orders.slot_of(key.as_bytes())]);
    let child = map.plan_split(parent, slots.collect()).unwrap();
    assert!(map.decide_split(parent, child, Epoch(2)));
    map
}

fn all_parts(map: &ClusterMap) -> Vec<CommittedPart> {
    map.transactional_groups().map(|at| CommittedPart::new(at, version(at.group))).collect()
}

#[tokio::test]
async fn a_repeated_commit_reports_the_versions_of_the_groups_that_wrote_its_keys() {
    let once = split(map(), NAMES[0], 20);
    let twice = split(once.clone(), NAMES[0], 0);
    for committed_with in [map(), once, twice.clone()] {
        let orders = committed_with.keyspace_by_name("orders").unwrap();
        let coordinator = start(twice.clone(), twice.clone(), Some(all_parts(&committed_with)));
        assert_eq!(versions(&coordinator).await, NAMES.map(|name| version(orders.group_of(name.as_bytes()))));
    }
}

#[tokio::test]
async fn a_repeated_commit_reports_no_versions_if_the_map_lacks_a_participant() {
    let parts = all_parts(&split(map(), NAMES[0], 0));
    assert_eq!(versions(&start(map(), map(), Some(parts))).await, []);
}
