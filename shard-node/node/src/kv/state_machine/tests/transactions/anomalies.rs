//! Anomalies that serializable isolation forbids, one per test.

use super::*;
use fulcrum_types::{KeyRange, RangeCheck, RangeQuery, ScanQuery, SlotSet};

/// Two transactions write the same two keys in two groups. Afterwards, both values must come from the same transaction.
#[test]
fn dirty_write() {
    let mut groups = [Bench::new(Limits::default()), Bench::new(Limits::default())];
    assert_eq!(groups[0].prepare(id(1), part().put("x", "1")), prepared(1));
    assert_eq!(groups[1].prepare(id(2), part().put("y", "2")), prepared(1));
    assert_eq!(groups[1].prepare(id(1), part().put("y", "1")), blocked(id(2)), "the older transaction must wait");
    let conflict = refused(AbortCause::Conflict { with: id(1) });
    assert_eq!(
        groups[0].prepare(id(2), part().put("x", "2")),
        conflict,
        "the younger transaction must be aborted to avoid a deadlock"
    );
    groups.iter_mut().for_each(|group| {
        group.abort(id(2));
    });
    assert_eq!(groups[1].prepare(id(1), part().put("y", "1")), prepared(4));
    groups.iter_mut().for_each(|group| {
        group.commit(id(1));
    });
    assert_eq!(groups[0].get("x").unwrap().0, "1");
    assert_eq!(groups[1].get("y").unwrap().0, "1");
}

/// Reads never see uncommitted writes, and an aborted write leaves no trace.
#[test]
fn dirty_read() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("x", "old"));
    bench.prepare(id(1), part().put("x", "dirty"));
    assert_eq!(bench.get("x").unwrap().0, "old");
    assert_eq!(
        bench.machine.scan(&bench.store, &ScanQuery::new(KeyRange::default(), 10, 1000), None).unwrap().rows[0].1.value,
        "old"
    );
    bench.abort(id(1));
    assert_eq!(bench.get("x"), Some(("old".into(), 1)));
}

/// Two transactions read the same value and write a new one based on it. Only one can commit.
#[test]
fn lost_update() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("x", "10"));
    let add = |value| part().read("x", 1).put("x", value);
    assert_eq!(bench.prepare(id(1), add("11")), prepared(2));
    assert_eq!(bench.transact(T, id(2), add("12")), blocked(id(1)));
    bench.commit(id(1));
    let cause = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    assert_eq!(bench.transact(T, id(2), add("12")), voted(Vote::Decided(Decision::Aborted(cause))));
    assert_eq!(bench.get("x").unwrap().0, "11");
}

/// A reader reads `x`. A second transaction then commits changes to `x` and `y`, and the reader reads the new `y`. The
/// reader must not commit.
#[test]
fn read_skew() {
    let mut groups = [Bench::new(Limits::default()), Bench::new(Limits::default())];
    let mut each = |work: &mut dyn FnMut(&mut Bench)| groups.iter_mut().for_each(work);
    each(&mut |group| {
        group.write(T, None, put("k", "1"));
    });
    let (x_before, y_after) = (1, 2);
    each(&mut |group| {
        group.prepare(id(1), part().put("k", "2"));
    });
    each(&mut |group| {
        group.commit(id(1));
    });
    let no = refused(AbortCause::ReadInvalidated { group: GROUP, read: 0 });
    assert_eq!(groups[0].prepare(id(2), part().read("k", x_before)), no);
    assert_eq!(groups[1].prepare(id(2), part().read("k", y_after)), prepared(4));
}

/// Two transactions read both keys and write one each. Read locks force one of them to abort.
#[test]
fn write_skew() {
    let mut groups = [Bench::new(Limits::default()), Bench::new(Limits::default())];
    assert_eq!(groups[0].prepare(id(1), part().put("x", "off")), prepared(1));
    assert_eq!(groups[1].prepare(id(1), part().read("y", 0)), prepared(1));
    let conflict = refused(AbortCause::Conflict { with: id(1) });
    assert_eq!(groups[0].prepare(id(2), part().read("x", 0)), conflict);
    assert_eq!(groups[1].prepare(id(2), part().put("y", "off")), conflict);
    // The same anomaly within one group, where the first transaction commits before the second one starts.
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.transact(T, id(1), part().read("y", 0).put("x", "off")), one_group_commit(id(1), 1));
    let cause = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    assert_eq!(
        bench.transact(T, id(2), part().read("x", 0).put("y", "off")),
        voted(Vote::Decided(Decision::Aborted(cause)))
    );
}

/// Without read locks, write skew would be possible.
#[cfg(planted)]
#[test]
fn the_planted_lack_of_read_locks_allows_write_skew() {
    let mut bench = Bench::new(Limits::default());
    let _bug = fulcrum_types::planted::activate("ReleaseReadLocksEarly");
    assert_eq!(bench.prepare(id(1), part().read("y", 0)), prepared(1));
    assert_eq!(
        bench.prepare(id(2), part().put("y", "off")),
        prepared(2),
        "without read locks, the prepare must succeed"
    );
}

/// Two transactions write one key each, and two others read both keys. The readers must not see the writes in opposite
/// orders. A reader that saw only one write holds its read locks until it commits. These locks block the write that the
/// reader has not seen.
#[test]
fn long_fork() {
    let mut groups = [Bench::new(Limits::default()), Bench::new(Limits::default())];
    // The first reader saw x = 1 (version 1) and no y.
    groups[0].write(T, None, put("x", "1"));
    assert_eq!(groups[0].prepare(id(1), part().read("x", 1)), prepared(2));
    assert_eq!(groups[1].prepare(id(1), part().read("y", 0)), prepared(1));
    // y can be written only after the first reader commits.
    assert_eq!(groups[1].write(T, None, put("y", "1")), blocked(id(1)));
    groups.iter_mut().for_each(|group| {
        group.commit(id(1));
    });
    groups[1].write(T, None, put("y", "1"));
    // The second reader claims to have seen y = 1 and no x. Group 0 refuses its prepare, because x already exists.
    let no = refused(AbortCause::ReadInvalidated { group: GROUP, read: 0 });
    let y = groups[1].version("y");
    assert_eq!(groups[1].prepare(id(2), part().read("y", y)), prepared(5));
    assert_eq!(groups[0].prepare(id(2), part().read("x", 0)), no);
}

/// Deletes have versions. A transaction that saw the key as absent notices if a value was written and deleted in
/// between.
#[test]
fn a_write_and_delete_after_the_read_abort_the_transaction() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("x", "1"));
    bench.write(T, None, delete("x"));
    let gone = bench.version("x");
    assert_eq!(gone, 2);
    let absent = |version| {
        let mut wanted = part().put("y", "1");
        wanted.0.reads.push(ReadCheck { key: "x".into(), version: Version(version), exists: false });
        wanted
    };
    assert_eq!(bench.transact(T, id(1), absent(gone)), one_group_commit(id(1), 3));
    bench.write(T, None, put("x", "2"));
    bench.write(T, None, delete("x"));
    let cause = AbortCause::ReadInvalidated { group: GROUP, read: 0 };
    assert_eq!(bench.transact(T, id(2), absent(gone)), voted(Vote::Decided(Decision::Aborted(cause))));
}

/// A reader finds `x` absent. Others insert and delete it, and the group's time jumps past the retention of the
/// tombstone. The reader can still be young, because its id may come from a group whose time is ahead.
#[test]
fn a_validation_notices_a_write_whose_tombstone_is_purged() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, put("other", "1"));
    let read = |bench: &mut Bench| {
        let key = bench.machine.observe(&bench.store, &"x".into()).unwrap().check("x".into());
        (key, bench.try_range(&RangeQuery::new(KeyRange::new("x", "y"), SlotSet::ALL)).unwrap().check(SlotSet::ALL))
    };
    let validates = |bench: &mut Bench, (key, range): &(ReadCheck, RangeCheck)| {
        let is_key_valid = bench.machine.is_key_untouched(&bench.store, key).unwrap();
        (is_key_valid, bench.validates(range))
    };

    let before_insert = read(&mut bench);
    bench.write(T, None, put("x", "1"));
    bench.write(T, None, delete("x"));
    bench.apply(T + Limits::default().tombstone_ms(), Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Value), 1, "the tombstone must be purged");
    let after_purge = read(&mut bench);

    for _ in ["before a restart", "after it"] {
        assert_eq!(validates(&mut bench, &before_insert), (false, false));
        assert_eq!(validates(&mut bench, &after_purge), (true, true), "an earlier purge must not fail a read");
        bench.reopen();
    }
}

/// An intent commits with the version of its prepare, which is older than the read.
#[test]
fn a_validation_notices_an_intent_that_is_committed_expired_and_purged() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put_for("x", "1", 10));
    let check = bench.machine.observe(&bench.store, &"x".into()).unwrap().check("x".into());
    bench.commit(id(1));

    bench.apply(T + 10, Payload::Noop).unwrap();
    bench.apply(T + 10 + Limits::default().tombstone_ms(), Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Value), 0, "the tombstone must be purged");
    assert!(!bench.machine.is_key_untouched(&bench.store, &check).unwrap());
}
