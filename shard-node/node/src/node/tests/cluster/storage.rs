//! A slow or full disk.

use super::*;
use fulcrum_storage::Fullness;

pub(super) const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];

/// Starts a group whose disks and no caches hold the keys `a` and `b`. Returns a replica that accepts writes.
pub(super) fn stored(mode: Mode) -> (World, NodeId) {
    let mut world = World::new(options(mode, Fsync::Always));
    world.until_in_sync(3);
    let node = world.writer();
    world.ask(node, write(vec![put("a", "1"), put("b", "2")])).unwrap();
    world.pass(200);
    for node in (1..=3).map(NodeId) {
        world.nodes.remove(&node).unwrap().close().unwrap();
    }
    (1..=3).for_each(|node| world.start(NodeId(node)));
    world.pass(5_000);
    let node = world.writer();
    (world, node)
}

impl World {
    /// Leaves no disk ample room.
    pub(super) fn tighten_disks(&mut self) {
        self.disks.values().for_each(|disk| disk.set_capacity(512 * 1024));
        self.pass(300);
    }

    pub(super) fn writer(&mut self) -> NodeId {
        self.pass(500);
        if self.options.mode == Mode::Leaderless { NodeId(1) } else { self.primary() }
    }
}

#[test]
fn reads_and_writes_wait_for_the_disk_without_blocking_the_node() {
    for mode in MODES {
        let (mut world, node) = stored(mode);
        world.disks.values().for_each(MemoryDisk::hold_reads);
        let ids = [get("a", Level::Session), write(vec![put("b", "3")])].map(|call| world.begin(node, call));
        world.pass(100);
        assert!(ids.iter().all(|id| !world.replies.contains_key(id)), "{mode}: {:?}", world.replies);
        assert_eq!(world.disks.values().map(MemoryDisk::release_reads).sum::<u64>(), 0, "{mode}");
        world.pass(100);
        assert!(ids.iter().all(|id| world.replies[id].is_ok()), "{mode}: {:?}", world.replies);
    }
}

#[test]
#[ignore = "slow"]
fn disks_that_fill_together_stop_only_the_writes_that_add_data() {
    for (mode, full) in MODES.into_iter().flat_map(|mode| (1..=3).map(move |node| (mode, NodeId(node)))) {
        let (mut world, node) = stored(mode);
        world.tighten_disks();
        world.disks[&full].set_fullness(Fullness::Full);
        world.pass(100);
        let refused = world.ask(node, write(vec![put("c", "3")]));
        assert_eq!(refused.unwrap_err(), RequestError::DiskFull { node: full }, "{mode}");
        world.ask(node, write(vec![WriteOp::new("a", Mutation::Delete)])).unwrap();
        world.ask(node, get("b", Level::Session)).unwrap();
        world.disks[&full].set_fullness(Fullness::Normal);
        world.pass(1_100);
        world.ask(node, write(vec![put("c", "3")])).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn an_exhausted_disk_pauses_deletes_if_the_disks_fill_together() {
    for (mode, exhausted) in MODES.into_iter().flat_map(|mode| (1..=3).map(move |node| (mode, NodeId(node)))) {
        let (mut world, node) = stored(mode);
        let delete = || write(vec![WriteOp::new("a", Mutation::Delete)]);
        world.tighten_disks();
        world.disks[&exhausted].set_fullness(Fullness::Exhausted);
        world.pass(100);
        assert_eq!(world.ask(node, delete()).unwrap_err(), RequestError::Overloaded, "{mode}");
        world.ask(node, get("b", Level::Session)).unwrap();

        world.disks[&exhausted].set_fullness(Fullness::Full);
        world.pass(100);
        world.ask(node, delete()).unwrap();
    }
}

#[test]
fn an_async_write_counts_no_round_although_the_disks_of_the_backups_are_faster() {
    let (mut world, node) = stored(Mode::Async);
    world.stalled = Some(node);
    let id = world.begin(node, write(vec![put("a", "2")]));
    world.stalled = None;
    world.settle();
    let receipt = &world.replies[&id].as_ref().unwrap().receipt;
    assert_eq!((receipt.acknowledged_by.len(), receipt.rounds), (3, 0));
}
