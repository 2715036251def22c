//! Writes in transactions that depend on the current value: increments, and puts that keep the expiry.

use super::*;
use crate::kv::state_machine::tests::changes::Logged;

impl Wanted {
    fn add(mut self, key: &'static str, by: i64, at_least: Option<i64>) -> Self {
        let ttl = Some(Duration::from_millis(500));
        self.0.writes.push(KeyWrite::new(key, Mutation::Increment { by, ttl, at_least }));
        self
    }
}

#[test]
fn each_kind_of_commit_adds_once_to_the_value_that_it_finds() {
    let mut bench = Bench::new(Limits::default());
    let add = |by| part().add("n", by, Some(0));
    bench.write(T, None, put("n", "10"));
    for _ in 0..2 {
        assert_eq!(bench.transact(T, id(1), add(-1)), one_group_commit(id(1), 2));
        assert_eq!(bench.prepare_home(id(2), add(-2)), commits(id(2), 3));
    }
    for _ in 0..2 {
        assert_eq!(bench.prepare(id(4), add(-7)), prepared(6));
    }
    assert_eq!(bench.write(T, None, increment("n", 100)), blocked(id(4)));
    assert_eq!(bench.prepare(id(3), add(5)), blocked(id(4)));
    bench.reopen();
    let intent = bench.machine.intent_on(&bench.store, b"n").unwrap().unwrap();
    assert_eq!(intent.becomes.value.map(|found| (found.value, found.expires_at_ms)), Some(("0".into(), 0)));
    assert_eq!(bench.get("n"), Some(("7".into(), 3)));
    assert_eq!([bench.commit(id(4)), bench.commit(id(4))], [Resolved::Now, Resolved::Before]);
    assert_eq!(bench.get("n"), Some(("0".into(), 6)));
    assert_eq!(bench.prepare(id(3), add(5)), prepared(12));
    bench.abort(id(3));
    assert_eq!(bench.get("n"), Some(("0".into(), 6)));
}

#[test]
fn an_increment_that_cannot_take_effect_aborts_the_whole_part() {
    let bounded = part().only_if("n", Condition::Exists).add("free", 1, None).add("other", 1, Some(1));
    let current = Some(Version(1));
    for (wanted, cause) in [
        (bounded.add("n", -2, Some(0)), AbortCause::ConditionFailed { group: GROUP, condition: 2, current }),
        (part().add("other", 1, None).add("text", 1, None), AbortCause::NotIncremented { overflow: false }),
        (part().put("other", "1").add("n", i64::MAX, None), AbortCause::NotIncremented { overflow: true }),
    ] {
        let mut bench = Bench::new(Limits::default());
        bench.apply(T, writes(None, vec![put("n", "1"), put("text", "x")])).unwrap();
        assert_eq!(bench.transact(T, id(1), wanted.clone()), voted(Vote::Decided(Decision::Aborted(cause))));
        assert_eq!(bench.prepare(id(2), wanted.clone()), refused(cause));
        assert_eq!(bench.prepare_home(id(3), wanted), refused(cause));
        assert_eq!((bench.count(StateKind::Value), bench.machine.transactions.locked_keys()), (2, 0));
        assert!(!cause.is_worth_a_retry());
    }
}

#[test]
fn watches_see_a_prepared_increment_before_the_expiry_that_it_found() {
    let commit = Decision::recorded_commit(fingerprint(id(1)));
    let abort = Decision::Aborted(AbortCause::Client);
    let cases: [(Decision, &[&str], &[&str]); 2] = [
        (commit, &["ended expired@1", "ended=1@2", "old=6@2", "old expired@2"], &["ended expired@2"]),
        (abort, &["ended expired@1", "old expired@1"], &[]),
    ];
    for (decision, at_resolve, later) in cases {
        let mut logged = Logged::new(MemoryDisk::new());
        logged.write(T - 1, None, &[put_for("ended", "5", 1), put_for("old", "5", 101)]);
        let request = Box::new(prepare_at(id(1), elsewhere(), part().add("ended", 1, None).add("old", 1, None)));
        assert!(logged.command(T, Command::Prepare { at: here(), request, give_way: None }.encode()).is_empty());
        assert!(logged.pass(T + 100).is_empty());
        let resolve = Command::Resolve(vec![Resolution::new(id(1), decision)]);
        assert_eq!(logged.command(T + 200, resolve.encode()), at_resolve);
        assert!(logged.pass(T + 499).is_empty());
        assert_eq!(logged.pass(T + 500), later);
    }
}

#[test]
fn a_prepared_put_keeps_the_expiry_that_it_found_even_if_that_passes_before_the_resolve() {
    let mut logged = Logged::new(MemoryDisk::new());
    logged.write(T - 1, None, &[put_for("ended", "5", 1), put_for("live", "5", 501), put_for("old", "5", 101)]);
    let mut wanted = part();
    wanted
        .0
        .writes
        .extend(["ended", "live", "old"].map(|key| KeyWrite::new(key, put_keeping_expiry(key, "6").mutation)));
    let request = Box::new(prepare_at(id(1), elsewhere(), wanted));
    assert!(logged.command(T, Command::Prepare { at: here(), request, give_way: None }.encode()).is_empty());
    assert!(logged.pass(T + 100).is_empty());

    let resolve = Command::Resolve(vec![Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1))))]);
    let reported = logged.command(T + 200, resolve.encode());
    assert_eq!(reported, ["ended expired@1", "ended=6@2", "live=6@2", "old=6@2", "old expired@2"]);
    assert_eq!(logged.reported_expiries(), [0, T + 500, T + 100]);
    assert_eq!(logged.pass(T + 500), ["live expired@2"]);
}
