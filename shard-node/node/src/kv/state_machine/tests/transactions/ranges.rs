//! Range reads: their checks, their locks and their limits.

use super::*;
use crate::kv::state_machine::TransactionReadError;
use fulcrum_types::{Direction, KeyRange, ObservedRange, RangeCheck, RangeQuery};

fn query(direction: Direction, limit: u32) -> RangeQuery {
    RangeQuery { range: KeyRange::prefix(b"{r}"), direction, limit }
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
    fn try_range(&self, query: &RangeQuery) -> Result<ObservedRange, TransactionReadError> {
        self.machine.observe_range(&self.store, query, &mut 0)
    }

    /// Reads the whole range, and returns its check.
    fn read_range(&self) -> RangeCheck {
        self.try_range(&query(Direction::Forward, 0)).unwrap().check
    }

    fn validates(&self, check: &RangeCheck) -> bool {
        self.machine.is_range_untouched(&self.store, check).unwrap()
    }

    fn rejection(&self, limit: u32) -> String {
        match self.try_range(&query(Direction::Forward, limit)) {
            Err(TransactionReadError::Rejected(error)) => error.to_string(),
            other => panic!("{:?}", other.map(|found| found.rows.len())),
        }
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
        assert!(bench.validates(&found.check), "{direction:?}");
        bench.write(T, None, put(before, "1"));
        assert!(!bench.validates(&found.check), "{direction:?}");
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
fn a_result_above_a_limit_is_an_error_and_not_truncated() {
    let mut bench = Bench::new(Limits::default());
    bench.write_numbered(0..1024, &Mutation::put("1"));
    assert!(bench.validates(&bench.read_range()));
    bench.write_numbered(1024..1025, &Mutation::put("1"));
    assert!(bench.rejection(0).contains("at most 1024 rows"));
    bench.write_numbered(0..8, &Mutation::put(vec![0; 1 << 20]));
    assert!(bench.rejection(8).contains("exceed the limit of 8388608 bytes"));
    let check = bench.try_range(&query(Direction::Forward, 7)).unwrap().check;
    bench.store.take_work();
    assert!(bench.validates(&check));
    assert!(bench.store.take_work() < 100, "a check must not read large values");
}

#[test]
#[ignore = "slow"]
fn a_long_run_of_tombstones_is_passed_in_bounded_steps_and_then_skipped() {
    let [mut primary, mut backup] = [(); 2].map(|()| Bench::new(Limits::default()));
    for bench in [&mut primary, &mut backup] {
        bench.write_numbered(0..20_000, &Mutation::Delete);
        bench.write(T, None, put("{r}z", "1"));
    }
    let all = query(Direction::Forward, 0);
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
    let all = query(Direction::Reverse, 0);
    assert_eq!(bench.try_range(&all), Err(TransactionReadError::Unfinished));
    let read = (0..4).find_map(|_| bench.try_range(&all).ok()).expect("each attempt gets further");
    assert_eq!(read.rows.len(), 1_024);

    // A forward walk passes its first runs key by key, so it can need further attempts.
    let validates =
        |bench: &Bench| (0..4).find_map(|_| bench.machine.is_range_untouched(&bench.store, &read.check).ok());
    assert_eq!(validates(&bench), Some(true));
    bench.write_numbered(8_007..8_008, &Mutation::put("1"));
    assert_eq!(validates(&bench), Some(false), "a skipped run must show a new row");
    bench.write_numbered(8_007..8_008, &Mutation::Delete);
    assert_eq!([(); 2].map(|()| validates(&bench)), [Some(false); 2], "a skipped run must show its newest tombstone");
}
