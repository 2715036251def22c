//! Tests of the schedules and of the queues of counters.

use super::*;
use crate::PlannedPart;
use Schedule::{HomeLast, Parallel};
use fulcrum_types::{AbortCause, Fingerprint, KeyWrite, Mutation, Part, Participant, Priority, TransactionId};

fn at(ms: u64) -> Mono {
    Mono::default() + Duration::from_millis(ms)
}

/// Writes `key` in the home group 1, and in the group `other`.
fn plan(key: &'static str, other: u64) -> Plan {
    let part = |group: u64| PlannedPart {
        participant: Participant::new(1, group),
        seen: None,
        part: Part { writes: vec![KeyWrite::new(key, Mutation::Delete)], ..Part::default() },
        is_limited: false,
        may_be_local: false,
    };
    Plan {
        id: TransactionId::default(),
        priority: Priority::default(),
        fingerprint: Fingerprint::default(),
        home: Participant::new(1, 1),
        home_slot: None,
        parts: vec![part(1), part(other)],
        schedule: HomeLast,
    }
}

fn queues() -> KeyQueues {
    KeyQueues { long_round: Duration::from_millis(10), ..KeyQueues::default() }
}

fn ticket(request: u64) -> Ticket {
    Ticket { priority: Priority::default(), request: RequestId(request) }
}

/// Begins a commit, whose request has the number `at_ms`, and returns its schedule.
fn begin(queues: &mut KeyQueues, at_ms: u64, mut plan: Plan) -> Schedule {
    assert!(queues.begin_commit(at(at_ms), ticket(at_ms), QueuedCommit::of(&plan, 0)));
    queues.schedule(at(at_ms), ticket(at_ms), &mut plan);
    plan.schedule
}

fn end(queues: &mut KeyQueues, at_ms: u64, request: u64, result: &Result<Reply, RequestError>) {
    queues.on_commit_result(at(at_ms), ticket(request), result);
    queues.end_request(at(at_ms), ticket(request));
    queues.tick(at(at_ms));
}

/// Runs a commit whose rounds take `round_ms` each, and returns its schedule.
fn commit(queues: &mut KeyQueues, began_ms: u64, round_ms: u64, plan: Plan) -> Schedule {
    let schedule = begin(queues, began_ms, plan);
    let rounds = if schedule == Parallel { 1 } else { 2 };
    let reply = Reply::Committed { parts: Vec::new(), receipts: Vec::new(), rounds };
    end(queues, began_ms + round_ms * u64::from(rounds), began_ms, &Ok(reply));
    schedule
}

/// Begins a commit that increments one counter in each of two groups. Returns whether it starts at once.
fn transfer(queues: &mut KeyQueues, request: u64, home: u64, other: u64) -> bool {
    let mut plan = Plan { home: Participant::new(1, home), ..plan("", other) };
    plan.parts[0].participant = plan.home;
    for planned in &mut plan.parts {
        planned.part.writes = vec![KeyWrite::new(planned.participant.group.to_string(), Mutation::increment(1))];
    }
    queues.begin_commit(at(0), ticket(request), QueuedCommit::of(&plan, 0))
}

/// Cancels a request, and returns those that may start now.
fn cancel(queues: &mut KeyQueues, request: u64) -> Vec<u64> {
    queues.end_request(at(0), ticket(request));
    queues.take_admitted().iter().map(|request| request.0).collect()
}

#[test]
fn only_groups_with_short_rounds_vote_in_sequence() {
    let queues = &mut queues();
    assert_eq!(commit(queues, 0, 30, plan("a", 2)), Parallel, "the first commit after a start");
    assert_eq!(commit(queues, 30, 9, plan("a", 2)), Parallel);
    assert_eq!(commit(queues, 100, 30, plan("a", 2)), HomeLast);
    assert_eq!(commit(queues, 200, 30, plan("a", 3)), Parallel, "one far group is enough");
    assert_eq!(commit(queues, 60_000, 30, plan("a", 2)), HomeLast, "a rest changes nothing");
    assert_eq!(commit(queues, 60_100, 30, plan("a", 2)), Parallel);
}

#[test]
fn a_key_with_concurrent_commits_stays_unlocked_until_it_rests() {
    let queues = &mut queues();
    begin(queues, 0, plan("hot", 2));
    assert_eq!(commit(queues, 10, 80, plan("hot", 3)), HomeLast);
    end(queues, 180, 0, &Err(RequestError::Overloaded));
    assert_eq!(commit(queues, 1_000, 80, plan("hot", 2)), HomeLast);
    assert_eq!(commit(queues, 1_200, 80, plan("idle", 2)), Parallel);
    assert_eq!(commit(queues, 2_000, 80, plan("hot", 2)), HomeLast);
    assert_eq!(commit(queues, 3_200, 80, plan("hot", 2)), Parallel);
}

#[test]
fn the_home_group_votes_last_after_a_conflict_and_in_a_retry() {
    let queues = &mut queues();
    let id = TransactionId::new(1, 1, 1);
    begin(queues, 0, plan("hot", 2));
    end(queues, 80, 0, &Err(RequestError::Aborted { id, cause: AbortCause::Conflict { with: id } }));
    assert_eq!(commit(queues, 100, 80, plan("hot", 2)), HomeLast);
    assert_eq!(commit(queues, 300, 80, Plan { id, ..plan("idle", 2) }), HomeLast);
}

#[test]
fn neither_an_increment_nor_a_commit_of_over_a_second_ago_competes_for_a_key() {
    let queues = &mut queues();
    assert!(transfer(queues, 1, 1, 2));
    assert_eq!(begin(queues, 0, plan("g1", 2)), Parallel);
    assert_eq!(queues.queues.len(), 2, "the commits share a key");
    assert_eq!(begin(queues, 1_001, plan("g1", 2)), Parallel);
}

#[test]
fn only_increments_with_a_lock_conflict_wait_and_no_queue_remains() {
    let queues = &mut queues();
    assert!(transfer(queues, 0, 1, 2));
    for (home, other, waits) in [(1, 3, false), (3, 4, false), (2, 1, true), (3, 2, true), (3, 1, true)] {
        assert_eq!(!transfer(queues, 1, home, other), waits, "{home} {other}");
        assert!(cancel(queues, 1).is_empty());
    }
    cancel(queues, 0);
    queues.tick(at(0));
    assert!(queues.queues.is_empty() && queues.commits.is_empty());
}

#[test]
fn commits_on_a_counter_start_in_their_order_and_those_at_home_together() {
    let queues = &mut queues();
    assert!(transfer(queues, 0, 10, 1));
    for (request, home, other) in [(1, 1, 11), (2, 1, 12), (3, 13, 1), (4, 1, 14), (5, 15, 1)] {
        assert!(!transfer(queues, request, home, other));
    }
    assert_eq!(cancel(queues, 0), [1, 2]);

    // A commit that stops waiting loses its place.
    queues.stop_waiting(at(0), ticket(3));
    assert_eq!(cancel(queues, 1), [4]);
    assert!(cancel(queues, 2).is_empty());
    assert_eq!(cancel(queues, 4), [5]);
}
