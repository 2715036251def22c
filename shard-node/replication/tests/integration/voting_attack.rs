//! Regression tests for elections by votes and for changes of the voters, under conditions that the simulation rarely
//! produces: slow disks and links, failures at the worst moment, and logs that diverged long ago.

use crate::world::{Metadata, World};
use fulcrum_replication::{Input, Message, Options};
use fulcrum_types::{Epoch, GroupConfiguration, GroupId, Index, Mode, NodeId, WriteId};
use std::collections::{BTreeMap, VecDeque};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const N4: NodeId = NodeId(4);
const N5: NodeId = NodeId(5);

/// A group in which all replicas are voters. `n1` leads.
fn group(mode: Mode, nodes: u64) -> World {
    group_with(mode, nodes, |_| {})
}

fn group_with(mode: Mode, nodes: u64, change: impl FnOnce(&mut Options)) -> World {
    let mut options = Options::new(GroupId(1), N1, mode);
    change(&mut options);
    let mut world = World::new(options, nodes);
    (1..=nodes).for_each(|id| world.restart(NodeId(id)));
    world.pass(1_000 * nodes);
    assert_eq!(primary(&world), Some(N1));
    assert_eq!(voters(&world, N1).len() as u64, nodes);
    world
}

/// The replica that is ready to serve in the newest epoch.
fn primary(world: &World) -> Option<NodeId> {
    let status = |id: &NodeId| world.nodes[id].status(world.time).filter(|s| s.ready);
    let ready = world.nodes.keys().filter_map(|id| Some((status(id)?.epoch, *id)));
    ready.max().map(|(_, id)| id)
}

fn voters(world: &World, id: NodeId) -> Vec<NodeId> {
    let status = world.nodes[&id].status(world.time).expect("a running replica");
    status.configuration.in_sync.iter().map(|m| m.node).collect()
}

/// Replaces the list of nodes that should hold a replica, as placement does.
fn place(world: &mut World, replicas: &[NodeId]) {
    let changed = GroupConfiguration { replicas: replicas.to_vec(), ..world.configuration.clone() };
    world.execute(changed.store_version(), changed);
    world.notify();
}

fn assert_sound(world: &World) {
    assert!(world.checks.broken.is_empty(), "{:?}", world.checks.broken);
}

/// Both directions of the link between two nodes.
fn link(a: NodeId, b: NodeId) -> [(NodeId, NodeId); 2] {
    [(a, b), (b, a)]
}

/// A world with disk and network latency. A disk runs one fsync at a time, which covers all pending writes.
#[derive(Clone)]
struct SlowWorld {
    world: World,
    /// Duration of a sync on each node, in milliseconds.
    sync: BTreeMap<NodeId, u64>,
    /// Time that a message takes, in milliseconds.
    latency: u64,
    syncing: BTreeMap<NodeId, (WriteId, u64)>,
    travelling: BTreeMap<(NodeId, NodeId), VecDeque<(u64, Message)>>,
}

impl SlowWorld {
    fn new(world: World, sync: u64, latency: u64) -> Self {
        Self {
            sync: world.nodes.keys().map(|id| (*id, sync)).collect(),
            world,
            latency,
            syncing: BTreeMap::new(),
            travelling: BTreeMap::new(),
        }
    }

    /// Advances the time by one millisecond.
    fn advance(&mut self) {
        let world = &mut self.world;
        world.time += 1;
        let now = world.time;
        let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
        for id in ids {
            // Tick each node every 25 ms, with an offset so that the nodes do not tick at the same time.
            if (now + 7 * id.0).is_multiple_of(25) {
                world.tick(id);
            }
            world.drain_inbox(id);
            if let Some((through, _)) = self.syncing.get(&id).copied().filter(|(_, end)| *end <= now) {
                let writes = &world.nodes[&id].writes;
                let count = writes.iter().take_while(|(write, ..)| *write <= through).count();
                world.persist(id, count);
                self.syncing.remove(&id);
            }
            if let (Some((last, ..)), None) = (world.nodes[&id].writes.back(), self.syncing.get(&id)) {
                self.syncing.insert(id, (*last, now + self.sync[&id]));
            }
        }
        for (link, wire) in &mut world.wires {
            let sent = wire.drain(..).map(|message| (now + self.latency, message));
            self.travelling.entry(*link).or_default().extend(sent);
        }
        for ((from, to), messages) in &mut self.travelling {
            while let Some((_, message)) = messages.pop_front_if(|(due, _)| *due <= now) {
                world.wires.entry((*from, *to)).or_default().push_front(message);
                world.deliver(*from, *to);
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.advance());
    }

    /// Lets time pass until a replica is ready, for at most `ms` milliseconds.
    fn elects_within(&mut self, ms: u64) -> bool {
        (0..ms).any(|_| {
            self.advance();
            primary(&self.world).is_some()
        })
    }

    fn crash(&mut self, id: NodeId) {
        self.world.crash(id);
        self.syncing.remove(&id);
    }
}

#[test]
fn groups_elect_a_primary_although_messages_and_syncs_are_slow() {
    for mode in [Mode::Raft, Mode::Paxos] {
        for (sync, latency) in [(1, 110), (1, 220), (100, 200), (500, 1)] {
            let mut slow = SlowWorld::new(group(mode, 3), sync, latency);
            slow.pass(1_000);
            slow.crash(N1);
            let elects = slow.elects_within(6_000);
            assert!(elects, "{mode}: syncs take {sync} ms and messages {latency} ms");
            assert_sound(&slow.world);
        }
    }
}

/// `n2` wins an election with the vote of `n3`, but lacks entries that `n3` has already compacted.
#[test]
fn a_primary_is_elected_although_the_logs_diverge_at_a_compacted_entry() {
    let mut world = group_with(Mode::Paxos, 3, |options| options.retain_bytes = 400);
    // Only n1 has the entries from index 2 on. Entry 2 is so large that compaction stops exactly at that entry.
    world.partitioned.extend([(N1, N2), (N1, N3)]);
    world.propose(N1, &["x".repeat(700).as_str(), "b", "c"]);
    world.settle();
    world.crash(N1);
    // n2 wins the next epoch, but no other replica receives its entry at index 2.
    let mut slow = SlowWorld::new(world, 1, 1);
    let has_voted = |slow: &SlowWorld| slow.world.nodes[&N3].durable.hard.as_ref().is_some_and(|h| h.voted.is_some());
    while !has_voted(&slow) {
        slow.advance();
    }
    slow.world.partitioned.insert((N2, N3));
    slow.pass(200);
    let last = slow.world.nodes[&N2].volatile.position_at(Index(2));
    assert_eq!(last.epoch, Epoch(2));
    slow.world.partitioned = [link(N1, N2), link(N2, N3)].concat().into_iter().collect();
    slow.world.restart(N1);
    assert!(slow.elects_within(8_000), "n1 and n3 are a majority");
    slow.pass(1_500);
    for _ in 0..5 {
        slow.world.propose(N1, &["d"]);
        slow.pass(20);
    }
    let compacted = slow.world.nodes[&N3].status(slow.world.time).map(|s| s.compacted.index.0);
    assert_eq!(compacted, Some(2));
    slow.crash(N1);
    slow.pass(3_000);
    // Which replica campaigns first depends on when the link is repaired, so try several delays.
    for wait in 0..10 {
        let mut slow = slow.clone();
        slow.pass(wait * 20);
        slow.world.partitioned.clear();
        assert!(slow.elects_within(3_000), "n2 and n3 are a majority");
        assert_sound(&slow.world);
    }
}

/// The disk of `n2` reverts to an older copy, so `n2` forgets an epoch in which it acknowledged entries. The only other
/// replica that knows this epoch is down. The next election must not reuse the epoch.
#[test]
fn two_entries_never_have_the_same_position() {
    for mode in [Mode::Raft, Mode::Paxos] {
        let mut world = group(mode, 3);
        world.copy_disk(N2);
        world.metadata = Metadata::Down;
        world.crash(N1);
        world.pass(3_000);
        let leader = primary(&world).expect("n2 and n3 are a majority");
        world.propose(leader, &["first"]);
        world.settle();
        world.crash(N2);
        world.crash(N3);
        world.revert_disk(N2, false);
        world.restart(N1);
        world.restart(N2);
        world.pass(10_000);
        let leader = primary(&world).expect("n1 and n2 are a majority");
        world.propose(leader, &["second"]);
        world.settle();
        let entries = |id: NodeId| world.nodes[&id].volatile.log.iter();
        let differs = entries(N3).find(|ours| entries(N1).any(|e| e.position == ours.position && e != *ours));
        assert_eq!(differs, None, "{mode}: n1 has another entry at this position");
    }
}

#[test]
fn a_group_starts_again_after_most_disks_have_reverted() {
    for mode in [Mode::Raft, Mode::Paxos] {
        let mut world = group(mode, 3);
        [N1, N3].iter().for_each(|id| world.copy_disk(*id));
        world.propose(N1, &["a"]);
        world.settle();
        [N1, N2, N3].iter().for_each(|id| world.crash(*id));
        [N1, N3].iter().for_each(|id| world.revert_disk(*id, true));
        [N3, N2, N1].iter().for_each(|id| world.restart(*id));
        world.pass(15_000);
        assert_eq!(primary(&world), Some(N2), "{mode}: n2 has the most advanced log");
        assert_sound(&world);
    }
}

#[test]
fn an_uncommitted_change_of_the_voters_is_not_reported() {
    for mode in [Mode::Raft, Mode::Paxos] {
        let mut world = group(mode, 3);
        // n1 reaches only the metadata store. It removes n3, but n2 and n3 never learn of the removal. Then n1 loses
        // its disk.
        world.partitioned.extend([(N1, N2), (N1, N3)]);
        place(&mut world, &[N1, N2]);
        world.pass(1_000);
        world.crash(N1);
        world.wipe(N1);
        world.notify();
        world.pass(5_000);
        assert!(primary(&world).is_some(), "{mode}: n2 and n3 are a majority");
        assert_sound(&world);
    }
}

#[test]
fn silent_voters_are_removed_first() {
    for silent_for in [500, 5_000] {
        let mut world = group(Mode::Raft, 5);
        world.crash(N3);
        world.crash(N5);
        world.pass(silent_for);
        // Remove n2 (alive) and n3 (crashed) from the list of replicas. The primary must remove n3 first. If it removed
        // n2 first, only n1 and n4 would answer, which is no majority of four voters.
        place(&mut world, &[N1, N4, N5]);
        world.pass(5_000);
        assert_eq!(voters(&world, N1), [N1, N4, N5]);
        assert_eq!(primary(&world), Some(N1));
        assert_sound(&world);
    }
}

#[test]
fn a_stopping_primary_hands_over_to_a_live_voter() {
    for mode in [Mode::Raft, Mode::Paxos] {
        let mut world = group(mode, 5);
        world.crash(N5);
        world.pass(5_000);
        world.step(N1, Input::Leave);
        world.pass(100);
        let successor = primary(&world);
        assert!(successor.is_some_and(|id| id != N1), "{mode}: {successor:?}");
        assert_sound(&world);
    }
}

#[test]
fn a_slow_voter_does_not_fill_the_log_of_the_primary() {
    let limits = |options: &mut Options| (options.retain_bytes, options.in_flight_bytes) = (200, 200);
    let mut slow = SlowWorld::new(group_with(Mode::Raft, 3, limits), 1, 1);
    slow.sync.insert(N3, 400);
    for _ in 0..400 {
        slow.world.propose(N1, &["a command of thirty-two bytes..."]);
        slow.pass(5);
        let status = slow.world.nodes[&N1].status(slow.world.time).expect("a running replica");
        let retained = status.last.index.0 - status.compacted.index.0;
        assert!(retained < 100, "the log retains {retained} entries");
    }
    slow.sync.insert(N3, 1);
    slow.pass(3_000);
    let applied = |id: NodeId| slow.world.nodes[&id].volatile.applied();
    assert_eq!(applied(N3), applied(N1));
    assert_sound(&slow.world);
}

/// The first snapshot transfer to a returning voter is so slow that the primary compacts the entries after the snapshot
/// in the meantime. The voter must still catch up.
#[test]
fn a_returning_voter_catches_up_under_load() {
    let limits = |options: &mut Options| (options.retain_bytes, options.in_flight_bytes) = (200, 2_000);
    let mut slow = SlowWorld::new(group_with(Mode::Raft, 3, limits), 1, 100);
    let write = |slow: &mut SlowWorld| {
        slow.world.propose(N1, &["a command of thirty-two bytes..."]);
        slow.pass(10);
    };
    slow.crash(N3);
    (0..200).for_each(|_| write(&mut slow));
    slow.world.restart(N3);
    let caught_up = (0..400).any(|_| {
        write(&mut slow);
        let last = |id: NodeId| slow.world.nodes[&id].volatile.last().0;
        last(N1) - last(N3) < 30
    });
    assert!(caught_up);
    assert_sound(&slow.world);
}

#[test]
fn the_primary_stops_reading_the_record_after_an_outage_of_the_metadata_store() {
    let mut world = group(Mode::Raft, 3);
    place(&mut world, &[N1, N2]);
    // Drops the metadata store's responses to n1 for `ticks` ticks. Returns the number of dropped responses.
    let mut lose_answers = |ticks: u64| {
        let lost = (0..ticks).map(|_| {
            world.time += 25;
            world.tick(N1);
            let answers = world.nodes.get_mut(&N1).map_or(0, |node| std::mem::take(&mut node.inbox).len());
            world.settle();
            answers
        });
        let lost = lost.sum::<usize>();
        world.pass(2_000);
        lost
    };
    assert!(lose_answers(200) > 0);
    assert_eq!(lose_answers(80), 0);
}

#[test]
fn a_stopping_primary_does_not_hand_over_to_a_replica_that_has_just_restarted() {
    for (mode, restarted) in [Mode::Sync, Mode::Raft].into_iter().flat_map(|mode| [(mode, 2), (mode, 3)]) {
        let mut world = World::new(Options::new(GroupId(1), NodeId(1), mode), 3);
        (1..=3).for_each(|id| world.restart(NodeId(id)));
        world.pass(3_000);
        world.restart(NodeId(restarted));
        world.pass(300);
        world.step(NodeId(1), Input::Leave);
        world.pass(100);
        assert_eq!(primary(&world), Some(NodeId(5 - restarted)), "{mode}");
    }
}
