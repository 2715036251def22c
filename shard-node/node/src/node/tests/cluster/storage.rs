//! A slow, full or damaged disk.

use super::*;
use fulcrum_storage::{Fullness, Generation, StateKind, state_key};

const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];

/// Starts a group whose disks and no caches hold the keys `a` and `b`. Returns a replica that accepts writes.
fn stored(mode: Mode) -> (World, NodeId) {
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
    fn writer(&mut self) -> NodeId {
        self.pass(500);
        if self.options.mode == Mode::Leaderless { NodeId(1) } else { self.primary() }
    }

    fn damage(&self, node: NodeId, key: &str) {
        self.damage_table(node, key, true);
    }

    fn damage_table(&self, node: NodeId, key: &str, is_found: bool) {
        let kind = if self.options.mode == Mode::Leaderless { StateKind::Object } else { StateKind::Value };
        self.disks[&node].damage(GROUP, state_key(GROUP, Generation(0), kind, key.as_bytes()), is_found);
    }

    /// Lets time pass, and answers each call of a damaged replica like a router: with the first replica that succeeds.
    fn pass_with_calls(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.pass(100);
            for (from, call, _, operation) in std::mem::take(&mut self.asked) {
                let running: Vec<NodeId> = self.nodes.keys().copied().collect();
                let answered = running.into_iter().find_map(|node| self.ask(node, operation.clone()).ok());
                self.iterate(from, Event::Answered { call, result: answered.ok_or(RequestError::NotReady) });
            }
        }
    }

    fn rebuilt(&self) -> Vec<NodeId> {
        let rebuilds = self.observed.iter().filter(|(_, seen)| matches!(seen, Observation::Rebuilding { .. }));
        rebuilds.map(|(node, _)| *node).collect()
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
fn a_full_disk_of_any_replica_stops_only_the_writes_that_add_data() {
    for (mode, full) in MODES.into_iter().flat_map(|mode| (1..=3).map(move |node| (mode, NodeId(node)))) {
        let (mut world, node) = stored(mode);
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
fn a_replica_with_an_unreadable_table_is_rebuilt() {
    for mode in MODES {
        let (mut world, node) = stored(mode);
        world.damage(node, "a");
        let failed = world.ask(node, get("a", Level::Eventual)).unwrap_err();
        assert!(failed.to_string().contains("tables/1 is damaged"), "{mode}: {failed}");
        world.pass_with_calls(30_000);
        assert_eq!((world.rebuilt(), world.in_sync().len()), (vec![node], 3), "{mode}");
        world.ask(node, get("a", Level::Eventual)).unwrap();
        assert!(world.nodes[&node].status().damaged.is_empty());
    }
}

#[test]
fn damaged_replicas_give_up_their_data_one_at_a_time_and_only_beside_an_intact_one() {
    for (mode, (damaged, rebuilt)) in MODES.into_iter().flat_map(|mode| [(mode, (2, 2)), (mode, (3, 0))]) {
        let (mut world, _) = stored(mode);
        (1..=damaged).for_each(|node| world.damage(NodeId(node), "unused"));
        world.pass_with_calls(180_000);
        assert_eq!((world.rebuilt().len(), world.in_sync().len()), (rebuilt, 3), "{mode}");
        let node = world.writer();
        let found = world.ask(node, get("b", Level::Session)).unwrap().answer;
        assert!(format!("{found:?}").contains("b\"2\""), "{mode}: {found:?}");
    }
}

#[test]
fn a_replica_keeps_its_data_if_its_peers_have_damage_that_no_scrub_has_found() {
    for mode in MODES {
        let (mut world, _) = stored(mode);
        world.damage(NodeId(1), "a");
        (2..=3).for_each(|node| world.damage_table(NodeId(node), "b", false));
        world.pass_with_calls(60_000);
        assert_eq!(world.rebuilt(), [], "{mode}");
        assert!(world.nodes.values().all(|node| node.status().damaged.len() == 1), "{mode}");
        world.ask(NodeId(1), get("b", Level::Eventual)).unwrap();
    }
}

#[test]
fn a_damaged_replica_that_its_group_cannot_spare_serves_its_intact_keys() {
    for mode in MODES {
        let (mut world, node) = stored(mode);
        let others = (1..=3).map(NodeId).filter(|other| *other != node);
        let down = if mode.is_voting() || mode == Mode::Leaderless { 1 } else { 2 };
        others.take(down).for_each(|other| world.crash(other));
        world.damage(node, "a");
        world.pass_with_calls(60_000);
        assert_eq!(world.rebuilt(), [], "{mode}");
        assert_eq!(world.nodes[&node].status().damaged.len(), 1);
        let is_served = |world: &mut World| {
            world.pass_with_calls(1_000);
            world.ask(node, get("b", Level::Eventual)).is_ok()
        };
        assert!((0..10).any(|_| is_served(&mut world)), "{mode}");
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
