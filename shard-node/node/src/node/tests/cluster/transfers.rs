//! Replicas that catch up despite distance, stalls, lost messages, failovers and restarts.

use super::*;
use fulcrum_replication::ordered::Body;

const ORDERED: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const VALUE_BYTES: usize = 16 * 1024;
const KEYS: usize = 128;
const LOG_BYTES: usize = 32 * 1024;
/// With this memory, a transfer has one value in flight. All keys then take about 5 s.
const SLOW: usize = 16 * 1024;

/// A group with one replica that is down. Each message takes 20 ms once that replica has returned.
struct CatchUp {
    world: World,
    learner: NodeId,
    keys: usize,
    transfer_bytes: usize,
    /// The data that each node has sent to the learner, in bytes.
    sent: BTreeMap<NodeId, usize>,
}

impl CatchUp {
    fn new(mode: Mode, keys: usize) -> Self {
        let mut world = World::new(options(mode, Fsync::Always));
        world.until_in_sync(3);
        world.pass(500);
        let mut run = Self { world, learner: NodeId(3), keys, transfer_bytes: SLOW, sent: BTreeMap::new() };
        run.learner = NodeId(run.writer().0 % 3 + 1);
        run.limit_nodes();
        run.write(keys);
        run.world.pass(3_000);
        run.world.kill(run.learner);
        run.world.pass(2_000);
        run
    }

    /// A rebuild that has sent two thirds of the data.
    fn under_way(mode: Mode) -> Self {
        let mut run = Self::new(mode, KEYS);
        run.world.disks.insert(run.learner, MemoryDisk::new());
        run.start_learner();
        run.until(|run| run.sent_values() > KEYS * 2 / 3);
        run
    }

    fn writer(&mut self) -> NodeId {
        if self.world.options.mode == Mode::Leaderless { NodeId(1) } else { self.world.primary() }
    }

    fn limit_nodes(&mut self) {
        for context in self.world.nodes.values_mut().map(|node| &mut node.context) {
            context.io.transfer_bytes = self.transfer_bytes;
            context.settings.log_bytes = LOG_BYTES;
            context.settings.log_bytes_max = 2 * LOG_BYTES;
        }
    }

    /// Writes values that do not reach the learner if it has been killed or isolated.
    fn write(&mut self, values: usize) {
        let wire = self.world.wire.take();
        let writer = self.writer();
        for number in 0..values {
            let op = WriteOp::new(format!("key{}", number % self.keys), Mutation::put(vec![1; VALUE_BYTES]));
            self.world.ask(writer, write(vec![op])).unwrap();
            self.world.pass(20);
        }
        self.world.wire = wire;
    }

    fn start_learner(&mut self) {
        self.world.wire = Some(Vec::new());
        self.world.start(self.learner);
        self.limit_nodes();
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 20 {
            for (to, event) in self.world.wire.replace(Vec::new()).unwrap() {
                if let Event::Peer { from, message, .. } = &event
                    && to == self.learner
                {
                    *self.sent.entry(*from).or_default() += data_bytes(&message.body);
                }
                self.world.inbox.push_back((to, event));
            }
            self.world.pass(20);
        }
    }

    fn until(&mut self, mut is_done: impl FnMut(&mut Self) -> bool) {
        let deadline = self.world.ms + 30_000;
        while !is_done(self) {
            assert!(self.world.ms < deadline, "{}: sent {:?}", self.world.options.mode, self.sent);
            self.pass(20);
        }
    }

    /// Stops a node, and loses the messages to it.
    fn freeze(&mut self, id: NodeId, ms: u64) {
        let node = self.world.nodes.remove(&id).unwrap();
        self.pass(ms);
        self.world.nodes.insert(id, node);
    }

    fn sender(&self) -> NodeId {
        *self.sent.iter().max_by_key(|(_, bytes)| **bytes).unwrap().0
    }

    fn sent_values(&self) -> usize {
        self.sent.values().sum::<usize>() / VALUE_BYTES
    }

    fn has_caught_up(&self) -> bool {
        let status = |node: &Node| node.group_statuses(at(self.world.ms)).next().unwrap();
        let statuses: Vec<_> = self.world.nodes.values().map(status).collect();
        let is_leaderless = self.world.options.mode == Mode::Leaderless;
        statuses
            .iter()
            .all(|s| s.size.keys == self.keys as u64 && (is_leaderless || s.core.applied == statuses[0].core.applied))
    }

    /// Waits until the replicas are equal, and returns the number of snapshots that were started.
    fn finish(&mut self) -> usize {
        self.until(|run| run.has_caught_up());
        self.pass(1_000);
        let checksums = self.world.checksums();
        assert!(checksums.iter().all(|(_, checksum)| *checksum == checksums[0].1), "{checksums:?}");
        self.world.observed.iter().filter(|(_, seen)| matches!(seen, Observation::SnapshotStarted { .. })).count()
    }

    fn hand_over(&mut self) {
        let old = self.world.primary();
        self.world.inbox.push_back((old, Event::HandOver { group: GROUP, to: None }));
        self.world.pass(2_000);
        assert_ne!(self.world.primary(), old);
    }
}

fn data_bytes(body: &Body) -> usize {
    match body {
        Body::Snapshot { chunk, .. } => chunk.data.len(),
        Body::Append { entries, .. } => entries.iter().map(Entry::size).sum(),
        Body::Leaderless { bytes, .. } => bytes.len(),
        _ => 0,
    }
}

#[test]
#[ignore = "slow"]
fn a_rebuild_continues_after_a_stall_of_either_side_and_after_a_partition() {
    for mode in ORDERED.into_iter().chain([Mode::Leaderless]) {
        let mut run = CatchUp::under_way(mode);
        run.freeze(run.learner, 30_000);
        run.pass(200);

        run.world.isolated = Some(run.learner);
        run.world.inbox.push_back((run.sender(), Event::Disconnected { node: run.learner }));
        run.pass(30_000);
        run.world.isolated = None;
        run.pass(200);

        assert!(!run.has_caught_up(), "{mode}");
        run.freeze(run.sender(), if mode == Mode::Leaderless { 30_000 } else { 3_000 });
        assert_eq!(run.finish(), usize::from(mode != Mode::Leaderless), "{mode}");
        assert!(run.sent_values() < KEYS * 5 / 4, "{mode}: {:?}", run.sent);
    }
}

#[test]
fn a_new_primary_sends_its_own_snapshot_if_the_former_one_does_not_return() {
    for (is_killed, within_ms) in [(true, 1_600), (false, 7_000)] {
        let mut run = CatchUp::under_way(Mode::Sync);
        let former = run.sender();
        if is_killed {
            run.world.kill(former)
        } else {
            run.world.crash(former)
        }
        run.sent.clear();
        // The only other member first canvasses the learner, because it must not take over if it is isolated.
        let canvass_round_trip_ms = 40;
        run.pass(canvass_round_trip_ms + within_ms);
        assert!(run.sent_values() > 4, "killed: {is_killed}");
        assert_eq!(run.finish(), 2);
    }
}

#[test]
#[ignore = "slow"]
fn one_snapshot_suffices_although_the_writes_during_its_stall_exceed_the_data() {
    for mode in [Mode::Sync, Mode::Raft] {
        let mut run = CatchUp::under_way(mode);
        run.world.isolated = Some(run.learner);
        run.write(3 * KEYS);
        run.world.isolated = None;
        run.world.inbox.push_back((run.sender(), Event::HandOver { group: GROUP, to: None }));
        assert_eq!(run.finish(), 1, "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn an_absent_replica_gets_only_the_missed_entries_from_a_new_primary_that_has_restarted() {
    for mode in ORDERED {
        let mut run = CatchUp::new(mode, KEYS);
        run.write(KEYS / 4);
        let backup = NodeId(run.learner.0 % 3 + 1);
        run.world.nodes.get_mut(&backup).unwrap().context.io.store.checkpoint();
        run.world.settle();
        run.world.crash(backup);
        run.world.start(backup);
        run.limit_nodes();
        run.world.pass(3_000);
        run.hand_over();

        run.start_learner();
        assert_eq!(run.finish(), 0, "{mode}");
        assert!(run.sent_values() < KEYS / 3, "{mode}: {:?}", run.sent);
        for (id, node) in &run.world.nodes {
            let log = node.replicas.running()[&GROUP].ordered().unwrap().log();
            assert_eq!(log.storage().backlog_bytes(), 0, "{mode}: {id} must release the entries");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_of_the_primaries_needs_no_snapshot() {
    for mode in ORDERED {
        let mut run = CatchUp::new(mode, KEYS);
        for _ in 0..2 {
            run.start_learner();
            run.finish();
            run.world.wire = None;
            run.world.pass(2_000);
            run.learner = run.world.primary();
            run.hand_over();
            run.world.kill(run.learner);
            run.world.pass(2_000);
            run.write(KEYS / 4);
        }
        run.start_learner();
        assert_eq!(run.finish(), 0, "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_distant_transfer_fills_its_memory_in_each_round_trip_and_repairs_a_loss() {
    const MEMORY: usize = 2 << 20;
    for has_disk in [false, true] {
        let mut run = CatchUp::new(Mode::Sync, if has_disk { 1_024 } else { 512 });
        if has_disk {
            run.write(480);
        } else {
            run.world.disks.insert(run.learner, MemoryDisk::new());
        }
        run.transfer_bytes = MEMORY;
        run.start_learner();
        let size = |event: &Event| if let Event::Peer { message, .. } = event { data_bytes(&message.body) } else { 0 };
        let mut has_lost = false;
        run.until(|run| {
            let wire = run.world.wire.as_mut().unwrap();
            let in_flight: usize = wire.iter().map(|(_, event)| size(event)).sum();
            assert!(in_flight <= MEMORY + 2 * LOG_BYTES, "{in_flight} bytes");
            if in_flight > MEMORY * 3 / 4 && !has_lost {
                let first = wire.iter().position(|(_, event)| size(event) > 0).unwrap();
                wire.remove(first);
                has_lost = true;
            }
            run.has_caught_up()
        });
        assert!(has_lost, "the window must grow (disk: {has_disk})");
        assert_eq!(run.finish(), usize::from(!has_disk));
        assert!(run.sent_values() <= 520 + MEMORY / VALUE_BYTES, "{:?}", run.sent);
    }
}
