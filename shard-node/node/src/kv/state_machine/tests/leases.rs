//! Leases under jumps of replicated time.

use super::*;

pub(super) const HOUR: u64 = 3_600_000;

pub(super) fn acquire(key: &'static str, ttl_ms: u64) -> WriteOp {
    WriteOp { condition: Condition::Absent, ..put_for(key, "holder", ttl_ms) }
}

impl Bench {
    fn apply_in_epoch(&mut self, epoch: u64, time: u64, payload: Payload) -> ApplyOutcome {
        let position = LogPosition { epoch: Epoch(epoch), index: self.machine.position.index.next() };
        self.restart();
        self.apply_prefetched(&Entry { position, time: ReplicatedTime(time), payload }).unwrap()
    }

    /// Appends the no-ops of an idle primary until a value has expired. Returns how long that took.
    pub(super) fn time_until_expiry(&mut self, key: &'static str) -> u64 {
        let start = self.machine.time().0;
        while self.get(key).is_some() {
            let due = self.machine.next_due().unwrap();
            assert!(due > self.machine.time(), "the primary would append no-ops without a pause");
            self.apply_in_epoch(self.machine.position.epoch.0, due.0, Payload::Noop);
        }
        self.machine.time().0 - start
    }
}

#[test]
fn a_jump_does_not_count_towards_a_lease() {
    for jump in [5_000, 40_000, HOUR] {
        let mut bench = Bench::new(Limits::default());
        bench.write(0, None, acquire("a", 10_000));
        bench.apply(2_000, Payload::Noop).unwrap();
        assert_eq!(bench.write(2_000 + jump, None, acquire("a", 10_000)), failed(Some(1)));
        assert_eq!(bench.time_until_expiry("a"), 8_000);
        assert_eq!(bench.machine.expiry_clock.now(), bench.machine.time());
        assert_eq!(bench.machine.applied().size.keys, 0);
    }
}

#[test]
fn a_small_jump_after_a_restart_does_not_count_either() {
    let mut bench = Bench::new(Limits::default());
    bench.write(0, None, acquire("a", 5_000));
    bench.apply_in_epoch(2, 0, Payload::Noop);
    bench.apply_in_epoch(2, 3_000, Payload::Noop);
    assert_eq!(bench.time_until_expiry("a"), 5_000);
}

#[test]
fn values_that_are_written_after_a_jump_expire_on_time() {
    for ttl_ms in [1_000, 5_000, 20_000, 30_000] {
        for write in [put_for("b", "x", ttl_ms), acquire("b", ttl_ms)] {
            let mut bench = Bench::new(Limits::default());
            bench.write(0, None, acquire("a", 20_000));
            bench.write(HOUR, None, write);
            assert_eq!(bench.time_until_expiry("b"), ttl_ms);
        }
    }
}

#[test]
fn a_cut_contains_a_lease_that_has_survived_a_jump() {
    let mut bench = Bench::new(Limits::default());
    bench.write(0, None, acquire("a", 10_000));
    bench.apply(HOUR, Payload::Noop).unwrap();
    let machine = &bench.machine;
    let cut = PinnedState::open(&bench.store, GROUP, machine.place.generation, machine.time(), &[]).unwrap();
    assert!(cut.get(&["a".into()]).unwrap()[0].is_some());
}

#[test]
fn a_group_without_leases_follows_a_jump() {
    let mut bench = Bench::new(Limits::default());
    bench.apply(0, writes(None, vec![put_for("a", "x", 10_000), acquire("b", HOUR)])).unwrap();
    assert_eq!(bench.machine.next_due(), Some(ReplicatedTime(10_000)));
    bench.apply(HOUR, Payload::Noop).unwrap();
    assert_eq!((bench.get("a"), bench.get("b")), (None, None));
}

#[test]
fn a_renewed_lease_survives_any_jumps_and_then_expires() {
    for seed in 0..20 {
        let mut rng = Rng::with_seed(seed);
        let mut bench = Bench::new(Limits::default());
        bench.write(0, None, acquire("a", 10_000));
        let mut time = 0;
        for _ in 0..5 {
            let steps = rng.u64(1..40);
            for _ in 0..steps {
                for gap in [(9_999 / steps).min(1_000), rng.u64(5_000..HOUR)] {
                    let before = bench.machine.expiry_clock.now();
                    time += gap;
                    bench.apply_in_epoch(1, time, Payload::Noop);
                    assert!(bench.machine.expiry_clock.now() >= before, "seed {seed}");
                }
            }
            assert_eq!(bench.write(time, None, renew("a", 1, 10_000)), applied(1, true), "seed {seed}");
        }
        assert!((10_000..=11_000).contains(&bench.time_until_expiry("a")), "seed {seed}");
    }
}
