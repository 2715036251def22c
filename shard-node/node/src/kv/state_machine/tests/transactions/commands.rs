//! Tests every row of the table of commands in `internals/transactions.md`.

use super::*;

#[test]
fn a_one_group_transaction_commits_in_one_entry() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("a", "1"));
    let wanted = part().read("a", 1).put("a", "2").put("b", "2").delete("none");
    assert_eq!(bench.transact(T, id(1), wanted.clone()), one_group_commit(id(1), 2));
    assert_eq!(bench.get("a"), Some(("2".into(), 2)));
    assert_eq!(bench.get("b"), Some(("2".into(), 2)));
    assert!(!bench.machine.transactions.holds_locks());
    bench.write(T, None, put("a", "3"));
    assert_eq!(
        bench.transact(T, id(1), wanted),
        one_group_commit(id(1), 2),
        "a repeated request must return the first result"
    );
    assert_eq!(bench.get("a"), Some(("3".into(), 3)));
}

#[test]
fn a_one_group_transaction_that_fails_a_check_stays_aborted() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("a", "1"));
    let stale = part().read("a", 0).put("b", "2");
    let cause = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    let aborted = voted(Vote::Decided(Decision::Aborted(cause)));
    assert_eq!(bench.transact(T, id(1), stale.clone()), aborted);
    bench.write(T, None, delete("a"));
    assert_eq!(bench.transact(T, id(1), stale), aborted, "the abort is final, although the check would now succeed");
    let failing = part().only_if("a", Condition::Exists).put("b", "2");
    let cause = AbortCause::ConditionFailed { group: GROUP, condition: 0, current: None };
    assert_eq!(bench.transact(T, id(2), failing), voted(Vote::Decided(Decision::Aborted(cause))));
    assert_eq!(bench.get("b"), None);
}

#[test]
fn a_transaction_id_cannot_be_reused() {
    let mut bench = Bench::new(Limits::default());
    let reused = ApplyOutcome::Rejected(ApplyRejection::TransactionIdReused(id(1)));
    bench.transact(T, id(1), part().put("a", "1"));
    let mut other = prepare_at(id(1), elsewhere(), part().put("b", "1"));
    other.fingerprint = Fingerprint(7);
    assert_eq!(bench.prepare_with(T, other.clone(), None), reused);
    let reused = |n| ApplyOutcome::Rejected(ApplyRejection::TransactionIdReused(id(n)));
    bench.prepare(id(2), part().put("c", "1"));
    other.id = id(2);
    assert_eq!(bench.prepare_with(T, other.clone(), None), reused(2));
    assert_eq!(bench.transact(T, id(2), part().put("d", "1")), reused(2));
    bench.commit(id(2));
    assert_eq!(bench.prepare_with(T, other, None), reused(2));
    assert_eq!((bench.get("b"), bench.get("d")), (None, None));
}

#[test]
fn prepared_writes_are_invisible_until_the_commit() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("a", "1"));
    let wanted = part().read("a", 1).put("a", "2").put("b", "2").put_for("c", "2", 500);
    assert_eq!(bench.prepare(id(1), wanted.clone()), prepared(2));
    assert_eq!(bench.get("a"), Some(("1".into(), 1)));
    let intent = bench.machine.intent_on(&bench.store, b"b").unwrap().unwrap();
    assert_eq!((intent.id, intent.home), (id(1), elsewhere()));
    assert_eq!(intent.becomes.version, Version(2));
    assert_eq!(bench.prepare(id(1), wanted.clone()), prepared(2), "a repeated prepare must return the same version");
    assert_eq!(bench.commit(id(1)), Resolved::Now);
    assert_eq!(bench.get("a"), Some(("2".into(), 2)), "the version must be the index of the prepare");
    assert_eq!(bench.machine.observe(&bench.store, &"c".into()).unwrap().value.unwrap().expires_at_ms, T + 500);
    assert!(!bench.machine.transactions.holds_locks());
    assert_eq!(bench.count(StateKind::Intent), 0);
    assert_eq!(bench.commit(id(1)), Resolved::Before);
    assert_eq!(
        bench.prepare(id(1), wanted),
        voted(Vote::Resolved { version: Version(2) }),
        "a late duplicate must change nothing"
    );
    assert_eq!(bench.get("a"), Some(("2".into(), 2)));
}

#[test]
fn a_prepare_after_an_abort_is_rejected() {
    let mut bench = Bench::new(Limits::default());
    let rejected = refused(AbortCause::Abandoned);
    bench.prepare(id(1), part().put("a", "1"));
    assert_eq!(bench.abort(id(1)), Resolved::Now);
    assert_eq!(bench.prepare(id(1), part().put("a", "1")), rejected);
    assert_eq!(bench.abort(id(1)), Resolved::Before);
    assert_eq!(bench.abort(id(2)), Resolved::Nothing, "the transaction is unknown");
    assert_eq!(bench.prepare(id(2), part().put("a", "1")), rejected);
    assert_eq!(bench.get("a"), None);
    assert!(!bench.machine.transactions.holds_locks());
}

#[test]
fn a_rejected_prepare_stays_rejected() {
    let mut bench = Bench::new(Limits::default());
    let wanted = part().read("a", 1).put("b", "1");
    let rejected = refused(AbortCause::ReadInvalidated { group: GROUP, read: 0 });
    assert_eq!(bench.prepare(id(1), wanted.clone()), rejected);
    bench.write(T, None, put("a", "1"));
    assert_eq!(bench.prepare(id(1), wanted), rejected);
    let failing = part().only_if("a", Condition::Absent).put("b", "1");
    let rejected = refused(AbortCause::ConditionFailed { group: GROUP, condition: 0, current: Some(Version(2)) });
    assert_eq!(bench.prepare(id(2), failing), rejected);
    assert!(!bench.machine.transactions.holds_locks());
}

#[test]
fn the_first_record_of_a_group_is_its_vote() {
    let mut bench = Bench::new(Limits::default());
    let wanted = part().put("a", "1");
    assert_eq!(bench.prepare_home(id(1), wanted.clone()), commits(id(1), 1));
    assert_eq!(bench.get("a"), Some(("1".into(), 1)), "the commit applies the writes at once");
    assert!(!bench.machine.transactions.holds_locks());
    assert_eq!(
        bench.close(T, id(1), AbortCause::Operator),
        reported(committed(id(1), 1)),
        "a later abort request must return the commit"
    );
    bench.write(T, None, put("a", "2"));
    assert_eq!(bench.prepare_home(id(1), wanted), commits(id(1), 1), "a repeated prepare");
    assert_eq!(bench.get("a"), Some(("2".into(), 3)), "a repeated prepare must not write the key again");

    let aborted = reported_aborted(AbortCause::Operator);
    assert_eq!(bench.close(T, id(2), AbortCause::Operator), aborted, "the transaction is unknown");
    assert_eq!(bench.prepare_home(id(2), part().put("b", "1")), refused(AbortCause::Operator));
    assert_eq!(bench.close(T, id(2), AbortCause::Client), aborted);
    assert_eq!(bench.get("b"), None);
}

#[test]
fn the_home_group_checks_reads_and_locks_before_it_commits() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("a", "1"));
    let invalidated = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    let stale = part().read("a", 0).put("b", "1");
    assert_eq!(bench.prepare_home(id(1), stale), refused(invalidated));
    assert_eq!(
        bench.close(T, id(1), AbortCause::Client),
        reported_aborted(invalidated),
        "the rejected prepare must have recorded the abort"
    );
    bench.prepare(id(5), part().put("c", "1"));
    assert_eq!(
        bench.prepare_home(id(3), part().put("c", "2")),
        blocked(id(5)),
        "the older transaction must wait for the lock"
    );
    let conflict = refused(AbortCause::Conflict { with: id(5) });
    assert_eq!(bench.prepare_home(id(7), part().read("c", 0).put("d", "2")), conflict);
    bench.commit(id(5));
    assert_eq!(bench.prepare_home(id(3), part().put("c", "2")), commits(id(3), 8));
    assert_eq!((bench.get("b"), bench.get("d")), (None, None));
}

#[test]
fn closing_a_yes_vote_returns_it_and_changes_nothing() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    bench.prepare_in_parallel(id(2), part().put("b", "1"));
    bench.events();
    assert_eq!(bench.close(T, id(1), AbortCause::Client), reported_state(in_doubt(id(1), elsewhere(), 1)));
    assert_eq!(bench.close(T + 2 * MAX_AGE, id(2), AbortCause::Client), reported_state(in_doubt(id(2), here(), 2)));
    assert_eq!((bench.events(), bench.machine.transactions.prepared().count()), (vec![], 2));
}

#[test]
fn a_prepare_with_votes_returns_the_yes_of_the_other_schedule() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.prepare_in_parallel(id(1), part().put("a", "1")), prepared(1));
    assert_eq!(bench.prepare_home(id(1), part().put("a", "1")), prepared(1));
    assert_eq!(bench.resolve(T, id(1), committed(id(1), 1)), Resolved::Now);
    assert_eq!(bench.prepare_home(id(1), part().put("a", "1")), commits(id(1), 1));
    assert_eq!(bench.get("a"), Some(("1".into(), 1)));

    let other_plan = ApplyOutcome::Rejected(ApplyRejection::SlotMoving);
    bench.prepare(id(2), part().put("b", "1"));
    assert_eq!(bench.prepare_home(id(2), part().put("b", "1")), other_plan);
}

#[test]
fn a_home_group_without_the_other_votes_does_not_record_a_failed_condition() {
    let mut bench = Bench::new(Limits::default());
    let failing = part().only_if("a", Condition::Exists).put("b", "1");
    let failed = AbortCause::ConditionFailed { group: GROUP, condition: 0, current: None };
    assert_eq!(bench.prepare_in_parallel(id(1), failing), refused(failed));
    let unproved = reported_aborted(AbortCause::NotPrepared { group: GROUP });
    assert_eq!(bench.close(T, id(1), AbortCause::Client), unproved, "a read in another group may be stale");
}

#[test]
fn an_abort_of_another_transaction_with_the_same_id_changes_nothing() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    assert_eq!(bench.apply_resolution(T, abort_of(id(1), Some(Fingerprint(7)))), Resolved::Nothing);
    assert!(bench.machine.transactions.find_prepared(id(1)).is_some());
    bench.commit(id(1));
    bench.events();
    assert_eq!(bench.apply_resolution(T, abort_of(id(1), Some(Fingerprint(7)))), Resolved::Before);
    assert_eq!(bench.events(), [], "the abort concerns another transaction");
    bench.prepare(id(2), part().put("a", "2"));
    assert_eq!(
        bench.apply_resolution(T, abort_of(id(2), None)),
        Resolved::Now,
        "an abort without a fingerprint applies to any transaction with the id"
    );
    assert_eq!(bench.get("a"), Some(("1".into(), 1)));
}

#[test]
fn a_commit_of_another_transaction_with_the_same_id_drops_the_prepared_one() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    assert_eq!(bench.resolve(T, id(1), Decision::recorded_commit(Fingerprint(7))), Resolved::Now);
    assert_eq!(bench.get("a"), None);
    assert_eq!(bench.commit(id(1)), Resolved::Before, "the marker must remain");
    assert_eq!(bench.get("a"), None);
    assert_eq!(
        bench.prepare(id(1), part().put("a", "1")),
        refused(AbortCause::NotPrepared { group: elsewhere().group })
    );
}

#[test]
fn an_abort_after_a_commit_changes_nothing_and_is_reported() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    bench.commit(id(1));
    bench.events();
    assert_eq!(bench.abort(id(1)), Resolved::Before);
    assert_eq!(bench.events(), [TransactionEvent::InvalidAbort(id(1))]);
    assert_eq!(bench.get("a"), Some(("1".into(), 1)));
}

#[test]
fn transactions_that_are_too_old_or_in_the_future_are_rejected() {
    let spread = 2 * MAX_AGE;
    let mut bench = Bench::new(Limits { spread: Duration::from_millis(spread), ..Limits::default() });
    let (past, future) = (T + MAX_AGE + 2, T - spread);
    let old = ApplyOutcome::Rejected(ApplyRejection::OutcomeExpired);
    let early = ApplyOutcome::Rejected(ApplyRejection::TransactionOfTheFuture);
    let request = prepare_at(id(1), elsewhere(), part().put("a", "1"));
    assert_eq!(bench.prepare_with(future, request.clone(), None), early);
    assert_eq!(bench.transact(future, id(1), part().put("a", "1")), early);
    assert_eq!(bench.prepare_with(past, request.clone(), None), old);
    assert_eq!(bench.transact(past, id(1), part().put("a", "1")), old);
    assert_eq!(
        bench.prepare_with(past - 1, request, None),
        prepared(5),
        "a transaction of exactly the maximum age can still commit"
    );
}

#[test]
fn a_transaction_past_the_maximum_age_cannot_commit() {
    let mut bench = Bench::new(Limits::default());
    let past = T + MAX_AGE + 2;
    let request = prepare_at(id(1), here(), part().put("a", "1"));
    let old = ApplyOutcome::Rejected(ApplyRejection::OutcomeExpired);
    assert_eq!(bench.prepare_with(past, request, None), old);
    assert_eq!(bench.get("a"), None);
    let expired = reported_state(TransactionState::Expired);
    assert_eq!(bench.close(past, id(1), AbortCause::Client), expired, "no other cause would be certain");
    assert_eq!(bench.count(StateKind::Transaction), 0, "an expired transaction needs no record");
}

#[test]
fn a_blocked_write_changes_nothing_and_stores_no_outcome() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("read", "1"));
    bench.prepare(id(1), part().put("a", "1").read("read", 1));
    let twice = request(1, T, 1);
    for key in ["a", "read"] {
        let command = writes(twice, vec![put("free", "x"), put(key, "x")]);
        assert_eq!(bench.apply(T, command).unwrap(), blocked(id(1)));
    }
    assert_eq!(bench.get("free"), None);
    assert_eq!(bench.count(StateKind::Outcome), 0);
    assert_eq!(bench.write(T, None, put("free", "y")), applied(5, false));
    bench.abort(id(1));
    assert_eq!(bench.write(T, twice, put("a", "x")), applied(7, false), "the idempotency key must still be usable");
}

#[test]
fn a_repeated_write_returns_its_outcome_despite_a_lock() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.write(T, request(1, T, 1), put("a", "x")), applied(1, false));
    bench.prepare(id(1), part().put("a", "1"));
    let again = bench.write(T, request(1, T, 1), put("a", "x"));
    assert!(matches!(again, ApplyOutcome::Repeated(_)), "{again:?}");
}

#[test]
fn older_transactions_wait_and_younger_ones_are_aborted() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(5), part().put("a", "1"));
    assert_eq!(bench.prepare(id(3), part().put("a", "2").put("b", "2")), blocked(id(5)));
    assert_eq!(bench.count(StateKind::Transaction), 1, "a blocked prepare must leave no record");
    let conflict = refused(AbortCause::Conflict { with: id(5) });
    assert_eq!(bench.prepare(id(7), part().read("a", 0)), conflict);
    let mut again = prepare_at(id(8), elsewhere(), part().put("a", "3"));
    again.priority = Priority(id(2));
    assert_eq!(bench.prepare_with(T, again, None), blocked(id(5)), "a later attempt has the priority of the first");
    assert_eq!(
        bench.transact(T, id(9), part().put("a", "3")),
        blocked(id(5)),
        "a request without locks may wait for any transaction"
    );
    bench.commit(id(5));
    assert_eq!(bench.prepare(id(3), part().put("a", "2").put("b", "2")), prepared(7));
}

#[test]
fn readers_share_a_lock_and_give_way_to_an_older_writer() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(5), part().read("a", 0));
    assert_eq!(bench.prepare(id(6), part().read("a", 0)), prepared(2));
    assert_eq!(bench.prepare(id(4), part().put("a", "1")), blocked(id(5)));
    let late = prepare_at(id(7), elsewhere(), part().read("a", 0));
    let conflict = refused(AbortCause::Conflict { with: id(4) });
    assert_eq!(bench.prepare_with(T, late.clone(), Some(id(4))), conflict);
    assert_eq!(bench.prepare_with(T, late, None), conflict, "the abort is final");
    bench.abort(id(5));
    assert_eq!(bench.prepare(id(4), part().put("a", "1")), blocked(id(6)));
    bench.commit(id(6));
    assert_eq!(bench.prepare(id(4), part().put("a", "1")), prepared(9));
}

#[test]
fn the_number_of_prepared_transactions_is_limited() {
    let limits = Limits { prepared: 2, ..Limits::default() };
    let mut bench = Bench::new(limits);
    bench.prepare(id(1), part().put("a", "1"));
    bench.prepare(id(2), part().put("b", "1"));
    let full = ApplyOutcome::Rejected(ApplyRejection::TooManyPrepared);
    assert_eq!(bench.prepare(id(3), part().put("c", "1")), full);
    assert_eq!(bench.prepare(id(1), part().put("a", "1")), prepared(1), "a repeated prepare does not count again");
    bench.abort(id(1));
    assert_eq!(bench.prepare(id(3), part().put("c", "1")), prepared(6));
    assert_eq!(
        bench.prepare_home(id(4), part().put("d", "1")),
        commits(id(4), 7),
        "a commit at the home group takes no locks"
    );
}

#[test]
fn each_command_reports_its_transaction_events() {
    use TransactionEvent as E;
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    assert_eq!(bench.events(), [E::Prepared(id(1))]);
    bench.commit(id(1));
    let (released, committed) = (id(1), true);
    assert_eq!(bench.events(), [E::Released { id: released, committed }]);
    bench.prepare_home(id(2), part().put("a", "2"));
    let id = id(2);
    assert_eq!(bench.events(), [E::Committed(id), E::Unresolved(id)]);
    assert_eq!(bench.machine.transactions.unresolved().count(), 1);
    assert_eq!(bench.command(T, Command::Forget(vec![id])), ApplyOutcome::Transaction(TransactionAnswer::Done));
    assert_eq!(bench.events(), [E::Forgotten(id)]);
    assert_eq!(bench.machine.transactions.unresolved().count(), 0);
}
