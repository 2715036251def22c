//! Small histories, each with a variant that is correct and one that is not.

use super::*;

fn operation(invoked: u64, returned: u64, facts: &[Fact], writes: &[(Key, Write)]) -> Operation {
    Operation { invoked, returned: Some(returned), reads: Vec::new(), facts: facts.to_vec(), writes: writes.to_vec() }
}

fn put(value: i64, ttl: Option<u64>) -> Write {
    Write::Put { value, ttl, token: None }
}

/// Puts the lock key 0 with a time to live of 100. The value equals the token.
fn acquire(invoked: u64, token: u64) -> Operation {
    let write = Write::Put { value: token as i64, ttl: Some(100), token: Some(token) };
    operation(invoked, invoked + 5, &[Fact::is(0, None)], &[(0, write)])
}

/// Adds a read that found the keys 0 and 1 empty at time 5.
fn after_empty_range(commit: Operation) -> Operation {
    let read = Read { invoked: 0, returned: 5, facts: Fact::of_range(&[0, 1], 9, &[]).unwrap() };
    Operation { reads: vec![read], ..commit }
}

fn violated(operations: &[Operation]) -> Option<&'static str> {
    match check(operations, 3, 0) {
        Verdict::Serializable => None,
        Verdict::Violation(violation) => Some(violation.property),
        Verdict::Undecided => panic!("undecided"),
    }
}

#[test]
fn rows_show_the_absent_keys_up_to_the_limit() {
    let facts = Fact::of_range(&[2, 1, 0], 1, &[(1, 7)]);
    assert_eq!(facts, Ok(vec![Fact::is(2, None), Fact::is(1, Some(7))]));
    assert_eq!(Fact::of_range(&[2, 1, 0], 2, &[(1, 7)]).unwrap().len(), 3);
    for (limit, rows) in [(9, [(0, 7), (1, 8)]), (9, [(1, 7), (3, 8)]), (1, [(1, 7), (0, 8)])] {
        assert!(Fact::of_range(&[2, 1, 0], limit, &rows).is_err(), "{rows:?}");
    }
}

#[test]
fn only_one_of_two_transactions_inserts_into_a_range_that_both_found_empty() {
    let insert = |key| after_empty_range(operation(10, 20, &[], &[(key, put(key as i64, None))]));
    assert_eq!(violated(&[insert(0), insert(2)]), None);
    assert_eq!(violated(&[insert(0), insert(1)]), Some("serial order"));
}

#[test]
fn a_key_must_not_appear_and_disappear_during_a_read_only_transaction() {
    let history = |commit| {
        let (insert, delete) = ([(1, put(1, None))], [(1, Write::Delete)]);
        let commit = after_empty_range(operation(commit, 60, &[], &[]));
        [operation(10, 20, &[], &insert), operation(30, 40, &[], &delete), commit]
    };
    assert_eq!(violated(&history(15)), None);
    assert_eq!(violated(&history(50)), Some("validation of reads"));
}

#[test]
fn increments_keep_their_bound_and_count_once() {
    let bound = Fact { key: 0, test: Test::AtLeast(0), holds: true };
    let transfer = operation(0, 10, &[bound], &[(0, Write::Add(-5)), (1, Write::Add(5))]);
    let refused = operation(0, 10, &[Fact { holds: false, ..bound }], &[]);
    let statement = |to| operation(20, 30, &[Fact::is(0, Some(-5)), Fact::is(1, Some(to))], &[]);
    assert_eq!(violated(&[refused.clone(), transfer.clone(), statement(5)]), None);
    assert_eq!(violated(&[transfer.clone(), statement(10)]), Some("serial order"));
    assert_eq!(violated(&[transfer.clone(), transfer]), Some("serial order"));
    assert_eq!(violated(&[refused]), Some("serial order"));
}

#[test]
fn an_unknown_outcome_takes_effect_at_any_later_time_or_never() {
    let unknown = Operation { returned: None, ..operation(20, 0, &[], &[(0, put(1, None))]) };
    let read = |at, value| operation(at, at + 1, &[Fact::is(0, value)], &[]);
    assert_eq!(violated(&[unknown.clone(), read(30, None)]), None);
    assert_eq!(violated(&[unknown.clone(), read(30, None), read(40, Some(1))]), None);
    assert_eq!(violated(&[unknown, read(10, Some(1))]), Some("serial order"));
}

#[test]
fn a_lease_lasts_until_the_end_of_its_longest_renewal_and_never_returns() {
    let renew = |at, ttl| operation(at, at + 5, &[Fact::is(0, Some(1))], &[(0, Write::Renew(ttl))]);
    let history = |next| [acquire(0, 1), renew(50, 200), renew(60, 10), acquire(next, 2)];
    assert_eq!(violated(&history(250)), None);
    assert_eq!(violated(&history(200)), Some("time to live"));
    assert_eq!(check(&history(200), 1, 50), Verdict::Serializable);
    let expired = operation(110, 120, &[Fact::is(0, None)], &[]);
    assert_eq!(violated(&[acquire(0, 1), expired, renew(130, 100)]), Some("serial order"));
}

#[test]
fn tokens_grow_and_a_fenced_write_precedes_the_next_holder() {
    assert_eq!(violated(&[acquire(0, 2), acquire(200, 1)]), Some("fencing tokens"));
    let history = |seen| {
        let fenced = operation(90, 300, &[Fact::is(0, Some(1))], &[(1, put(7, None))]);
        [acquire(0, 1), fenced, acquire(200, 2), operation(210, 220, &[Fact::is(1, seen)], &[])]
    };
    assert_eq!(violated(&history(Some(7))), None);
    assert_eq!(violated(&history(None)), Some("serial order"));
}
