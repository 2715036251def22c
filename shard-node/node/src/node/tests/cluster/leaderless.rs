//! A leaderless group: requests, partitions, crashes and garbage collection.

mod full_disk;
mod placement;

use super::*;
use bytes::Bytes;
use fulcrum_storage::{Generation, Space, StateKind, state_key};
use fulcrum_types::{KeyRange, ScanQuery};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Starts a group in which W and R are `quorum`, and waits until all replicas serve.
fn group(quorum: u32, fsync: Fsync) -> World {
    let mut world =
        World::new(KeyspaceOptions { write_quorum: quorum, read_quorum: quorum, ..options(Mode::Leaderless, fsync) });
    world.until_ready();
    world
}

impl World {
    /// Lets up to 60 s pass until `condition` holds.
    #[track_caller]
    fn until(&mut self, condition: impl Fn(&World) -> bool) {
        for _ in 0..3000 {
            if condition(self) {
                return;
            }
            self.pass(20);
        }
        let status = |node: &Node| node.leaderless_status(GROUP, at(self.ms));
        let statuses: Vec<_> = self.nodes.values().map(status).collect();
        panic!("the condition never held: {:?}\n{statuses:#?}", self.configuration);
    }

    /// Waits until each replica is in sync with its current data, and knows the current configuration.
    #[track_caller]
    fn until_ready(&mut self) {
        self.until(|world| {
            world.configuration.replicas.iter().all(|node| {
                let status = world.nodes[node].group_status(GROUP, at(world.ms));
                status.is_some_and(|status| status.ready && status.version == world.configuration.version)
            })
        });
    }

    fn data_id(&self, node: NodeId) -> DataId {
        self.nodes[&node].leaderless_status(GROUP, at(self.ms)).unwrap().data
    }

    /// The values that one replica stores for a key, sorted.
    fn stored(&self, node: NodeId, key: &str) -> Vec<Bytes> {
        let objects = self.nodes[&node].objects(GROUP).unwrap().unwrap_or_default();
        let found = objects.iter().filter(|(stored, _)| stored == key);
        let siblings = found.flat_map(|(_, object)| object.values(Conflicts::Siblings, at(self.ms).wall_ms));
        let mut values: Vec<Bytes> = siblings.map(|sibling| sibling.value).collect();
        values.sort();
        values
    }

    #[track_caller]
    fn siblings(&mut self, node: NodeId, key: &'static str) -> (Siblings, Receipt) {
        let answered = self.ask(node, get(key, Level::Session)).unwrap();
        let Answer::Objects(mut objects) = answered.answer else { panic!("expected objects") };
        (objects.remove(0), answered.receipt)
    }

    #[track_caller]
    fn store(&mut self, node: NodeId, op: WriteOp) -> Receipt {
        self.ask(node, write(vec![op])).unwrap().receipt
    }

    fn has_observed(&self, matches: impl Fn(&Observation) -> bool) -> bool {
        self.observed.iter().any(|(_, observation)| matches(observation))
    }
}

#[test]
fn each_replica_serves_writes_and_reads_with_a_quorum() {
    let mut world = group(2, Fsync::Always);
    for (node, key) in NODES.into_iter().zip(["a", "b", "c"]) {
        assert_eq!(world.nodes[&node].readiness(at(world.ms), true), Ok(()));
        let receipt = world.store(node, put(key, "1"));
        assert_eq!((receipt.mode, receipt.role), (Mode::Leaderless, Role::Peer));
        assert!(receipt.durable && receipt.acknowledged_by.len() >= 2, "{receipt:?}");
        let (found, receipt) = world.siblings(NodeId(node.0 % 3 + 1), key);
        assert_eq!(found.values[0].value, "1");
        assert!(receipt.acknowledged_by.len() >= 2 && !receipt.durable, "{receipt:?}");
        assert_eq!(receipt.quorum.unwrap().required, 2);
    }
    world.pass(1100);
    for node in world.nodes.values() {
        let status = node.group_statuses(at(world.ms)).next().unwrap();
        assert_eq!((status.size.keys, status.core.role), (3, Role::Peer));
        assert_eq!(node.status().waiting, 0);
    }
}

#[test]
fn coalesced_requests_and_scans_have_one_result_per_key() {
    let mut world = group(2, Fsync::Always);
    let requests = ["b", "a", "c"].map(|key| WriteRequest::new(None, vec![put(key, key)]));
    let written = world.ask(NodeId(1), Operation::Write(requests.into())).unwrap().answer;
    assert!(matches!(&written, Answer::Written(all) if all.iter().flatten().count() == 3));
    let mut read = |query| {
        let request = Operation::Read(ReadRequest::new(Level::Session, query));
        world.ask(NodeId(2), request).unwrap().answer
    };
    let keys = ["c", "missing", "a"].map(Bytes::from).into();
    let Answer::Objects(objects) = read(Query::Get { keys, coalesced: true }) else { panic!("expected objects") };
    assert_eq!(objects.iter().map(|o| o.values.len()).collect::<Vec<_>>(), [1, 0, 1]);
    let scan = Query::Scan(ScanQuery::new(KeyRange::new("b", ""), 0, 0));
    let Answer::ObjectRows { rows, next: None } = read(scan) else { panic!("expected all rows") };
    assert_eq!(rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), ["b", "c"]);
}

#[test]
fn requests_that_need_a_log_or_exceed_a_limit_are_rejected() {
    let mut world = group(2, Fsync::Always);
    let mut error = |operation| world.ask(NodeId(1), operation).unwrap_err();
    let linearizable = error(get("a", Level::Linearizable));
    assert!(matches!(linearizable, RequestError::IllegalLevel { .. }));
    let conditional = WriteOp { condition: Condition::Absent, ..put("a", "1") };
    assert!(matches!(error(write(vec![conditional])), RequestError::NotInMode { .. }));
    assert!(matches!(error(write(vec![put("", "1")])), RequestError::Invalid { .. }));
    assert_eq!(world.nodes[&NodeId(1)].leaderless_records(GROUP).unwrap(), Some((0, 0)));
}

#[test]
fn a_stopping_node_and_a_node_with_a_slow_disk_leave_writes_to_other_replicas() {
    let mut world = group(2, Fsync::Always);
    world.iterate(NodeId(1), Event::Drain);
    world.iterate(NodeId(2), Event::Tick { disk_healthy: false });
    for node in [NodeId(1), NodeId(2)] {
        assert_eq!(world.ask(node, write(vec![put("a", "1")])), Err(RequestError::NotReady));
    }
    world.store(NodeId(3), put("a", "2"));
    assert_eq!(world.stored(NodeId(1), "a"), ["2"]);
}

#[test]
fn both_sides_of_a_partition_write_and_a_context_replaces_the_siblings() {
    let mut world = group(1, Fsync::Always);
    world.isolated = Some(NodeId(1));
    world.store(NodeId(1), put("a", "left"));
    world.store(NodeId(2), put("a", "right"));
    world.isolated = None;
    world.until(|world| NODES.iter().all(|node| world.stored(*node, "a") == ["left", "right"]));
    let (found, _) = world.siblings(NodeId(3), "a");
    assert!(world.has_observed(|o| matches!(o, Observation::SiblingsRead { siblings: 2, .. })));
    world.store(NodeId(3), put("a", "merged").with_context(found.context));
    assert!(NODES.iter().all(|node| world.stored(*node, "a") == ["merged"]));
    world.until(|w| w.has_observed(|o| matches!(o, Observation::LeaderlessCounts { repair_bytes: 1.., .. })));
}

#[test]
fn a_write_without_a_quorum_has_an_unknown_outcome_and_later_ones_are_rejected() {
    let mut world = group(2, Fsync::Always);
    world.isolated = Some(NodeId(1));
    let cancelled = RequestId(world.begin(NodeId(1), write(vec![put("c", "1")])));
    world.iterate(NodeId(1), Event::Cancel { id: cancelled });
    let first = world.ask(NodeId(1), write(vec![put("a", "1")]));
    assert!(matches!(first, Err(RequestError::Unknown { .. })), "{first:?}");
    let second = world.ask(NodeId(1), write(vec![put("b", "1")]));
    assert!(matches!(second, Err(RequestError::NoQuorum { .. })), "{second:?}");
    assert!(world.stored(NodeId(1), "b").is_empty());
    assert!(world.replies.is_empty(), "the cancelled request was answered");
    assert_eq!(world.nodes[&NodeId(1)].status().waiting, 0);
}

#[test]
fn a_write_is_acknowledged_only_after_the_fsync_and_then_survives_a_crash() {
    let (node, mut world) = (NodeId(1), group(1, Fsync::Always));
    let data = world.data_id(node);
    world.isolated = Some(node);
    world.store(node, put("synced", "1"));
    world.stalled = Some(node);
    world.begin(node, write(vec![put("staged", "1")]));
    world.pass(200);
    assert!(world.replies.is_empty(), "{:?}", world.replies);
    world.crash(node);
    world.stalled = None;
    world.start(node);
    world.pass(1100);
    assert_eq!(world.data_id(node), data);
    assert_eq!(world.siblings(node, "synced").0.values.len(), 1);
    assert!(world.stored(node, "staged").is_empty());
    // The index of the write has survived with its object, so repair finds it.
    world.isolated = None;
    world.until(|world| world.stored(NodeId(2), "synced") == ["1"]);
}

#[test]
fn a_peer_counts_for_the_quorum_only_after_its_fsync() {
    let mut world = group(2, Fsync::Always);
    (world.isolated, world.stalled) = (Some(NodeId(3)), Some(NodeId(2)));
    let id = world.begin(NodeId(1), write(vec![put("a", "1")]));
    world.pass(200);
    assert!(world.replies.is_empty(), "{:?}", world.replies);
    world.stalled = None;
    world.settle();
    assert_eq!(world.replies[&id].as_ref().unwrap().receipt.acknowledged_by, NODES[..2]);
}

#[test]
fn a_replica_that_may_have_lost_writes_copies_the_data_under_a_new_data_id() {
    let node = NodeId(1);
    let lose_disk: fn(&mut World) = |world| drop(world.disks.insert(NodeId(1), MemoryDisk::new()));
    for (fsync, fault) in [(Fsync::Always, Some(lose_disk)), (Fsync::Never, None)] {
        let mut world = group(2, fsync);
        assert_eq!(world.store(node, put("a", "1")).durable, fsync == Fsync::Always);
        world.pass(5000);
        let before = world.data_id(node);
        world.crash(node);
        fault.inspect(|fault| fault(&mut world));
        world.isolated = Some(node);
        world.start(node);
        world.pass(2000);
        assert!(world.nodes[&node].readiness(at(world.ms), true).is_err());
        assert!(world.ask(node, get("a", Level::Eventual)).is_err());
        world.isolated = None;
        world.until_ready();
        assert_ne!(world.data_id(node), before);
        assert!(world.configuration.has_member(Member::new(node, world.data_id(node))));
        assert_eq!(world.stored(node, "a"), ["1"]);
    }
}

#[test]
fn a_group_keeps_its_data_and_waits_for_a_forced_start_after_all_have_crashed_without_fsync() {
    let is_loss = |observation: &Observation| matches!(observation, Observation::MembersLostData { .. });
    let mut world = group(2, Fsync::Interval);
    world.store(NodeId(1), put("a", "1"));
    world.pass(2000);
    assert!(!world.has_observed(is_loss));
    NODES.into_iter().for_each(|node| world.crash(node));
    NODES.into_iter().for_each(|node| world.start(node));

    world.pass(10_000);
    assert!(world.has_observed(is_loss));
    for node in NODES {
        assert_eq!(world.ask(node, write(vec![put("a", "2")])), Err(RequestError::NoDataLeft));
        assert_eq!(world.stored(node, "a"), ["1"]);
    }

    world.iterate(NodeId(2), Event::ForcePromotion { group: GROUP, checked: world.configuration.version });
    world.until_ready();
    assert_eq!(world.siblings(NodeId(1), "a").0.values.len(), 1);
}

#[test]
fn a_replica_syncs_its_copy_before_it_becomes_a_member() {
    let (node, mut world) = (NodeId(1), group(2, Fsync::Never));
    world.store(node, put("a", "1"));
    world.crash(node);
    world.disks.insert(node, MemoryDisk::new());
    world.start(node);
    world.until(|world| world.configuration.has_member(Member::new(node, world.data_id(node))));
    let key = state_key(GROUP, Generation(0), StateKind::Object, b"a");
    let synced = world.disks[&node].survivor().dump(Space::State);
    assert!(synced.iter().any(|(stored, _)| *stored == key));
}

#[test]
fn an_older_copy_of_a_disk_gets_the_later_writes_and_revives_no_value() {
    let (node, mut world) = (NodeId(1), group(2, Fsync::Always));
    world.store(node, put("deleted", "1"));
    let (copy, before) = (world.disks[&node].survivor(), world.data_id(node));
    let context = world.siblings(node, "deleted").0.context;
    world.store(node, WriteOp::new("deleted", Mutation::Delete).with_context(context));
    world.store(node, put("later", "1"));
    world.until(|w| w.nodes.values().all(|n| n.leaderless_records(GROUP).unwrap() == Some((1, 0))));
    world.crash(node);
    world.disks.insert(node, copy);
    world.inbox.push_back((node, Event::DiskVersion { recorded: 1 }));
    world.start(node);
    assert_ne!(world.data_id(node), before);
    assert!(world.has_observed(|o| matches!(o, Observation::NewData { .. })));
    world.until_ready();
    assert_eq!(world.stored(node, "later"), ["1"]);
    assert!(NODES.iter().all(|node| world.stored(*node, "deleted").is_empty()));
}

#[test]
fn a_replica_takes_a_new_data_id_if_its_disk_turns_out_to_be_older_after_the_start() {
    let (node, mut world) = (NodeId(1), group(2, Fsync::Always));
    world.store(node, put("first", "1"));
    let (copy, before) = (world.disks[&node].survivor(), world.data_id(node));
    world.store(node, put("later", "1"));
    world.crash(node);
    world.disks.insert(node, copy);
    world.inbox.push_back((node, Event::DiskVersionUnknown));
    world.start(node);
    world.inbox.push_back((node, Event::DiskVersion { recorded: 1 }));
    world.until(|world| world.data_id(node) != before);
    world.until_ready();
    assert_eq!(world.stored(node, "later"), ["1"]);
}

#[test]
fn a_reopened_replica_counts_the_writes_of_its_last_iteration() {
    let (node, mut world) = (NodeId(1), group(2, Fsync::Always));
    let before = world.data_id(node);
    world.crash(node);
    world.inbox.push_back((node, Event::DiskVersionUnknown));
    world.start(node);
    world.until_ready();

    let request = Event::Request { id: RequestId(99), request: group_request(write(vec![put("key", "1")])) };
    world.nodes.get_mut(&node).unwrap().handle(at(world.ms), request);
    world.iterate(node, Event::DiskVersion { recorded: 1 });

    assert_ne!(world.data_id(node), before);
    assert_eq!(world.stored(node, "key"), ["1"]);
    assert_eq!(world.nodes[&node].leaderless_status(GROUP, at(world.ms)).unwrap().totals.keys, 1);
}

#[test]
fn a_replica_that_may_lack_a_write_waits_for_its_only_other_holder() {
    let [reverted, holder, lagging] = NODES;
    for cause in ["dropped tail", "no metadata store", "option"] {
        let mut world = World::new(KeyspaceOptions {
            write_quorum: 2,
            read_quorum: 2,
            wait_after_restart: cause == "option",
            ..options(Mode::Leaderless, Fsync::Always)
        });
        world.until_ready();
        let copy = world.disks[&reverted].survivor();
        world.isolated = Some(lagging);
        world.store(holder, put("a", "1"));
        [reverted, holder].into_iter().for_each(|node| world.crash(node));
        world.isolated = None;
        world.disks.insert(reverted, copy);
        match cause {
            "dropped tail" => world.disks[&reverted].note_dropped_tail(1),
            "no metadata store" => world.inbox.push_back((reverted, Event::DiskVersionUnknown)),
            _ => {}
        }
        world.start(reverted);
        world.pass(5000);
        assert!(world.ask(lagging, get("a", Level::Session)).is_err(), "{cause}");
        world.start(holder);
        world.until_ready();
        assert_eq!(world.stored(reverted, "a"), ["1"], "{cause}");
    }
}

#[test]
fn a_check_of_the_disk_version_ends_the_wait_for_a_member_that_is_down() {
    let (node, mut world) = (NodeId(1), group(2, Fsync::Always));
    [node, NodeId(2)].into_iter().for_each(|node| world.crash(node));
    world.inbox.push_back((node, Event::DiskVersionUnknown));
    world.start(node);
    world.pass(3000);
    assert!(world.ask(node, get("a", Level::Eventual)).is_err());
    world.inbox.push_back((node, Event::DiskVersion { recorded: 0 }));
    world.pass(1000);
    world.siblings(node, "a");
}

#[test]
fn a_replica_with_a_damaged_record_is_rebuilt() {
    for (kind, key) in [(StateKind::Object, "a"), (StateKind::Clock, "")] {
        let (node, mut world) = (NodeId(1), group(2, Fsync::Always));
        world.store(node, put("a", "1"));
        world.crash(node);
        let prefix = state_key(GROUP, Generation(0), kind, key.as_bytes());
        let records = world.disks[&node].dump(Space::State);
        let (damaged, _) = records.into_iter().find(|(key, _)| key.starts_with(&prefix)).unwrap();
        let mut store = Store::new(Box::new(world.disks[&node].open(Arc::new(|_: BatchDone| {})).0));
        store.put(Space::State, damaged, Bytes::from_static(&[0xff; 3]));
        store.close().unwrap();
        world.start(node);
        world.pass(300);
        world.begin(node, get("a", Level::Eventual));
        assert!(!world.has_observed(|o| matches!(o, Observation::Rebuilding { .. })));
        world.pass_with_calls(30_000);
        assert!(world.has_observed(|o| matches!(o, Observation::Rebuilding { .. })));
        world.until_ready();
        assert_eq!(world.stored(node, "a"), ["1"]);
    }
}

#[test]
fn deleted_keys_leave_no_bytes_on_any_disk() {
    let mut world = group(2, Fsync::Always);
    for (node, key) in NODES.into_iter().zip(["a", "b", "c"]) {
        world.store(node, put(key, "1"));
        let context = world.siblings(NodeId(1), key).0.context;
        world.store(NodeId(2), WriteOp::new(key, Mutation::Delete).with_context(context));
    }
    let clock = state_key(GROUP, Generation(0), StateKind::Clock, &[]);
    let has_only_clock =
        |disk: &MemoryDisk| matches!(&disk.dump(Space::State)[..], [(key, _)] if key.starts_with(&clock));
    assert!(!world.disks.values().any(has_only_clock));
    world.until(|world| world.disks.values().all(has_only_clock));
    for node in world.nodes.values() {
        let status = node.group_statuses(at(world.ms)).next().unwrap();
        assert_eq!(status.size, DataSize::default());
    }
}

#[test]
fn an_idle_group_reads_no_configuration_although_the_map_lists_its_replicas_in_another_order() {
    let mut world = group(2, Fsync::Always);
    let mut rotated = world.configuration.clone();
    rotated.replicas.rotate_right(1);
    OneGroup::store_configuration(&mut world, GROUP, rotated);
    for node in NODES {
        world.send_configuration(node, 0, GROUP);
    }
    world.pass(600);

    world.store_reads = 0;
    world.pass(1_200);
    assert_eq!(world.store_reads, 0);
}
