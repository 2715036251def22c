//! Scans and initial watch reads that encounter intents.

use super::*;
use fulcrum_types::{Direction, KeyRange, ScanQuery};

#[test]
fn scans_return_committed_intents_in_their_range() {
    let (mut world, primary) = World::settled();
    let ops = ["a", "b", "c", "d"].map(|key| put(key, "old")).to_vec();
    world.ask(primary, write(ops)).unwrap();
    let [id, undecided] = [world.id(1), world.id(2)];
    let mut wanted = part(&[], &[("a1", "new"), ("c", "new")]);
    wanted.writes.push(KeyWrite::new("b", Mutation::Delete));
    assert!(is_prepared(world.ask(primary, prepare(id, wanted))));
    assert!(is_prepared(world.ask(primary, prepare(undecided, part(&[], &[("d", "new")])))));
    let scan = |query| Operation::Read(ReadRequest::new(Level::Linearizable, Query::Scan(query)));
    let mut look = |query| {
        let read = world.begin(primary, scan(query));
        let calls = world.calls();
        // Answer the lookups in transaction order. A scan with a small limit ends before the second intent, so it makes
        // only the first lookup.
        let states = [TransactionState::Decided(committed(id)), TransactionState::NotSeen];
        for ((node, call, _, _), state) in calls.into_iter().zip(states) {
            let result = answer_of_other(TransactionAnswer::State(state));
            world.inbox.push_back((node, Event::Answered { call, result }));
        }
        world.settle();
        world.reply(read).unwrap()
    };
    let row = |row: &str| Some(row.to_owned());
    let answered = look(ScanQuery::new(KeyRange::default(), 2, 0));
    let Ok(Answered { answer: Answer::Rows { next, .. }, .. }) = &answered else { panic!() };
    assert!(next.is_some());
    assert_eq!(values(answered), [row("a=old"), row("a1=new")]);
    // The rows of `c` and `b` fill the page. The transaction then replaces the first, and deletes the second.
    let reverse = ScanQuery { direction: Direction::Reverse, ..ScanQuery::new(KeyRange::new("", "d"), 2, 0) };
    assert_eq!(values(look(reverse.clone())), [row("c=new"), row("a1=new")]);
    assert_eq!(values(look(ScanQuery { keys_only: true, limit: 9, ..reverse })), [row("c="), row("a1="), row("a=")]);
}

/// Returns the read that fetches the initial rows of a watch.
fn current() -> Operation {
    Operation::Read(ReadRequest::new(Level::Linearizable, Query::Current(ScanQuery::new(KeyRange::default(), 0, 0))))
}

#[test]
fn the_first_rows_of_a_watch_wait_until_a_committed_transaction_is_resolved() {
    let (mut world, primary, id, _) = key_with_intent();
    let read = world.begin(primary, current());
    let (node, call) = looked_up(&mut world, id);
    world.other_answers(node, call, decided(committed(id)));
    world.pass(20);
    let answered = world.reply(read).expect("the primary must resolve the committed transaction").unwrap();
    let at = answered.receipt.position();
    assert_eq!(values(Ok(answered)), [Some("a=new".to_owned())]);
    // The log contains no changes after the position at which these rows were read.
    let query = Query::Changes(all_changes(Some(Cursor::behind(at))));
    let behind = Operation::Read(ReadRequest::new(Level::Linearizable, query));
    let Answer::Changes { changes, .. } = world.ask(primary, behind).unwrap().answer else { panic!() };
    assert_eq!(changes, []);
}

#[test]
fn the_first_rows_of_a_watch_do_not_wait_for_an_undecided_transaction() {
    let (mut world, primary, id, _) = key_with_intent();
    let read = world.begin(primary, current());
    let (node, call) = looked_up(&mut world, id);
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::NotSeen));
    assert_eq!(values(world.reply(read).unwrap()), [Some("a=old".to_owned())]);
}
