//! Large values: only requests that need a value read it.

use super::*;
use fulcrum_storage::Durability;
use fulcrum_types::{KeyRange, ScanQuery};

const KEYS: usize = 40;
/// The work of reading one of the values.
const VALUE_WORK: usize = 1_024;

pub(super) fn large(byte: u8) -> Bytes {
    vec![byte; 1 << 20].into()
}

fn key(number: usize) -> Bytes {
    format!("{number:03}").into()
}

/// Returns a state whose backend has `KEYS` large values. They expire at time 5,000.
fn filled() -> Bench {
    let mut bench = Bench::new(Limits::default());
    let (value, ttl) = (large(7), Some(Duration::from_millis(4_999)));
    let ops = (0..KEYS).map(|number| WriteOp::new(key(number), Mutation::Put { value: value.clone(), ttl }));
    bench.apply(1, writes(None, ops.collect())).unwrap();
    bench.store.flush(Durability::Synced);
    bench
}

/// Applies an entry, and checks that it reads no large value.
fn apply_cheaply(bench: &mut Bench, time: u64, ops: Vec<WriteOp>) -> ApplyOutcome {
    let entry = Entry {
        position: LogPosition::new(1, bench.machine.position.index.next().0),
        time: ReplicatedTime(time),
        payload: writes(None, ops),
    };
    bench.store.take_work();
    let outcome = bench.machine.apply(&mut bench.store, &entry).unwrap();
    let work = bench.store.take_work();
    assert!(work < VALUE_WORK, "the entry took {work}");
    outcome
}

#[test]
fn writes_and_expiries_do_not_read_the_values_that_they_replace() {
    let mut bench = filled();
    let op = |number| match number % 5 {
        0 => WriteOp { key: key(number), ..put_if("", "small", Condition::Absent) },
        1 => WriteOp { key: key(number), ..put_if("", "small", Condition::ValueIs("other".into())) },
        2 => WriteOp::new(key(number), Mutation::increment(1)),
        3 => WriteOp::new(key(number), Mutation::put("small")),
        _ => WriteOp::new(key(number), Mutation::Delete),
    };
    let ApplyOutcome::Written(outcomes) = apply_cheaply(&mut bench, 2, (0..KEYS).map(op).collect()) else {
        panic!("the batch was rejected")
    };
    let refused = WriteOutcome::ConditionFailed { current: Some(Version(1)) };
    let replaced = WriteOutcome::Applied { version: Version(2), existed: true };
    let no_counter = WriteOutcome::NotIncremented { overflow: false };
    assert_eq!(outcomes[..5], [refused.clone(), refused, no_counter, replaced.clone(), replaced]);
    assert_eq!(bench.get("000"), Some((large(7), 1)));
    assert_eq!(bench.count(StateKind::LargeValue), KEYS * 3 / 5);
    apply_cheaply(&mut bench, 5_000, vec![delete("other")]);
    assert_eq!((bench.count(StateKind::LargeValue), bench.get("000")), (0, None));
}

#[test]
fn renewals_do_not_read_their_values() {
    let mut bench = filled();
    apply_cheaply(&mut bench, 2, (1..KEYS).map(|number| renew(key(number), 1, 6_000)).collect());
    // A gap of 5 s between entries would prolong the leases.
    bench.apply(3_000, Payload::Noop).unwrap();
    apply_cheaply(&mut bench, 6_001, vec![delete("other")]);
    assert!(bench.get("000").is_none() && bench.get("001") == Some((large(7), 1)));
    apply_cheaply(&mut bench, 6_002, vec![delete("other")]);
    assert_eq!(bench.count(StateKind::LargeValue), 0);
}

#[test]
fn a_condition_compares_the_whole_large_value() {
    let mut bench = filled();
    let if_equal = |byte| put_if("000", "small", Condition::ValueIs(large(byte)));
    assert_eq!(bench.write(2, None, if_equal(8)), failed(Some(1)));
    assert_eq!(bench.write(2, None, if_equal(7)), applied(3, true));
}

#[test]
fn a_scan_of_keys_reads_no_large_value() {
    let bench = filled();
    bench.store.take_work();
    let scan = ScanQuery { keys_only: true, ..ScanQuery::new(KeyRange::default(), 100, 1_000) };
    let page = bench.machine.scan(&bench.store, &scan, None).unwrap();
    assert!(bench.store.take_work() < VALUE_WORK && page.rows.len() == KEYS);
    assert!(page.rows.iter().all(|(_, row)| row.value.is_empty() && row.expires_at_ms == 5_000));
}

#[test]
fn a_scan_reads_only_the_large_values_that_it_returns() {
    let mut bench = filled();
    let deletes = (0..KEYS - 2).map(|number| WriteOp::new(key(number), Mutation::Delete));
    apply_cheaply(&mut bench, 2, deletes.collect());
    let page = bench.machine.scan(&bench.store, &ScanQuery::new(KeyRange::default(), 10, 1_000), None).unwrap();
    assert!(bench.store.take_work() < 2 * VALUE_WORK);
    let rows: Vec<_> = page.rows.into_iter().map(|(key, row)| (key, row.value)).collect();
    assert!(rows == [(key(KEYS - 2), large(7))] && page.next == Some(key(KEYS - 1)));
}

#[test]
fn a_page_of_a_backup_has_the_large_values_that_have_not_expired() {
    let bench = filled();
    let page = |at| {
        let (generation, at) = (bench.machine.place.generation, ReplicatedTime(at));
        bench.store.take_work();
        let cut = PinnedState::open(&bench.store, GROUP, generation, at, &[]).unwrap();
        let page = cut.scan(&Limits::default(), &ScanQuery::new(KeyRange::default(), 100, 1_000), None);
        assert!(bench.store.take_work() < 2 * VALUE_WORK);
        page.unwrap().rows.into_iter().map(|(_, row)| row.value).collect::<Vec<_>>()
    };
    assert!(page(4_999) == [large(7)] && page(5_000).is_empty());
}
