//! A leaderless group in which some disks are full.

use super::*;
use fulcrum_storage::Fullness;

const WRITER: NodeId = NodeId(1);
const FULL: NodeId = NodeId(3);

/// Starts a group whose deletes need no contexts.
fn without_siblings() -> World {
    with_quorums(2, 2)
}

fn with_quorums(write_quorum: u32, read_quorum: u32) -> World {
    let conflicts = Conflicts::LastWriterWins;
    let mut world = World::new(KeyspaceOptions {
        conflicts,
        write_quorum,
        read_quorum,
        ..options(Mode::Leaderless, Fsync::Always)
    });
    world.until_ready();
    world
}

impl World {
    fn fill_disk(&mut self, node: NodeId, fullness: Fullness) {
        self.disks[&node].set_fullness(fullness);
        self.pass(200);
    }

    fn core_status(&self, node: NodeId) -> fulcrum_replication::leaderless::Status {
        self.nodes[&node].leaderless_status(GROUP, at(self.ms)).unwrap()
    }

    fn change_keys(&mut self, keys: std::ops::Range<usize>, mutation: &Mutation) {
        let ops = keys.map(|key| WriteOp::new(format!("key{key}"), mutation.clone()));
        self.ask(WRITER, write(ops.collect())).unwrap();
    }

    fn has_rebuilt(&self) -> bool {
        self.has_observed(|seen| matches!(seen, Observation::DataDiscarded { .. }))
    }
}

#[test]
fn a_full_member_takes_no_data_and_catches_up_once_it_has_room() {
    for (quorum, fullness) in [(2, Fullness::Full), (2, Fullness::Exhausted), (1, Fullness::Full)] {
        let mut world = group(quorum, Fsync::Always);
        world.fill_disk(FULL, fullness);
        assert!(!world.store(WRITER, put("a", "1")).acknowledged_by.contains(&FULL));
        assert_eq!(world.siblings(NodeId(2), "a").0.values.len(), 1);
        for request in [write(vec![put("b", "1")]), get("a", Level::Session)] {
            assert_eq!(world.ask(FULL, request).unwrap_err(), RequestError::NotReady);
        }
        world.pass(15_000);
        assert_eq!((world.stored(FULL, "a").len(), world.in_sync().len()), (0, 3));

        world.fill_disk(FULL, Fullness::Normal);
        world.until(|world| world.stored(FULL, "a") == ["1"]);
        world.store(FULL, put("b", "1"));
        assert_eq!((world.core_status(FULL).counts.full_copies, world.has_rebuilt()), (0, false));
    }
}

#[test]
fn a_write_whose_quorum_needs_the_full_member_is_rejected() {
    let rejection = RequestError::DiskFull { node: FULL };
    let mut world = without_siblings();
    world.store(WRITER, put("a", "1"));
    world.fill_disk(FULL, Fullness::Full);
    let to_all = WriteRequest { quorum: 3, ..WriteRequest::new(None, vec![put("b", "1")]) };
    assert_eq!(world.ask(WRITER, Operation::Write(vec![to_all])).unwrap_err(), rejection);

    world.kill(NodeId(2));
    world.pass(5_000);
    assert_eq!(world.ask(WRITER, write(vec![put("b", "1")])).unwrap_err(), rejection);
    assert_eq!(world.store(WRITER, WriteOp::new("a", Mutation::Delete)).acknowledged_by, [WRITER, FULL]);
}

#[test]
fn disks_that_fill_together_reject_new_data_and_apply_deletes() {
    let mut world = without_siblings();
    world.change_keys(0..2, &Mutation::put("1"));
    NODES.into_iter().for_each(|node| world.fill_disk(node, Fullness::Full));
    for node in NODES {
        assert_eq!(world.ask(node, write(vec![put("b", "1")])).unwrap_err(), RequestError::DiskFull { node });
    }
    world.change_keys(0..1, &Mutation::Delete);
    world.pass(15_000);
    assert_eq!((NODES.map(|node| world.core_status(node).totals.keys), world.has_rebuilt()), ([1; 3], false));
}

#[test]
fn a_full_learner_stops_no_write() {
    let learner = NodeId(4);
    let mut world = group(3, Fsync::Always);
    world.store(WRITER, put("a", "1"));
    world.disks.insert(learner, MemoryDisk::new());
    world.start(learner);
    world.fill_disk(learner, Fullness::Full);
    world.place(&[NodeId(1), NodeId(2), NodeId(3), learner]);
    world.pass(3_000);
    world.store(WRITER, put("b", "1"));
    assert_eq!(world.core_status(learner).totals.keys, 0);

    world.fill_disk(learner, Fullness::Normal);
    world.until_ready();
}

#[test]
#[ignore = "slow"]
fn the_peers_collect_their_garbage_without_a_full_member_that_is_far_behind() {
    let mut world = without_siblings();
    world.store(WRITER, put("deleted", "1"));
    world.fill_disk(FULL, Fullness::Full);
    world.store(WRITER, WriteOp::new("deleted", Mutation::Delete));
    for _ in 0..90 {
        world.change_keys(0..100, &Mutation::put("1"));
    }
    world.until(|world| world.core_status(WRITER).indexed == 0);
    assert!(!world.core_status(FULL).ready);

    world.crash(FULL);
    world.start(FULL);
    world.pass(3_000);
    assert!(!world.core_status(FULL).ready);

    world.fill_disk(FULL, Fullness::Normal);
    world.until_ready();
    assert_eq!(NODES.map(|node| world.core_status(node).totals.keys), [100; 3]);
    assert_eq!(world.core_status(FULL).counts.full_copies, 1);
}

/// Fills a disk with values of the group. The other replicas then store as many again, and delete most.
fn shrink_beside_full_member(world: &mut World) {
    let value = Mutation::put(vec![1; 10_000]);
    world.change_keys(0..20, &value);
    world.disks[&FULL].set_capacity(190_000);
    world.pass(200);
    world.change_keys(20..40, &value);
    world.change_keys(0..35, &Mutation::Delete);
}

#[test]
fn a_member_returns_after_the_delete_of_the_data_that_filled_its_disk() {
    let mut world = without_siblings();
    let data = world.data_id(FULL);
    shrink_beside_full_member(&mut world);
    world.until(|world| world.core_status(FULL).totals.keys == 5 && world.core_status(FULL).ready);
    assert_eq!(world.data_id(FULL), data);
    world.store(FULL, put("a", "1"));
}

#[test]
fn a_full_member_keeps_its_data_while_a_peer_is_down() {
    let mut world = without_siblings();
    shrink_beside_full_member(&mut world);
    world.pass(1_000);
    world.kill(NodeId(2));
    world.pass(30_000);
    assert!(!world.has_rebuilt());
}

#[test]
#[ignore = "slow"]
fn a_member_that_has_waived_writes_returns_while_a_peer_is_down() {
    let mut world = without_siblings();
    world.fill_disk(FULL, Fullness::Full);
    (0..90).for_each(|_| world.change_keys(0..100, &Mutation::put("1")));
    world.until(|world| world.core_status(WRITER).indexed == 0);
    world.kill(NodeId(2));
    world.crash(FULL);
    world.start(FULL);

    world.fill_disk(FULL, Fullness::Normal);
    world.until(|world| world.core_status(FULL).ready);
    assert_eq!(world.core_status(FULL).totals.keys, 100);
    world.store(WRITER, put("a", "1"));
}

#[test]
#[ignore = "slow"]
fn the_index_stays_bounded_if_reads_need_the_full_member() {
    let mut world = with_quorums(1, 3);
    world.fill_disk(FULL, Fullness::Full);
    (0..90).for_each(|_| world.change_keys(0..100, &Mutation::put("1")));
    world.pass(10_000);
    assert!(world.core_status(FULL).ready);
    (0..240).for_each(|_| world.change_keys(0..100, &Mutation::put("1")));
    world.until(|world| world.core_status(WRITER).indexed == 0);
}

/// Starts a group in which one member has cleared its store, and has crashed before it could copy.
fn with_cleared_member(quorum: u32) -> World {
    let mut world = with_quorums(quorum, quorum);
    shrink_beside_full_member(&mut world);
    world.until(World::has_rebuilt);
    assert_eq!(world.core_status(FULL).totals.keys, 0);
    world.crash(FULL);
    world
}

#[test]
fn a_cleared_member_returns_while_a_peer_is_down() {
    let mut world = with_cleared_member(2);
    world.kill(NodeId(2));
    world.start(FULL);
    world.until(|world| world.core_status(FULL).totals.keys == 5 && world.core_status(FULL).ready);
    world.store(FULL, put("a", "1"));
}

#[test]
fn a_cleared_member_does_not_hide_the_loss_of_all_other_disks() {
    for quorum in [1, 2] {
        let mut world = with_cleared_member(quorum);
        let epoch = world.configuration.epoch;
        for node in [WRITER, NodeId(2)] {
            world.crash(node);
            world.disks.insert(node, MemoryDisk::new());
        }
        NODES.into_iter().for_each(|node| world.start(node));
        world.pass(10_000);
        for node in NODES {
            assert_eq!(world.ask(node, get("key39", Level::Eventual)), Err(RequestError::NoDataLeft));
        }

        world.iterate(WRITER, Event::ForcePromotion { group: GROUP, checked: world.configuration.version });
        world.until_ready();
        assert!(world.configuration.epoch > epoch);
    }
}

#[test]
fn two_full_members_return_after_deletes_at_the_only_member_with_room() {
    let mut world = with_quorums(1, 1);
    world.change_keys(0..20, &Mutation::put(vec![1; 10_000]));
    world.pass(5_000);
    for node in [NodeId(2), FULL] {
        world.disks[&node].set_capacity(190_000);
    }
    world.pass(200);
    world.change_keys(0..19, &Mutation::Delete);
    for node in NODES {
        world.until(|world| world.core_status(node).totals.keys == 1 && world.core_status(node).ready);
    }
}
