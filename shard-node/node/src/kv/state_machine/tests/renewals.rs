//! Renewals of an expiry, and the due index under them.

use super::changes::Logged;
use super::*;

#[test]
fn a_renewal_only_extends_the_expiry_of_the_named_version() {
    let mut bench = Bench::new(Limits::default());
    bench.apply(0, writes(None, vec![put_for("a", "x", 100), put("forever", "x")])).unwrap();
    for (key, ttl_ms, expires_at_ms) in [("a", 200, 250), ("a", 10, 250), ("forever", 10, 0)] {
        assert_eq!(bench.write(50, None, renew(key, 1, ttl_ms)), applied(1, true));
        bench.restart();
        let found = bench.machine.get(&bench.store, &key.into()).unwrap().unwrap();
        assert_eq!((found.value, found.version, found.expires_at_ms), ("x".into(), Version(1), expires_at_ms));
    }
    assert_eq!(bench.write(249, None, renew("a", 2, 100)), failed(Some(1)));
    // The value has expired but is still stored. Then only its tombstone has this version.
    for _ in 0..2 {
        assert_eq!(bench.write(250, None, renew("a", 1, 100)), failed(None));
    }
    assert_eq!(bench.get("a"), None);
}

#[test]
fn watches_report_no_renewal_and_the_later_expiry_once() {
    let mut logged = Logged::new(MemoryDisk::new());
    logged.write(0, None, &[put_for("a", "x", 100)]);
    assert_eq!(logged.write(50, None, &[renew("a", 1, 100), increment("n", 1)]), ["n=1@2"]);
    assert!(logged.pass(100).is_empty() && logged.pass(149).is_empty());
    assert_eq!(logged.pass(150), ["a expired@1"]);
    assert!(logged.pass(151).is_empty() && logged.pass(1_000_000).is_empty());
}

#[test]
fn later_expiries_add_no_entries_to_the_due_index_and_remove_nothing_early() {
    let mut bench = Bench::new(Limits { tombstones: Duration::from_millis(1_000), ..Limits::default() });
    let counter = Mutation::Increment { by: 1, ttl: Some(Duration::from_millis(1_090)), at_least: None };
    bench.write(0, None, put_for("renewed", "x", 100));
    bench.write(0, None, WriteOp::new("counter", counter));
    for time in (0..1_000).step_by(10) {
        let ops = vec![renew("renewed", 1, 100), put_for("replaced", "x", 100), increment("counter", 1)];
        bench.apply(time, writes(None, ops)).unwrap();
        assert_eq!(bench.count(StateKind::Due), 3, "at {time}");
    }
    for (time, values, records) in [(1_089, 3, 3), (1_090, 0, 3), (2_089, 0, 3), (2_090, 0, 0)] {
        bench.apply(time, Payload::Noop).unwrap();
        let found = (bench.machine.applied().size.keys, bench.count(StateKind::Value), bench.count(StateKind::Due));
        assert_eq!(found, (values, records, records), "at {time}");
    }
}
