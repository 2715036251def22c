//! Requests that wait for locks: their order, their timeouts, and no lost wake-ups.

use super::*;
use fulcrum_types::{RangeCheck, SLOTS, Slot};

#[test]
fn writes_wait_for_a_lock_and_continue_in_the_order_of_arrival() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "1")])))));
    let [first, second] = ["2", "3"].map(|value| world.begin(primary, write(vec![put("a", value)])));
    let other = world.ask(primary, write(vec![put("b", "1")]));
    assert!(other.is_ok(), "a write to another key must not wait");
    world.pass(300);
    assert!(world.is_waiting(first) && world.is_waiting(second));
    world.ask(primary, commit(id)).unwrap();
    let versions = [first, second].map(|request| match world.reply(request) {
        Some(Ok(answered)) => answered.receipt.index,
        other => panic!("{other:?}"),
    });
    assert!(versions[0] < versions[1], "the writes must be applied in the order of arrival");
    assert_eq!(world.value(primary, "a").as_deref(), Some("3"));
    let waits: Vec<_> = world
        .observed
        .iter()
        .filter(|(_, fact)| matches!(fact, Observation::LockWaited { timed_out: false, .. }))
        .collect();
    assert_eq!(waits.len(), 2);
}

#[test]
fn a_wait_times_out_and_nothing_was_applied() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "1")])))));
    let waiting = world.begin(primary, write(vec![put("a", "2")]));
    world.pass(580);
    assert!(world.is_waiting(waiting));
    world.pass(60);
    assert_eq!(world.reply(waiting), Some(Err(RequestError::Locked { by: id })));
    world.ask(primary, abort(id)).unwrap();
    world.pass(200);
    assert_eq!(world.value(primary, "a"), None);
}

#[test]
fn a_cancelled_write_stops_waiting_for_its_lock() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "1")])))));
    let waiting = world.begin(primary, write(vec![put("a", "2")]));
    let id_of = RequestId(waiting);
    world.inbox.push_back((primary, Event::Cancel { id: id_of }));
    world.settle();
    world.ask(primary, abort(id)).unwrap();
    world.pass(700);
    assert!(world.is_waiting(waiting), "a cancelled request must not be answered");
    assert_eq!(world.value(primary, "a"), None);
}

#[test]
fn a_deposed_primary_rejects_the_requests_that_wait_for_locks() {
    let (mut world, old) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(old, prepare(id, part(&[], &[("a", "1")])))));
    let waiting = world.begin(old, write(vec![put("a", "2")]));
    world.inbox.push_back((old, Event::Drain));
    world.settle();
    for _ in 0..25 {
        if !world.is_waiting(waiting) {
            break;
        }
        world.pass(20);
    }
    let refused = world.reply(waiting).expect("the request must be answered").unwrap_err();
    assert_eq!(refused.code(), "NOT_PRIMARY");
}

#[test]
fn prepares_follow_wait_die() {
    let (mut world, primary) = World::settled();
    let ids: Vec<TransactionId> = (0..10).map(|n| world.id(n)).collect();
    let wanted = || part(&[], &[("a", "x")]);
    assert!(is_prepared(world.ask(primary, prepare(ids[9], wanted()))));
    let dies = world.ask(primary, prepare(TransactionId { sequence: Sequence(10), ..ids[9] }, wanted()));
    let conflict = AbortCause::Conflict { with: ids[9] };
    assert_eq!(answer_of(dies), TransactionAnswer::Vote(Vote::Refused(conflict)));
    let waiting: Vec<u64> = [4, 2, 6].map(|n| world.begin(primary, prepare(ids[n], wanted()))).to_vec();
    assert!(waiting.iter().all(|request| world.is_waiting(*request)));
    for (holder, next) in [(9, 2), (6, 0), (4, 1)] {
        world.ask(primary, abort(ids[holder])).unwrap();
        let reply = world.reply(waiting[next]).expect("the youngest waiting prepare must get the lock");
        assert!(is_prepared(reply));
    }
    world.ask(primary, commit(ids[2])).unwrap();
    assert!(world.has_no_locks(primary));
}

#[test]
fn both_copies_of_a_repeated_prepare_are_answered() {
    let (mut world, primary) = World::settled();
    let [young, old] = [world.id(2), world.id(1)];
    assert!(is_prepared(world.ask(primary, prepare(young, part(&[], &[("a", "x")])))));
    let twice = [(); 2].map(|()| world.begin(primary, prepare(old, part(&[], &[("a", "y")]))));
    assert!(twice.iter().all(|request| world.is_waiting(*request)));
    world.ask(primary, abort(young)).unwrap();
    for request in twice {
        assert!(is_prepared(world.reply(request).expect("both copies must be answered")));
    }
}

#[test]
fn a_new_reader_is_aborted_if_an_older_writer_waits() {
    let (mut world, primary) = World::settled();
    let ids: Vec<TransactionId> = (0..4).map(|n| world.id(n)).collect();
    assert!(is_prepared(world.ask(primary, prepare(ids[1], part(&["a"], &[("b", "1")])))));
    let writer = world.begin(primary, prepare(ids[0], part(&[], &[("a", "x")])));
    assert!(world.is_waiting(writer));
    let reader = world.ask(primary, prepare(ids[2], part(&["a"], &[("c", "1")])));
    let conflict = AbortCause::Conflict { with: ids[0] };
    assert_eq!(answer_of(reader), TransactionAnswer::Vote(Vote::Refused(conflict)));
    world.ask(primary, abort(ids[1])).unwrap();
    assert!(is_prepared(world.reply(writer).expect("the writer must get the lock")));
}

#[test]
fn an_old_prepare_is_not_starved_by_younger_writers_that_overtake_it() {
    let (mut world, primary) = World::settled();
    let [old, first, second, third] = [0, 1, 2, 3].map(|n| world.id(n));
    assert!(is_prepared(world.ask(primary, prepare(first, part(&[], &[("a", "1")])))));
    let waiting = world.begin(primary, prepare(old, part(&[], &[("a", "0"), ("b", "0")])));
    assert!(is_prepared(world.ask(primary, prepare(second, part(&[], &[("b", "2")])))));
    world.pass(60);
    world.ask(primary, abort(first)).unwrap();
    let refused = world.ask(primary, prepare(third, part(&[], &[("a", "3")])));
    assert_eq!(answer_of(refused), TransactionAnswer::Vote(Vote::Refused(AbortCause::Conflict { with: old })));
    world.ask(primary, abort(second)).unwrap();
    assert!(is_prepared(world.reply(waiting).expect("the old prepare must get its locks")));
}

/// Overlapping readers keep the key locked at all times. A plain write to the key must still complete.
#[test]
fn a_plain_write_is_not_starved_by_overlapping_readers() {
    let (mut world, primary) = World::settled();
    let mut held = vec![world.id(0)];
    assert!(is_prepared(world.ask(primary, prepare(held[0], part(&["a"], &[])))));
    let writer = world.begin(primary, write(vec![put("a", "1")]));
    let mut aborted_readers = 0;
    for n in 1..10 {
        let reader = world.id(n);
        let answered = world.ask(primary, prepare(reader, part(&["a"], &[])));
        let with = held[0];
        match answer_of(answered) {
            TransactionAnswer::Vote(Vote::Prepared { .. }) => held.push(reader),
            answer => {
                let conflict = AbortCause::Conflict { with };
                assert_eq!(answer, TransactionAnswer::Vote(Vote::Refused(conflict)));
                aborted_readers += 1;
            }
        }
        world.pass(20);
        if !held.is_empty() {
            world.ask(primary, abort(held.remove(0))).unwrap();
        }
        if !world.is_waiting(writer) {
            break;
        }
    }
    assert!(matches!(world.reply(writer), Some(Ok(_))), "the write was starved by readers");
    assert!(aborted_readers > 0, "no reader was aborted for the write");
    assert!(is_prepared(world.ask(primary, prepare(world.id(20), part(&[], &[("a", "2")])))));
}

/// A prepare that is older than all lock holders must not be aborted in favour of a waiting plain write. Its
/// transaction can hold locks in other groups, and a lock holder in this group may be waiting for those locks.
#[test]
fn a_transaction_older_than_the_lock_holders_is_not_aborted_for_a_plain_write() {
    let (mut world, primary) = World::settled();
    let [old, first, second, young] = [0, 1, 2, 3].map(|n| world.id(n));
    for id in [first, second] {
        assert!(is_prepared(world.ask(primary, prepare(id, part(&["a"], &[])))));
    }
    let writer = world.begin(primary, write(vec![put("a", "1")]));
    world.pass(40);
    world.ask(primary, abort(first)).unwrap();
    assert!(world.is_waiting(writer));
    let conflict = AbortCause::Conflict { with: second };
    let refused = world.ask(primary, prepare(young, part(&["a"], &[])));
    assert_eq!(answer_of(refused), TransactionAnswer::Vote(Vote::Refused(conflict)));
    assert!(is_prepared(world.ask(primary, prepare(old, part(&["a"], &[])))));
    world.ask(primary, abort(second)).unwrap();
    assert!(world.is_waiting(writer));
    world.ask(primary, abort(old)).unwrap();
    assert!(matches!(world.reply(writer), Some(Ok(_))));
}

#[test]
fn a_rejected_prepare_passes_the_lock_to_the_next_waiter() {
    let (mut world, primary) = World::settled();
    let ids: Vec<TransactionId> = (0..4).map(|n| world.id(n)).collect();
    assert!(is_prepared(world.ask(primary, prepare(ids[3], part(&[], &[("a", "x")])))));
    let old = world.begin(primary, prepare(ids[0], part(&[], &[("a", "old")])));
    // This prepare's read is invalidated while it waits, so the prepare will be refused.
    let doomed = world.begin(primary, prepare(ids[1], part(&["b"], &[("a", "young")])));
    world.ask(primary, write(vec![put("b", "there")])).unwrap();
    assert!(world.is_waiting(old) && world.is_waiting(doomed));
    world.ask(primary, abort(ids[3])).unwrap();
    let invalidated = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    let reply = world.reply(doomed).expect("the younger prepare must be woken first");
    assert_eq!(answer_of(reply), TransactionAnswer::Vote(Vote::Refused(invalidated)));
    world.pass(20);
    assert!(is_prepared(world.reply(old).expect("the older prepare must be woken next")));
}

#[test]
fn a_prepare_that_was_aborted_while_it_waited_is_rejected() {
    let (mut world, primary) = World::settled();
    let [young, old] = [world.id(2), world.id(1)];
    assert!(is_prepared(world.ask(primary, prepare(young, part(&[], &[("a", "x")])))));
    let waiting = world.begin(primary, prepare(old, part(&[], &[("a", "y")])));
    world.ask(primary, abort(old)).unwrap();
    world.ask(primary, abort(young)).unwrap();
    let reply = world.reply(waiting).expect("the released lock must wake the request");
    assert_eq!(answer_of(reply), TransactionAnswer::Vote(Vote::Refused(AbortCause::Client)));
    assert!(world.has_no_locks(primary));
}

pub(super) fn changed(operation: Operation, change: impl FnOnce(&mut PrepareRequest)) -> Operation {
    let Operation::Transaction(TransactionOperation::Prepare(mut request)) = operation else { panic!("no prepare") };
    change(&mut request);
    Operation::Transaction(TransactionOperation::Prepare(request))
}

fn increment(id: TransactionId, keys: &[&'static str]) -> Operation {
    let writes = keys.iter().map(|key| KeyWrite::new(*key, fulcrum_types::Mutation::increment(1))).collect();
    prepare(id, Part { writes, ..Part::default() })
}

fn read_lock(id: TransactionId, first_attempt: TransactionId, keys: &[&'static str]) -> Operation {
    changed(prepare(id, part(keys, &[])), |request| {
        request.priority = Priority(first_attempt);
        request.home = here();
        request.purpose = LockPurpose::ReadLocks(here());
    })
}

#[test]
fn increments_and_read_locks_queue_by_age_and_are_not_overtaken() {
    let (mut world, primary) = World::settled();
    let ids = [0, 1, 2, 3, 4].map(|n| world.id(n));
    assert!(is_prepared(world.ask(primary, increment(ids[0], &["a"]))));
    let queued = [increment(ids[1], &["a", "b"]), read_lock(ids[2], ids[2], &["b", "c"]), increment(ids[3], &["c"])];
    let queued = queued.map(|operation| world.begin(primary, operation));
    let may_hold_locks = changed(increment(ids[4], &["a"]), |request| {
        request.purpose = LockPurpose::Vote(vec![here(), elsewhere(), Participant::new(KEYSPACE, 78)])
    });
    assert!(!is_prepared(world.ask(primary, may_hold_locks)), "this wait could close a cycle");
    for (next, release) in [commit(ids[0]), commit(ids[1]), abort(ids[2])].into_iter().enumerate() {
        world.pass(60);
        assert!(queued[next..].iter().all(|request| world.is_waiting(*request)));
        world.ask(primary, release).unwrap();
        assert!(is_prepared(world.reply(queued[next]).expect("the oldest request must get its locks")));
    }
    assert_eq!(world.value(primary, "a").as_deref(), Some("2"));
}

#[test]
fn read_locks_stop_only_younger_transactions() {
    let (mut world, primary) = World::settled();
    for (round, key) in (0..).zip(["a", "b", "c"]) {
        let [own, younger, lock, younger_lock] = [0, 1, 2, 3].map(|n| world.id(10 * round + n));
        assert!(is_prepared(world.ask(primary, read_lock(lock, own, &[key]))));
        assert!(is_prepared(world.ask(primary, read_lock(younger_lock, younger, &[key]))));
        assert!(!is_prepared(world.ask(primary, prepare(younger, part(&[], &[(key, "younger")])))));
        let plain = world.begin(primary, write(vec![put(key, "plain")]));
        let wanted = part(&[key], &[(key, "own")]);
        match round {
            0 => assert!(is_committed(world.ask(primary, transact(own, wanted)))),
            1 => assert!(is_committed(world.ask(primary, commit_here(own, wanted)))),
            _ => {
                assert!(is_prepared(world.ask(primary, prepare(own, wanted))));
                assert!(world.is_waiting(plain));
                world.ask(primary, commit(own)).unwrap();
            }
        }
        assert!(matches!(world.reply(plain), Some(Ok(_))), "the commit must release both read locks");
    }
}

#[test]
fn read_locks_last_as_long_as_the_earlier_attempts_and_are_never_overdue() {
    let (mut world, primary) = World::settled();
    for (age_ms, lifetime_ms) in [(0, 1_000), (6_000, 6_000), (40_000, 30_000)] {
        let id = world.id(1);
        let first_attempt = TransactionId { begun_at_ms: id.begun_at_ms - age_ms, ..id };
        assert!(is_prepared(world.ask(primary, read_lock(id, first_attempt, &["a"]))));
        world.pass(lifetime_ms - 200);
        let status = world.nodes[&primary].group_statuses(at(world.ms)).next().unwrap();
        assert!(status.transactions.oldest.is_zero());
        assert!(!world.has_no_locks(primary));
        world.pass(400);
        assert!(world.has_no_locks(primary));
    }
}

#[test]
fn limited_read_locks_cover_a_slow_attempt_and_leave_half_of_the_time_to_writers() {
    let (mut world, primary) = World::settled();
    let lock = |world: &mut World, number, age_ms| {
        let id = world.id(number);
        let first_attempt = TransactionId { begun_at_ms: id.begun_at_ms - age_ms, ..id };
        let limit = |request: &mut PrepareRequest| request.is_limited = true;
        world.ask(primary, changed(read_lock(id, first_attempt, &["a"]), limit))
    };

    // Later locks join the turn, and their lifetime counts from its start.
    assert!(is_prepared(lock(&mut world, 1, 4_000)));
    world.pass(3_000);
    assert_eq!(lock(&mut world, 2, 2_000).err(), Some(RequestError::Overloaded));
    assert!(is_prepared(lock(&mut world, 3, 5_000)));
    world.pass(1_800);
    assert!(!world.has_no_locks(primary));
    world.pass(400);
    assert!(world.has_no_locks(primary));

    // The pause is as long as the turn, whatever age a reader claims. It does not concern other read locks.
    world.pass(4_500);
    assert_eq!(lock(&mut world, 4, 30_000).err(), Some(RequestError::Overloaded));
    let commit = limited_commit(&mut world, primary, 7).expect("a turn must not stop the commits of other readers");
    world.ask(primary, abort(commit)).unwrap();
    let id = world.id(5);
    assert!(is_prepared(world.ask(primary, read_lock(id, id, &["a"]))));
    world.pass(800);
    assert!(is_prepared(lock(&mut world, 6, 0)));
}

/// Sends the prepare of a caller that may only read here, and that claims to be older than all before it. Returns its
/// id if it gets its lock on the key `a`.
fn limited_commit(world: &mut World, primary: NodeId, number: u64) -> Option<TransactionId> {
    limited_commit_of(world, primary, number, part(&["a"], &[]))
}

fn limited_commit_of(world: &mut World, primary: NodeId, number: u64, reads: Part) -> Option<TransactionId> {
    let id = world.id(number);
    let request = changed(prepare(id, reads), |request| {
        request.priority = Priority(TransactionId::new(0, 1, u64::MAX - number));
        request.is_limited = true;
    });
    is_prepared(world.ask(primary, request)).then_some(id)
}

/// Keeps the key `a` locked with overlapping limited commits, as far as the primary admits them.
struct GreedyReader {
    primary: NodeId,
    reads: Part,
    number: u64,
    held: Option<TransactionId>,
}

impl GreedyReader {
    /// Returns a reader of the key, and a reader of a range in all slots, each in a group of its own.
    fn of_key_and_range() -> [(World, Self); 2] {
        let range = RangeCheck { slots: (0..SLOTS).map(Slot).collect(), ..RangeCheck::default() };
        [part(&["a"], &[]), Part { ranges: vec![range], ..Part::default() }].map(|reads| {
            let (world, primary) = World::settled();
            (world, Self { primary, reads, number: 100, held: None })
        })
    }

    /// Takes a new lock, releases the previous one, and lets 20 ms pass.
    fn step(&mut self, world: &mut World) {
        self.number += 1;
        let next = limited_commit_of(world, self.primary, self.number, self.reads.clone());
        if let Some(previous) = std::mem::replace(&mut self.held, next) {
            world.ask(self.primary, abort(previous)).unwrap();
        }
        world.pass(20);
    }
}

#[test]
fn limited_commits_of_any_age_delay_a_plain_write_only_briefly() {
    for (mut world, mut reader) in GreedyReader::of_key_and_range() {
        for _ in 0..50 {
            reader.step(&mut world);
            assert!(reader.held.is_some(), "a commit that blocks no writer must be admitted");
        }

        let writer = world.begin(reader.primary, write(vec![put("a", "1")]));
        (0..15).for_each(|_| reader.step(&mut world));
        assert!(matches!(world.reply(writer), Some(Ok(_))), "the write was starved by the reader");
    }
}

#[test]
fn limited_commits_of_any_age_do_not_abort_a_writer_forever() {
    for (mut world, mut reader) in GreedyReader::of_key_and_range() {
        let first_attempt = world.id(0);
        let committed_at = (1..10).find(|attempt| {
            (0..5).for_each(|_| reader.step(&mut world));
            let request = commit_here(world.id(*attempt), part(&[], &[("a", "1")]));
            is_committed(
                world.ask(reader.primary, changed(request, |request| request.priority = Priority(first_attempt))),
            )
        });
        assert!(committed_at.is_some_and(|attempt| attempt > 1), "{committed_at:?}");
    }
}

#[test]
fn a_slow_limited_commit_leaves_as_much_time_to_writers() {
    let (mut world, primary) = World::settled();
    let slow = limited_commit(&mut world, primary, 1).unwrap();
    let writer = world.begin(primary, write(vec![put("a", "1")]));
    world.pass(560);
    world.inbox.push_back((primary, Event::Cancel { id: RequestId(writer) }));
    world.ask(primary, abort(slow)).unwrap();

    // Meanwhile, only the commits of readers give way.
    world.pass(260);
    assert_eq!(limited_commit(&mut world, primary, 2), None);
    let owner = world.id(3);
    assert!(is_prepared(world.ask(primary, prepare(owner, part(&["c"], &[])))));
    world.pass(200);
    assert!(limited_commit(&mut world, primary, 4).is_some());
}

#[test]
fn only_one_internal_attempt_commits_and_none_after_an_abort_of_its_client() {
    let (mut world, primary) = World::settled();
    let [committed, aborted] = [1, 2].map(|n| world.id(n));
    let attempt = |client: TransactionId, number: u64, value| {
        let commit = commit_here(client.internal_attempt(number), part(&[], &[("a", value)]));
        changed(commit, |request| request.priority = Priority(client))
    };
    assert!(is_committed(world.ask(primary, attempt(committed, 1, "first"))));
    assert!(!is_committed(world.ask(primary, attempt(committed, 2, "second"))));
    let decision = answer_of(world.ask(primary, close(committed, AbortCause::Client)));
    assert!(
        matches!(decision, TransactionAnswer::State(TransactionState::Decided(Decision::Committed { .. }))),
        "{decision:?}"
    );

    world.ask(primary, close(aborted, AbortCause::Client)).unwrap();
    assert!(!is_committed(world.ask(primary, attempt(aborted, 3, "late"))));
    assert_eq!(world.value(primary, "a").as_deref(), Some("first"));
}

#[test]
fn a_transaction_with_read_locks_does_not_give_way() {
    let (mut world, primary) = World::settled();
    let [writer, holder, reader, lock] = [0, 1, 2, 3].map(|n| world.id(n));
    assert!(is_prepared(world.ask(primary, prepare(holder, part(&["a"], &[])))));
    assert!(is_prepared(world.ask(primary, read_lock(lock, reader, &["a"]))));
    let waiting = world.begin(primary, prepare(writer, part(&[], &[("a", "1")])));
    assert!(world.is_waiting(waiting));
    assert!(is_prepared(world.ask(primary, prepare(reader, part(&["a"], &[])))));
}

#[test]
fn blocked_read_locks_wait_without_a_log_entry() {
    let (mut world, primary) = World::settled();
    let [holder, reader] = [0, 1].map(|n| world.id(n));
    let prepared = world.ask(primary, increment(holder, &["a"])).unwrap().receipt.index;
    let waiting = world.begin(primary, read_lock(reader, reader, &["a"]));
    assert_eq!(world.ask(primary, commit(holder)).unwrap().receipt.index, prepared.next());
    assert!(is_prepared(world.reply(waiting).expect("the reader must get its locks")));
}
