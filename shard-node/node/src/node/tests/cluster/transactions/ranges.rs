//! Range reads that find intents, and range locks in the primary's queue.

use super::*;
use fulcrum_types::{KeyRange, Priority, RangeCheck, RangeQuery, Reservation, SlotSet};

/// The slots of the keys of these tests.
fn slots() -> SlotSet {
    SlotSet::from_iter([fulcrum_cluster::slot_of(b"{r}", Default::default())])
}

fn read_range(id: TransactionId, range: KeyRange, limit: u32) -> Operation {
    let ranges = vec![RangeQuery { limit, ..RangeQuery::new(range, slots()) }];
    Operation::Transaction(TransactionOperation::Read {
        begun_at_ms: id.begun_at_ms,
        seen: None,
        keys: vec![],
        ranges,
        reservation: None,
        is_local: false,
    })
}

/// A part that has read all keys from `{r}` on, and found none.
fn empty_range(writes: &[(&'static str, &'static str)]) -> Part {
    let check = RangeCheck { range: KeyRange::new("{r}", ""), slots: slots(), ..RangeCheck::default() };
    Part { ranges: vec![check], ..part(&[], writes) }
}

fn observations(result: Result<Answered, RequestError>) -> Observations {
    match answer_of(result) {
        TransactionAnswer::Observations(found) => found,
        other => panic!("{other:?}"),
    }
}

fn conflict(with: TransactionId) -> TransactionAnswer {
    TransactionAnswer::Vote(Vote::Refused(AbortCause::Conflict { with }))
}

#[test]
fn a_range_read_shows_committed_intents_also_beyond_the_rows_that_it_first_found() {
    let (mut world, primary) = World::settled();
    world.ask(primary, write(vec![put("{r}a", "old"), put("{r}c", "old")])).unwrap();
    let [deleter, inserter] = [world.id(1), world.id(2)];
    let delete = Part { writes: vec![KeyWrite::new("{r}a", Mutation::Delete)], ..Part::default() };
    assert!(is_prepared(world.ask(primary, prepare(deleter, delete))));
    assert!(is_prepared(world.ask(primary, prepare(inserter, part(&[], &[("{r}b", "new")])))));
    let read = world.begin(primary, read_range(world.id(3), KeyRange::prefix(b"{r}"), 1));
    for (node, call, _, operation) in world.calls() {
        let TransactionOperation::LookUp(id) = operation else { panic!("{operation:?}") };
        world.other_answers(node, call, TransactionAnswer::State(TransactionState::Decided(committed(id))));
    }
    world.pass(20);
    let found = observations(world.reply(read).expect("the primary must resolve both transactions"));
    assert_eq!(found.ranges[0].rows.iter().map(|(key, _)| key.clone()).collect::<Vec<_>>(), ["{r}b"]);
    assert!(!found.met_intents);
}

#[test]
fn a_read_of_an_empty_range_waits_for_the_turn_of_its_transaction() {
    let (mut world, primary) = World::settled();
    let mut await_turn = |coordinator| {
        let id = world.id(coordinator);
        let mut read = read_range(id, KeyRange::new("\0", "\0"), 1);
        let Operation::Transaction(TransactionOperation::Read { reservation, .. }) = &mut read else { unreachable!() };
        let (holder, wait, lifetime) = (Priority(id), Duration::from_millis(500), Duration::from_millis(100));
        *reservation =
            Some(Box::new(Reservation { coordinator, holder, keys: vec![7], spans_groups: false, wait, lifetime }));
        world.begin(primary, read)
    };
    let [first, second] = [await_turn(1), await_turn(2)];
    world.pass(50);
    assert!(world.reply(first).is_some() && world.reply(second).is_none());
    world.pass(100);
    assert!(world.reply(second).is_some());
}

#[test]
fn an_undecided_intent_in_a_range_delays_only_the_validation() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("{r}a", "new")])))));
    let read = world.begin(primary, read_range(id, KeyRange::prefix(b"{r}"), u32::MAX));
    let (node, call, ..) = world.calls().remove(0);
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::NotSeen));
    let found = observations(world.reply(read).unwrap());
    assert!(found.met_intents && found.ranges[0].rows.is_empty());
    let begun_at_ms = id.begun_at_ms;
    let ranges = vec![found.ranges[0].check(slots())];
    let validate =
        Operation::Transaction(TransactionOperation::Validate { begun_at_ms, reads: vec![], ranges, is_local: false });
    let intents = Validation::Intents(vec![IntentSeen { id, home: elsewhere() }]);
    assert_eq!(answer_of(world.ask(primary, validate.clone())), TransactionAnswer::Validation(intents));
    world.ask(primary, abort(id)).unwrap();
    assert_eq!(answer_of(world.ask(primary, validate)), TransactionAnswer::Validation(Validation::Valid));
}

#[test]
fn a_node_rejects_a_check_of_too_many_rows() {
    let (mut world, primary) = World::settled();
    let mut part = empty_range(&[]);
    part.ranges[0].digest.rows = 10_001;
    assert_eq!(world.ask(primary, prepare(world.id(1), part)).unwrap_err().code(), "INVALID");
}

#[test]
#[ignore = "slow"]
fn every_replica_passes_more_tombstones_than_one_iteration_allows() {
    let (mut world, primary) = World::settled();
    for batch in 0..9 {
        let ops = (0..1_000).map(|number| WriteOp::new(format!("{{r}}{batch}/{number}"), Mutation::Delete));
        world.ask(primary, write(ops.collect())).unwrap();
    }
    let found = observations(world.ask(primary, read_range(world.id(1), KeyRange::prefix(b"{r}"), u32::MAX)));
    let part = Part { ranges: vec![found.ranges[0].check(slots())], ..part(&[], &[("{r}z", "1")]) };
    assert!(is_committed(world.ask(primary, transact(world.id(1), part))));
    world.pass(200);
    for node in (1..=3).map(NodeId) {
        let answer = world.ask(node, get("{r}z", Level::Eventual)).unwrap().answer;
        assert!(matches!(&answer, Answer::Values(values) if values[0].is_some()), "{node}: {answer:?}");
    }
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "Prepared")]
fn planted_open_range_overtakes_a_waiting_writer() {
    let _active = fulcrum_types::planted::activate("OpenRangeNeverGivesWay");
    a_new_range_reader_gives_way_to_a_waiting_writer();
}

#[test]
fn a_new_range_reader_gives_way_to_a_waiting_writer() {
    let (mut world, primary) = World::settled();
    let [old, first, second, young] = [0, 1, 2, 3].map(|n| world.id(n));
    for id in [first, second] {
        assert!(is_prepared(world.ask(primary, prepare(id, empty_range(&[])))));
    }
    let plain = world.begin(primary, write(vec![put("{r}a", "1")]));
    world.pass(40);
    world.ask(primary, abort(first)).unwrap();
    assert_eq!(answer_of(world.ask(primary, prepare(young, empty_range(&[])))), conflict(second));
    let writer = world.begin(primary, prepare(old, part(&[], &[("{r}b", "1")])));
    assert_eq!(answer_of(world.ask(primary, prepare(world.id(4), empty_range(&[])))), conflict(old));
    world.ask(primary, abort(second)).unwrap();
    assert!(matches!(world.reply(plain), Some(Ok(_))) && is_prepared(world.reply(writer).unwrap()));
}

#[test]
fn a_new_writer_gives_way_to_a_waiting_one_group_transaction_with_a_range() {
    let (mut world, primary) = World::settled();
    let [first, second, reader, young] = [1, 2, 3, 4].map(|n| world.id(n));
    assert!(is_prepared(world.ask(primary, prepare(first, part(&[], &[("{r}a", "1")])))));
    assert!(is_prepared(world.ask(primary, prepare(second, part(&[], &[("{r}b", "1")])))));
    let waiting = world.begin(primary, transact(reader, empty_range(&[("x", "1")])));
    world.pass(40);
    world.ask(primary, abort(first)).unwrap();
    assert_eq!(answer_of(world.ask(primary, prepare(young, part(&[], &[("{r}c", "1")])))), conflict(second));
    world.ask(primary, abort(second)).unwrap();
    assert!(is_committed(world.reply(waiting).unwrap()));
}

#[test]
fn waiting_prepares_that_conflict_in_a_range_get_their_locks_in_turn() {
    for reader_is_younger in [true, false] {
        let (mut world, primary) = World::settled();
        let [old, young, holder] = [1, 2, 3].map(|n| world.id(n));
        assert!(is_prepared(world.ask(primary, prepare(holder, part(&[], &[("{r}a", "1")])))));
        let mut parts = [empty_range(&[]), part(&[], &[("{r}a", "2")])];
        parts.rotate_left(usize::from(!reader_is_younger));
        let [of_young, of_old] = parts;
        // The reader arrives first, because it would give way to an older writer that waits.
        let mut requests = [(young, of_young), (old, of_old)];
        requests.rotate_left(usize::from(!reader_is_younger));
        let waiting: BTreeMap<_, _> =
            requests.into_iter().map(|(id, part)| (id, world.begin(primary, prepare(id, part)))).collect();
        for (released, next) in [(holder, young), (young, old)] {
            assert!(world.is_waiting(waiting[&next]));
            world.ask(primary, abort(released)).unwrap();
            assert!(is_prepared(world.reply(waiting[&next]).unwrap()));
        }
    }
}
