//! Tests how participants and home groups finish transactions when the coordinator stops responding.

use super::*;

fn abort_request(id: TransactionId) -> TransactionOperation {
    TransactionOperation::Close(Close { id, cause: AbortCause::Abandoned, home_slot: None })
}

/// Lets time pass until a call to another group is in flight.
pub(super) fn until_called(
    world: &mut World,
    at_most_ms: u64,
) -> Vec<(NodeId, CallId, Participant, TransactionOperation)> {
    for _ in 0..at_most_ms / 20 {
        let calls = world.calls();
        if !calls.is_empty() {
            return calls;
        }
        world.pass(20);
    }
    panic!("no call to another group within {at_most_ms} ms");
}

#[test]
fn a_participant_asks_the_home_when_its_in_doubt_timeout_ends() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "1")])))));
    world.pass(900);
    assert!(world.calls().is_empty(), "the in-doubt timeout has not ended");
    let calls = until_called(&mut world, 300);
    let [(node, call, to, operation)] = &calls[..] else { panic!("{calls:?}") };
    assert_eq!((*node, *to, operation), (primary, elsewhere(), &abort_request(id)));
    world.other_is_silent(*node, *call);
    let again = until_called(&mut world, 400);
    assert_eq!(again[0].3, abort_request(id), "the participant must repeat an unanswered call");
    world.other_answers(primary, again[0].1, decided(committed(id)));
    world.pass(20);
    assert_eq!(world.value(primary, "a").as_deref(), Some("1"), "the recorded commit must win over the abort request");
    assert!(world.has_no_locks(primary));
    let own = |(_, fact): &(NodeId, Observation)| {
        matches!(fact, Observation::TransactionResolved { on_its_own: true, committed: true, .. })
    };
    assert!(world.observed.iter().any(own));
    world.pass(2000);
    assert!(world.calls().is_empty(), "a resolved transaction needs no more calls");
}

#[test]
fn heartbeats_extend_the_in_doubt_timeout_up_to_a_maximum() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "1")])))));
    let heartbeat = Operation::Transaction(TransactionOperation::Heartbeat(vec![id]));
    for _ in 0..7 {
        world.pass(500);
        assert_eq!(answer_of(world.ask(primary, heartbeat.clone())), TransactionAnswer::Done);
        assert!(world.calls().is_empty());
    }
    let info = world.pending(primary);
    assert!(info[0].silent.is_some_and(|silent| silent < Duration::from_millis(100)));
    assert!(info[0].age >= Duration::from_secs(3));
    world.ask(primary, heartbeat).unwrap();
    let calls = until_called(&mut world, 700);
    assert_eq!(calls[0].3, abort_request(id));
    let backup = (1..=3).map(NodeId).find(|node| *node != primary).unwrap();
    let refused = world.ask(backup, Operation::Transaction(TransactionOperation::Heartbeat(vec![id])));
    assert_eq!(refused.unwrap_err().code(), "NOT_PRIMARY");
}

#[test]
fn a_new_primary_restarts_the_in_doubt_timeout() {
    let (mut world, old) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(old, prepare(id, part(&[], &[("a", "1")])))));
    world.crash(old);
    let new = world.primary();
    world.calls();
    let calls = until_called(&mut world, 1500);
    assert_eq!((calls[0].0, &calls[0].3), (new, &abort_request(id)));
    let aborted = Decision::Aborted(AbortCause::Abandoned);
    world.other_answers(new, calls[0].1, decided(aborted));
    world.pass(20);
    assert_eq!(world.value(new, "a"), None);
    assert!(world.has_no_locks(new));
}

#[test]
fn a_commit_after_a_recorded_abort_fails() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    let aborted = Decision::Aborted(AbortCause::Abandoned);
    assert_eq!(
        answer_of(world.ask(primary, close(id, AbortCause::Abandoned))),
        decided(aborted),
        "an abort of an unknown transaction must be recorded"
    );
    let late = world.ask(primary, commit_here(id, part(&[], &[("a", "1")])));
    let refused = TransactionAnswer::Vote(Vote::Refused(AbortCause::Abandoned));
    assert_eq!(answer_of(late), refused);
    assert_eq!(world.value(primary, "a"), None);
}

/// The other participant has prepared, and the home group's prepare waits for a lock. An abort that the home group
/// records during that wait becomes the decision.
#[test]
fn an_abort_overtakes_a_commit_that_waits_for_a_lock() {
    let (mut world, primary) = World::settled();
    let [old, young] = [world.id(1), world.id(2)];
    assert!(is_prepared(world.ask(primary, prepare(young, part(&[], &[("a", "1")])))));
    let waiting = world.begin(primary, commit_here(old, part(&[], &[("a", "2")])));
    assert!(world.is_waiting(waiting), "the older transaction must wait for the lock");
    world.ask(primary, close(old, AbortCause::Abandoned)).unwrap();
    world.ask(primary, commit(young)).unwrap();
    let reply = world.reply(waiting).expect("the released lock must wake the request");
    let refused = TransactionAnswer::Vote(Vote::Refused(AbortCause::Abandoned));
    assert_eq!(answer_of(reply), refused);
    assert_eq!(world.value(primary, "a").as_deref(), Some("1"));
}

#[test]
fn the_home_group_resolves_participants_after_a_coordinator_failure() {
    let (mut world, old) = World::settled();
    let id = world.id(1);
    assert!(is_committed(world.ask(old, commit_here(id, part(&[], &[("a", "1")])))));
    assert_eq!(world.value(old, "a").as_deref(), Some("1"));
    world.pass(1800);
    assert!(world.calls().is_empty(), "the home group must first wait for the coordinator");
    let reported = until_called(&mut world, 400);
    let decision = Decision::recorded_commit(fingerprint(id));
    let expected = TransactionOperation::Resolve(vec![Resolution::new(id, decision)]);
    assert_eq!((reported[0].2, &reported[0].3), (elsewhere(), &expected));
    world.other_is_silent(old, reported[0].1);
    world.crash(old);
    let new = world.primary();
    world.calls();
    let reported = until_called(&mut world, 2600);
    assert_eq!((reported[0].0, &reported[0].3), (new, &expected), "the new primary must send the resolve, too");
    assert_eq!(world.pending(new)[0].pending, Pending::Unresolved);
    world.other_answers(new, reported[0].1, TransactionAnswer::Resolved(vec![Resolved::Before]));
    world.pass(100);
    assert!(world.pending(new).is_empty());
    world.pass(3000);
    assert!(world.calls().is_empty());
}

#[test]
fn many_transactions_in_doubt_are_resolved() {
    let (mut world, primary) = World::settled();
    let keys = ["a", "b", "c", "d", "e"];
    let ids: Vec<TransactionId> = (0..5).map(|n| world.id(n)).collect();
    for (id, key) in ids.iter().zip(keys) {
        assert!(is_prepared(world.ask(primary, prepare(*id, part(&[], &[(key, "1")])))));
    }
    let calls = until_called(&mut world, 1300);
    let mut calls: Vec<_> = calls.into_iter().collect();
    world.pass(60);
    calls.extend(world.calls());
    assert_eq!(calls.len(), 5);
    for (node, call, _, _) in calls {
        let aborted = Decision::Aborted(AbortCause::Abandoned);
        let answer = decided(aborted);
        world.other_answers(node, call, answer);
    }
    world.pass(20);
    assert!(world.has_no_locks(primary));
}

#[test]
fn a_limited_list_contains_transactions_in_doubt_first() {
    let (mut world, primary) = World::settled();
    for (n, key) in [(1, "a"), (2, "b")] {
        let id = world.id(n);
        let commits = commit_here(id, part(&[], &[(key, "1")]));
        assert!(is_committed(world.ask(primary, commits)));
        world.pass(20);
    }
    let id = world.id(3);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("c", "1")])))));
    let listed = world.pending_at_most(primary, 2);
    let reported: Vec<_> = listed.iter().map(|info| (info.id.sequence.0, info.pending)).collect();
    assert_eq!(reported, [(3, Pending::InDoubt), (1, Pending::Unresolved)]);
}

#[test]
#[ignore = "slow"]
fn a_silent_home_group_does_not_delay_calls_to_other_home_groups() {
    let (mut world, primary) = World::settled();
    let other = Participant { group: GroupId(78), ..elsewhere() };
    for n in 0..300 {
        let key: &'static str = Box::leak(format!("k{n}").into_boxed_str());
        let promise = prepare(world.id(n), part(&[], &[(key, "1")]));
        assert!(is_prepared(world.ask(primary, promise)));
    }
    let id = world.id(300);
    let promise = prepare_among(id, other, &[here(), other], part(&[], &[("a", "1")]));
    assert!(is_prepared(world.ask(primary, promise)));
    world.pass(1500);
    let calls = world.calls();
    let of = |home| calls.iter().filter(|(_, _, to, _)| *to == home).count();
    assert_eq!((of(elsewhere()), of(other)), (256, 1));

    // The limit of 256 calls per home group has held back the calls for the remaining transactions. The primary sends
    // them once the home group answers the first calls.
    let aborted = || decided(Decision::Aborted(AbortCause::Abandoned));
    for (node, call, _, _) in calls {
        world.other_answers(node, call, aborted());
    }
    world.pass(40);
    let rest = world.calls();
    assert_eq!(rest.len(), 300 - 256);
    for (node, call, _, _) in rest {
        world.other_answers(node, call, aborted());
    }
    world.pass(40);
    assert!(world.has_no_locks(primary));
}

#[test]
fn a_participant_answers_a_lookup_with_its_vote() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    let version = world.ask(primary, prepare(id, part(&[], &[("a", "1")]))).unwrap().receipt.index.0;
    let look_up = Operation::Transaction(TransactionOperation::LookUp(id));
    let home = elsewhere();
    assert_eq!(answer_of(world.ask(primary, look_up.clone())), in_doubt(id, home, &[here(), home], version));
    world.ask(primary, commit(id)).unwrap();
    let resolved = TransactionState::Resolved { fingerprint: fingerprint(id), version: Version(version) };
    assert_eq!(answer_of(world.ask(primary, look_up)), TransactionAnswer::State(resolved));
}
