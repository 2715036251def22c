//! Tests with a store that is restored from a copy of its directory, while a node's data directory has newer metadata.

mod faults;
mod golden;

use super::copy::StoreCopy;
use super::*;
use crate::format::configuration_from;
use crate::{CasResult, ClusterEvent, ClusterStore, Compare, EmbeddedMetadata, StoreError, store_file};
use fulcrum_api::task;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterMap, NodeInfo};
use fulcrum_os::clock::ManualClock;
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, GroupId, Member, Mode};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

const NODE: NodeId = NodeId(1);

fn cluster() -> ClusterId {
    ClusterId::new("test").unwrap()
}

fn open(directory: &Path) -> EmbeddedMetadata {
    EmbeddedMetadata::open(directory, Some(&cluster()), Arc::new(ManualClock::default())).unwrap()
}

/// Copies the file of a store, like a volume snapshot.
fn snapshot(directory: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    std::fs::copy(directory.join(store_file::NAME), copy.path().join(store_file::NAME)).unwrap();
    copy
}

/// A fake shard-node that only accesses the metadata. Like a real node, it watches all changes.
struct Node {
    store: ClusterStore,
    _follows: AbortOnDropHandle<()>,
}

impl Node {
    async fn start(metadata: &EmbeddedMetadata, node: NodeId, data_dir: &Path) -> Self {
        let guarded = GuardedMetadata::of_node(Arc::new(metadata.clone()), &cluster(), node, data_dir);
        let store = ClusterStore::open(Arc::new(guarded), cluster()).await.unwrap();
        let mut changes = store.watch();
        let follows = task::spawn(async move { while let Some(ClusterEvent::Map(_) | _) = changes.next().await {} });
        Self { store, _follows: AbortOnDropHandle::new(follows) }
    }

    async fn create(&self, keyspace: &str) -> Result<(), StoreError> {
        let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 1) };
        self.store.create_keyspace(keyspace, options).await.map(drop)
    }

    /// Returns the only group of a keyspace, and its configuration.
    async fn group(&self, keyspace: &str) -> (GroupId, GroupConfiguration) {
        let map = self.store.load_map().await.unwrap();
        let id = map.keyspace_by_name(keyspace).unwrap().id;
        let group = map.groups_of(id).next().unwrap();
        (group, self.store.configuration(group).await.unwrap().unwrap())
    }

    /// Starts a new epoch with `members` as the in-sync set. The first member becomes the primary.
    async fn take_over(&self, keyspace: &str, epoch: u64, members: &[u64]) -> Result<CasResult, StoreError> {
        self.record(keyspace, ConfigVersion::ZERO, epoch, members).await
    }

    /// Like [`Self::take_over`], but records the result of an election in a `raft` or `paxos` group.
    async fn record_election(&self, keyspace: &str, epoch: u64, voters: &[u64]) -> Result<CasResult, StoreError> {
        let version = ConfigVersion::first_of(Epoch(epoch));
        self.record(keyspace, version, epoch, voters).await
    }

    async fn record(
        &self,
        keyspace: &str,
        version: ConfigVersion,
        epoch: u64,
        members: &[u64],
    ) -> Result<CasResult, StoreError> {
        let (group, before) = self.group(keyspace).await;
        let member = |node: &u64| Member::new(*node, 1);
        let proposal = GroupConfiguration {
            version,
            epoch: Epoch(epoch),
            primary: members.first().map(|node| NodeId(*node)),
            in_sync: members.iter().map(member).collect(),
            ..before.clone()
        };
        let expected = before.store_version();
        self.store.compare_and_swap(group, expected, proposal).await
    }

    async fn has(&self, keyspace: &str) -> bool {
        let map = self.store.load_map().await.unwrap();
        map.keyspace_by_name(keyspace).is_some()
    }
}

/// Waits until the node has written all metadata changes to its on-disk copy and has updated its canary in the
/// store.
async fn kept(metadata: &EmbeddedMetadata, data_dir: &Path) {
    let keys = Keys::of(&cluster());
    for _ in 0..1000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let listing = metadata.list(&keys.root).await.unwrap();
        let canary = counter_or_zero(find(&listing, &keys.canary(NODE)));
        if let Some((known, copy)) = file::read(data_dir).unwrap()
            && known == canary
            && copy.contradiction(&keys, &listing).is_none()
            && StoreCopy::of(&keys, &listing)
                .entries()
                .all(|entry| copy.get(&entry.key).map(|e| &e.value) == Some(&entry.value))
        {
            return;
        }
    }
    panic!("the node does not keep its copy");
}

/// Returns a store that was restored from a snapshot and contains the keyspace `old`. The keyspace `late` was created
/// after the snapshot, so it exists only in the node's metadata copy in `data_dir`.
async fn restored(data_dir: &Path) -> (TempDir, EmbeddedMetadata) {
    let directory = tempfile::tempdir().unwrap();
    let metadata = open(directory.path());
    let node = Node::start(&metadata, NODE, data_dir).await;
    let info = NodeInfo::new("127.0.0.1:1");
    let map = node.store.load_map().await.unwrap();
    assert!(map.nodes().is_empty());
    node.store.register_node(NODE, info, Duration::from_secs(60)).await.unwrap();
    node.create("old").await.unwrap();
    kept(&metadata, data_dir).await;
    let snapshot = snapshot(directory.path());
    node.create("late").await.unwrap();
    kept(&metadata, data_dir).await;
    drop(node);
    let restored = open(snapshot.path());
    (snapshot, restored)
}

#[tokio::test]
async fn an_invalid_canary_is_named_and_a_repair_restores_it() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = tempfile::tempdir().unwrap();
    let metadata = open(directory.path());
    let keys = Keys::of(&cluster());
    let canary = keys.canary(NODE);
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    node.store.register_node(NODE, NodeInfo::new("127.0.0.1:1"), Duration::from_secs(60)).await.unwrap();
    let first_increment = async {
        while metadata.get(&canary).await.unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), first_increment).await.unwrap();
    kept(&metadata, data_dir.path()).await;
    drop(node);

    // The stopping node must not see the damage, so it goes into a copy of the store.
    let copied = snapshot(directory.path());
    let metadata = open(copied.path());
    metadata.txn(Vec::new(), vec![Op::put(canary.clone(), "seven")]).await.unwrap();
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let reason = node.store.rollback().expect("an invalid canary must not pass as current");
    assert!(reason.contains(&format!("{canary} is not a number")), "{reason}");

    node.store.repair(false).await.unwrap();
    assert_eq!(invalid_counter(&keys, &metadata.list(&keys.root).await.unwrap()), None);
}

#[tokio::test]
async fn a_router_registers_its_release_before_the_repair() {
    let data_dir = tempfile::tempdir().unwrap();
    let (_directory, metadata) = restored(data_dir.path()).await;
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    assert!(node.store.rollback().is_some());
    node.store.register_process("router a:1", Duration::from_secs(60)).await.unwrap();
    assert_eq!(node.store.processes().await.unwrap().len(), 1);
    node.store.repair(false).await.unwrap();
    assert_eq!(node.store.processes().await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_restored_store_is_not_trusted_until_it_is_repaired() {
    let data_dir = tempfile::tempdir().unwrap();
    let (_directory, metadata) = restored(data_dir.path()).await;
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    assert!(node.has("late").await);
    let known = node.store.load_map().await.unwrap().version();
    let refused = node.create("new").await.unwrap_err();
    assert!(refused.to_string().contains("fulcrum metadata repair"), "{refused}");
    assert!(node.store.rollback().is_some());

    // Groups can still fail over.
    let map = node.store.load_map().await.unwrap();
    let late = map.keyspace_by_name("late").unwrap().id;
    let group = map.groups_of(late).next().unwrap();
    let before = node.store.configuration(group).await.unwrap().unwrap();
    let proposal = GroupConfiguration { epoch: Epoch(7), ..before.clone() };
    let swapped = node.store.compare_and_swap(group, before.version, proposal.clone()).await;
    let Ok(CasResult::Won(after)) = swapped else { panic!("{swapped:?}") };
    assert!(after.version > before.version);
    let swapped = node.store.compare_and_swap(group, before.version, proposal).await;
    assert_eq!(swapped, Ok(CasResult::Lost(after.clone())));

    // A router that has no copy of its own must see the same metadata as the node.
    let guarded = GuardedMetadata::new(Arc::new(metadata.clone()), &cluster());
    let router = ClusterStore::open(Arc::new(guarded), cluster()).await.unwrap();
    assert!(router.load_map().await.unwrap().keyspace_by_name("late").is_some());
    assert!(router.repair(false).await.unwrap().was_needed);
    assert_eq!(router.rollback(), None);
    let map = router.load_map().await.unwrap();
    assert!(map.keyspace_by_name("late").is_some());
    assert!(map.version() > known, "nodes ignore a map that is not newer");
    let repaired = router.configuration(group).await.unwrap().unwrap();
    assert!(repaired.version > after.version && repaired.epoch == Epoch(7), "{repaired:?}");
    assert!(!router.repair(false).await.unwrap().was_needed);
    let groups = |map: &ClusterMap| -> BTreeSet<GroupId> { map.groups().keys().copied().collect() };
    let before = groups(&map);
    node.create("new").await.unwrap();
    assert_eq!(groups(&router.load_map().await.unwrap()).difference(&before).count(), 1);
    let left = metadata.list(&Keys::of(&cluster()).rollback()).await.unwrap();
    assert_eq!(left.entries, []);
}

#[tokio::test]
async fn a_rollback_is_detected_after_revisions_exceed_the_old_ones() {
    let data_dir = tempfile::tempdir().unwrap();
    let (_directory, metadata) = restored(data_dir.path()).await;
    for _ in 0..100 {
        metadata.txn(Vec::new(), vec![Op::put("/other", "1")]).await.unwrap();
    }
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    assert!(node.has("late").await);
    assert!(node.store.rollback().is_some());
}

#[tokio::test]
async fn a_store_that_lacks_nothing_is_accepted() {
    let (directory, data_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let metadata = open(directory.path());
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    kept(&metadata, data_dir.path()).await;
    drop(node);
    let snapshot = snapshot(directory.path());
    let node = Node::start(&open(snapshot.path()), NODE, data_dir.path()).await;
    assert!(!node.has("late").await);
    assert_eq!(node.store.rollback(), None);
}

#[tokio::test]
async fn a_repair_waits_for_every_node_that_may_know_more() {
    let (data_dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_directory, metadata) = restored(data_dir.path()).await;
    // Add a canary for node 2 to the node's copy. Node 2 is down, so it cannot report its own copy.
    let keys = Keys::of(&cluster());
    let (canary, mut copy) = file::read(data_dir.path()).unwrap().unwrap();
    let entry = KeyValue { key: keys.canary(NodeId(2)), value: "1".into(), mod_revision: Revision(1), lease: None };
    copy.revision = copy.revision.next();
    assert!(!copy.apply(&keys, &crate::WatchEvent::Put(KeyValue { mod_revision: copy.revision.next(), ..entry })));
    file::write(data_dir.path(), canary, &copy).unwrap();

    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let before = metadata.list("/").await.unwrap();
    let refused = node.store.repair(false).await.unwrap_err();
    assert!(refused.to_string().contains("n2"), "{refused}");
    let after = metadata.list("/").await.unwrap();
    assert_eq!(after, before, "a rejected repair must change nothing");
    let _second = Node::start(&metadata, NodeId(2), other.path()).await;
    assert!(node.store.repair(false).await.unwrap().was_needed);
}

#[tokio::test]
async fn the_store_of_another_cluster_is_not_changed() {
    let data_dir = tempfile::tempdir().unwrap();
    let keys = Keys::of(&cluster());
    let found = |id: &'static str| {
        let founded = EmbeddedMetadata::in_memory(cluster(), Arc::new(ManualClock::default()));
        let put = Op::put(keys.cluster_instance(), id);
        async move { founded.txn(Vec::new(), vec![put]).await.map(|_| founded) }
    };
    let own = found("one").await.unwrap();
    drop(Node::start(&own, NODE, data_dir.path()).await);
    let node = Node::start(&own, NODE, data_dir.path()).await;
    kept(&own, data_dir.path()).await;
    drop(node);

    let other = found("two").await.unwrap();
    let guarded = GuardedMetadata::of_node(Arc::new(other.clone()), &cluster(), NODE, data_dir.path());
    let instance = guarded.get(&keys.cluster_instance()).await.unwrap().unwrap();
    assert_eq!(&instance.value[..], b"two", "the caller must see that it is another cluster");
    assert_eq!(other.list("/").await.unwrap().entries.len(), 1);
}

/// Restores one snapshot twice and creates a keyspace each time. The groups must get different ids.
#[tokio::test]
async fn a_restored_store_assigns_other_ids() {
    let (directory, first, second) =
        (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    ClusterStore::open(Arc::new(open(directory.path())), cluster()).await.unwrap();
    let mut ids = BTreeSet::new();
    for data_dir in [&first, &second] {
        let snapshot = snapshot(directory.path());
        // Each data directory is new, so no node detects a rollback.
        let node = Node::start(&open(snapshot.path()), NodeId(2), data_dir.path()).await;
        let info = NodeInfo::new("127.0.0.1:1");
        node.store.register_node(NODE, info, Duration::from_secs(60)).await.unwrap();
        node.create("a").await.unwrap();
        ids.extend(node.store.load_map().await.unwrap().groups().keys().copied());
    }
    assert_eq!(ids.len(), 2, "{ids:?}");
}

/// Waits until the node's on-disk metadata copy shows `group` in `epoch`.
async fn kept_epoch(data_dir: &Path, group: GroupId, epoch: u64) {
    let key = format!("/fulcrum/test/groups/{}/configuration", group.0);
    for _ in 0..500 {
        let copy = file::read(data_dir).unwrap().map(|(_, copy)| copy);
        let found = copy.as_ref().and_then(|copy| copy.get(&key)).map(configuration_from);
        if found.is_some_and(|found| found.unwrap().epoch == Epoch(epoch)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the copy on disk lacks epoch {epoch}");
}

#[tokio::test]
async fn a_second_restore_keeps_the_failovers_of_the_first() {
    let data_dir = tempfile::tempdir().unwrap();
    let (directory, metadata) = restored(data_dir.path()).await;
    let same = snapshot(directory.path());
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    for epoch in [7, 8] {
        let swapped = node.take_over("late", epoch, &[1]).await;
        assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");
    }
    let (group, before) = node.group("late").await;
    kept_epoch(data_dir.path(), group, 8).await;
    drop(node);

    let node = Node::start(&open(same.path()), NODE, data_dir.path()).await;
    assert_eq!(node.group("late").await.1, before);
    assert!(node.store.repair(false).await.unwrap().was_needed);
    let repaired = node.group("late").await.1;
    assert!(repaired.epoch == Epoch(8) && repaired.version > before.version, "{repaired:?}");
}

#[tokio::test]
async fn a_rejected_or_interrupted_repair_does_not_block_failovers() {
    let data_dir = tempfile::tempdir().unwrap();
    let (_directory, metadata) = restored(data_dir.path()).await;
    let (canary, mut copy) = file::read(data_dir.path()).unwrap().unwrap();
    let near = copy.revision;
    copy.revision = Revision(near.0 + 2_000_000);
    file::write(data_dir.path(), canary, &copy).unwrap();
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let refused = node.store.repair(false).await.unwrap_err().to_string();
    assert!(refused.contains("--bump-revision 2000"), "{refused}");
    let swapped = node.take_over("late", 2, &[1]).await;
    assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");

    // Simulate a crashed repair by writing the leased key that a running repair holds.
    let keys = Keys::of(&cluster());
    let lease = metadata.grant_lease(Duration::from_secs(60)).await.unwrap();
    let repairing = Op::Put { key: keys.repairing(), value: "{}".into(), lease: Some(lease) };
    metadata.txn(Vec::new(), vec![repairing]).await.unwrap();
    let refused = node.take_over("late", 3, &[1]).await.unwrap_err();
    assert!(refused.to_string().contains("being repaired"), "{refused}");
    metadata.revoke_lease(lease).await.unwrap();
    let swapped = node.take_over("late", 3, &[1]).await;
    assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");
}

#[tokio::test]
async fn a_node_with_an_old_copy_cannot_take_over_before_the_other_members_report() {
    let (old, new, directory) =
        (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let metadata = open(directory.path());
    let first = Node::start(&metadata, NODE, old.path()).await;
    let second = Node::start(&metadata, NodeId(2), new.path()).await;
    let info = NodeInfo::new("127.0.0.1:1");
    let ttl = Duration::from_secs(60);
    first.store.register_node(NODE, info, ttl).await.unwrap();
    let snapshot = snapshot(directory.path());
    first.create("late").await.unwrap();
    first.take_over("late", 1, &[1, 2]).await.unwrap();
    let (group, _) = first.group("late").await;
    kept_epoch(old.path(), group, 1).await;
    drop(first);
    // Wait until the node's background tasks have ended.
    tokio::time::sleep(Duration::from_millis(50)).await;
    second.take_over("late", 2, &[2]).await.unwrap();
    kept_epoch(new.path(), group, 2).await;
    drop(second);

    let metadata = open(snapshot.path());
    let first = Node::start(&metadata, NODE, old.path()).await;
    let refused = first.take_over("late", 2, &[1]).await.unwrap_err();
    assert!(refused.to_string().contains("n2"), "{refused}");
    let second = Node::start(&metadata, NodeId(2), new.path()).await;
    let (_, newest) = second.group("late").await;
    assert_eq!((newest.epoch, newest.primary), (Epoch(2), Some(NodeId(2))));
    // The second node has saved its newer metadata copy in the store, which changed the rollback mark. The first node
    // must notice the new mark and eventually return the newest configuration.
    for _ in 0..500 {
        if first.store.configuration(group).await.is_ok_and(|found| found.as_ref() == Some(&newest)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the first node does not use the newer copy");
}

#[tokio::test]
async fn the_record_of_a_voting_group_can_change_before_the_other_members_report() {
    let (data_dir, directory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let metadata = open(directory.path());
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let info = NodeInfo::new("127.0.0.1:1");
    let registered = node.store.register_node(NODE, info, Duration::from_secs(60));
    registered.await.unwrap();
    let snapshot = snapshot(directory.path());
    node.create("late").await.unwrap();
    node.record_election("late", 1, &[1, 2, 3]).await.unwrap();
    let (group, _) = node.group("late").await;
    kept_epoch(data_dir.path(), group, 1).await;
    drop(node);

    let node = Node::start(&open(snapshot.path()), NODE, data_dir.path()).await;
    let elected = node.record_election("late", 2, &[1, 2, 3]).await;
    assert!(matches!(elected, Ok(CasResult::Won(_))), "{elected:?}");
    assert!(node.store.rollback().is_some());

    // A frozen voter must not cancel a change to `sync`, because another member may know that it has succeeded.
    let (_, mut frozen) = node.group("late").await;
    frozen.leaving_votes = true;
    let cancelled = node.store.compare_and_swap(group, frozen.store_version(), frozen).await;
    assert!(cancelled.unwrap_err().to_string().contains("report their copy"));
}

#[tokio::test]
async fn keys_of_an_earlier_rollback_have_no_effect() {
    let data_dir = tempfile::tempdir().unwrap();
    let (_directory, metadata) = restored(data_dir.path()).await;
    let keys = Keys::of(&cluster());
    let (_, copy) = file::read(data_dir.path()).unwrap().unwrap();
    let groups: Vec<String> = copy.entries().map(|entry| entry.key.clone()).collect();
    let changes = groups.iter().filter_map(|key| keys.overlay_key(key));
    let mut left: Vec<Op> = changes.map(|key| Op::put(key, "an old value")).collect();
    left.push(Op::put(format!("{}9", keys.reports()), "{}"));
    metadata.txn(Vec::new(), left.clone()).await.unwrap();
    let node = Node::start(&metadata, NODE, data_dir.path()).await;
    let swapped = node.take_over("late", 2, &[1]).await;
    assert!(matches!(swapped, Ok(CasResult::Won(_))), "{swapped:?}");
    assert!(node.store.repair(false).await.unwrap().was_needed);
    assert_eq!(node.group("late").await.1.epoch, Epoch(2));

    // Put back the keys that an interrupted repair would leave behind. The next repair must delete them.
    metadata.txn(Vec::new(), left).await.unwrap();
    assert!(!node.store.repair(false).await.unwrap().was_needed);
    assert_eq!(metadata.list(&keys.rollback()).await.unwrap().entries, []);
}

#[tokio::test(start_paused = true)]
async fn a_few_nodes_record_a_change_and_all_detect_its_loss() {
    let directory = tempfile::tempdir().unwrap();
    let metadata = open(directory.path());
    let data_dirs: Vec<TempDir> = (0..20).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut nodes = Vec::new();
    for (id, data_dir) in (1..).zip(&data_dirs) {
        nodes.push(Node::start(&metadata, NodeId(id), data_dir.path()).await);
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let old = snapshot(directory.path());
    let before = metadata.list("/").await.unwrap().revision;

    nodes[0].store.record_verified_backup(1).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let writes = metadata.list("/").await.unwrap().revision.0 - before.0;
    assert!((6..=10).contains(&writes), "{writes} writes");

    // Other applications have raised the revision of the restored store, so only canaries reveal the rollback.
    let keys = Keys::of(&cluster());
    let restored = Listing { revision: Revision(1000), ..open(old.path()).list(&keys.root).await.unwrap() };
    for (id, data_dir) in (1..).zip(&data_dirs) {
        let guarded = GuardedMetadata::of_node(Arc::new(metadata.clone()), &cluster(), NodeId(id), data_dir.path());
        let known = guarded.shared.memory.lock().clone();
        assert!(guarded.shared.rollback_evidence(&known, &restored).is_some(), "n{id}");
    }
}

#[tokio::test]
async fn a_removed_node_need_not_report_and_may_return() {
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let metadata = open(directory.path());
    let node = Node::start(&metadata, NodeId(3), other.path()).await;
    let info = NodeInfo::new("127.0.0.1:3");
    let lease = node.store.register_node(NodeId(3), info, Duration::from_secs(60)).await;
    let keys = Keys::of(&cluster());
    for _ in 0..100 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        if metadata.get(&keys.canary(NodeId(3))).await.unwrap().is_some() {
            break;
        }
    }
    node.store.leave_node(lease.unwrap()).await.unwrap();
    drop(node);
    let operator = ClusterStore::open(Arc::new(metadata.clone()), cluster()).await.unwrap();
    operator.remove_node(NodeId(3)).await.unwrap();
    let canary = metadata.get(&keys.canary(NodeId(3))).await.unwrap().unwrap();
    assert!(canary.value.ends_with(REMOVED.as_bytes()), "{canary:?}");
    let node = Node::start(&metadata, NodeId(3), other.path()).await;
    assert_eq!(node.store.rollback(), None, "the removal of a node must not count as a rollback");
}

#[tokio::test]
async fn another_cluster_in_the_store_is_not_reported_as_a_rollback() {
    let (directory, data_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let metadata = open(directory.path());
    let instance = Keys::of(&cluster()).cluster_instance();
    let found = async |id: &'static str| metadata.txn(Vec::new(), vec![Op::put(instance.clone(), id)]).await;
    found("one").await.unwrap();
    let guarded = GuardedMetadata::of_node(Arc::new(metadata.clone()), &cluster(), NODE, data_dir.path());
    guarded.list("/fulcrum/test/").await.unwrap();
    found("two").await.unwrap();
    guarded.list("/fulcrum/test/").await.unwrap();
    let shown = guarded.rollback().unwrap();
    assert!(shown.contains("another cluster named test; check `etcd.endpoints`"), "{shown}");
    assert_eq!(guarded.repair(true).await, Err(MetadataError::RolledBack(shown)));
}

#[test]
fn a_claim_keeps_its_revision_while_its_value_is_the_same() {
    let mut claim = own_claim::OwnClaim::new("claim".to_owned());
    let found = |value: &'static str, revision| KeyValue {
        key: "claim".to_owned(),
        value: value.into(),
        mod_revision: Revision(revision),
        lease: None,
    };
    assert_eq!(claim.translate_read(found("a", 5)).mod_revision, Revision(5));
    assert_eq!(claim.translate_read(found("a", 9)).mod_revision, Revision(5));
    let compare = Compare::new("claim", Revision(5));
    assert_eq!(claim.translate_comparison(compare).mod_revision, Revision(9));
    assert_eq!(claim.translate_read(found("b", 12)).mod_revision, Revision(12));
}

#[tokio::test]
async fn a_router_that_starts_first_on_an_empty_store_does_not_raise_the_version() {
    use crate::stored_map::{MapKeys, put_head};
    use fulcrum_types::{ClusterVersion, release::NEWEST};
    let data_dir = tempfile::tempdir().unwrap();
    let keys = Keys::of(&cluster());
    let empty = || EmbeddedMetadata::in_memory(cluster(), Arc::new(ManualClock::default()));
    let old = empty();
    let head = put_head(&MapKeys::new(&keys.root), &ClusterMap::new(cluster())).unwrap();
    old.txn(Vec::new(), vec![Op::put(keys.cluster_instance(), "one"), head]).await.unwrap();
    let node = Node::start(&old, NODE, data_dir.path()).await;
    node.store.register_node(NODE, NodeInfo::new("127.0.0.1:1"), Duration::from_secs(60)).await.unwrap();
    node.create("old").await.unwrap();
    let stored = old.list(&keys.root).await.unwrap().entries;
    let has_new_field = |found: &KeyValue| String::from_utf8_lossy(&found.value).contains("initial_cluster_version");
    assert!(!stored.iter().any(has_new_field), "release 0.1.0 must be able to read the keyspace");
    kept(&old, data_dir.path()).await;
    drop(node);

    let lost = Arc::new(empty());
    let router = ClusterStore::open(Arc::new(GuardedMetadata::new(lost.clone(), &cluster())), cluster()).await.unwrap();
    assert_eq!(router.load_map().await.unwrap().cluster_version, NEWEST);
    let guarded = GuardedMetadata::of_node(lost, &cluster(), NODE, data_dir.path());
    guarded.start_using_copy();
    let node = ClusterStore::open(Arc::new(guarded), cluster()).await.unwrap();
    assert_eq!(node.load_map().await.unwrap().cluster_version, ClusterVersion::FIRST);

    assert!(router.repair(false).await.unwrap().was_needed);
    assert_eq!(router.load_map().await.unwrap().cluster_version, ClusterVersion::FIRST);
}
