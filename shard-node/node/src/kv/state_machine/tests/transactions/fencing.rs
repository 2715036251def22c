//! Transactions with a condition on the version of a lock key.

use super::*;

fn acquire(holder: &'static str) -> WriteOp {
    WriteOp { condition: Condition::Absent, ..put_for("lock", holder, 100) }
}

fn fenced(token: u64) -> Wanted {
    part().only_if("lock", Condition::VersionIs(Version(token)))
}

#[test]
fn only_an_exclusive_lock_blocks_a_renewal() {
    let mut bench = Bench::new(Limits::default());
    bench.write(T, None, acquire("a"));
    assert_eq!(bench.prepare(id(1), fenced(1)), prepared(2));
    assert_eq!(bench.write(T, None, renew("lock", 1, 200)), applied(1, true));
    assert_eq!(bench.prepare(id(2), part().read("lock", 1)), prepared(4), "a renewal invalidates no read");
    bench.commit(id(1));
    bench.commit(id(2));
    assert_eq!(bench.prepare(id(3), part().delete("lock")), prepared(7));
    assert_eq!(bench.write(T, None, renew("lock", 1, 300)), blocked(id(3)));
}

#[test]
fn the_next_holder_waits_for_a_prepared_transaction_and_fences_off_later_ones() {
    let mut bench = Bench::new(Limits { tombstones: Duration::from_millis(100), ..Limits::default() });
    let fails = |current: Option<u64>| {
        let cause = AbortCause::ConditionFailed { group: GROUP, condition: 0, current: current.map(Version) };
        voted(Vote::Decided(Decision::Aborted(cause)))
    };
    bench.write(T, None, acquire("a"));
    assert_eq!(bench.prepare(id(1), fenced(1)), prepared(2));
    // The first entry finds the expired value, and the later ones find its tombstone or no record.
    assert_eq!(bench.transact(T + 100, id(2), fenced(1)), fails(None));
    for time in [T + 100, T + 200, T + 300] {
        assert_eq!(bench.write(time, None, acquire("b")), blocked(id(1)));
    }
    assert_eq!(bench.count(StateKind::Value), 0, "the tombstone must be gone");
    bench.resolve(T + 300, id(1), Decision::recorded_commit(fingerprint(id(1))));
    assert_eq!(bench.write(T + 300, None, acquire("b")), applied(8, false));
    assert_eq!(bench.transact(T + 300, id(3), fenced(1)), fails(Some(8)));
    assert_eq!(bench.transact(T + 300, id(4), fenced(8)), one_group_commit(id(4), 10));
}
