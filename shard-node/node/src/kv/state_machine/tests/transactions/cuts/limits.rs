//! The limits of pauses: their time, their debt, their records and the intents that they report.

use super::*;

/// Returns a group that has had one limited pause, from `T` for `ms`.
fn after_limited_pause(ms: u64) -> Bench {
    let mut bench = bench();
    let pause = CutPause { is_limited: true, ..CutPause::of_backup(CUT, Duration::from_secs(1)) };
    bench.command(T, Command::Cut(CutStep::Pause(pause)));
    assert_eq!(bench.resume(T + ms, CUT), resumed(1, &[]));
    bench
}

#[test]
fn a_group_stays_paused_until_its_last_pause_expires() {
    let mut bench = bench();
    bench.pause(T, CUT);
    bench.pause(T + 30, CutId(71));
    let left = |ms| bench.machine.pause_left(ReplicatedTime(T + ms)).map(|left| left.as_millis());
    assert_eq!([40, 130, 131].map(left), [Some(90), Some(0), None]);
}

#[test]
fn a_probe_waits_for_the_whole_debt_for_500_ms_and_then_for_a_low_debt() {
    assert_eq!(after_limited_pause(10).probe(T + 10), 110);
    assert_eq!(after_limited_pause(10).probe(T + 60), 60);
    assert_eq!(after_limited_pause(100).probe(T + 100), 500);
    assert_eq!(after_limited_pause(100).probe(T + 600), 0);
    assert_eq!(after_limited_pause(200).probe(T + 200), 1_200);
}

/// Requests a limited pause of 2 s. Returns whether the group has paused.
fn pause_for_2_s(bench: &mut Bench, now: u64) -> bool {
    let pause = CutPause { is_limited: true, ..CutPause::of_backup(CutId(now), Duration::from_secs(2)) };
    matches!(bench.command(now, Command::Cut(CutStep::Pause(pause))), ApplyOutcome::Cut(CutAnswer::Paused(_)))
}

#[test]
fn a_pause_that_a_failover_prolongs_delays_the_next_one_by_about_3_s() {
    let mut bench = bench();
    let mut now = T;
    for failover in 0..12 {
        assert!(pause_for_2_s(&mut bench, now));
        // The cut fails, succeeds late, or loses its router.
        let id = CutId(now);
        let ends = [CutStep::End { id }, CutStep::Resume { id, transactions: Vec::new() }, CutStep::Probe];
        now += 2_000;
        bench.command(now, Command::Cut(ends[failover % 3].clone()));
        assert_eq!(bench.probe(now), 3_100, "failover {failover}");

        // Between the failovers, readers take all the time that they can get.
        for _ in 0..80 {
            now += bench.probe(now);
            assert!(bench.pause_for_snapshots(now, now));
            bench.resume(now + 100, CutId(now));
            now += 100;
        }
        now += bench.probe(now);
    }
}

#[test]
fn repeated_long_pauses_take_a_tenth_of_the_time() {
    let mut bench = bench();
    let mut paused_ms = 0;
    for elapsed_ms in (0..600_000).step_by(500) {
        if pause_for_2_s(&mut bench, T + elapsed_ms) {
            assert!(paused_ms <= elapsed_ms / 10 + 4_300, "{paused_ms} of {elapsed_ms} ms");
            paused_ms += 2_000;
        }
    }
    assert!(paused_ms >= 60_000, "{paused_ms} ms");
}

#[test]
fn overlapping_pauses_count_once_even_if_they_end_without_a_resume() {
    let mut bench = bench();
    assert!((1..=2).all(|cut| bench.pause_for_snapshots(T, cut)));
    for id in (1..=2).map(CutId) {
        bench.command(T + 10, Command::Cut(CutStep::End { id }));
    }
    assert_eq!(bench.probe(T + 20), 100);
}

#[test]
fn the_pause_of_a_backup_adds_no_debt() {
    let mut bench = bench();
    bench.pause(T, CUT);
    assert_eq!(bench.probe(T + 100), 0);
}

#[test]
fn the_pause_of_a_restricted_backup_is_limited() {
    let mut bench = bench();
    bench.pause(T, CUT.restricted());
    bench.resume(T + 10, CUT.restricted());
    assert_eq!(bench.probe(T + 10), 110);

    let outcome = after_limited_pause(300).pause(T + 300, CUT.restricted());
    assert!(matches!(outcome, ApplyOutcome::Cut(CutAnswer::Resting(_))));
}

#[test]
fn a_debt_above_3_s_rejects_only_limited_pauses() {
    let mut bench = after_limited_pause(300);
    assert_eq!(bench.pause(T + 300, CutId(1)), paused(3, T + 300));
    assert!(!bench.pause_for_snapshots(T + 599, 2));
    assert!(bench.pause_for_snapshots(T + 600, 2));
}

#[test]
fn a_group_with_256_active_pauses_rejects_only_limited_ones() {
    let mut bench = bench();
    assert!((1_000..1_256).all(|cut| bench.pause_for_snapshots(T, cut)));
    assert!(!bench.pause_for_snapshots(T, 1));
    assert_eq!(bench.pause(T, CUT), paused(258, T));
}

#[test]
fn a_new_pause_keeps_the_eight_latest_records() {
    let mut bench = bench();
    for cut in (1..=10).map(CutId) {
        bench.pause(T, cut);
        bench.resume(T, cut);
    }
    assert_eq!(bench.resume(T, CutId(1)), LAPSED);
    assert_eq!(bench.resume(T, CutId(2)), resumed(3, &[]));
}

#[test]
fn a_pause_reports_only_transactions_with_intents_and_only_to_readers() {
    let mut bench = bench();
    assert_eq!(bench.prepare(id(1), part().put("a", "1")), prepared(1));
    assert_eq!(bench.prepare(id(2), part().read("b", 0)), prepared(2));
    assert_eq!(bench.pause(T, CUT), paused_with(3, T, &[1]));

    let without_readers = CutPause { readers: Vec::new(), ..CutPause::of_backup(CutId(71), PAUSE) };
    assert_eq!(bench.command(T, Command::Cut(CutStep::Pause(without_readers))), paused(4, T));
}
