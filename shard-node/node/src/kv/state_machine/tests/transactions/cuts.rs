//! Groups that are paused for a consistent cut, and reads of that cut.

mod limits;

use super::*;
use fulcrum_types::{CutId, CutPause, CutPoint, CutStep, CutTransaction, CutVerdict, PausedGroup};

const CUT: CutId = CutId(70);
const PAUSE: Duration = Duration::from_millis(100);

fn paused(index: u64, time: u64) -> ApplyOutcome {
    paused_with(index, time, &[])
}

/// Each transaction of `prepared` has its number as its version.
fn paused_with(index: u64, time: u64, prepared: &[u64]) -> ApplyOutcome {
    let point = CutPoint { position: LogPosition::new(1, index), time: ReplicatedTime(time) };
    let describe = |&n: &u64| CutTransaction {
        id: id(n),
        fingerprint: fingerprint(id(n)),
        home: elsewhere(),
        version: Version(n),
    };
    let prepared = prepared.iter().map(describe).collect();
    ApplyOutcome::Cut(CutAnswer::Paused(Box::new(PausedGroup {
        point,
        slots: None,
        prepared,
        ..PausedGroup::default()
    })))
}

fn resumed(index: u64, verdicts: &[CutVerdict]) -> ApplyOutcome {
    ApplyOutcome::Cut(CutAnswer::Resumed { since: LogPosition::new(1, index), verdicts: verdicts.to_vec() })
}

const LAPSED: ApplyOutcome = ApplyOutcome::Cut(CutAnswer::Lapsed);
const DONE: ApplyOutcome = ApplyOutcome::Cut(CutAnswer::Done);
const TRANSACTIONS_PAUSED: ApplyOutcome = ApplyOutcome::Rejected(ApplyRejection::TransactionsPaused);

impl Bench {
    fn pause(&mut self, time: u64, id: CutId) -> ApplyOutcome {
        self.command(time, Command::Cut(CutStep::Pause(CutPause::of_backup(id, PAUSE))))
    }

    fn resume(&mut self, time: u64, id: CutId) -> ApplyOutcome {
        self.command(time, Command::Cut(CutStep::Resume { id, transactions: Vec::new() }))
    }

    /// Returns the time to wait, in milliseconds.
    fn probe(&mut self, time: u64) -> u64 {
        match self.command(time, Command::Cut(CutStep::Probe)) {
            ApplyOutcome::Cut(CutAnswer::Resting(wait)) => wait.as_millis() as u64,
            other => panic!("a probe has returned {other:?}"),
        }
    }

    /// Returns whether the group has paused.
    fn pause_for_snapshots(&mut self, time: u64, id: u64) -> bool {
        let pause = CutPause { is_limited: true, ..CutPause::of_backup(CutId(id), PAUSE) };
        matches!(self.command(time, Command::Cut(CutStep::Pause(pause))), ApplyOutcome::Cut(CutAnswer::Paused(_)))
    }
}

fn bench() -> Bench {
    Bench::new(Limits { max_transaction_age: Duration::from_millis(MAX_AGE), ..Limits::default() })
}

#[test]
fn a_paused_group_rejects_only_prepares_and_commits() {
    let mut bench = bench();
    assert_eq!(bench.prepare(id(1), part().put("a", "1")), prepared(1));
    assert_eq!(bench.prepare(id(2), part().put("b", "1")), prepared(2));
    assert_eq!(bench.pause(T, CUT), paused_with(3, T, &[1, 2]));
    assert_eq!(bench.prepare(id(3), part().put("c", "1")), TRANSACTIONS_PAUSED);
    assert_eq!(bench.prepare_home(id(4), part().put("c", "1")), TRANSACTIONS_PAUSED);
    assert_eq!(bench.transact(T, id(5), part().put("c", "1")), TRANSACTIONS_PAUSED);
    // The commands rejected during the pause left no record. A repeated prepare from before the pause returns its
    // original vote.
    assert_eq!(bench.count(StateKind::Transaction), 2);
    assert_eq!(bench.prepare(id(1), part().put("a", "1")), prepared(1));
    assert_eq!(bench.commit(id(1)), Resolved::Now);
    assert_eq!(bench.abort(id(2)), Resolved::Now);
    assert_eq!(bench.close(T, id(6), AbortCause::Abandoned), reported_aborted(AbortCause::Abandoned));
    assert_eq!(bench.write(T, None, put("c", "2")), applied(11, false));
    assert_eq!(bench.resume(T, CUT), resumed(3, &[]));
    assert_eq!(bench.prepare(id(3), part().put("d", "1")), prepared(13));
    assert_eq!(bench.transact(T, id(5), part().put("e", "1")), one_group_commit(id(5), 14));
}

#[test]
fn a_pause_ends_by_replicated_time_and_resume_reports_it() {
    let mut bench = bench();
    assert_eq!(bench.pause(T, CUT), paused(1, T));
    assert_eq!(bench.transact(T + 100, id(1), part().put("a", "1")), TRANSACTIONS_PAUSED);
    assert_eq!(bench.transact(T + 101, id(1), part().put("a", "1")), one_group_commit(id(1), 3));
    assert_eq!(bench.resume(T + 101, CUT), LAPSED);
    assert_eq!(bench.resume(T + 101, CutId(5)), LAPSED);
    // A repeated `Pause` does not start a new pause.
    assert_eq!(bench.pause(T + 101, CUT), LAPSED);
}

#[test]
fn repeated_steps_of_a_cut_return_the_first_result() {
    let mut bench = bench();
    assert_eq!(bench.pause(T, CUT), paused(1, T));
    assert_eq!(bench.pause(T + 50, CUT), paused(1, T));
    assert_eq!(bench.resume(T + 50, CutId(71)), LAPSED);
    bench.reopen();
    assert_eq!(bench.resume(T + 60, CUT), resumed(1, &[]));
    assert_eq!(bench.resume(T + 600, CUT), resumed(1, &[]));
    assert_eq!(bench.pause(T + 600, CUT), LAPSED);
    assert_eq!(bench.pause(T + 600, CutId(71)), paused(7, T + 600));
    assert_eq!(bench.command(T + 600, Command::Cut(CutStep::Keep { id: CUT })), DONE);
    assert_eq!(bench.command(T + 600, Command::Cut(CutStep::End { id: CUT })), DONE);
    assert_eq!(bench.transact(T + 600, id(1), part().put("a", "1")), TRANSACTIONS_PAUSED);
    assert_eq!(bench.command(T + 600, Command::Cut(CutStep::End { id: CutId(71) })), DONE);
    assert_eq!(bench.resume(T + 600, CutId(71)), LAPSED);
    assert_eq!(bench.transact(T + 600, id(1), part().put("a", "1")), one_group_commit(id(1), 13));
}

#[test]
fn overlapping_pauses_end_separately() {
    const OTHER: CutId = CutId(71);
    let mut bench = bench();
    assert_eq!(bench.pause(T, CUT), paused(1, T));
    assert_eq!(bench.pause(T, OTHER), paused(2, T));
    assert_eq!(bench.resume(T, OTHER), resumed(2, &[]));
    assert_eq!(bench.command(T, Command::Cut(CutStep::End { id: OTHER })), DONE);
    for other in (100..120).map(CutId) {
        bench.pause(T, other);
        bench.resume(T, other);
    }
    assert_eq!(bench.transact(T, id(1), part().put("a", "1")), TRANSACTIONS_PAUSED);
    assert_eq!(bench.resume(T, CUT), resumed(1, &[]));
    assert_eq!(bench.transact(T, id(1), part().put("a", "1")), one_group_commit(id(1), 47));

    // The group has dropped this record, so a delayed duplicate begins a pause at another position.
    assert_eq!(bench.pause(T, OTHER), paused(48, T));
}

#[test]
fn a_repeated_pause_fails_if_it_would_omit_an_intent_of_the_pin() {
    let mut bench = bench();
    bench.prepare(id(1), part().put("a", "1"));
    assert_eq!(bench.pause(T, CUT), paused_with(2, T, &[1]));
    bench.commit(id(1));
    assert_eq!(bench.pause(T, CUT), LAPSED);
}

#[test]
fn routers_that_never_wait_or_resume_pause_less_than_a_tenth_of_the_time() {
    let mut bench = bench();
    let mut paused_steps = 0;
    for step in 0..3_000 {
        let now = T + 10 * step;
        bench.pause_for_snapshots(now, 100 + step);
        paused_steps += u64::from(bench.machine.pause_left(ReplicatedTime(now + 5)).is_some());
    }
    assert!((200..300).contains(&paused_steps), "{paused_steps} of 3,000");

    // A backup does not wait, and all routers that follow the probe get their pause.
    bench.reopen();
    let now = T + 30_100;
    assert_eq!(bench.pause(now, CUT), paused(3_001, now));
    let wait_ms = bench.probe(now);
    assert!((1..10).all(|router| bench.pause_for_snapshots(now + wait_ms + 10 * router, router)));
}

#[test]
fn one_slow_cut_among_fast_ones_causes_no_long_wait() {
    let mut bench = bench();
    let mut now = T;
    for cut in 1..=50 {
        assert!(bench.pause_for_snapshots(now, cut));
        now += if cut % 10 == 0 { 100 } else { 30 };
        bench.resume(now, CutId(cut));

        let wait_ms = bench.probe(now);
        assert!(wait_ms <= 500, "a wait of {wait_ms} ms after cut {cut}");
        now += wait_ms;
    }
}

/// The pause of the first backup times out before another backup pauses the group.
#[test]
fn an_expired_pause_stays_expired_after_another_cut() {
    const OTHER: CutId = CutId(71);
    let mut bench = bench();
    assert_eq!(bench.pause(T, CUT), paused(1, T));
    assert_eq!(bench.pause(T + 101, OTHER), paused(2, T + 101));
    assert_eq!(bench.resume(T + 101, CUT), LAPSED);
    bench.reopen();
    assert_eq!(bench.resume(T + 102, CUT), LAPSED);
    assert_eq!(bench.resume(T + 102, OTHER), resumed(2, &[]));
}

#[test]
fn reads_of_a_pin_apply_exactly_the_committed_intents() {
    let mut bench = bench();
    for (key, value) in [("a", "1"), ("b", "1"), ("c", "1"), ("e", "1")] {
        bench.write(T, None, put(key, value));
    }
    bench.write(T, None, put_for("gone", "1", 10));
    bench.write(T + 20, None, delete("c"));
    let wanted = part().put("b", "2").delete("e").put_for("f", "2", 1_000);
    assert_eq!(bench.prepare_with(T + 20, prepare_at(id(1), elsewhere(), wanted), None), prepared(7));
    bench.prepare_with(T + 20, prepare_at(id(2), elsewhere(), part().put("a", "3").put("d", "3")), None);

    let machine = &bench.machine;
    for (committed, expected) in [(&[][..], ["a1", "b1", "e1"]), (&[Version(7)], ["a1", "b2", "f2"])] {
        let state =
            PinnedState::open(&bench.store, GROUP, machine.place.generation, machine.time(), committed).unwrap();
        let mut scan = ScanQuery::new(KeyRange::default(), 100, 1_000);
        let whole = state.scan(&machine.limits, &scan, None).unwrap().rows;
        let pairs: Vec<Bytes> = whole.iter().map(|(key, row)| [&key[..], &row.value].concat().into()).collect();
        assert_eq!(pairs, expected);
        assert_eq!(state.scan(&machine.limits, &scan, Some(Default::default())).unwrap().rows, []);

        let keys = ["a", "b", "c", "d", "e", "f", "gone"].map(Bytes::from);
        assert!(state.get(&keys).unwrap().iter().flatten().eq(whole.iter().map(|(_, row)| row)));

        // Pages of one row give the same result in reverse.
        scan.direction = Direction::Reverse;
        scan.limit = 1;
        for row in whole.into_iter().rev() {
            let page = state.scan(&machine.limits, &scan, None).unwrap();
            assert_eq!(page.rows, [row]);
            scan.range.end = page.next.unwrap_or_default();
        }
    }
}

#[test]
fn a_home_group_reports_its_commits_once_when_it_resumes() {
    let mut bench = bench();
    bench.prepare_home(id(1), part().put("a", "1"));
    bench.close(T, id(2), AbortCause::Client);
    bench.prepare(id(3), part().put("b", "1"));
    let resume = |id, ids: &[TransactionId]| Command::Cut(CutStep::Resume { id, transactions: ids.to_vec() });
    let committed = CutVerdict::Committed(fingerprint(id(1)));
    let not = CutVerdict::NotCommitted;
    bench.pause(T, CUT);
    assert_eq!(
        bench.command(T, resume(CUT, &[1, 2, 3, 4].map(id))),
        resumed(4, &[committed.clone(), not.clone(), CutVerdict::Prepared(outline(id(3), elsewhere())), not])
    );
    assert_eq!(bench.command(T, resume(CUT, &[id(4)])), LAPSED, "the transaction could have committed since");

    // After the maximum transaction age, transaction 1 still has its commit record, because some participants have not
    // resolved the commit. Transaction 4 has no record, so it is reported as `Expired`.
    let later = T + MAX_AGE + 10;
    bench.pause(later, CutId(71));
    assert_eq!(bench.command(later, resume(CutId(71), &[id(1), id(4)])), resumed(7, &[committed, CutVerdict::Expired]));
}
