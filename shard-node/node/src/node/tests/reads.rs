//! When a read is answered, and what its receipt says.

use super::fake::*;
use crate::event::{Event, RequestId};
use fulcrum_replication::{Effect, Input, ReadAnswer, ReadError, ReadPermit, ReadWanted};
use fulcrum_types::*;
use std::time::Duration;

fn permit(at: u64, until_ms: Option<u64>) -> ReadPermit {
    ReadPermit {
        at: Index(at),
        recheck_before: until_ms.map(|ms| Mono(ms * 1_000_000)),
        fresh_as_of: Some(Mono(0)),
        drift_ppm: 10_000,
        basis: StalenessBasis::Lease,
        rounds: 0,
    }
}

fn answering(answer: impl Fn(Now, ReadWanted) -> ReadAnswer) -> impl Fn(Now, Input) -> Vec<Effect> {
    move |now, input| match input {
        Input::Read { id, wanted } => vec![Effect::AnswerRead { id, answer: answer(now, wanted) }],
        _ => Vec::new(),
    }
}

/// A primary with `a = 1` at index 1.
fn bench(mode: Mode) -> Bench {
    let mut bench = Bench::new(options(mode, Fsync::Always));
    bench.effects(0, vec![append(1, 1, 1, &[put("a", "1")]), Effect::Commit { through: Index(1) }]);
    bench.sync(0);
    bench.out.clear();
    bench
}

fn value(answered: &Answered) -> Option<Vec<u8>> {
    let Answer::Values(values) = &answered.answer else { panic!("{answered:?}") };
    values[0].as_ref().map(|v| v.value.to_vec())
}

#[test]
fn a_permitted_read_is_answered_in_its_iteration() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(1, Some(500)))));
    bench.ask(100, 1, get("a", Level::Linearizable));
    bench.iterate(100);
    let replies = bench.replies();
    let (1, Ok(answered)) = &replies[0] else { panic!("{replies:?}") };
    assert_eq!(value(answered), Some(b"1".to_vec()));
    let receipt = &answered.receipt;
    assert_eq!((receipt.epoch, receipt.index, receipt.basis), (Epoch(1), Index(1), StalenessBasis::Lease));
    assert_eq!(
        receipt.staleness,
        Some(Duration::from_millis(101)),
        "the staleness must be the time since `fresh_as_of`, plus the possible clock drift"
    );
    assert!(!receipt.durable && receipt.acknowledged_by.is_empty());
}

#[test]
fn a_read_asks_for_a_new_permit_if_the_lease_expires_during_its_evaluation() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(1, Some(500)))));
    bench.ask(499, 1, get("a", Level::Linearizable));
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(1, Some(900)))));
    bench.iterate(500);
    assert!(bench.replies().is_empty(), "the lease expired before the end of the iteration");
    bench.iterate(501);
    assert!(bench.replies()[0].1.is_ok());
}

#[test]
fn a_read_fails_as_fenced_if_the_lease_keeps_expiring() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(1, Some(500)))));
    bench.ask(499, 1, get("a", Level::Linearizable));
    for ms in 500..510 {
        bench.iterate(ms);
    }
    assert_eq!(bench.replies(), [(1, Err(RequestError::Fenced))]);
}

#[test]
fn a_read_waits_for_its_index_to_be_applied() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(2, None))));
    bench.ask(1, 1, get("a", Level::Session));
    bench.iterate(1);
    assert!(bench.replies().is_empty());
    bench.effects(2, vec![append(2, 1, 2, &[put("a", "2")]), Effect::Commit { through: Index(2) }]);
    let replies = bench.replies();
    assert_eq!(value(replies[0].1.as_ref().unwrap()), Some(b"2".to_vec()));
}

#[test]
fn a_read_fails_if_its_level_cannot_be_proved() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, wanted| match wanted {
        ReadWanted::Eventual => ReadAnswer::Permit(permit(1, None)),
        ReadWanted::Bounded(_) => ReadAnswer::Rejected(ReadError::TooStale(Some(Duration::from_secs(9)))),
        _ => ReadAnswer::Rejected(ReadError::Fenced),
    }));
    let bounded = Level::Bounded(Duration::from_secs(1));
    bench.ask(1, 1, get("a", Level::Linearizable));
    bench.ask(1, 2, get("a", Level::Eventual));
    bench.ask(1, 3, get("a", bounded));
    bench.iterate(1);
    let mut replies = bench.replies();
    replies.sort_by_key(|(id, _)| *id);
    assert_eq!(replies[0].1, Err(RequestError::Fenced));
    let receipt = &replies[1].1.as_ref().unwrap().receipt;
    assert_eq!((receipt.asked, receipt.achieved), (Level::Eventual, Level::Eventual));
    let bound = Some(Duration::from_secs(9));
    assert_eq!(replies[2].1, Err(RequestError::CannotServe { level: bounded, bound, hint: None }));
}

#[test]
fn an_async_keyspace_has_no_linearizable_reads() {
    let mut bench = bench(Mode::Async);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(1, None))));
    bench.ask(1, 1, get("a", Level::Linearizable));
    bench.ask(1, 2, get("a", Level::Session));
    bench.iterate(1);
    let replies = bench.replies();
    assert_eq!(replies[0].1, Err(RequestError::IllegalLevel { level: Level::Linearizable, mode: Mode::Async }));
    assert_eq!(replies[1].1.as_ref().unwrap().receipt.achieved, Level::Session);
}

/// Returning the outcome of an earlier write amounts to acknowledging that write, so the primary must hold a valid
/// lease.
#[test]
fn an_async_outcome_is_reported_only_under_a_lease() {
    let mut bench = bench(Mode::Async);
    bench.script(answering(|now, wanted| match wanted {
        ReadWanted::Linearizable if now.mono < at(200).mono => ReadAnswer::Permit(permit(1, Some(250))),
        _ => ReadAnswer::Rejected(ReadError::Fenced),
    }));
    let key = IdempotencyKey {
        client: ClientId(7),
        sequence: Sequence(1),
        issued_at_ms: at(0).wall_ms,
        low_water: Sequence(1),
    };
    bench.ask(100, 1, Operation::Outcome { key, slot: Default::default() });
    bench.iterate(100);
    let replies = bench.replies();
    let receipt = &replies[0].1.as_ref().unwrap().receipt;
    assert_eq!(receipt.achieved, Level::Eventual, "an outcome in an async keyspace counts as an eventual read");
    bench.out.clear();
    bench.ask(100, 2, Operation::Outcome { key, slot: Default::default() });
    bench.iterate(300);
    assert_eq!(bench.replies(), [(2, Err(RequestError::Fenced))], "the lease expired before the response");
}

#[test]
fn a_bounded_read_that_became_too_stale_fails() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(1, None))));
    let bounded = Level::Bounded(Duration::from_millis(50));
    bench.ask(1, 1, get("a", bounded));
    for ms in 100..105 {
        bench.iterate(ms);
    }
    let replies = bench.replies();
    assert!(matches!(replies[0].1, Err(RequestError::CannotServe { level, .. }) if level == bounded), "{replies:?}");
}

#[test]
fn a_waiting_read_fails_at_its_deadline_unless_it_was_cancelled() {
    let mut bench = bench(Mode::Sync);
    bench.script(|_, _| Vec::new());
    bench.ask(1, 1, get("a", Level::Linearizable));
    bench.ask(1, 2, get("a", Level::Linearizable));
    bench.handle(2, Event::Cancel { id: RequestId(2) });
    bench.tick(1001);
    assert_eq!(bench.replies(), [(1, Err(RequestError::DeadlineExceeded))]);
}

#[test]
fn reads_that_become_due_together_are_spread_over_iterations() {
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(2, None))));
    let query = Query::get(vec!["a".into(); 1_000]);
    for id in 1..=30 {
        bench.ask(1, id, Operation::Read(ReadRequest::new(Level::Linearizable, query.clone())));
    }
    let commit = Effect::Commit { through: Index(2) };
    bench.begin_effects(2, vec![append(2, 1, 2, &[put("a", "2")]), commit]);
    let mut answered = Vec::new();
    while answered.iter().sum::<usize>() < 30 {
        let has_more = bench.node.end_iteration(at(2), &mut bench.out);
        answered.push(bench.replies().iter().filter(|(_, reply)| reply.is_ok()).count());
        assert!(has_more || answered.iter().sum::<usize>() == 30, "{answered:?}");
    }
    assert_eq!(answered, [5; 6]);
}

#[test]
#[ignore = "slow"]
fn a_large_commit_is_applied_in_several_iterations_and_reads_wait_for_it() {
    const ENTRIES: u64 = 20_000;
    let mut bench = bench(Mode::Sync);
    bench.script(answering(|_, _| ReadAnswer::Permit(permit(ENTRIES + 1, None))));
    bench.ask(1, 1, get("a", Level::Linearizable));
    let mut writes = vec![put("a", "2"); ENTRIES as usize - 1];
    writes.push(put("a", "last"));
    let through = Index(ENTRIES + 1);
    bench.begin_effects(2, vec![append(2, 1, 2, &writes), Effect::Commit { through }]);
    let mut iterations = 1;
    while bench.node.end_iteration(at(2), &mut bench.out) {
        iterations += 1;
    }
    assert!((20..40).contains(&iterations), "{iterations} iterations");
    assert_eq!(value(bench.replies()[0].1.as_ref().unwrap()), Some(b"last".to_vec()));
}
