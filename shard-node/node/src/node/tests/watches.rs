//! Tests watch polls at one replica: which log entries a poll searches, and how the replica answers it.

use super::fake::*;
use crate::event::{Event, RequestId};
use fulcrum_replication::{Effect, Input, LogChange, ReadAnswer, ReadId, ReadPermit};
use fulcrum_types::Command;
use fulcrum_types::*;
use std::sync::Mutex;
use std::time::Duration;

/// Returns a replica that has applied `writes` writes, alternating between keys "a" and "b". Its scripted core permits
/// every read.
fn applied(writes: u64) -> Bench {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    more(&mut bench, 1, writes);
    bench
}

fn more(bench: &mut Bench, first: u64, writes: u64) {
    let ops: Vec<WriteOp> =
        (first..first + writes).map(|n| if n % 2 == 0 { put("a", "even") } else { put("b", "odd") }).collect();
    let through = Index(first + writes - 1);
    commit(bench, append(first, 1, first, &ops), through);
}

fn commit(bench: &mut Bench, append: Effect, through: Index) {
    let made = Mutex::new(vec![append, Effect::Commit { through }]);
    bench.script(move |_, input| match input {
        Input::Tick { .. } => std::mem::take(&mut *made.lock().unwrap()),
        Input::Read { id, .. } => vec![permitted(id)],
        _ => Vec::new(),
    });
    bench.tick(1);
    bench.sync(1);
}

fn permitted(id: ReadId) -> Effect {
    let permit = ReadPermit {
        at: Index::ZERO,
        recheck_before: None,
        fresh_as_of: None,
        drift_ppm: 0,
        basis: StalenessBasis::None,
        rounds: 0,
    };
    let answer = ReadAnswer::Permit(permit);
    Effect::AnswerRead { id, answer }
}

fn step(after: Cursor, selection: Selection, max_bytes: u32, wait_ms: u64) -> Operation {
    let wait = Duration::from_millis(wait_ms);
    let query = Query::Changes(ChangesQuery { selection, max_bytes, wait, ..all_changes(Some(after)) });
    Operation::Read(ReadRequest::new(Level::Eventual, query))
}

fn iterations(bench: &mut Bench, ms: u64) -> usize {
    let mut iterations = 1;
    while bench.node.end_iteration(at(ms), &mut bench.out) {
        iterations += 1;
    }
    iterations
}

fn reported(bench: &mut Bench) -> Vec<(u64, Vec<u64>, Cursor)> {
    let replies = bench.replies().into_iter().map(|(id, result)| {
        let Answer::Changes { changes, reached, .. } = result.unwrap().answer else { panic!("expected changes") };
        let at = changes.iter().map(|change| change.position.index.0).collect();
        (id, at, reached)
    });
    replies.collect()
}

fn behind(index: u64) -> Cursor {
    Cursor::behind(position(1, index))
}

#[test]
fn a_poll_returns_changes_up_to_its_size_limit_and_the_next_continues() {
    let mut bench = applied(10);
    let mut cursor = behind(2);
    let mut seen = Vec::new();
    for id in 1.. {
        if cursor == behind(10) {
            break;
        }
        bench.ask(1, id, step(cursor, Selection::All, 130, 100));
        iterations(&mut bench, 1);
        let (_, at, reached) = reported(&mut bench).remove(0);
        assert!(!at.is_empty() && at.len() <= 3, "{at:?}");
        seen.extend(at);
        cursor = reached;
    }
    assert_eq!((seen, cursor), ((3..=10).collect(), behind(10)));
}

#[test]
fn changes_outside_the_selection_only_advance_the_cursor() {
    let mut bench = applied(9);
    bench.ask(1, 1, step(behind(0), Selection::Key("a".into()), 10_000, 100));
    bench.ask(1, 2, step(behind(0), Selection::Prefix("zzz".into()), 10_000, 100));
    iterations(&mut bench, 1);
    assert_eq!(reported(&mut bench), [(1, vec![2, 4, 6, 8], behind(9))]);
    assert_eq!(bench.node.status().watching, 1, "the poll without changes must wait");
    bench.handle(102, Event::Tick { disk_healthy: true });
    iterations(&mut bench, 102);
    assert_eq!(reported(&mut bench), [(2, vec![], behind(9))]);
    assert_eq!((bench.node.status().watching, bench.node.status().waiting), (0, 0));
}

#[test]
fn a_watch_can_continue_within_an_entry() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let entry = Entry {
        position: position(1, 1),
        time: ReplicatedTime(5),
        payload: write_command(vec![put("a", "1"), put("b", "2"), put("a", "3")]),
    };
    let change = fulcrum_replication::LogChange::Append(vec![entry]);
    let write = Effect::Write { id: WriteId(1), change };
    bench.effects(1, vec![write, Effect::Commit { through: Index(1) }]);
    more(&mut bench, 2, 1);
    let half = Cursor { position: position(1, 1), part: Some(1) };
    bench.ask(1, 1, step(half, Selection::All, 10_000, 100));
    let all = Cursor { part: Some(3), ..half };
    bench.ask(1, 2, step(all, Selection::All, 10_000, 100));
    iterations(&mut bench, 1);
    let reported = reported(&mut bench);
    assert_eq!(reported, [(1, vec![1, 1, 2], behind(2)), (2, vec![2], behind(2))]);
}

#[test]
#[ignore = "slow"]
fn many_watches_share_the_iterations_and_too_many_are_rejected() {
    let mut bench = applied(4);
    for id in 1..=8_192 {
        bench.ask(1, id, step(behind(4), Selection::All, 10_000, 500));
    }
    bench.ask(1, 9_000, step(behind(4), Selection::All, 10_000, 500));
    assert_eq!(iterations(&mut bench, 1), 1, "polls without new entries must cause no further iterations");
    assert_eq!(bench.replies(), [(9_000, Err(RequestError::Overloaded))]);
    more(&mut bench, 5, 1);
    let iterations = iterations(&mut bench, 1);
    assert_eq!(reported(&mut bench).len(), 8_192);
    assert!(iterations > 100, "each iteration must serve only a part of the polls: {iterations} iterations");
}

#[test]
fn one_search_advances_all_polls_that_an_entry_does_not_concern() {
    let mut bench = applied(5);
    for id in 1..=500 {
        bench.ask(1, id, step(behind(5), Selection::Key(format!("a{id}").into()), 10_000, 100));
        bench.ask(1, 500 + id, step(behind(5), Selection::Prefix("z".into()), 10_000, 100));
    }
    bench.ask(1, 2_000, step(behind(5), Selection::Prefix("a".into()), 10_000, 100));
    more(&mut bench, 6, 2);
    assert!(iterations(&mut bench, 1) <= 2, "each poll has searched the log");
    assert_eq!(reported(&mut bench), [(2_000, vec![6], behind(7))]);
    bench.handle(102, Event::Tick { disk_healthy: true });
    iterations(&mut bench, 102);
    assert_eq!(reported(&mut bench).iter().filter(|(_, _, reached)| *reached == behind(7)).count(), 1_000);
}

#[test]
fn cancelled_and_expired_polls_are_removed() {
    let mut bench = applied(1);
    bench.ask(1, 1, step(behind(1), Selection::All, 10_000, 500));
    bench.ask(1, 2, step(behind(1), Selection::All, 10_000, 5_000));
    bench.handle(1, Event::Cancel { id: RequestId(1) });
    assert_eq!(bench.node.status().watching, 1);
    bench.handle(1_002, Event::Tick { disk_healthy: true });
    iterations(&mut bench, 1_002);
    assert_eq!(bench.replies(), [(2, Err(RequestError::DeadlineExceeded))]);
    assert_eq!(bench.node.status().watching, 0);
}

#[test]
fn a_watch_cannot_start_at_a_key_of_another_group() {
    let mut bench =
        Bench::new(fulcrum_cluster::keyspace::KeyspaceOptions { groups: 8, ..options(Mode::Sync, Fsync::Always) });
    let mut refused = 0;
    for key in ["a", "b", "c", "d", "e"] {
        let query = Query::Changes(ChangesQuery { selection: Selection::Key(key.into()), ..all_changes(None) });
        bench.ask(1, 1, Operation::Read(ReadRequest::new(Level::Eventual, query)));
        bench.iterate(1);
        refused += bench.replies().iter().filter(|(_, r)| matches!(r, Err(RequestError::WrongGroup { .. }))).count();
    }
    assert!(refused >= 3, "only {refused} keys were rejected");
}

/// Applies a step of a split as the entry at `index`.
fn split_step(bench: &mut Bench, index: u64, step: SplitStep) {
    let change = LogChange::Append(vec![Entry {
        position: position(1, index),
        time: ReplicatedTime(1000 + index),
        payload: Payload::Command(Command::Split(Box::new(step)).encode()),
    }]);
    let id = WriteId(index);
    commit(bench, Effect::Write { id, change }, Index(index));
    iterations(bench, 1);
}

#[test]
fn a_poll_wakes_at_a_split_and_fails_where_slots_change_without_one() {
    let mut bench = applied(2);
    let (owned, slots): (_, SlotSet) = (SlotSet::ALL, [Slot(7)].into_iter().collect());
    let poll = |after| step(after, Selection::Prefix("unwritten".into()), 100, 500);
    bench.ask(1, 1, poll(behind(2)));
    let child = GroupId(9);
    let settle = |owned| SplitStep { owned, map_version: MapVersion(5), plan: None, seals: false };
    split_step(&mut bench, 3, SplitStep { plan: Some(SplitPlan { child, slots }), seals: true, ..settle(owned) });
    assert!(bench.replies().is_empty());

    split_step(&mut bench, 4, settle(owned - slots));
    let Answer::Changes { reached, split, .. } = bench.replies().remove(0).1.unwrap().answer else {
        panic!("expected changes")
    };
    assert_eq!(reached, Cursor::within(position(1, 4)));
    assert_eq!(split.as_deref(), Some(&Split { child, slots, position: position(1, 3) }));

    bench.ask(1, 2, poll(reached));
    iterations(&mut bench, 1);
    assert!(bench.replies().is_empty(), "the split was reported twice");
    split_step(&mut bench, 5, settle(SlotSet::from_iter([Slot(8)])));
    assert_eq!(bench.replies().remove(0).1.unwrap_err().code(), "COMPACTED");
}

#[test]
#[ignore = "slow"]
fn polls_whose_wait_ends_together_are_spread_over_iterations() {
    let mut bench = applied(2_000);
    for id in 1..=200 {
        bench.ask(1, id, step(behind(0), Selection::Prefix("zzz".into()), 10_000, 100));
    }
    bench.tick(200);
    let first = reported(&mut bench).len();
    assert!((1..100).contains(&first), "one iteration answered {first} polls");
    iterations(&mut bench, 200);
    assert_eq!(first + reported(&mut bench).len(), 200);
}
