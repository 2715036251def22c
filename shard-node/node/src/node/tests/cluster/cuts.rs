//! Consistent cuts in a group with three replicas. Each replica must pin a snapshot at the pause and release it on
//! time.

use super::*;
use crate::DiskUse;
use crate::kv::{BACKUPS_MAX, SNAPSHOT_PINS_MAX};
use bytes::Bytes;
use fulcrum_types::cut::PIN_LEASE;

const PAUSE: Duration = Duration::from_secs(2);

fn step(step: CutStep) -> Operation {
    Operation::Cut(CutOperation::Step(step))
}

fn for_snapshots(id: u64, readers: &[u64]) -> CutPause {
    CutPause {
        id: CutId(id),
        duration: PAUSE,
        readers: readers.iter().copied().map(CutId).collect(),
        is_limited: true,
        ..CutPause::default()
    }
}

impl World {
    fn step(&mut self, node: NodeId, of: CutStep) -> CutAnswer {
        match self.ask(node, step(of)).unwrap().answer {
            Answer::Cut(answer) => answer,
            other => panic!("{other:?}"),
        }
    }

    /// Makes a cut for the snapshots of these readers.
    fn share(&mut self, id: u64, readers: &[u64]) -> CutPoint {
        let point = self.pause_with(for_snapshots(id, readers));
        self.resume(id);
        point
    }

    fn pause(&mut self, id: u64) -> CutPoint {
        self.pause_with(CutPause::of_backup(CutId(id), PAUSE))
    }

    fn pause_with(&mut self, pause: CutPause) -> CutPoint {
        let primary = self.primary();
        match self.step(primary, CutStep::Pause(pause)) {
            CutAnswer::Paused(group) => group.point,
            other => panic!("{other:?}"),
        }
    }

    fn resume(&mut self, id: u64) {
        let primary = self.primary();
        let answer = self.step(primary, CutStep::Resume { id: CutId(id), transactions: Vec::new() });
        assert!(matches!(answer, CutAnswer::Resumed { .. }), "{answer:?}");
    }

    fn put(&mut self, key: &'static str, value: &'static str) {
        let primary = self.primary();
        let write = Operation::Write(vec![WriteRequest::new(None, vec![put(key, value)])]);
        self.ask(primary, write).unwrap();
    }

    /// Overwrites one key, and writes the state of the primary to its disk.
    fn store_value(&mut self, bytes: u64) {
        let primary = self.primary();
        self.ask(primary, write(vec![WriteOp::new("a", Mutation::put(vec![7; bytes as usize]))])).unwrap();
        self.pass(200);
        self.nodes.get_mut(&primary).unwrap().context.io.store.checkpoint();
        self.pass(200);
    }

    /// Reads the rows of a cut from one replica's pinned snapshot. Returns an error if the replica has no such
    /// snapshot.
    fn pinned(&mut self, node: NodeId, id: u64, point: CutPoint) -> Result<Vec<(Bytes, Bytes)>, RequestError> {
        let cut = Cut { points: [(Participant::new(KEYSPACE, GROUP), point)].into(), ..Cut::default() };
        let scan = Query::Scan(ScanQuery::new(KeyRange::default(), 100, 1_000));
        let read = cut.token(CutId(id), MapVersion(1)).read(GROUP, None, scan).unwrap();
        match self.ask(node, Operation::Cut(read))?.answer {
            Answer::Rows { rows, .. } => Ok(rows.into_iter().map(|(key, row)| (key, row.value)).collect()),
            other => panic!("{other:?}"),
        }
    }
}

fn world() -> World {
    let mut world = World::new(options(Mode::Sync, Fsync::Always));
    world.until_in_sync(3);
    world
}

fn rows(all: &[(&'static str, &'static str)]) -> Result<Vec<(Bytes, Bytes)>, RequestError> {
    Ok(all.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
}

const GONE: Result<Vec<(Bytes, Bytes)>, RequestError> = Err(RequestError::SnapshotLost { group: GROUP });

#[test]
fn every_replica_pins_the_state_at_the_pause_despite_later_writes() {
    let mut world = world();
    world.put("a", "1");
    let point = world.pause(7);
    // Plain writes continue during the pause.
    world.put("a", "2");
    world.resume(7);
    world.put("b", "1");
    world.pass(200);
    for node in (1..=3).map(NodeId) {
        assert_eq!(world.pinned(node, 7, point), rows(&[("a", "1")]), "{node}");
        assert_eq!(world.nodes[&node].status().pinned, 1);
    }
    let elsewhere =
        CutPoint { position: LogPosition { epoch: point.position.epoch.next(), ..point.position }, ..point };
    assert_eq!(world.pinned(NodeId(1), 7, elsewhere), GONE, "the position belongs to another history");
    let primary = world.primary();
    assert_eq!(world.step(primary, CutStep::End { id: CutId(7) }), CutAnswer::Done);
    world.pass(200);
    for node in (1..=3).map(NodeId) {
        assert_eq!(world.pinned(node, 7, point), GONE);
        assert_eq!(world.nodes[&node].status().pinned, 0);
    }
}

#[test]
fn a_pinned_snapshot_survives_a_failover_and_a_restart() {
    let mut world = world();
    world.put("a", "1");
    let point = world.pause(7);
    world.resume(7);
    world.pass(200);
    let first = world.primary();
    world.crash(first);
    world.pass(2_000);
    let second = world.primary();
    assert_ne!(first, second);
    assert_eq!(world.pinned(second, 7, point), rows(&[("a", "1")]));
    // The replica crashed before it wrote its applied state to disk. After the restart, it replays the `Pause` entry
    // and pins a snapshot with the same rows as before the crash.
    world.put("a", "2");
    world.start(first);
    world.pass(2_000);
    assert_eq!(world.pinned(first, 7, point), rows(&[("a", "1")]));
}

#[test]
#[ignore = "slow"]
fn a_pinned_snapshot_expires_unless_it_is_renewed() {
    let mut world = world();
    world.put("a", "1");
    let point = world.pause(7);
    world.resume(7);
    let lease = PIN_LEASE.as_millis() as u64;
    world.pass(lease - 1_000);
    let primary = world.primary();
    assert_eq!(world.step(primary, CutStep::Keep { id: CutId(7) }), CutAnswer::Done);
    world.pass(lease - 1_000);
    assert_eq!(world.pinned(primary, 7, point), rows(&[("a", "1")]));
    world.pass(2_000);
    assert_eq!(world.pinned(primary, 7, point), GONE);
}

#[test]
fn a_filling_disk_releases_the_costly_pins_of_readers_and_then_those_of_backups() {
    let mut world = world();
    let primary = world.primary();
    let reserve_bytes = world.nodes[&primary].context.io.store.reserve_bytes();
    world.store_value(reserve_bytes / 4);
    let mut cuts = Vec::new();
    for id in [1, CutId(2).restricted().0] {
        cuts.push((id, world.pause(id)));
        world.resume(id);
        // Pins of the same value would share their cost.
        world.store_value(reserve_bytes / 4);
    }
    cuts.push((30, world.share(3, &[30])));
    world.store_value(1);
    cuts.push((40, world.share(4, &[40])));

    let mut keeps_at = |capacity| {
        world.disks[&primary].set_capacity(capacity);
        world.pass(500);
        let DiskUse { reader_pin_bytes, backup_pin_bytes, .. } = world.nodes[&primary].status().disk_use;
        let kept = cuts.iter().filter(|(id, point)| world.pinned(primary, *id, *point).is_ok());
        (
            Vec::from_iter(kept.map(|(id, _)| *id as u8)),
            [reader_pin_bytes, backup_pin_bytes].map(|bytes| 4 * bytes / reserve_bytes),
        )
    };
    assert_eq!(keeps_at(2 * reserve_bytes), (vec![1, 2, 30, 40], [2, 1]));
    assert_eq!(keeps_at(reserve_bytes), (vec![1, 40], [0, 1]));
    assert_eq!(keeps_at(reserve_bytes / 2), (vec![40], [0, 0]));

    let refused = world.ask(primary, step(CutStep::Pause(for_snapshots(5, &[50])))).unwrap_err();
    assert!(refused.to_string().contains("almost full"), "{refused}");
    world.pause(6);
}

#[test]
fn a_filling_disk_releases_the_pin_of_a_whole_read_before_a_costlier_snapshot() {
    let mut world = world();
    world.upgrade();
    let primary = world.primary();
    let reserve_bytes = world.nodes[&primary].context.io.store.reserve_bytes();
    let for_read = |id| CutPause { retention: CutRetention::WholeReads, ..for_snapshots(id, &[id]) };
    world.store_value(reserve_bytes / 2);
    let snapshot = world.share(1, &[1]);
    world.store_value(reserve_bytes / 4);
    let read = world.pause_with(for_read(2));
    world.resume(2);
    world.store_value(1);

    let mut kept = Vec::new();
    for eighths in (4..=16).rev() {
        world.disks[&primary].set_capacity(reserve_bytes * eighths / 8);
        world.pass(200);
        kept.push([(1, snapshot), (2, read)].map(|(id, point)| world.pinned(primary, id, point).is_ok()));
    }
    kept.dedup();
    assert_eq!(kept, [[true, true], [true, false], [false, false]]);
    let refused = world.ask(primary, step(CutStep::Pause(for_read(3)))).unwrap_err();
    assert!(refused.to_string().contains("almost full"), "{refused}");
}

#[test]
#[ignore = "slow"]
fn a_replica_pins_a_limited_number_of_snapshots() {
    let mut world = world();
    world.put("a", "1");
    let mut points = Vec::new();
    for id in 0..BACKUPS_MAX as u64 {
        points.push(world.pause(id));
        world.resume(id);
        world.pass(20);
    }
    let primary = world.primary();
    let pause = |id| CutStep::Pause(CutPause::of_backup(CutId(id), PAUSE));
    let refused = world.ask(primary, step(pause(99)));
    let full = RequestError::TooManySnapshots { group: GROUP, most: BACKUPS_MAX as u32 };
    assert_eq!(refused.map(|answered| answered.answer), Err(full), "a new backup must not replace a pinned snapshot");
    // Snapshots have a limit of their own.
    for id in 10..20 {
        world.share(id, &[100 + id]);
    }
    // The group applies a repeated pause of an earlier cut, but does not pin a new snapshot for it.
    let again = world.pause(0);
    world.resume(0);
    assert_eq!(world.pinned(primary, 0, again), GONE);
    for (id, point) in (0..).zip(&points) {
        assert_eq!(world.pinned(primary, id, *point), rows(&[("a", "1")]));
    }
    // Releasing one pinned snapshot makes room for a new one. The expiry of the remaining snapshots also makes room.
    world.step(primary, CutStep::End { id: CutId(1) });
    let point = world.pause(99);
    world.resume(99);
    assert_eq!(world.pinned(primary, 99, point), rows(&[("a", "1")]));
    world.pass(PIN_LEASE.as_millis() as u64 + 1_000);
    world.pause(100);
    assert_eq!(world.nodes[&primary].status().pinned, 1);
}

#[test]
fn invalid_cut_requests_are_rejected() {
    let mut world = world();
    let primary = world.primary();
    for pause in [Duration::ZERO, Duration::from_secs(60)] {
        let result = world.ask(primary, step(CutStep::Pause(CutPause::of_backup(CutId(1), pause))));
        assert!(matches!(result, Err(RequestError::Invalid { .. })), "{result:?}");
    }
}

#[test]
fn a_shared_pin_ends_with_its_last_reader() {
    let mut world = world();
    world.put("a", "1");
    let point = world.share(7, &[70, 71]);
    let primary = world.primary();
    let release = |reader| CutStep::Release { readers: vec![CutId(reader)] };
    for step in [release(70), release(70), CutStep::End { id: CutId(70) }] {
        world.step(primary, step);
    }
    assert_eq!(world.pinned(primary, 70, point), GONE);
    assert_eq!(world.pinned(primary, 71, point), rows(&[("a", "1")]));

    world.step(primary, release(71));
    world.pass(200);
    assert!(world.nodes.values().all(|node| node.status().pinned == 0));
}

#[test]
#[ignore = "slow"]
fn a_snapshot_in_use_stays_and_an_abandoned_one_expires() {
    let mut world = world();
    world.put("a", "1");
    let used = world.share(7, &[70]);
    let abandoned = world.share(8, &[80]);
    let primary = world.primary();
    for _ in 0..2 {
        world.pass(PIN_LEASE.as_millis() as u64 / 2 + 1_000);
        assert_eq!(world.pinned(primary, 70, used), rows(&[("a", "1")]));
    }
    assert_eq!(world.pinned(primary, 80, abandoned), GONE);
}

#[test]
#[ignore = "slow"]
fn at_the_limit_only_hoarded_and_abandoned_snapshots_give_way() {
    let mut world = world();
    let primary = world.primary();
    let first = world.share(1, &[1]);
    // These pauses are so short that they cause little debt.
    let pause = |id| step(CutStep::Pause(CutPause { duration: Duration::from_millis(1), ..for_snapshots(id, &[id]) }));
    for id in 2..SNAPSHOT_PINS_MAX as u64 {
        world.begin(primary, pause(id));
        world.pass(20);
    }
    world.pass(200);
    let last = world.share(1_000, &[1_000]);
    assert!(matches!(world.ask(primary, pause(1_001)), Err(RequestError::TooManySnapshots { .. })));

    let other = CutId(1).with_token_id(9).0;
    let point = world.share(1_002, &[other]);
    assert_eq!(world.pinned(primary, other, point), rows(&[]));
    assert_eq!(world.pinned(primary, 1_000, last), GONE);

    world.pass(30_000);
    world.step(primary, CutStep::Keep { id: CutId(1) });
    world.share(1_003, &[1_003]);
    assert_eq!(world.pinned(primary, 1, first), rows(&[]));
    assert_eq!(world.nodes[&primary].status().pinned, SNAPSHOT_PINS_MAX);
}

#[test]
#[ignore = "slow"]
fn several_tokens_cannot_hold_all_cuts() {
    let reader = |id: u64, token_id: u64| CutId(id).with_token_id(token_id as u16).0;
    for tokens_per_cut in [1, 2] {
        let mut world = world();
        let primary = world.primary();
        for id in 1..=SNAPSHOT_PINS_MAX as u64 {
            let readers = Vec::from_iter((id..id + tokens_per_cut).map(|turn| reader(id, turn % 3)));
            let pause = CutPause { duration: Duration::from_millis(1), ..for_snapshots(id, &readers) };
            world.begin(primary, step(CutStep::Pause(pause)));
            world.pass(20);
        }
        world.pass(200);

        // One of those tokens shares the first cut, which must stay all the same.
        let point = world.share(1_000, &[reader(1_000, 9), reader(1_000, 1)]);
        world.share(1_001, &[reader(1_001, 8)]);
        assert_eq!(world.pinned(primary, reader(1_000, 9), point), rows(&[]));
        assert_eq!(world.nodes[&primary].status().pinned, SNAPSHOT_PINS_MAX);
    }
}

#[test]
fn forged_ends_and_releases_add_little_to_the_log() {
    let mut world = world();
    let primary = world.primary();
    world.share(7, &[4_000]);
    let log_bytes = |world: &World| -> usize {
        world.disks[&primary].dump(fulcrum_storage::Space::Log).iter().map(|(_, entries)| entries.len()).sum()
    };
    let before = log_bytes(&world);
    world.step(primary, CutStep::Release { readers: (1..=4_000).map(CutId).collect() });
    assert!(log_bytes(&world) < before + 1_000);
    assert_eq!(world.nodes[&primary].status().pinned, 0);

    let forged =
        Vec::from_iter((0..200).map(|id| world.begin(primary, step(CutStep::End { id: CutId(id).restricted() }))));
    world.pass(200);
    assert!(matches!(world.replies[&forged[199]], Err(RequestError::Overloaded)));
}

#[test]
fn a_primary_limits_only_the_renewals_of_unknown_readers() {
    let mut world = world();
    let primary = world.primary();
    world.share(7, &[70]);
    let keep = |id| step(CutStep::Keep { id: CutId(id) });
    let forged = Vec::from_iter((100..300).map(|id| world.begin(primary, keep(id))));
    world.ask(primary, keep(70)).unwrap();
    world.pass(200);
    assert!(world.replies[&forged[0]].is_ok());
    assert!(matches!(world.replies[&forged[199]], Err(RequestError::Overloaded)));
}

#[test]
fn the_readers_of_a_pin_share_one_keep_entry_for_five_seconds() {
    let mut world = world();
    let primary = world.primary();
    let point = world.share(7, &[70, 71]);
    world.share(8, &[80]);
    let last = |world: &World| world.nodes[&primary].group_status(GROUP, at(world.ms)).unwrap().last.index.0;

    for (wait_ms, reader, entries) in [(0, 70, 1), (0, 71, 0), (0, 80, 1), (4_000, 70, 0), (1_200, 71, 1)] {
        world.pass(wait_ms);
        // A read renews only the pin of its own replica, so it must not replace an entry.
        world.pinned(primary, 70, point).unwrap();
        let before = last(&world);
        assert_eq!(world.step(primary, CutStep::Keep { id: CutId(reader) }), CutAnswer::Done);
        assert_eq!(last(&world) - before, entries, "reader {reader} after {wait_ms} ms");
    }
}

#[test]
fn backups_that_race_for_the_last_pin_both_get_one() {
    let mut world = world();
    let primary = world.primary();
    for id in 1..BACKUPS_MAX as u64 {
        world.pause(id);
        world.resume(id);
    }

    world.stalled = Some(primary);
    let requests = [10, 11].map(|id| world.begin(primary, step(CutStep::Pause(CutPause::of_backup(CutId(id), PAUSE)))));
    world.stalled = None;
    world.pass(200);
    assert!(requests.iter().all(|id| world.replies[id].is_ok()));
    assert!(world.nodes.values().all(|node| node.status().pinned == BACKUPS_MAX + 1));
}
