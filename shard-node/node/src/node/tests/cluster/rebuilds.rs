//! The memory and the disk space of rebuilds.

use super::*;
use fulcrum_storage::{Fullness, Reader, Space};

pub(super) const ORDERED: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
pub(super) const VALUE_BYTES: usize = 32 * 1024;
pub(super) const KEYS: usize = 256;
const LOG_BYTES: usize = 64 * 1024;

/// A group with one replica that has lost its disk.
pub(super) struct Rebuild {
    pub(super) world: World,
    pub(super) writer: NodeId,
    pub(super) learner: NodeId,
}

impl Rebuild {
    pub(super) fn new(mode: Mode) -> Self {
        let mut rebuild = Self::with_intact_disk(mode);
        rebuild.world.disks.insert(rebuild.learner, MemoryDisk::new());
        rebuild
    }

    fn snapshots(&self) -> usize {
        self.world.observed.iter().filter(|(_, seen)| matches!(seen, Observation::SnapshotStarted { .. })).count()
    }

    pub(super) fn with_intact_disk(mode: Mode) -> Self {
        let mut world = World::new(options(mode, Fsync::Always));
        world.until_in_sync(3);
        world.pass(500);
        let writer = if mode == Mode::Leaderless { NodeId(1) } else { world.primary() };
        let mut rebuild = Self { world, writer, learner: NodeId(writer.0 % 3 + 1) };
        rebuild.limit_nodes();
        (0..KEYS).for_each(|key| rebuild.write(key));
        rebuild.world.kill(rebuild.learner);
        rebuild.world.pass(5_000);
        rebuild
    }

    pub(super) fn limit_nodes(&mut self) {
        for context in self.world.nodes.values_mut().map(|node| &mut node.context) {
            context.io.transfer_bytes = VALUE_BYTES;
            (context.settings.log_bytes, context.settings.log_bytes_max) = (LOG_BYTES, 2 * LOG_BYTES);
        }
    }

    pub(super) fn write(&mut self, key: usize) {
        let op = WriteOp::new(format!("key{key}"), Mutation::put(vec![key as u8; VALUE_BYTES]));
        self.world.ask(self.writer, write(vec![op])).unwrap();
    }

    /// Starts the learner, and calls `each` every 100 ms until its data is complete. One value arrives every 40 ms.
    /// Returns the duration in milliseconds.
    fn run(&mut self, mut each: impl FnMut(&mut Self)) -> u64 {
        self.world.wire = Some(Vec::new());
        self.world.start(self.learner);
        self.limit_nodes();
        for ms in (0..30_000).step_by(100) {
            let wire = self.world.wire.take();
            each(self);
            self.world.wire = wire;
            for _ in 0..5 {
                self.world.inbox.extend(self.world.wire.replace(Vec::new()).unwrap());
                self.world.pass(20);
            }
            let status = self.world.nodes[&self.learner].group_statuses(at(self.world.ms)).next().unwrap();
            if status.size.keys == KEYS as u64 {
                self.world.inbox.extend(self.world.wire.take().unwrap());
                return ms;
            }
        }
        panic!("the rebuild has not ended");
    }
}

#[test]
#[ignore = "slow"]
fn the_writes_during_a_rebuild_wait_on_disk_and_need_no_second_snapshot() {
    for mode in ORDERED {
        let (mut rebuild, mut written) = (Rebuild::new(mode), 0);
        let load = |rebuild: &mut Rebuild| {
            // Before the snapshot, a write would deliver all of it without a delay.
            if rebuild.snapshots() == 0 {
                return;
            }
            rebuild.write(written);
            written += 1;
            let in_memory = rebuild.world.nodes[&rebuild.writer].context.io.logs.bytes;
            assert!(in_memory <= 3 * LOG_BYTES, "{mode}: {in_memory} bytes after {written} writes");
        };
        rebuild.run(load);
        assert!(written * VALUE_BYTES > 20 * LOG_BYTES, "{mode}: {written} writes");
        rebuild.world.pass(3_000);
        let world = &rebuild.world;
        assert_eq!((rebuild.snapshots(), world.in_sync().len()), (1, 3), "{mode}");
        assert_eq!(world.checksums(), [world.checksums()[0]; 3], "{mode}");
        let log = world.nodes[&rebuild.writer].context.io.store.range(Space::Log, &[], &[]);
        let on_disk: usize = log.map(|record| record.unwrap().1.len()).sum();
        assert!(on_disk <= 2 * LOG_BYTES, "{mode}: {on_disk} bytes remain");
    }
}

#[test]
#[ignore = "slow"]
fn a_learner_installs_received_tables_and_starts_over_after_malformed_parts() {
    for (mode, mut malformed_parts, snapshots) in [(Mode::Sync, 0, 1), (Mode::Raft, 30, 2)] {
        let mut rebuild = Rebuild::new(mode);
        let world = &mut rebuild.world;
        world.engines.insert(rebuild.learner, SimulatedDisk::new(1, &MemoryDisk::new()).unwrap());
        world.wire = Some(Vec::new());
        world.start(rebuild.learner);

        // Parts with the same keys make too many runs. The sender starts over after 60 s.
        let mut repeated = None;
        let mut last_parts = 0;
        for _ in 0..4_000 {
            for (to, mut event) in world.wire.replace(Vec::new()).unwrap() {
                if let Event::Peer { message, .. } = &mut event
                    && let Body::Snapshot { chunk, .. } = &mut message.body
                {
                    last_parts += usize::from(chunk.last.is_some());
                    if chunk.number > 1 && malformed_parts > 0 {
                        malformed_parts -= 1;
                        chunk.data = repeated.get_or_insert(chunk.data.clone()).clone();
                    }
                    // The second snapshot stays intact.
                    if chunk.number == 0 && repeated.is_some() {
                        malformed_parts = 0;
                    }
                }
                world.inbox.push_back((to, event));
            }
            world.pass(20);
        }

        assert_eq!(world.checksums(), [world.checksums()[0]; 3], "{mode}");
        assert!(world.disks[&rebuild.learner].dump(Space::State).len() > KEYS, "{mode}: the mirror lacks the tables");
        assert_eq!((world.in_sync().len(), last_parts, rebuild.snapshots()), (3, 1, snapshots), "{mode}");
    }
}

#[test]
fn the_start_of_a_snapshot_does_not_wait_for_the_disk() {
    let mut rebuild = Rebuild::new(Mode::Sync);
    let disk = rebuild.world.disks[&rebuild.writer].clone();
    rebuild.world.nodes.get_mut(&rebuild.writer).unwrap().context.io.store.checkpoint();
    rebuild.world.settle();
    disk.hold_reads();
    rebuild.world.start(rebuild.learner);
    rebuild.world.pass(500);
    assert_eq!((rebuild.snapshots(), disk.release_reads()), (1, 0));
}

#[test]
#[ignore = "slow"]
fn a_replica_that_was_away_catches_up_from_the_disk_unless_a_snapshot_is_cheaper() {
    for (mode, (missed, snapshots)) in ORDERED.into_iter().flat_map(|mode| [(mode, (KEYS / 4, 0)), (mode, (KEYS, 1))]) {
        let mut rebuild = Rebuild::with_intact_disk(mode);
        for key in 0..missed {
            rebuild.write(key);
            rebuild.world.pass(20);
        }
        rebuild.world.start(rebuild.learner);
        rebuild.world.pass(3_000);
        assert_eq!((rebuild.snapshots(), rebuild.world.in_sync().len()), (snapshots, 3), "{mode}");
        assert_eq!(rebuild.world.checksums(), [rebuild.world.checksums()[0]; 3], "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_slow_disk_at_the_learner_slows_the_snapshot_down() {
    let mut rebuild = Rebuild::new(Mode::Sync);
    let (learner, mut turn) = (rebuild.learner, 0);
    let stall = |rebuild: &mut Rebuild| {
        turn += 1;
        rebuild.world.stalled = (10..60).contains(&turn).then_some(learner);
        let staged = rebuild.world.nodes[&learner].context.io.store.pending_bytes();
        assert!(staged < 2 << 20, "{staged} bytes wait for the journal");
    };
    assert!(rebuild.run(stall) > 6_000);
}

#[test]
#[ignore = "slow"]
fn a_rebuild_waits_while_the_disk_of_the_learner_is_full() {
    for mode in [Mode::Sync, Mode::Leaderless] {
        let (mut rebuild, mut turn) = (Rebuild::new(mode), 0);
        let fill = |rebuild: &mut Rebuild| {
            turn += 1;
            let (disk, is_full) = (&rebuild.world.disks[&rebuild.learner], (20..100).contains(&turn));
            disk.set_fullness(if is_full {
                [Fullness::Full, Fullness::Exhausted][turn / 60]
            } else {
                Fullness::Normal
            });
            let stored: usize = disk.dump(Space::State).iter().map(|(_, value)| value.len()).sum();
            assert!(!is_full || stored < 3 << 20, "{mode}: {stored} bytes");
        };
        assert!(rebuild.run(fill) > 10_000, "{mode}");
    }
}

#[test]
fn a_killed_primary_catches_up_without_a_snapshot() {
    let mut rebuild = Rebuild::with_intact_disk(Mode::Sync);
    rebuild.run(|_| {});
    rebuild.world.until_in_sync(3);
    let killed = rebuild.writer;
    rebuild.world.kill(killed);
    rebuild.writer = rebuild.world.primary();
    (0..KEYS / 4).for_each(|key| rebuild.write(key));
    rebuild.world.pass(1_000);
    rebuild.world.start(killed);
    rebuild.world.until_in_sync(3);
    assert_eq!(rebuild.snapshots(), 0);
}

#[test]
#[ignore = "slow"]
fn a_replica_that_catches_up_from_a_log_removes_its_abandoned_snapshot() {
    let mut rebuild = Rebuild::with_intact_disk(Mode::Sync);
    let (_, backup) = rebuild.world.nodes.iter_mut().find(|(id, _)| **id != rebuild.writer).unwrap();
    backup.context.settings.log_bytes = KEYS * VALUE_BYTES;
    rebuild.world.pass(100);
    for key in 0..KEYS / 4 {
        rebuild.write(key);
    }
    // The full disk makes the primary drop the missed entries. The backup keeps them.
    rebuild.world.disks[&rebuild.writer].set_fullness(Fullness::Full);
    rebuild.world.pass(500);
    let learner = rebuild.learner;
    let stored_values = |world: &World| {
        let records = world.nodes[&learner].context.io.store.range(Space::State, &[], &[]);
        records.filter(|record| record.as_ref().unwrap().1.len() >= VALUE_BYTES).count()
    };

    rebuild.world.wire = Some(Vec::new());
    rebuild.world.start(learner);
    for _ in 0..75 {
        rebuild.world.inbox.extend(rebuild.world.wire.replace(Vec::new()).unwrap());
        rebuild.world.pass(20);
    }
    rebuild.world.wire = None;
    rebuild.world.kill(rebuild.writer);
    rebuild.world.pass(10_000);
    assert_eq!((rebuild.snapshots(), rebuild.world.in_sync().len()), (1, 2));
    assert!(stored_values(&rebuild.world) > KEYS);

    rebuild.world.pass(55_000);
    assert_eq!(stored_values(&rebuild.world), KEYS);
}
