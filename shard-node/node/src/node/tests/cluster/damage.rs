//! Replicas with unreadable tables, and disks that have lost the end of their journal.

use super::rebuilds::{KEYS, Rebuild, VALUE_BYTES};
use super::storage::{MODES, stored};
use super::*;
use bytes::Bytes;
use fulcrum_storage::{Generation, LOST_WRITES, Space, StateKind, put_disk_version, state_key};

pub(super) const ORDERED_MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const VOTING_MODES: [Mode; 2] = [Mode::Raft, Mode::Paxos];

pub(super) fn others(node: NodeId) -> [NodeId; 2] {
    [NodeId(node.0 % 3 + 1), NodeId((node.0 + 1) % 3 + 1)]
}

impl World {
    fn damage(&self, node: NodeId, key: &str) {
        self.damage_table(node, key, true);
    }

    fn damage_table(&self, node: NodeId, key: &str, is_found: bool) {
        let kind = if self.options.mode == Mode::Leaderless { StateKind::Object } else { StateKind::Value };
        self.disks[&node].damage(Space::State, state_key(GROUP, Generation(0), kind, key.as_bytes()), is_found);
    }

    /// Lets time pass, and answers each call of a damaged replica like a router: with the first replica that succeeds.
    pub(super) fn pass_with_calls(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.pass(100);
            for (from, call, _, operation) in std::mem::take(&mut self.asked) {
                let running: Vec<NodeId> = self.nodes.keys().copied().collect();
                let answered = running.into_iter().find_map(|node| self.ask(node, operation.clone()).ok());
                self.iterate(from, Event::Answered { call, result: answered.ok_or(RequestError::NotReady) });
            }
        }
    }

    pub(super) fn rebuilt(&self) -> Vec<NodeId> {
        let rebuilds = self.observed.iter().filter(|(_, seen)| matches!(seen, Observation::Rebuilding { .. }));
        rebuilds.map(|(node, _)| *node).collect()
    }

    /// Stops a node, makes the first record of its log unreadable, and starts it again.
    fn damage_log(&mut self, node: NodeId) {
        self.nodes.remove(&node).unwrap().close().unwrap();
        let (first, _) = self.disks[&node].dump(Space::Log).remove(0);
        self.disks[&node].damage(Space::Log, first, false);
        self.start(node);
    }

    /// Stops a node, and starts it on an older `copy` of its disk, as a salvage leaves it.
    fn salvage(&mut self, node: NodeId, copy: MemoryDisk) {
        self.crash(node);
        let mut store = Store::new(Box::new(copy.open(Arc::new(|_| {})).0));
        put_disk_version(&mut store, LOST_WRITES);
        store.close().unwrap();
        self.disks.insert(node, copy);
        self.start_with(node, [Event::DiskVersion { recorded: 100 }, Event::Map(Arc::new(map(self.options.clone())))]);
    }

    /// Like [`World::pass`], but loses all parts of snapshots.
    fn pass_without_snapshots(&mut self, ms: u64) {
        self.loses_snapshots = true;
        self.pass(ms);
    }

    fn pass_with_snapshots(&mut self, ms: u64) {
        self.loses_snapshots = false;
        self.pass_with_calls(ms);
    }

    fn is_halted(&self, node: NodeId) -> bool {
        self.nodes[&node].replicas.service(GROUP).unwrap().log().is_halted()
    }

    pub(super) fn value_at(&mut self, node: NodeId, key: &'static str) -> Vec<u8> {
        self.read(node, key, Level::Eventual).0.unwrap()
    }

    /// Checks that no damage is left, and that all replicas are in sync and have the same state.
    pub(super) fn assert_healed(&self) {
        let mode = self.options.mode;
        for (id, node) in &self.nodes {
            assert_eq!((self.disks[id].scrub(), node.status().damaged.len()), (0, 0), "{mode}: {id}");
        }
        let checksums = self.checksums();
        assert!(checksums.iter().all(|checksum| *checksum == checksums[0]), "{mode}: {checksums:?}");
        assert_eq!(self.in_sync().len(), 3, "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_with_an_unreadable_table_is_replaced() {
    for mode in MODES {
        let (mut world, node) = stored(mode);
        world.damage(node, "a");
        let failed = world.ask(node, get("a", Level::Eventual)).unwrap_err();
        assert!(failed.to_string().contains("tables/1 is damaged"), "{mode}: {failed}");

        world.pass_with_calls(30_000);
        let rebuilt = if mode == Mode::Leaderless { vec![node] } else { Vec::new() };
        assert_eq!(world.rebuilt(), rebuilt, "{mode}");
        world.assert_healed();
        world.ask(node, get("a", Level::Eventual)).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn damaged_replicas_give_up_their_data_only_beside_an_intact_one() {
    for (mode, (damaged, left)) in MODES.into_iter().flat_map(|mode| [(mode, (2, 0)), (mode, (3, 3))]) {
        let (mut world, _) = stored(mode);
        (1..=damaged).for_each(|node| world.damage(NodeId(node), "a"));
        world.pass_with_calls(if mode == Mode::Leaderless { 180_000 } else { 20_000 });
        let unreadable: usize = world.disks.values().map(MemoryDisk::scrub).sum();
        assert_eq!((unreadable, world.in_sync().len()), (left, 3), "{mode}");

        let node = world.writer();
        let found = world.ask(node, get("b", Level::Session)).unwrap().answer;
        assert!(format!("{found:?}").contains("b\"2\""), "{mode}: {found:?}");
    }
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
fn a_damaged_replica_that_its_group_cannot_spare_serves_its_intact_keys() {
    for mode in MODES {
        let (mut world, node) = stored(mode);
        let others = (1..=3).map(NodeId).filter(|other| *other != node);
        let down = if mode == Mode::Leaderless { 1 } else { 2 };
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
#[ignore = "slow"]
fn two_halted_replicas_acknowledge_writes_until_they_are_repaired() {
    for (mode, is_primary_intact) in ORDERED_MODES.into_iter().flat_map(|mode| [(mode, true), (mode, false)]) {
        let (mut world, primary) = stored(mode);
        let members = world.configuration.in_sync.clone();
        let intact = if is_primary_intact { primary } else { others(primary)[1] };
        others(intact).into_iter().for_each(|node| world.damage_table(node, "a", false));
        world.begin(primary, write(vec![put("a", "3")]));
        world.pass_without_snapshots(5_000);
        assert!(others(intact).iter().all(|node| world.is_halted(*node)), "{mode}");

        assert_eq!(world.primary(), intact, "{mode}");
        world.ask(intact, write(vec![put("b", "4")])).unwrap();
        let refused = world.ask(others(intact)[0], get("b", Level::Eventual));
        assert_eq!(refused.unwrap_err(), RequestError::NotPrimary { hint: Some(intact) }, "{mode}");

        world.pass_with_snapshots(15_000);
        world.assert_healed();
        assert_eq!(world.configuration.in_sync, members, "{mode}: no replica may change its data id");
        assert_eq!(world.value_at(others(intact)[0], "a"), b"3", "{mode}");
    }
}

#[test]
fn a_halted_replica_with_the_longest_log_passes_it_to_the_intact_one() {
    for mode in VOTING_MODES {
        let (mut world, primary) = stored(mode);
        let [damaged, lagging] = others(primary);
        world.isolated = Some(lagging);
        world.damage_table(damaged, "a", false);
        world.loses_snapshots = true;
        world.ask(primary, write(vec![put("a", "3")])).unwrap();
        world.ask(primary, write(vec![put("b", "4")])).unwrap();
        assert!(world.is_halted(damaged), "{mode}");

        world.crash(primary);
        world.isolated = None;
        world.pass_with_snapshots(15_000);
        assert_eq!(world.disks[&damaged].scrub(), 0, "{mode}");
        assert_eq!(world.value_at(damaged, "b"), b"4", "{mode}");
    }
}

#[test]
fn a_repair_keeps_the_entries_after_its_snapshot_through_a_crash() {
    for mode in VOTING_MODES {
        let (mut world, primary) = stored(mode);
        let [damaged, lagging] = others(primary);
        world.isolated = Some(lagging);
        world.damage(damaged, "a");
        world.pass_without_snapshots(1_000);
        world.ask(primary, write(vec![put("b", "4")])).unwrap();

        // The primary sends the same snapshot again. It lacks the last write.
        world.loses_snapshots = false;
        world.pass(2_000);
        assert_eq!(world.disks[&damaged].scrub(), 0, "{mode}");
        world.crash(primary);
        world.crash(damaged);
        world.isolated = None;
        world.start(damaged);

        world.pass(10_000);
        assert_eq!(world.value_at(lagging, "b"), b"4", "{mode}");
    }
}

#[test]
fn a_replica_whose_state_cannot_be_opened_votes_after_a_restart() {
    for mode in VOTING_MODES {
        let (mut world, primary) = stored(mode);
        let [damaged, intact] = others(primary);
        world.disks[&damaged].damage(Space::State, state_key(GROUP, Generation(0), StateKind::Applied, &[]), false);
        world.crash(primary);
        world.crash(damaged);
        world.start(damaged);

        world.pass_without_snapshots(10_000);
        assert_eq!((world.primary(), world.is_halted(damaged)), (intact, true), "{mode}");
        world.ask(intact, write(vec![put("a", "3")])).unwrap();
        world.pass_with_snapshots(15_000);
        assert_eq!(world.value_at(damaged, "a"), b"3", "{mode}");
    }
}

#[test]
fn a_state_with_a_part_of_an_entry_never_opens_again() {
    let (mut world, primary) = stored(Mode::Raft);
    let [damaged, _] = others(primary);
    world.damage_table(damaged, "b", false);
    world.loses_snapshots = true;
    world.ask(primary, write(vec![put("a", "3"), put("b", "4")])).unwrap();
    world.pass(200);

    // The copy has no damage, so a replay would succeed.
    world.nodes.remove(&damaged).unwrap().close().unwrap();
    world.disks.insert(damaged, world.disks[&damaged].survivor());
    world.start(damaged);
    assert!(world.is_halted(damaged));
    world.pass_with_snapshots(15_000);
    world.assert_healed();
}

#[test]
fn halted_replicas_bound_their_logs_and_keep_the_lease_of_the_primary() {
    let (mut world, primary) = stored(Mode::Raft);
    for node in others(primary) {
        world.damage_table(node, "a", false);
        world.nodes.get_mut(&node).unwrap().context.settings.staged_bytes_max = 8_000;
    }
    world.loses_snapshots = true;
    let large = || write(vec![WriteOp::new("a", Mutation::put(Bytes::from(vec![7; 1_000])))]);
    let writes: Vec<u64> = (0..20).map(|_| world.begin(primary, large())).collect();
    world.pass(3_000);

    let answered = writes.iter().filter(|id| world.replies.contains_key(id)).count();
    assert!((3..6).contains(&answered), "{answered}");
    world.ask(primary, get("b", Level::Linearizable)).unwrap();
    world.pass_with_snapshots(15_000);
    world.assert_healed();
}

#[test]
fn a_halted_primary_yields_to_damaged_peers_that_can_apply_its_entries() {
    for mode in ORDERED_MODES {
        let (mut world, primary) = stored(mode);
        world.damage(primary, "a");
        others(primary).into_iter().for_each(|node| world.damage(node, "b"));
        world.pass(1_000);
        world.begin(primary, write(vec![put("a", "3")]));

        world.pass(5_000);
        let successor = world.primary();
        assert_ne!(successor, primary, "{mode}");
        assert_eq!(world.value_at(successor, "a"), b"3", "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn three_halted_replicas_keep_their_data_and_name_the_damage() {
    for mode in ORDERED_MODES {
        let (mut world, primary) = stored(mode);
        (1..=3).for_each(|node| world.damage_table(NodeId(node), "a", false));
        world.begin(primary, write(vec![put("a", "3")]));
        world.pass(5_000);
        let settled = world.configuration.clone();

        world.pass_with_calls(20_000);
        assert_eq!(world.configuration, settled, "{mode}");
        assert!(world.disks.values().all(|disk| disk.scrub() == 1), "{mode}");
        let refused = world.ask(settled.primary.unwrap(), get("b", Level::Eventual)).unwrap_err();
        assert!(refused.to_string().contains("tables/1 is damaged"), "{mode}: {refused}");
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_with_an_unreadable_log_is_rebuilt_under_a_new_data_id() {
    for mode in ORDERED_MODES {
        let (mut world, primary) = stored(mode);
        let [without_log, without_state] = others(primary);
        world.damage(without_state, "a");
        world.damage_log(without_log);
        world.pass_with_calls(30_000);
        assert_eq!(world.rebuilt(), [without_log], "{mode}");
        world.assert_healed();
    }
}

#[test]
fn a_salvaged_replica_votes_only_after_it_has_caught_up() {
    for mode in VOTING_MODES {
        let (mut world, primary) = stored(mode);
        let [salvaged, lagging] = others(primary);
        let copy = world.disks[&salvaged].survivor();
        world.isolated = Some(lagging);
        world.ask(primary, write(vec![put("a", "3")])).unwrap();
        world.crash(primary);
        world.salvage(salvaged, copy);
        world.isolated = None;

        world.pass(20_000);
        assert!(world.ask(lagging, get("a", Level::Linearizable)).is_err(), "{mode}");
        assert!(world.ask(salvaged, get("a", Level::Linearizable)).is_err(), "{mode}");
        assert!(!world.nodes[&salvaged].is_served_with_peers(), "{mode}");

        world.start(primary);
        world.pass(10_000);
        world.assert_healed();
        assert_eq!(world.value_at(salvaged, "a"), b"3", "{mode}");
        assert!(world.nodes[&salvaged].is_served_with_peers(), "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_group_of_salvaged_replicas_keeps_its_data_and_waits_for_an_operator() {
    for mode in ORDERED_MODES {
        let (mut world, _) = stored(mode);
        let copies = (1..=3).map(NodeId).map(|node| (node, world.disks[&node].survivor())).collect::<Vec<_>>();
        (1..=3).for_each(|node| world.crash(NodeId(node)));
        copies.into_iter().for_each(|(node, copy)| world.salvage(node, copy));

        world.pass(20_000);
        for node in (1..=3).map(NodeId) {
            assert_eq!(world.ask(node, write(vec![put("a", "3")])).unwrap_err(), RequestError::NoDataLeft, "{mode}");
            assert!(!world.nodes[&node].is_served_with_peers(), "{mode}");
            assert_eq!(world.value_at(node, "a"), b"1", "{mode}");
        }
    }
}

/// Returns a group with a damaged backup whose disk has no room for a second state, and that backup.
fn damaged_without_room(mode: Mode) -> (World, NodeId) {
    let Rebuild { mut world, learner, .. } = Rebuild::with_intact_disk(mode);
    world.start(learner);
    world.pass(3_000);
    world.nodes.remove(&learner).unwrap().close().unwrap();
    world.start(learner);
    world.pass(3_000);

    world.disks[&learner].set_capacity((KEYS * VALUE_BYTES * 3 / 2) as u64);
    let generation = world.nodes[&learner].replicas.running()[&GROUP].storage().generation();
    world.disks[&learner].damage(Space::State, state_key(GROUP, generation, StateKind::Value, b"key0"), true);
    (world, learner)
}

#[test]
#[ignore = "slow"]
fn a_replica_without_room_for_its_repair_is_rebuilt() {
    for mode in ORDERED_MODES {
        let (mut world, damaged) = damaged_without_room(mode);
        world.pass_with_calls(60_000);
        assert_eq!(world.rebuilt(), [damaged], "{mode}");
        world.assert_healed();
    }
}

#[test]
#[ignore = "slow"]
fn a_voter_without_room_for_its_repair_keeps_voting_while_the_group_needs_it() {
    let (mut world, damaged) = damaged_without_room(Mode::Raft);
    let primary = world.primary();
    world.crash(NodeId(6 - primary.0 - damaged.0));
    for _ in 0..30 {
        world.pass_with_calls(1_000);
        assert!(!world.nodes[&damaged].replicas.is_isolated(GROUP));
    }
    world.ask(primary, write(vec![put("a", "3")])).unwrap();
}

#[test]
fn a_repair_does_not_wait_for_entries_that_the_halted_replica_has_dropped() {
    let (mut world, primary) = stored(Mode::Raft);
    let large = |key, bytes| write(vec![WriteOp::new(key, Mutation::put(Bytes::from(vec![7; bytes])))]);
    world.ask(primary, large("several parts", 600_000)).unwrap();
    world.pass(500);

    let [damaged, _] = others(primary);
    world.damage_table(damaged, "a", false);
    world.nodes.get_mut(&damaged).unwrap().context.settings.staged_bytes_max = 8_000;
    world.nodes.get_mut(&primary).unwrap().context.settings.log_bytes_max = 0;
    world.loses_snapshots = true;
    for _ in 0..20 {
        world.ask(primary, large("a", 1_000)).unwrap();
    }
    world.pass(1_000);
    assert!(world.is_halted(damaged));

    world.pass_with_snapshots(15_000);
    world.assert_healed();
}
