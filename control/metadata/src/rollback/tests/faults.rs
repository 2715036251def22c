//! Tests with repairs that crash between two writes, nodes that are down during a repair, and processes that trust the
//! restored store.

use super::*;
use crate::rollback::guard::keeper::{Keeper, write_canary};
use crate::{LeaseId, TxnOutcome, WatchStream};
use async_trait::async_trait;
use std::sync::Mutex;

/// A fault-injecting store that applies only a limited number of transactions. A test can also replace the underlying
/// store to simulate a restore.
struct Faulty {
    store: Mutex<EmbeddedMetadata>,
    writes: Mutex<usize>,
    /// All transactions, including the refused ones.
    sent: Mutex<Vec<(Vec<Compare>, Vec<Op>)>>,
}

impl Faulty {
    fn new(store: &EmbeddedMetadata, writes: usize) -> Arc<Self> {
        Arc::new(Self { store: Mutex::new(store.clone()), writes: Mutex::new(writes), sent: Mutex::default() })
    }

    fn store(&self) -> EmbeddedMetadata {
        self.store.lock().unwrap().clone()
    }

    fn replace(&self, store: EmbeddedMetadata) {
        *self.store.lock().unwrap() = store;
    }

    fn writes(&self) -> usize {
        *self.writes.lock().unwrap()
    }

    fn allow(&self, writes: usize) {
        *self.writes.lock().unwrap() = writes;
    }
}

fn no_write() -> MetadataError {
    MetadataError::Unavailable("no write is left".to_owned())
}

#[async_trait]
impl Metadata for Faulty {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        self.store().get(key).await
    }
    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        self.store().list(prefix).await
    }
    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        self.sent.lock().unwrap().push((compare.clone(), ops.clone()));
        let left = self.writes().checked_sub(1).ok_or_else(no_write)?;
        self.allow(left);
        self.store().txn(compare, ops).await
    }
    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        self.store().watch(prefix, from).await
    }
    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.store().grant_lease(ttl).await
    }
    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.store().keep_alive(lease).await
    }
    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        match self.writes() {
            0 => Err(no_write()),
            _ => self.store().revoke_lease(lease).await,
        }
    }
}

async fn open_router(metadata: Arc<dyn Metadata>) -> ClusterStore {
    let guarded = GuardedMetadata::new(metadata, &cluster());
    ClusterStore::open(Arc::new(guarded), cluster()).await.unwrap()
}

fn info(port: u64) -> NodeInfo {
    NodeInfo::new(format!("127.0.0.1:{port}"))
}

const TTL: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_late_write_of_a_canary_is_not_taken_for_a_rollback() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = tempfile::tempdir().unwrap();
    let metadata = open(directory.path());
    let store = Faulty::new(&metadata, usize::MAX);
    let node = GuardedMetadata::of_node(store.clone(), &cluster(), NODE, data_dir.path());
    ClusterStore::open(Arc::new(node.clone()), cluster()).await.unwrap();
    let root = Keys::of(&cluster()).root;
    node.list(&root).await.unwrap();

    store.allow(0);
    write_canary(&node.shared).await.unwrap_err();
    let (compare, ops) = store.sent.lock().unwrap().pop().unwrap();
    store.allow(usize::MAX);
    write_canary(&node.shared).await.unwrap();
    write_canary(&node.shared).await.unwrap();

    metadata.txn(compare, ops).await.unwrap();
    node.list(&root).await.unwrap();
    assert_eq!(node.rollback(), None);
    assert_eq!(node.shared.memory.lock().canary, 2);
}

#[tokio::test]
async fn a_change_has_higher_canaryed_although_a_watch_ends_before_the_increment() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = tempfile::tempdir().unwrap();
    let node = GuardedMetadata::of_node(Arc::new(open(directory.path())), &cluster(), NODE, data_dir.path());
    ClusterStore::open(Arc::new(node.clone()), cluster()).await.unwrap();
    node.list(&Keys::of(&cluster()).root).await.unwrap();
    node.shared.canary_due.notify_one();

    let of_first_watch = Keeper::start(&node.shared);
    tokio::task::yield_now().await;
    drop(of_first_watch);

    let _of_second_watch = Keeper::start(&node.shared);
    fulcrum_test_support::eventually!("the node increments its canary", node.shared.memory.lock().canary > 0);
}

/// Returns a node without a watch that has seen a change. Its store was then restored with an advanced revision.
async fn node_before_detection(data_dir: &Path) -> (GuardedMetadata, EmbeddedMetadata, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let store = Faulty::new(&open(directory.path()), usize::MAX);
    let node = GuardedMetadata::of_node(store.clone(), &cluster(), NODE, data_dir);
    let typed = ClusterStore::open(Arc::new(node.clone()), cluster()).await.unwrap();
    let snapshot = snapshot(directory.path());
    typed.register_node(NODE, info(1), TTL).await.unwrap();
    node.list(&node.shared.keys.root).await.unwrap();

    let restored = open(snapshot.path());
    for _ in 0..10 {
        restored.txn(Vec::new(), vec![Op::put("/other", "1")]).await.unwrap();
    }
    store.replace(restored.clone());
    (node, restored, snapshot)
}

#[tokio::test]
async fn a_restored_store_with_an_advanced_revision_applies_no_write() {
    let data_dir = tempfile::tempdir().unwrap();
    let (node, restored, _directory) = node_before_detection(data_dir.path()).await;
    let key = node.shared.keys.tokens();

    let outcome = node.txn(Vec::new(), vec![Op::put(&key, "[]")]).await;
    assert!(matches!(outcome, Err(MetadataError::RolledBack(_))), "{outcome:?}");
    assert_eq!(restored.get(&key).await, Ok(None));
    assert!(restored.get(&node.shared.keys.mark()).await.unwrap().is_some());
}

#[tokio::test]
async fn a_restored_store_gets_no_canary() {
    let data_dir = tempfile::tempdir().unwrap();
    let (node, restored, _directory) = node_before_detection(data_dir.path()).await;

    let outcome = write_canary(&node.shared).await;
    assert!(matches!(outcome, Err(MetadataError::RolledBack(_))), "{outcome:?}");
    assert_eq!(restored.get(&node.shared.keys.canary(NODE)).await, Ok(None));
}

/// Writes to a restored store that has lost only a leased key, which no fence names.
async fn write_after_loss_of_leased_key() -> Result<TxnOutcome, MetadataError> {
    let directory = tempfile::tempdir().unwrap();
    let store = Faulty::new(&open(directory.path()), usize::MAX);
    let router = open_router(store.clone()).await;
    let snapshot = snapshot(directory.path());
    router.register_process("router a:1", TTL).await.unwrap();
    router.placement_view().await.unwrap();

    store.replace(open(snapshot.path()));
    router.untyped().txn(Vec::new(), vec![Op::put(Keys::of(&cluster()).tokens(), "[]")]).await
}

#[tokio::test]
async fn a_write_at_a_revision_that_was_already_used_is_not_acknowledged() {
    let outcome = write_after_loss_of_leased_key().await;
    assert!(matches!(outcome, Err(MetadataError::Unknown(_))), "{outcome:?}");
}

#[cfg(planted)]
#[tokio::test]
async fn the_planted_acknowledgement_of_such_a_write_is_found() {
    let _active = fulcrum_types::planted::activate("AcknowledgeEarlyWrite");
    let outcome = write_after_loss_of_leased_key().await;
    assert!(matches!(outcome, Ok(TxnOutcome::Succeeded { .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_write_succeeds_although_the_newest_known_key_was_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let metadata = open(directory.path());
    let router = GuardedMetadata::new(Arc::new(metadata.clone()), &cluster());
    let key = router.shared.keys.claim(NODE);
    metadata.txn(Vec::new(), vec![Op::put(&key, "1")]).await.unwrap();
    router.list(&router.shared.keys.root).await.unwrap();
    metadata.txn(Vec::new(), vec![Op::Delete { key }]).await.unwrap();

    let outcome = router.txn(Vec::new(), vec![Op::put(router.shared.keys.tokens(), "[]")]).await;
    assert!(matches!(outcome, Ok(TxnOutcome::Succeeded { .. })), "{outcome:?}");
    assert_eq!(router.rollback(), None);
}

#[tokio::test]
async fn a_repair_that_dies_after_any_write_can_be_repeated() {
    let data_dir = tempfile::tempdir().unwrap();
    let (_directory, metadata) = restored(data_dir.path()).await;
    let keys = Keys::of(&cluster());
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let swapped = node.take_over("late", 5, &[1]).await;
    assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");
    let before = node.group("late").await;
    // Crash the repair after 0, 1, 2 and more writes. Each attempt raises the store's revision further, so the repair
    // completes after about 20 attempts.
    for writes in 0..100 {
        let dying = GuardedMetadata::new(Faulty::new(&metadata, writes), &cluster());
        match dying.repair(false).await {
            Ok(repaired) => {
                assert!(repaired.was_needed);
                break;
            }
            Err(error) => assert!(matches!(error, MetadataError::Unavailable(_)), "{error}"),
        }
        // Simulate the expiry of the crashed repair's lease by deleting its key.
        let expired = Op::Delete { key: keys.repairing() };
        metadata.txn(Vec::new(), vec![expired]).await.unwrap();
        assert_eq!(node.group("late").await, before, "after {writes} writes");
    }

    let router = open_router(Arc::new(metadata.clone())).await;
    assert!(!router.repair(false).await.unwrap().was_needed);
    let (group, before) = before;
    let repaired = router.configuration(group).await.unwrap().unwrap();
    assert!(repaired.epoch == Epoch(5) && repaired.version > before.version, "{repaired:?}");
    assert_eq!(metadata.list(&keys.rollback()).await.unwrap().entries, []);
}

#[tokio::test]
async fn a_repair_detects_a_rollback_that_was_not_noticed_yet() {
    let directory = tempfile::tempdir().unwrap();
    let metadata = open(directory.path());
    let store = Faulty::new(&metadata, usize::MAX);
    let router = open_router(store.clone()).await;
    let snapshot = snapshot(directory.path());
    router.register_node(NODE, info(1), TTL).await.unwrap();
    // Make the router list all keys, so that it has an in-memory copy of them.
    router.placement_view().await.unwrap();

    store.replace(open(snapshot.path()));
    store.allow(0);
    let refused = router.repair(false).await.unwrap_err().to_string();
    assert!(refused.contains("accepts no writes"), "{refused}");
    store.allow(usize::MAX);
    assert!(router.repair(false).await.unwrap().was_needed);
    assert!(router.load_map().await.unwrap().nodes().contains_key(&NODE));
}

#[tokio::test]
async fn processes_that_trusted_the_restored_store_accept_later_failovers() {
    let (data_dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_directory, metadata) = restored(data_dir.path()).await;
    // Raise the store's revision with unrelated writes, as a restore with `--bump-revision` would.
    for _ in 0..100 {
        metadata.txn(Vec::new(), vec![Op::put("/other", "1")]).await.unwrap();
    }
    let trusting = Node::start(&metadata, NodeId(2), other.path()).await;
    let swapped = trusting.take_over("old", 1, &[1]).await;
    assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");
    let (_, seen) = trusting.group("old").await;

    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    assert!(node.store.rollback().is_some());
    let swapped = node.take_over("old", 2, &[1]).await;
    assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");
    let (_, newest) = node.group("old").await;
    assert!(newest.version > seen.version, "processes ignore a configuration that is not newer: {newest:?}, {seen:?}");
}

#[tokio::test]
async fn a_node_that_joined_the_restored_store_registers_again_after_the_repair() {
    let (data_dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_directory, metadata) = restored(data_dir.path()).await;
    let joined = Node::start(&metadata, NodeId(2), other.path()).await;
    let lease = joined.store.register_node(NodeId(2), info(2), TTL).await.unwrap();

    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let map = node.store.load_map().await.unwrap();
    assert!(!map.nodes().contains_key(&NodeId(2)), "the saved state must lack the node");
    assert!(node.store.repair(false).await.unwrap().was_needed);
    for _ in 0..500 {
        if joined.store.keep_node_alive(lease).await == Ok(false) {
            let lease = joined.store.register_node(NodeId(2), info(2), TTL).await.unwrap();
            assert_eq!(joined.store.keep_node_alive(lease).await, Ok(true), "the node must register only once");
            let map = joined.store.load_map().await.unwrap();
            assert!(map.nodes().contains_key(&NodeId(2)));
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the node does not register again");
}

#[test]
fn a_copy_from_before_a_repair_counts_as_older() {
    let keys = Keys::of(&cluster());
    let copy = |repairs: &'static str, revision: u64| {
        let entry =
            |key: String| KeyValue { key, value: repairs.into(), mod_revision: Revision(revision), lease: None };
        let group = format!("{}groups/1/configuration", keys.root);
        let listing = Listing { revision: Revision(revision), entries: vec![entry(group), entry(keys.repairs())] };
        StoreCopy::of(&keys, &listing)
    };
    let (left_out, repaired) = (copy("0", 900), copy("1", 500));
    assert_eq!(left_out.merge(&keys, &repaired), repaired);
    assert_eq!(repaired.merge(&keys, &left_out), repaired);
}

#[tokio::test]
async fn a_node_that_was_away_during_a_repair_accepts_its_lower_revisions() {
    let (directory, data_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let metadata = open(directory.path());
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    kept(&metadata, data_dir.path()).await;
    drop(node);
    // Wait until the node's background tasks have ended.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let (canary, mut copy) = file::read(data_dir.path()).unwrap().unwrap();
    copy.revision = Revision(copy.revision.0 + 1_000);
    file::write(data_dir.path(), canary, &copy).unwrap();
    let repaired = Op::put(Keys::of(&cluster()).repairs(), "1");
    metadata.txn(Vec::new(), vec![repaired]).await.unwrap();

    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    kept(&metadata, data_dir.path()).await;
    assert_eq!(node.store.rollback(), None);
}
