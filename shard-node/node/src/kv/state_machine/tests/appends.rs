//! The numbers of appends, and the upper bound and expiry of counters.

use super::transactions::{T, Wanted, committed, elsewhere, here, id, part, prepare_at};
use super::*;
use fulcrum_types::append::key_of;
use fulcrum_types::{ClusterVersion, Decision, Increment, KeyWrite, RangeCheck, SlotSet, Vote};

const FEED: &[u8] = b"{feed}/";
/// The number of the first append at `T`.
const FIRST: u64 = T * 1_000;

fn bench() -> Bench {
    Bench::new(Limits { initial_version: ClusterVersion::THIRD, ..Limits::default() })
}

fn append(value: &'static str) -> WriteOp {
    WriteOp::new(FEED, Mutation::Append { value: value.into(), ttl: None })
}

fn put_at(number: u64) -> WriteOp {
    WriteOp::new(key_of(FEED, number), Mutation::put("plain"))
}

fn with_appends(mut wanted: Wanted, values: &[&'static str]) -> Wanted {
    wanted.0.writes.extend(values.iter().map(|value| KeyWrite::new(FEED, append(value).mutation)));
    wanted
}

impl Bench {
    /// Applies the writes as one request, and returns the numbers of its appends.
    fn numbers(&mut self, time: u64, ops: Vec<WriteOp>) -> Vec<u64> {
        let ApplyOutcome::Written(outcomes) = self.apply(time, writes(None, ops)).unwrap() else {
            panic!("not written")
        };
        let number = |outcome| if let WriteOutcome::Appended { number, .. } = outcome { Some(number) } else { None };
        outcomes.into_iter().filter_map(number).collect()
    }

    fn row(&mut self, number: u64) -> Option<Bytes> {
        self.machine.get(&self.store, &key_of(FEED, number)).unwrap().map(|found| found.value)
    }
}

#[test]
fn numbers_follow_the_time_and_grow_after_a_delete_and_a_restart() {
    let mut bench = bench();
    assert_eq!(bench.numbers(T, vec![append("a"), put("k", "v"), append("b")]), [FIRST, FIRST + 1]);
    assert_eq!([FIRST, FIRST + 1].map(|number| bench.row(number)), [Some("a".into()), Some("b".into())]);

    bench.numbers(
        T,
        Vec::from_iter([FIRST, FIRST + 1].map(|number| WriteOp::new(key_of(FEED, number), Mutation::Delete))),
    );
    bench.restart();
    assert_eq!(bench.numbers(T, vec![append("c")]), [FIRST + 2]);
    assert_eq!(bench.numbers(T + 1, vec![append("d")]), [FIRST + 1_000]);
}

#[test]
fn an_append_passes_imported_rows_and_replaces_no_value() {
    let mut bench = bench();
    let ahead = 2 * FIRST;
    bench.numbers(T, vec![put_at(FIRST), put_at(ahead), put_at(i64::MAX as u64)]);
    assert_eq!(bench.numbers(T, vec![append("a")]), [ahead + 1]);
    assert_eq!(bench.numbers(T, vec![append("b"), put_at(ahead + 2)]), [ahead + 3], "a put of the same entry");

    // Beyond this number, only the keys that are in the way count.
    let far = 1 << 52;
    bench.numbers(T, vec![put_at(far - 1), put_at(far + 1), put_at(far + 9)]);
    assert_eq!(bench.numbers(T, vec![append("c"), append("d")]), [far + 2, far + 3]);
    assert_eq!([ahead + 2, far + 1].map(|number| bench.row(number)), [const { Some(Bytes::from_static(b"plain")) }; 2]);
}

#[test]
fn a_retry_appends_once_and_returns_the_same_number() {
    let mut bench = bench();
    let outcomes = vec![WriteOutcome::Appended { version: Version(1), number: FIRST }];
    assert_eq!(bench.write(T, request(1, T, 1), append("a")), ApplyOutcome::Written(outcomes.clone()));
    assert_eq!(bench.write(T + 5, request(1, T, 1), append("a")), ApplyOutcome::Repeated(outcomes));
    assert_eq!(bench.count(StateKind::Value), 1);
}

#[test]
fn a_repeated_commit_has_the_number_of_its_first_append() {
    let mut bench = bench();
    let prepare = prepare_at(id(1), here(), with_appends(part().put("k", "v"), &["a", "b"]));
    let mut decision = committed(id(1), 1);
    let Decision::Committed { parts, .. } = &mut decision else { unreachable!() };
    parts[0].first_appended = Some(FIRST);
    assert_eq!(codec::decode(&codec::encode(&decision)), Ok(decision.clone()));

    let expected = ApplyOutcome::Transaction(TransactionAnswer::Vote(Vote::Decided(decision)));
    assert_eq!(bench.prepare_with(T, prepare.clone(), None), expected);
    bench.restart();
    assert_eq!(bench.prepare_with(T + 5, prepare, None), expected);
    assert_eq!([FIRST, FIRST + 1].map(|number| bench.row(number)), [Some("a".into()), Some("b".into())]);
    assert_eq!(bench.count(StateKind::Value), 3);
}

#[test]
fn a_locked_end_of_the_feed_blocks_appends() {
    let mut bench = bench();
    let range = KeyRange { start: key_of(FEED, 5), ..KeyRange::prefix(FEED) };
    let mut reader = part();
    reader.0.ranges.push(RangeCheck { range, slots: SlotSet::ALL, ..RangeCheck::default() });
    bench.prepare_with(T, prepare_at(id(1), elsewhere(), reader), None);

    assert_eq!(bench.write(T, None, append("a")), ApplyOutcome::Blocked { by: id(1) });
    assert_eq!(bench.transact(T, id(2), with_appends(part(), &["b"])), ApplyOutcome::Blocked { by: id(1) });
    assert_eq!(bench.count(StateKind::Value), 0);
}

#[test]
fn an_increment_reports_the_expiry_also_if_its_upper_bound_refuses_it() {
    let add = |by, at_most| {
        let increment = Increment { by, ttl: Some(Duration::from_millis(50)), at_least: None, at_most };
        WriteOp::new("k", increment.into())
    };
    let expires_at_ms = T + 50;
    let version = Version(2);
    let mut bench = bench();
    assert_eq!(bench.write(T, None, add(3, Some(2))), failed(None));
    assert_eq!(bench.count(StateKind::Value), 0);

    let added = WriteOutcome::IncrementedUntil { version, value: 2, expires_at_ms };
    assert_eq!(bench.write(T, None, add(2, Some(2))), ApplyOutcome::Written(vec![added]));
    let refused = WriteOutcome::RefusedUntil { current: version, expires_at_ms };
    assert_eq!(bench.write(T + 1, None, add(1, Some(2))), ApplyOutcome::Written(vec![refused]));

    let mut older = Bench::new(Limits { initial_version: ClusterVersion::SECOND, ..Limits::default() });
    let added = WriteOutcome::Incremented { version: Version(1), value: 2 };
    assert_eq!(older.write(T, None, add(2, None)), ApplyOutcome::Written(vec![added]));
}

#[test]
fn the_largest_outcome_of_an_increment_is_repeated() {
    let mut bench = bench();
    let mut restore = put("other", "v");
    restore.context = WriteOp::restore_context(Version(1 << 61));
    bench.write(T, None, restore);

    let add = WriteOp::new("k", Mutation::Increment { by: i64::MIN, ttl: Some(Duration::MAX), at_least: None });
    let ApplyOutcome::Written(outcomes) = bench.write(T, request(1, T, 1), add.clone()) else { panic!("not written") };
    assert_eq!(bench.write(T, request(1, T, 1), add), ApplyOutcome::Repeated(outcomes));
}
