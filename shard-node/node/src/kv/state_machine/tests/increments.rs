//! Increments of counters.

use super::changes::Logged;
use super::*;

fn incremented(version: u64, value: i64) -> Vec<WriteOutcome> {
    let version = Version(version);
    vec![WriteOutcome::Incremented { version, value }]
}

#[test]
fn an_increment_adds_to_the_value_and_an_absent_key_counts_as_zero() {
    let mut bench = Bench::new(Limits::default());
    let first = bench.write(10, None, increment("n", 5));
    assert_eq!(first, ApplyOutcome::Written(incremented(1, 5)));
    bench.write(10, None, increment("n", -12));
    assert_eq!(bench.get("n"), Some(("-7".into(), 2)));
    bench.write(10, None, delete("n"));
    bench.write(10, None, increment("n", 0));
    assert_eq!(bench.get("n"), Some(("0".into(), 4)));
    bench.write(10, None, put("n", "41"));
    bench.write(10, None, increment("n", 1));
    assert_eq!(bench.get("n"), Some(("42".into(), 6)));
}

#[test]
fn an_impossible_increment_changes_nothing_and_its_retry_fails_alike() {
    let cases = [
        ("text", 1, false),
        ("", 1, false),
        ("1.5", 1, false),
        (" 1", 1, false),
        ("9223372036854775808", -1, false),
        ("9223372036854775807", 1, true),
        ("-9223372036854775808", -1, true),
    ];
    for (value, by, overflow) in cases {
        let mut bench = Bench::new(Limits::default());
        bench.write(10, None, put("n", value));
        let outcomes = vec![WriteOutcome::NotIncremented { overflow }];
        let first = bench.write(10, request(1, 10, 1), increment("n", by));
        assert_eq!(first, ApplyOutcome::Written(outcomes.clone()), "{value}");
        assert_eq!(bench.get("n"), Some((value.into(), 1)));
        bench.write(10, None, put("n", "0"));
        let retry = bench.write(10, request(1, 10, 1), increment("n", by));
        assert_eq!(retry, ApplyOutcome::Repeated(outcomes));
    }
}

#[test]
fn a_retried_increment_counts_once_and_returns_its_first_result() {
    let mut bench = Bench::new(Limits::default());
    bench.write(10, request(1, 10, 1), increment("n", i64::MIN));
    bench.write(10, request(2, 10, 1), increment("n", i64::MAX));
    let retry = bench.write(10, request(1, 10, 1), increment("n", i64::MIN));
    assert_eq!(retry, ApplyOutcome::Repeated(incremented(1, i64::MIN)));
    assert_eq!(bench.get("n"), Some(("-1".into(), 2)));
}

#[test]
fn an_increment_applies_only_if_its_condition_holds() {
    let mut bench = Bench::new(Limits::default());
    let add_if = |condition| WriteOp { condition, ..increment("n", 1) };
    assert_eq!(bench.write(10, None, add_if(Condition::Exists)), failed(None));
    bench.write(10, None, add_if(Condition::Absent));
    assert_eq!(bench.write(10, None, add_if(Condition::Absent)), failed(Some(2)));
    assert_eq!(bench.get("n"), Some(("1".into(), 2)));
}

#[test]
fn an_increment_keeps_the_expiry_time_and_an_expired_counter_starts_again() {
    let mut logged = Logged::new(MemoryDisk::new());
    logged.write(0, None, &[put_for("swept", "1", 100), put_for("again", "1", 100)]);
    logged.write(99, None, &[increment("swept", 1), increment("again", 1)]);
    assert_eq!(logged.write(100, None, &[increment("again", 5)]), ["again expired@2", "again=5@3", "swept expired@2"]);
    assert_eq!(logged.write(1_000_000, None, &[increment("again", 1)]), ["again=6@4"]);
}

#[test]
fn watches_receive_the_result_of_each_increment_that_took_effect() {
    let mut logged = Logged::new(MemoryDisk::new());
    let ops = [increment("n", 2), put("t", "x"), increment("t", 1), increment("n", 3)];
    assert_eq!(logged.write(10, request(1, 10, 1), &ops), ["n=2@1", "t=x@1", "n=5@1"]);
    let requests = [
        WriteRequest::new(request(1, 10, 1), ops.to_vec()),
        WriteRequest::new(request(2, 10, 1), vec![increment("m", 1)]),
    ];
    assert_eq!(logged.command(10, encode_writes(&requests)), ["m=1@2"]);
}

#[test]
fn a_time_to_live_applies_only_if_the_increment_creates_the_key() {
    let mut logged = Logged::new(MemoryDisk::new());
    let ttl = Some(Duration::from_millis(100));
    let add = |key: &'static str| WriteOp::new(key, Mutation::Increment { by: 1, ttl, at_least: None });
    logged.write(0, None, &[put("forever", "0"), add("n")]);
    assert_eq!(logged.write(99, None, &[add("forever"), add("n")]), ["forever=1@2", "n=2@2"]);
    assert_eq!(logged.write(100, None, &[add("n")]), ["n expired@2", "n=1@3"]);
    assert!(logged.pass(199).is_empty());
    assert_eq!(logged.pass(200), ["n expired@3"]);
}

#[test]
fn an_increment_below_its_bound_fails_like_a_condition() {
    let mut bench = Bench::new(Limits::default());
    let take = || WriteOp::new("n", Mutation::Increment { by: -2, ttl: None, at_least: Some(0) });
    assert_eq!(bench.write(10, None, take()), failed(None));
    bench.write(10, None, put("n", "2"));
    assert_eq!(bench.write(10, None, take()), ApplyOutcome::Written(incremented(3, 0)));
    assert_eq!(bench.write(10, None, take()), failed(Some(3)));
    assert_eq!(bench.get("n"), Some(("0".into(), 3)));
}
