//! Puts that keep the expiry of their key.

use super::changes::Logged;
use super::*;

#[test]
fn a_put_keeps_only_the_expiry_of_a_live_value() {
    let mut logged = Logged::new(MemoryDisk::new());
    let before =
        [put_for("live", "1", 500), put("forever", "1"), put_for("ended", "1", 100), put_for("gone", "1", 500)];
    logged.write(0, None, &before);
    logged.write(1, None, &[delete("gone")]);

    let keys = ["new", "forever", "ended", "gone", "live"];
    let reported = logged.write(100, None, &keys.map(|key| put_keeping_expiry(key, "2")));
    assert_eq!(reported, ["new=2@3", "forever=2@3", "ended expired@1", "ended=2@3", "gone=2@3", "live=2@3"]);
    assert_eq!(logged.reported_expiries(), [0, 0, 0, 0, 500]);
    assert!(logged.pass(499).is_empty());
    assert_eq!(logged.pass(500), ["live expired@3"]);
}

#[test]
fn a_put_keeps_the_expiry_that_the_earlier_writes_of_its_entry_leave() {
    let mut logged = Logged::new(MemoryDisk::new());
    let keep = || put_keeping_expiry("a", "2");
    let failing = WriteOp { condition: Condition::Absent, ..keep() };
    logged.write(0, None, &[put_for("a", "1", 100)]);
    logged.write(0, None, &[failing, renew("a", 1, 200), keep(), delete("a"), keep(), put_for("a", "1", 300), keep()]);
    assert_eq!(logged.reported_expiries(), [200, 0, 300, 300]);
    assert!(logged.pass(299).is_empty());
    assert_eq!(logged.pass(300), ["a expired@2"]);
}

#[test]
fn a_large_value_keeps_its_expiry_and_a_retry_does_not_revive_it() {
    let mut bench = Bench::new(Limits::default());
    let value = Bytes::from(vec![7; 64 * 1024]);
    let keep = WriteOp::new("a", Mutation::PutKeepingExpiry { value: value.clone() });
    bench.write(10, None, WriteOp::new("a", Mutation::Put { value, ttl: Some(Duration::from_millis(100)) }));
    assert_eq!(bench.write(20, request(1, 10, 1), keep.clone()), applied(2, true));
    bench.write(110, request(1, 10, 1), keep);
    assert_eq!(bench.get("a"), None);
}
