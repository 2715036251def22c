//! The limits of the pins of whole reads, on the table of one replica.

use super::super::{CROWDED_REST, SNAPSHOT_PINS_MAX};
use super::*;
use fulcrum_storage::{MemoryDisk, PinId};
use fulcrum_types::cut::{PIN_LEASE, READ_PIN_LEASE};
use fulcrum_types::{CutPause, CutPoint, GroupId, LogPosition, Mono, ReplicatedTime, codec};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const GROUP: GroupId = GroupId(1);
const READS: u64 = READ_PINS_MAX as u64;
const LEFT: u64 = LEFT_PINS_MAX as u64;

struct Bench {
    cuts: Cuts,
    store: Store,
    now: Mono,
}

/// The only reader of the cut has the same id.
fn backup(id: u64) -> CutPause {
    CutPause::of_backup(CutId(id), Duration::from_secs(1))
}

fn snapshot(id: u64) -> CutPause {
    CutPause { is_limited: true, ..backup(id) }
}

fn read(id: u64) -> CutPause {
    CutPause { retention: CutRetention::WholeReads, ..snapshot(id) }
}

impl Bench {
    fn new() -> Self {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_| {}));
        Self { cuts: Cuts::default(), store: Store::new(Box::new(backend)), now: Mono(0) }
    }

    /// Pins each cut 1 ms after the previous one.
    fn pin(&mut self, ids: Range<u64>, pause_of: impl Fn(u64) -> CutPause) {
        for id in ids {
            self.now = self.now + Duration::from_millis(1);
            let pause = pause_of(id);
            assert!(self.cuts.make_room(&mut self.store, GROUP, self.now, &pause), "no room for {pause:?}");
            let point = CutPoint { position: LogPosition::new(1, id), time: ReplicatedTime(id) };
            let id = PinId { group: GROUP, label: codec::encode(&(&pause, point, 0_u64)) };
            let state = self.store.pin(id.clone());
            self.cuts.pins.push(PinnedCut::new(id, state, self.now).unwrap());
        }
    }

    fn leave(&mut self, readers: Range<u64>) {
        self.cuts.leave(&mut self.store, readers.map(CutId).collect());
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now + time;
        self.cuts.tick(&mut self.store, self.now);
    }

    /// Returns those of these cuts that have no pin.
    fn lost(&self, ids: Range<u64>) -> Vec<u64> {
        ids.filter(|id| self.cuts.pins.iter().all(|pin| pin.pause.id != CutId(*id))).collect()
    }
}

#[test]
fn at_the_limit_a_renewed_pin_gives_way_only_to_a_token_with_fewer() {
    let mut bench = Bench::new();
    bench.pin(0..READS, read);
    bench.leave(200..201);
    bench.pin(READS..READS + 1, read);
    assert_eq!(bench.lost(0..READS + 1), [200]);

    // Neither a paused stream nor any stream at a backup reads its pin. Both only renew it.
    bench.cuts.keep(CutId(0), bench.now);
    assert_eq!(bench.cuts.displaced_by(&read(9_000), bench.now), Some(CutId(1)));
    bench.pass(Duration::from_secs(60));
    (0..=READS).for_each(|id| bench.cuts.keep(CutId(id), bench.now));
    assert_eq!(bench.cuts.displaced_by(&read(9_000), bench.now), None);
    let of_other_token = read(CutId(9_000).with_token_id(7).0);
    assert_eq!(bench.cuts.displaced_by(&of_other_token, bench.now), Some(CutId(READS)));
}

#[test]
fn only_the_newest_left_pins_stay() {
    let mut bench = Bench::new();
    bench.pin(0..LEFT + 3, read);
    bench.leave(1..LEFT + 1);
    assert_eq!(bench.lost(0..LEFT + 3), [0_u64; 0]);

    // This reader has resumed its stream.
    bench.cuts.keep(CutId(1), bench.now);
    bench.leave(LEFT + 1..LEFT + 3);
    assert_eq!(bench.lost(0..LEFT + 3), [2]);
}

#[test]
fn a_shared_pin_is_left_only_with_its_last_reader() {
    let mut bench = Bench::new();
    bench.pin(1..2, |id| CutPause { readers: vec![CutId(10), CutId(11)], ..read(id) });
    assert!(bench.cuts.oldest_lasting().is_none(), "most reads end at once");
    bench.pass(Duration::from_secs(5));
    bench.leave(10..11);
    assert!(bench.cuts.oldest_lasting().is_some(), "placement must wait for a pin in use");
    bench.leave(11..12);
    assert!(bench.cuts.oldest_lasting().is_none() && bench.lost(1..2).is_empty());
}

#[test]
fn whole_reads_never_displace_or_exclude_a_snapshot_or_a_backup() {
    let snapshots = SNAPSHOT_PINS_MAX as u64;
    let mut bench = Bench::new();
    bench.pin(0..2, backup);
    bench.pin(2..snapshots, snapshot);
    bench.pin(1_000..1_000 + READS, read);
    bench.pin(snapshots..snapshots + 2, snapshot);
    bench.pin(snapshots + 2..snapshots + 4, backup);
    assert_eq!(bench.lost(1_000..1_000 + READS), [0_u64; 0]);

    // A forged token can name any reader.
    bench.leave(0..2_000);
    assert_eq!(bench.lost(0..snapshots + 4), [0_u64; 0]);
    assert_eq!(bench.cuts.read_pins().count(), LEFT_PINS_MAX);
}

#[test]
fn the_pin_of_a_whole_read_ends_ten_minutes_after_its_last_use() {
    let second = Duration::from_secs(1);
    let mut bench = Bench::new();
    bench.pin(0..1, snapshot);
    bench.pin(1..4, read);
    bench.leave(3..4);
    bench.pass(PIN_LEASE + second);
    assert_eq!(bench.lost(0..4), [0]);

    bench.cuts.keep(CutId(1), bench.now);
    bench.pass(Duration::from_secs(600) - PIN_LEASE - 2 * second);
    assert_eq!(bench.lost(0..4), [0]);
    bench.pass(2 * second);
    assert_eq!(bench.lost(0..4), [0, 2, 3]);
    bench.pass(READ_PIN_LEASE);
    assert_eq!(bench.lost(0..4), [0, 1, 2, 3]);
}

#[test]
fn whole_reads_leave_scarce_memory_to_snapshots() {
    let mut bench = Bench::new();
    bench.pin(0..3, read);
    assert!(
        bench.cuts.has_memory_for(&read(9), PinRoom::Ample) && !bench.cuts.has_memory_for(&read(9), PinRoom::Scarce)
    );
    assert!(bench.cuts.has_memory_for(&snapshot(9), PinRoom::Scarce));
}

#[test]
fn routers_rest_longer_from_128_snapshots_on_and_whole_reads_do_not_count() {
    let mut bench = Bench::new();
    bench.pin(1_000..1_128, read);
    assert_eq!(bench.cuts.oldest_snapshot_time(bench.now, false), None, "no watch can begin at a whole read");
    bench.pin(0..127, snapshot);
    assert_eq!(bench.cuts.least_rest(bench.now), Duration::ZERO);
    bench.pin(127..128, snapshot);
    assert_eq!(bench.cuts.least_rest(bench.now), CROWDED_REST);
}
