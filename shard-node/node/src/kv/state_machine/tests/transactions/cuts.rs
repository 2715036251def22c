//! Groups that are paused for a backup, and reads of the consistent cut.

use super::*;
use fulcrum_types::{CutId, CutPage, CutPoint, CutStep, CutVerdict};

const CUT: CutId = CutId(70);
const PAUSE: Duration = Duration::from_millis(100);

fn paused(index: u64, time: u64) -> ApplyOutcome {
    ApplyOutcome::Cut(CutAnswer::Paused(CutPoint { position: LogPosition::new(1, index), time: ReplicatedTime(time) }))
}

const LAPSED: ApplyOutcome = ApplyOutcome::Cut(CutAnswer::Lapsed);
const DONE: ApplyOutcome = ApplyOutcome::Cut(CutAnswer::Done);
const PAUSED_FOR_BACKUP: ApplyOutcome = ApplyOutcome::Rejected(ApplyRejection::PausedForBackup);

impl Bench {
    fn pause(&mut self, time: u64, id: CutId) -> ApplyOutcome {
        self.command(time, Command::Cut(CutStep::Pause { id, pause: PAUSE }))
    }

    fn resume(&mut self, time: u64, id: CutId) -> ApplyOutcome {
        self.command(time, Command::Cut(CutStep::Resume { id }))
    }

    fn page(&self, start: &'static str, max_bytes: usize) -> CutPage {
        let machine = &self.machine;
        let (at, start) = (machine.time(), start.as_bytes());
        PinnedState::new(&self.store, GROUP, machine.place.generation, &machine.limits, at)
            .page(start, max_bytes)
            .unwrap()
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
    assert_eq!(bench.pause(T, CUT), paused(3, T));
    assert_eq!(bench.prepare(id(3), part().put("c", "1")), PAUSED_FOR_BACKUP);
    assert_eq!(bench.prepare_home(id(4), part().put("c", "1")), PAUSED_FOR_BACKUP);
    assert_eq!(bench.transact(T, id(5), part().put("c", "1")), PAUSED_FOR_BACKUP);
    // The commands rejected during the pause left no record. A repeated prepare from before the pause returns its
    // original vote.
    assert_eq!(bench.count(StateKind::Transaction), 2);
    assert_eq!(bench.prepare(id(1), part().put("a", "1")), prepared(1));
    assert_eq!(bench.commit(id(1)), Resolved::Now);
    assert_eq!(bench.abort(id(2)), Resolved::Now);
    assert_eq!(bench.decide(T, id(6), AbortCause::Abandoned), reported_aborted(AbortCause::Abandoned));
    assert_eq!(bench.write(T, None, put("c", "2")), applied(11, false));
    assert_eq!(bench.resume(T, CUT), paused(3, T));
    assert_eq!(bench.prepare(id(3), part().put("d", "1")), prepared(13));
    assert_eq!(bench.transact(T, id(5), part().put("e", "1")), one_group_commit(id(5), 14));
}

#[test]
fn a_pause_ends_by_replicated_time_and_resume_reports_it() {
    let mut bench = bench();
    assert_eq!(bench.pause(T, CUT), paused(1, T));
    assert_eq!(bench.transact(T + 100, id(1), part().put("a", "1")), PAUSED_FOR_BACKUP);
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
    assert_eq!(bench.pause(T + 50, CutId(71)), PAUSED_FOR_BACKUP);
    bench.reopen();
    assert_eq!(bench.resume(T + 60, CUT), paused(1, T));
    assert_eq!(bench.resume(T + 600, CUT), paused(1, T));
    assert_eq!(bench.pause(T + 600, CUT), LAPSED);
    assert_eq!(bench.pause(T + 600, CutId(71)), paused(7, T + 600));
    assert_eq!(bench.command(T + 600, Command::Cut(CutStep::Keep { id: CUT })), DONE);
    assert_eq!(bench.command(T + 600, Command::Cut(CutStep::End { id: CUT })), DONE);
    assert_eq!(bench.transact(T + 600, id(1), part().put("a", "1")), PAUSED_FOR_BACKUP);
    assert_eq!(bench.command(T + 600, Command::Cut(CutStep::End { id: CutId(71) })), DONE);
    assert_eq!(bench.resume(T + 600, CutId(71)), LAPSED);
    assert_eq!(bench.transact(T + 600, id(1), part().put("a", "1")), one_group_commit(id(1), 13));
}

/// The steps of two backups interleave, and the group keeps only the record of the last cut. The group must never
/// confirm an expired pause. Late steps of one backup must not affect the other backup.
#[test]
fn interleaved_cuts_do_not_confirm_each_others_pauses() {
    const OTHER: CutId = CutId(71);
    let end = |id| Command::Cut(CutStep::End { id });
    let mut bench = bench();
    assert_eq!(bench.pause(T, CUT), paused(1, T));
    assert_eq!(bench.pause(T, OTHER), PAUSED_FOR_BACKUP);
    // The `Resume` and `End` steps of the rejected second backup must not end the first backup's pause.
    assert_eq!(bench.resume(T, OTHER), LAPSED);
    assert_eq!(bench.command(T, end(OTHER)), DONE);
    assert_eq!(bench.transact(T, id(1), part().put("a", "1")), PAUSED_FOR_BACKUP);
    assert_eq!(bench.resume(T, CUT), paused(1, T));
    // The first backup has resumed this group, but not yet all other groups. The second backup may now pause this
    // group, which replaces the first backup's record.
    assert_eq!(bench.pause(T, OTHER), paused(7, T));
    assert_eq!(bench.resume(T, CUT), LAPSED, "the record of the first pause was replaced");
    assert_eq!(bench.command(T, end(CUT)), DONE);
    assert_eq!(bench.transact(T, id(1), part().put("a", "1")), PAUSED_FOR_BACKUP);
    assert_eq!(bench.pause(T, CUT), PAUSED_FOR_BACKUP);
    assert_eq!(bench.resume(T, OTHER), paused(7, T));
    // A delayed `Pause` of the first backup starts a new pause at another log position. The `Resume` answer contains
    // this position, so the backup can tell the new pause from its original one.
    assert_eq!(bench.pause(T + 1, CUT), paused(13, T + 1));
    assert_eq!(bench.resume(T + 1, OTHER), LAPSED);
    assert_eq!(bench.resume(T + 1, CUT), paused(13, T + 1));
    assert_eq!(bench.transact(T + 1, id(1), part().put("a", "1")), one_group_commit(id(1), 16));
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
    assert_eq!(bench.resume(T + 102, OTHER), paused(2, T + 101));
}

#[test]
fn pages_contain_each_value_and_intent_once() {
    let mut bench = bench();
    for (key, value) in [("a", "1"), ("b", "1"), ("c", "1"), ("e", "1")] {
        bench.write(T, None, put(key, value));
    }
    bench.write(T, None, put_for("gone", "1", 10));
    bench.write(T + 20, None, delete("c"));
    let wanted = part().put("b", "2").delete("d").put_for("f", "2", 1_000);
    bench.prepare_with(T + 20, prepare_at(id(1), elsewhere(), wanted), None);
    let whole = bench.page("", 1_000);
    let keys = |page: &CutPage| page.rows.iter().map(|(key, _)| key.clone()).collect::<Vec<_>>();
    assert_eq!(keys(&whole), ["a", "b", "e"]);
    let intents: Vec<_> = whole
        .intents
        .iter()
        .map(|intent| {
            assert_eq!((intent.id, intent.home), (id(1), elsewhere()));
            assert_eq!(intent.fingerprint, fingerprint(id(1)));
            let becomes = intent.becomes.as_ref();
            (&intent.key[..], becomes.map(|value| (&value.value[..], value.expires_at_ms)))
        })
        .collect();
    let b = (&b"b"[..], Some((&b"2"[..], 0)));
    let f = (&b"f"[..], Some((&b"2"[..], T + 1_020)));
    assert_eq!(intents, [b, (&b"d"[..], None), f]);
    assert_eq!(whole.next, None);

    // Reading page by page gives the same result.
    let (mut together, mut start, mut pages) = (CutPage::default(), Bytes::new(), 0);
    loop {
        let machine = &bench.machine;
        let one = PinnedState::new(&bench.store, GROUP, machine.place.generation, &machine.limits, machine.time())
            .page(&start, 1)
            .unwrap();
        together.rows.extend(one.rows);
        together.intents.extend(one.intents);
        pages += 1;
        match one.next {
            Some(next) => start = next,
            None => break,
        }
    }
    assert_eq!((together, pages), (whole, 7), "each key must have its own page, even a tombstone");
}

#[test]
fn a_home_group_reports_the_commits_in_its_snapshot() {
    let mut bench = bench();
    bench.prepare_home(id(1), part().put("a", "1"));
    bench.decide(T, id(2), AbortCause::Client);
    bench.prepare(id(3), part().put("b", "1"));
    let ask = |bench: &Bench, ids: &[TransactionId]| {
        let machine = &bench.machine;
        PinnedState::new(&bench.store, GROUP, machine.place.generation, &machine.limits, machine.time())
            .verdicts(ids)
            .unwrap()
    };
    let committed = CutVerdict::Committed(fingerprint(id(1)));
    let found = ask(&bench, &[id(1), id(2), id(3), id(4)]);
    let not = CutVerdict::NotCommitted;
    assert_eq!(found, [committed, not, not, not]);
    // After the maximum transaction age, transaction 1 still has its commit record, because some participants have not
    // resolved the commit. Transaction 4 has no record, so it is reported as `Expired`.
    bench.write(T + MAX_AGE + 10, None, put("c", "1"));
    assert_eq!(ask(&bench, &[id(1), id(4)]), [committed, CutVerdict::Expired]);
}
