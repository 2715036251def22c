//! Range reads: their checks, their locks and their limits.

use super::*;
use crate::kv::state_machine::{RangeWalks, ResponseSize, TransactionReadError};
use fulcrum_cluster::{Partitioning, locks, slot_of};
use fulcrum_types::{Direction, KeyRange, ObservedRange, RangeCheck, RangeQuery, SlotSet};

fn query(direction: Direction, limit: u32) -> RangeQuery {
    RangeQuery { direction, limit, ..RangeQuery::new(KeyRange::prefix(b"{r}"), SlotSet::ALL) }
}

fn keys(found: &ObservedRange) -> Vec<Bytes> {
    found.rows.iter().map(|(key, _)| key.clone()).collect()
}

fn invalidated(read: u32) -> ApplyOutcome {
    refused(AbortCause::ReadInvalidated { group: GROUP, read })
}

impl Wanted {
    fn range(mut self, check: &RangeCheck) -> Self {
        self.0.ranges.push(check.clone());
        self
    }
}

impl Bench {
    pub(super) fn try_range(&self, query: &RangeQuery) -> Result<ObservedRange, TransactionReadError> {
        self.machine.observe_range(&self.store, query, &mut ResponseSize::default())
    }

    /// Reads the keys with the prefix `{r}`, and returns their check.
    fn read_range(&self) -> RangeCheck {
        self.try_range(&query(Direction::Forward, u32::MAX)).unwrap().check(SlotSet::ALL)
    }

    /// Reads all keys of these slots, and returns their check.
    fn read_all(&self, slots: SlotSet) -> RangeCheck {
        self.try_range(&RangeQuery::new(KeyRange::default(), slots)).unwrap().check(slots)
    }

    /// Takes one step of a validation. Returns `None` if it is unfinished.
    fn validation_step(&self, check: &RangeCheck, walks: &mut RangeWalks) -> Option<bool> {
        match self.machine.first_touched_range(&self.store, std::slice::from_ref(check), walks) {
            Err(TransactionReadError::Unfinished) => None,
            touched => Some(touched.unwrap().is_none()),
        }
    }

    pub(super) fn validates(&self, check: &RangeCheck) -> bool {
        let mut walks = RangeWalks::default();
        (0..100).find_map(|_| self.validation_step(check, &mut walks)).expect("each step gets further")
    }

    /// Writes the numbered keys of the range in one entry.
    fn write_numbered(&mut self, numbers: impl Iterator<Item = usize>, mutation: &Mutation) {
        let ops = numbers.map(|number| WriteOp::new(format!("{{r}}{number:05}"), mutation.clone()));
        self.apply(T, writes(None, ops.collect())).unwrap();
    }
}

#[test]
fn every_change_of_the_rows_invalidates_a_range() {
    for (time, op, is_change) in [
        (T, put("{r}c", "new"), true),
        (T, put("{r}a", "1"), true),
        (T, delete("{r}a"), true),
        (T + 100, put("other", "lets {r}b expire"), true),
        (T, put("{r|", "below"), false),
        (T, put("{r~", "above"), false),
        (T, WriteOp::renew("{r}b", Version(2), Duration::from_secs(9)), false),
    ] {
        let mut bench = Bench::new(Limits::default());
        bench.write(T, None, put("{r}a", "1"));
        bench.write(T, None, put_for("{r}b", "2", 100));
        let check = bench.read_range();
        bench.write(time, None, op.clone());
        assert_eq!(bench.validates(&check), !is_change, "{op:?}");
        let request = prepare_at(id(1), elsewhere(), part().read("x", 0).range(&check));
        let expected = if is_change { invalidated(1) } else { prepared(4) };
        assert_eq!(bench.prepare_with(time, request, None), expected, "{op:?}");
    }
}

#[test]
fn a_value_that_expires_with_the_entry_of_the_commit_invalidates_the_range() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put_for("{r}a", "1", 100));
    let wanted = part().range(&bench.read_range()).put("x", "1");
    let cause = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    assert_eq!(bench.transact(T + 100, id(1), wanted), voted(Vote::Decided(Decision::Aborted(cause))));
}

#[test]
fn an_insert_that_was_prepared_before_the_read_is_detected_despite_its_old_version() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("{r}a", "1"));
    bench.write(T, None, put("x", "raises the version of the group"));
    let check = bench.read_range();
    bench.commit(id(1));
    assert!(!bench.validates(&check));
    assert_eq!(bench.prepare(id(2), part().range(&check)), invalidated(0));
}

#[test]
fn a_key_that_is_inserted_and_deleted_fails_a_validation_but_not_a_commit() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, delete("{r}old"));
    let check = bench.read_range();
    assert!(bench.validates(&check), "an older tombstone is no change");
    bench.write(T, None, put("{r}a", "1"));
    bench.write(T, None, delete("{r}a"));
    assert!(!bench.validates(&check));
    assert_eq!(bench.transact(T, id(1), part().range(&check).put("{r}b", "1")), one_group_commit(id(1), 4));
}

#[test]
fn an_insert_that_was_prepared_before_the_read_is_detected_after_it_has_expired() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put_for("{r}a", "1", 100));
    bench.write(T, None, put("x", "raises the version of the group"));
    let check = bench.read_range();
    bench.commit(id(1));
    bench.apply(T + 100, Payload::Noop).unwrap();
    assert_eq!(bench.read_range().digest, check.digest);
    assert!(!bench.validates(&check));
}

#[test]
fn a_limit_ends_the_checked_range_at_the_last_row() {
    for (direction, rows, before, after) in [
        (Direction::Forward, ["{r}b", "{r}d"], "{r}a", "{r}d\0"),
        (Direction::Reverse, ["{r}f", "{r}d"], "{r}g", "{r}c"),
    ] {
        let mut bench = Bench::new(Limits::default());
        bench.apply(T, writes(None, ["{r}b", "{r}d", "{r}f"].map(|key| put(key, "1")).to_vec())).unwrap();
        let found = bench.try_range(&query(direction, 2)).unwrap();
        assert_eq!(keys(&found), rows);
        bench.write(T, None, put(after, "1"));
        assert!(bench.validates(&found.check(SlotSet::ALL)), "{direction:?}");
        bench.write(T, None, put(before, "1"));
        assert!(!bench.validates(&found.check(SlotSet::ALL)), "{direction:?}");
    }
}

#[test]
fn a_range_lock_blocks_new_keys_until_the_decision_and_survives_a_restart() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put_for("{r}lease", "1", 100));
    let check = bench.read_range();
    assert_eq!(bench.prepare(id(5), part().range(&check)), prepared(2));
    assert_eq!(bench.prepare(id(6), part().range(&check)), prepared(3), "range locks are shared");
    bench.abort(id(6));
    bench.reopen();
    assert_eq!(bench.write(T, None, put("{r}a", "1")), blocked(id(5)));
    assert_eq!(bench.transact(T, id(7), part().put("{r}a", "1")), blocked(id(5)));
    assert_eq!(bench.prepare(id(1), part().put("{r}a", "1")), blocked(id(5)));
    assert_eq!(bench.prepare_home(id(8), part().put("{r}a", "1")), refused(AbortCause::Conflict { with: id(5) }));
    assert_eq!(bench.write(T, None, put("b{r}", "same slot")), applied(9, false));
    let renewal = WriteOp::renew("{r}lease", Version(1), Duration::from_secs(9));
    assert_eq!(bench.write(T, None, renewal), applied(1, true));
    bench.commit(id(5));
    assert_eq!(bench.write(T, None, put("{r}a", "1")), applied(12, false));
    assert!(!bench.machine.transactions.holds_locks());
}

#[test]
fn an_intent_in_a_range_is_a_lock_conflict() {
    let mut bench = Bench::new(Limits::default());
    let check = bench.read_range();
    assert_eq!(bench.prepare(id(5), part().range(&check).put("{r}a", "1")), prepared(1));
    assert_eq!(bench.prepare(id(1), part().range(&check)), blocked(id(5)));
    assert_eq!(bench.transact(T, id(6), part().range(&check).put("x", "1")), blocked(id(5)));
    assert_eq!(bench.prepare(id(7), part().range(&check)), refused(AbortCause::Conflict { with: id(5) }));
    bench.abort(id(5));
    assert_eq!(bench.prepare(id(1), part().range(&check)), prepared(6));
}

#[test]
fn a_page_ends_before_the_row_that_exceeds_a_limit() {
    let mut bench = Bench::new(Limits::default());
    bench.write_numbered(0..1025, &Mutation::put("1"));
    let all = query(Direction::Forward, u32::MAX);
    let page = |bench: &Bench, query: &RangeQuery| {
        let found = bench.try_range(query).unwrap();
        (found.rows.len(), found.covered.end)
    };
    assert_eq!(page(&bench, &all), (1024, "{r}01024".into()));
    assert_eq!(page(&bench, &RangeQuery { max_bytes: 20, ..all.clone() }), (2, "{r}00002".into()));
    assert_eq!(page(&bench, &RangeQuery { max_bytes: 1, ..all.clone() }), (1, "{r}00001".into()));

    bench.write_numbered(0..8, &Mutation::put(vec![0; 1 << 20]));
    assert_eq!(page(&bench, &all), (7, "{r}00007".into()));
    assert_eq!(page(&bench, &RangeQuery { keys_only: true, ..all }).0, 1024);
    let check = bench.try_range(&query(Direction::Forward, 7)).unwrap().check(SlotSet::ALL);
    bench.store.take_work();
    assert!(bench.validates(&check));
    assert!(bench.store.take_work() < 100, "a check must not read large values");
}

/// Returns the work of the largest step of a validation of 1,024 rows, which a write behind its walk does not fail.
fn largest_validation_step() -> usize {
    let mut bench = Bench::new(Limits::default());
    bench.write_numbered(0..1024, &Mutation::put("1"));
    let check = bench.read_all(SlotSet::ALL);
    let mut walks = RangeWalks::default();
    bench.store.take_work();
    let first = bench.validation_step(&check, &mut walks);
    let work = bench.store.take_work();
    bench.write_numbered(0..1, &Mutation::put("2"));
    assert_eq!(first.or_else(|| bench.validation_step(&check, &mut walks)), Some(true));
    assert!(!bench.validates(&check));
    work
}

#[test]
fn a_validation_of_many_rows_takes_short_steps() {
    assert!((512..600).contains(&largest_validation_step()));
}

#[cfg(planted)]
#[test]
fn planted_validation_in_one_step_does_too_much_work() {
    let _active = fulcrum_types::planted::activate("ValidationInOneStep");
    assert!(largest_validation_step() >= 1024);
}

#[test]
fn a_range_has_only_the_rows_of_its_slots() {
    let mut bench = Bench::new(Limits::default());
    bench.apply(T, writes(None, vec![put("a", "1"), put("b", "1")])).unwrap();
    let check = bench.read_all(SlotSet::from_iter([slot_of(b"a", Partitioning::HashTag)]));
    assert_eq!(check.digest.rows, 1);
    bench.write(T, None, put("b", "2"));
    assert!(bench.validates(&check));
    bench.write(T, None, put("{a}new", "1"));
    assert_eq!(bench.prepare(id(1), part().range(&check)), invalidated(0));
}

#[test]
fn a_range_without_bounds_locks_all_slots_and_ignores_reserved_keys() {
    let mut bench = Bench::new(Limits::default());
    let reserved = |mutation| WriteOp::new(locks::key_of(b"lock", Partitioning::HashTag), mutation);
    let above = || WriteOp::new(&b"\xff\xff\xff"[..], Mutation::put("1"));
    bench.apply(T, writes(None, vec![put("a", "1"), reserved(Mutation::put("")), above()])).unwrap();
    let check = bench.read_all(SlotSet::ALL);
    assert_eq!(check.digest.rows, 2);
    bench.write(T, None, reserved(Mutation::Delete));
    assert!(bench.validates(&check));

    assert_eq!(bench.prepare(id(1), part().range(&check)), prepared(3));
    assert_eq!(bench.write(T, None, reserved(Mutation::put(""))), applied(4, false));
    for op in [put("a", "2"), put("{z}new", "1"), above()] {
        assert_eq!(bench.write(T, None, op), blocked(id(1)));
    }
}

#[test]
#[ignore = "slow"]
fn a_long_run_of_tombstones_is_passed_in_bounded_steps_and_then_skipped() {
    let [mut primary, mut backup] = [(); 2].map(|()| Bench::new(Limits::default()));
    for bench in [&mut primary, &mut backup] {
        bench.write_numbered(0..20_000, &Mutation::Delete);
        bench.write(T, None, put("{r}z", "1"));
    }
    let all = query(Direction::Forward, u32::MAX);
    assert_eq!([(); 2].map(|()| primary.try_range(&all)), [(); 2].map(|()| Err(TransactionReadError::Unfinished)));
    let check = primary.read_range();
    primary.store.take_work();
    assert!(primary.validates(&check));
    assert!(primary.store.take_work() < 1_000);

    let part = part().range(&check).put("x", "1").0;
    let request =
        Box::new(Transact { id: id(1), priority: Priority(id(1)), fingerprint: fingerprint(id(1)), seen: None, part });
    let payload = Payload::Command(Command::Transact { at: here(), request }.encode());
    let entry = Entry { position: LogPosition::new(1, 3), time: ReplicatedTime(T), payload };
    for (bench, unfinished) in [(&mut primary, 0), (&mut backup, 2)] {
        for _ in 0..unfinished {
            assert_eq!(bench.machine.apply_step(&mut bench.store, &entry, None), Ok(None));
        }
        assert_eq!(bench.machine.apply_step(&mut bench.store, &entry, None), Ok(Some(one_group_commit(id(1), 3))));
    }

    primary.write_numbered(10_000..10_001, &Mutation::put("1"));
    primary.write_numbered(10_000..10_001, &Mutation::Delete);
    assert_eq!(primary.read_range().digest, check.digest);
    assert!(!primary.validates(&check), "a skipped run must show its newest tombstone");
}

#[test]
#[ignore = "slow"]
fn tombstones_between_the_rows_are_passed_in_bounded_steps() {
    let mut bench = Bench::new(Limits::default());
    bench.write_numbered(0..16_384, &Mutation::Delete);
    bench.write_numbered((0..16_384).step_by(16), &Mutation::put("1"));
    let all = query(Direction::Reverse, u32::MAX);
    assert_eq!(bench.try_range(&all), Err(TransactionReadError::Unfinished));
    let read = (0..4).find_map(|_| bench.try_range(&all).ok()).expect("each attempt gets further");
    assert_eq!(read.rows.len(), 1_024);

    let check = read.check(SlotSet::ALL);
    assert!(bench.validates(&check));
    bench.write_numbered(8_007..8_008, &Mutation::put("1"));
    assert!(!bench.validates(&check), "a skipped run must show a new row");
    bench.write_numbered(8_007..8_008, &Mutation::Delete);
    assert_eq!([(); 2].map(|()| bench.validates(&check)), [false; 2], "a skipped run must show its newest tombstone");
}
