//! Tests of the state machine on an in-memory store.

mod appends;
mod changes;
mod coalesced;
mod data_directory;
mod encodings;
mod increments;
mod kept_expiries;
mod large_values;
mod leases;
mod renewals;
mod retries;
mod sorted_writes;
mod splits;
mod transactions;
mod upgrade;

use super::value::Summary;
use super::*;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_storage::{GroupStore, MemoryDisk, StateKind, Store};
use fulcrum_types::{
    ClientId, Condition, CutAnswer, DataSize, Direction, Epoch, IdempotencyKey, Index, KeyRange, LogPosition, Mutation,
    RecordedOutcome, RequestError, ScanQuery, Sequence, TransactionAnswer, Version, WriteOp, WriteOutcome,
    WriteRequest,
};
use std::sync::Arc;
use std::time::Duration;

const GROUP: GroupId = GroupId(4);

/// Builds the log entry payload for one write request.
fn writes(idempotency: Option<IdempotencyKey>, ops: Vec<WriteOp>) -> Payload {
    Payload::Command(encode_writes(&[WriteRequest::new(idempotency, ops)]))
}

struct Bench {
    store: Store,
    machine: StateMachine,
}

impl Bench {
    fn new(limits: Limits) -> Self {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_| {}));
        let store = Store::new(Box::new(backend));
        let generation = GroupStore::open(&store, GROUP).unwrap().storage.generation();
        let machine = StateMachine::open(&store, GROUP, generation, limits, 10_000).unwrap();
        Bench { store, machine }
    }

    fn apply(&mut self, time: u64, payload: Payload) -> Result<ApplyOutcome, ApplyError> {
        let index = self.machine.applied().position.index.next();
        let entry = Entry { position: LogPosition { epoch: Epoch(1), index }, time: ReplicatedTime(time), payload };
        let outcome = self.apply_prefetched(&entry);
        let (start, end) =
            fulcrum_storage::state_range(self.machine.place.group, self.machine.place.generation, StateKind::Value);
        let (mut counted, mut large) = (DataSize::default(), 0);
        for (key, stored) in self.store.range(Space::State, &start, &end).map(Result::unwrap) {
            let summary = Summary::decode(stored).unwrap();
            counted = counted + summary.size(&key[start.len()..]);
            large += usize::from(summary.is_large());
        }
        assert_eq!(self.count(StateKind::LargeValue), large, "after {entry:?}");
        assert_eq!(self.machine.applied().size, counted, "wrong data size after {entry:?}");
        outcome
    }

    /// Applies an entry, and checks that its prefetch has read everything that the entry reads from the disk.
    fn apply_prefetched(&mut self, entry: &Entry) -> Result<ApplyOutcome, ApplyError> {
        let mut command = match &entry.payload {
            Payload::Command(bytes) => Command::decode(bytes).ok(),
            Payload::Noop => None,
        };
        self.store.take_accesses();
        if let Some(command) = &mut command {
            self.machine.number_appends(&self.store, entry, command)?;
        }
        let walked = self.machine.prefetch_entry(&self.store, command.as_ref(), entry).len();
        while !self.machine.walk_ranges(&self.store, entry, command.as_ref())? {}
        let mut in_memory =
            std::collections::BTreeSet::from_iter(self.store.take_accesses().into_iter().map(|(key, _)| key));
        // A walk has read the records of these keys. Without a fetch, the entry looks them up.
        let walked = command.iter().flat_map(Command::writes).take(walked);
        in_memory.extend(walked.map(|(key, _)| self.machine.place.key(StateKind::Value, key)));
        let outcome = self.machine.apply(&mut self.store, entry);
        for (key, is_write) in self.store.take_accesses() {
            assert!(!in_memory.insert(key.clone()) || is_write, "{command:?} would wait for the disk at {key:?}");
        }
        outcome
    }

    fn write(&mut self, time: u64, idempotency: Option<IdempotencyKey>, op: WriteOp) -> ApplyOutcome {
        self.apply(time, writes(idempotency, vec![op])).unwrap()
    }

    fn look_up(&self, idempotency: Option<IdempotencyKey>, key: &str) -> RecordedOutcome {
        let slot = fulcrum_cluster::slot_of(key.as_bytes(), Default::default());
        self.machine.outcome(&self.store, &idempotency.unwrap(), slot).unwrap()
    }

    fn restart(&mut self) {
        let (generation, limits) = (self.machine.place.generation, self.machine.limits.clone());
        self.machine = StateMachine::open(&self.store, self.machine.place.group, generation, limits, 10_000).unwrap();
    }

    fn get(&mut self, key: &'static str) -> Option<(Bytes, u64)> {
        let found = self.machine.get(&self.store, &Bytes::from(key)).unwrap();
        found.map(|v| (v.value, v.version.0))
    }

    /// Number of records of one kind in the store.
    fn count(&self, kind: StateKind) -> usize {
        let (start, end) = fulcrum_storage::state_range(self.machine.place.group, self.machine.place.generation, kind);
        self.store.range(Space::State, &start, &end).count()
    }
}

fn put(key: &'static str, value: &'static str) -> WriteOp {
    put_if(key, value, Condition::None)
}

fn put_if(key: &'static str, value: &'static str, condition: Condition) -> WriteOp {
    WriteOp { key: key.into(), condition, mutation: Mutation::put(value), context: Default::default() }
}

fn put_for(key: &'static str, value: &'static str, ms: u64) -> WriteOp {
    let ttl = Some(Duration::from_millis(ms));
    WriteOp::new(key, Mutation::Put { value: value.into(), ttl })
}

fn put_keeping_expiry(key: &'static str, value: &'static str) -> WriteOp {
    WriteOp::new(key, Mutation::PutKeepingExpiry { value: value.into() })
}

fn delete(key: &'static str) -> WriteOp {
    WriteOp::new(key, Mutation::Delete)
}

fn increment(key: &'static str, by: i64) -> WriteOp {
    WriteOp::new(key, Mutation::increment(by))
}

fn renew(key: impl Into<Bytes>, version: u64, ms: u64) -> WriteOp {
    WriteOp::renew(key, Version(version), Duration::from_millis(ms))
}

fn request(sequence: u64, issued_at_ms: u64, low_water: u64) -> Option<IdempotencyKey> {
    let (client, sequence, low_water) = (ClientId(9), Sequence(sequence), Sequence(low_water));
    Some(IdempotencyKey { client, sequence, issued_at_ms, low_water })
}

/// Limits under which outcomes stay for `ms`, and marks for three times as long.
fn short_retention(ms: u64) -> Limits {
    Limits {
        retention: Duration::from_millis(ms),
        retry_window_min: Duration::ZERO,
        idle_client: Duration::from_millis(2 * ms),
        ..Limits::default()
    }
}

fn applied(version: u64, existed: bool) -> ApplyOutcome {
    ApplyOutcome::Written(vec![WriteOutcome::Applied { version: Version(version), existed }])
}

fn failed(current: Option<u64>) -> ApplyOutcome {
    ApplyOutcome::Written(vec![WriteOutcome::ConditionFailed { current: current.map(Version) }])
}

#[test]
fn the_version_of_a_key_is_the_index_of_its_last_write_or_delete() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.write(1, None, put("a", "x")), applied(1, false));
    assert_eq!(bench.write(1, None, put("a", "y")), applied(2, true));
    assert_eq!(bench.get("a"), Some(("y".into(), 2)));
    assert_eq!(bench.write(1, None, delete("a")), applied(3, true));
    assert_eq!(bench.write(1, None, delete("a")), applied(4, false));
    assert_eq!(bench.get("a"), None);
}

#[test]
fn unchanged_since_compares_with_the_last_write_or_delete() {
    let mut bench = Bench::new(Limits::default());
    let unless_changed = |value, version| put_if("a", value, Condition::UnchangedSince(Version(version)));
    assert_eq!(bench.write(1, None, unless_changed("x", 0)), applied(1, false), "the key was never written");
    assert_eq!(bench.write(1, None, unless_changed("y", 0)), failed(Some(1)));
    assert_eq!(bench.write(1, None, unless_changed("y", 1)), applied(3, true));
    bench.write(1, None, delete("a"));
    assert_eq!(bench.write(1, None, unless_changed("z", 3)), failed(None), "the delete is a later change");
    assert_eq!(bench.write(1, None, unless_changed("z", 4)), applied(6, false));
}

#[test]
fn a_write_applies_only_if_its_condition_holds() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.write(1, None, put_if("a", "x", Condition::Exists)), failed(None));
    assert_eq!(bench.write(1, None, put_if("a", "x", Condition::Absent)), applied(2, false));
    assert_eq!(bench.write(1, None, put_if("a", "y", Condition::Absent)), failed(Some(2)));
    assert_eq!(bench.write(1, None, put_if("a", "y", Condition::VersionIs(Version(1)))), failed(Some(2)));
    assert_eq!(bench.write(1, None, put_if("a", "y", Condition::VersionIs(Version(2)))), applied(5, true));
    assert_eq!(bench.write(1, None, put_if("a", "z", Condition::ValueIs("x".into()))), failed(Some(5)));
    assert_eq!(bench.write(1, None, put_if("a", "z", Condition::ValueIs("y".into()))), applied(7, true));
}

#[test]
fn an_expired_value_leaves_a_tombstone_that_is_removed_later() {
    let limits = Limits { tombstones: Duration::from_millis(100), ..Limits::default() };
    let mut bench = Bench::new(limits);
    bench.write(1000, None, put_for("a", "x", 50));
    bench.apply(1049, Payload::Noop).unwrap();
    assert_eq!(bench.get("a"), Some(("x".into(), 1)));
    bench.apply(1050, Payload::Noop).unwrap();
    assert_eq!(bench.get("a"), None);
    assert_eq!(bench.count(StateKind::Value), 1, "the tombstone must remain");
    bench.apply(1149, Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Value), 1);
    bench.apply(1150, Payload::Noop).unwrap();
    assert_eq!((bench.count(StateKind::Value), bench.count(StateKind::Due)), (0, 0));
}

#[test]
fn a_tombstone_stays_for_its_whole_retention_if_one_entry_writes_its_key_several_times() {
    // Each case has the writes of one entry at time 1,000, and the time at which the key loses its value.
    for (ops, gone_ms) in [
        (vec![put_for("a", "x", 50), delete("a")], 1000),
        (vec![put_for("a", "x", 20), put_for("a", "y", 50)], 1050),
        (vec![delete("a"), put_for("a", "x", 50)], 1050),
        (vec![put_for("a", "x", 80), delete("a"), put_for("a", "y", 50)], 1050),
    ] {
        let alone = |op: &WriteOp| WriteRequest::new(None, vec![op.clone()]);
        let coalesced = Payload::Command(encode_writes(&ops.iter().map(alone).collect::<Vec<_>>()));
        for payload in [writes(None, ops.clone()), coalesced] {
            let mut bench = Bench::new(Limits { tombstones: Duration::from_millis(100), ..Limits::default() });
            bench.apply(1000, payload).unwrap();
            for time in (1000..=1200).step_by(10) {
                bench.apply(time, Payload::Noop).unwrap();
                let expected = usize::from(time < gone_ms + 100);
                assert_eq!(bench.count(StateKind::Value), expected, "{ops:?} at {time}");
            }
            assert_eq!(bench.count(StateKind::Due), 0);
        }
    }
}

#[test]
fn the_expiry_of_an_overwritten_value_does_not_remove_the_new_value() {
    let mut bench = Bench::new(Limits::default());
    bench.write(1000, None, put_for("a", "x", 50));
    bench.write(1001, None, put("a", "y"));
    bench.apply(2000, Payload::Noop).unwrap();
    assert_eq!(bench.get("a"), Some(("y".into(), 2)));
    assert_eq!(bench.count(StateKind::Due), 0);
}

#[test]
fn a_retry_returns_the_first_outcome() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.write(10, request(1, 5, 1), put("a", "x")), applied(1, false));
    bench.write(10, None, put("a", "y"));
    let again = bench.write(10, request(1, 5, 1), put("a", "x"));
    assert_eq!(again, ApplyOutcome::Repeated(vec![WriteOutcome::Applied { version: Version(1), existed: false }]));
    assert_eq!(bench.get("a"), Some(("y".into(), 2)));
}

#[test]
fn an_unknown_command_fails_with_its_index() {
    let mut bench = Bench::new(Limits::default());
    let error = bench.apply(1, Payload::Command(Bytes::from_static(&[codec::FORMAT, 99]))).unwrap_err();
    assert_eq!(error, ApplyError::Command { index: Index(1), error: Malformed::Invalid });
    assert_eq!(bench.machine.applied(), Applied::default());
}

#[test]
fn scans_return_rows_in_order_and_within_their_limits() {
    let mut bench = Bench::new(Limits::default());
    for key in ["c", "a", "b", "d"] {
        bench.write(1, None, put(key, "0123456789"));
    }
    bench.write(1, None, delete("b"));
    let scan = |limit, bytes| {
        bench.machine.scan(&bench.store, &ScanQuery::new(KeyRange::new("a", "d"), limit, bytes), None).unwrap()
    };
    let keys = |rows: &Rows| rows.rows.iter().map(|(k, _)| k.clone()).collect::<Vec<_>>();
    assert_eq!((keys(&scan(10, 1000)), scan(10, 1000).next.is_none()), (vec!["a".into(), "c".into()], true));
    assert_eq!((keys(&scan(1, 1000)), scan(1, 1000).next.is_none()), (vec!["a".into()], false));
    assert_eq!((keys(&scan(10, 5)), scan(10, 5).next.is_none()), (vec!["a".into()], false));
    assert_eq!(
        keys(&bench.machine.scan(&bench.store, &ScanQuery::new(KeyRange::default(), 10, 1000), None).unwrap()),
        ["a", "c", "d"]
    );
}

#[test]
fn a_reverse_scan_passes_dead_keys_in_short_steps_and_only_once() {
    let mut bench = Bench::new(Limits::default());
    let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
    let op = |number: u32| WriteOp { key: key(number), ..if number < 3 { put("", "v") } else { delete("") } };
    bench.apply(1, writes(None, (0..10_000).map(op).collect())).unwrap();
    let scan_all = |bench: &Bench| {
        let mut scan = ScanQuery { direction: Direction::Reverse, ..ScanQuery::new(KeyRange::default(), 2, 1000) };
        let (mut keys, mut work) = (Vec::new(), 0);
        bench.store.take_work();
        loop {
            let page = bench.machine.scan(&bench.store, &scan, None).unwrap();
            let took = bench.store.take_work();
            assert!(took < 2_500, "one page took {took}");
            work += took;
            keys.extend(page.rows.into_iter().map(|(key, _)| key));
            let Some(next) = page.next else { return (keys, work) };
            scan.range.end = next;
        }
    };
    assert!(matches!(scan_all(&bench), (keys, 10_000..) if keys == [2, 1, 0].map(key)));
    assert!(matches!(scan_all(&bench), (keys, ..1_000) if keys == [2, 1, 0].map(key)));
    bench.write(10, None, WriteOp::new(key(7_000), Mutation::put("again")));
    assert!(matches!(scan_all(&bench), (keys, ..2_000) if keys == [7_000, 2, 1, 0].map(key)));
}

#[test]
fn a_scan_passes_deleted_and_expired_keys_in_short_steps_and_only_once() {
    let mut bench = Bench::new(Limits::default());
    let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
    let dead = |number| WriteOp { key: key(number), ..[delete(""), put_for("", "v", 5)][number as usize % 2].clone() };
    bench.apply(1, writes(None, (0..10_000).map(dead).collect())).unwrap();
    bench.write(10, None, put("last", "v"));
    let first_row = |bench: &Bench| {
        let (mut start, mut work) = (Bytes::new(), 0);
        bench.store.take_work();
        loop {
            let page = bench
                .machine
                .scan(&bench.store, &ScanQuery::new(KeyRange::new(start.clone(), ""), 1, 1000), None)
                .unwrap();
            let took = bench.store.take_work();
            assert!(took < 2_500, "one page took {took}");
            work += took;
            match page.rows.first() {
                Some((key, _)) => return (key.clone(), work),
                None => start = page.next.unwrap(),
            }
        }
    };
    assert!(matches!(first_row(&bench), (found, 10_000..) if found == "last"));
    assert!(matches!(first_row(&bench), (found, ..1_000) if found == "last"));
    bench.write(10, None, WriteOp::new(key(7_000), Mutation::put("again")));
    assert!(matches!(first_row(&bench), (found, ..2_000) if found == key(7_000)));
}

/// Compares a state machine that is reopened after every write with one that is not. Both must stay equal, including
/// the removal of old records.
#[test]
#[ignore = "slow"]
fn restarts_do_not_change_the_state() {
    for seed in 0..10 {
        let mut random = Rng::with_seed(seed);
        let limits = Limits { tombstones: Duration::from_millis(40), ..short_retention(90) };
        let (mut steady, mut restarted) = (Bench::new(limits.clone()), Bench::new(limits.clone()));
        let mut time = 100;
        for step in 0..300 {
            time += random.u64(..20);
            let key = ["a", "b", "c", "d", "e"][random.usize(..5)];
            let op = match random.u64(..4) {
                0 => put(key, "x"),
                1 => put_for(key, "y", random.u64(..100)),
                2 => put_if(key, "z", Condition::Exists),
                _ => delete(key),
            };
            let idempotency = request(step, time / 64 * 64, step.saturating_sub(3));
            let outcome = steady.write(time, idempotency, op.clone());
            assert_eq!(restarted.write(time, idempotency, op), outcome);
            let generation = restarted.machine.place.generation;
            restarted.machine = StateMachine::open(&restarted.store, GROUP, generation, limits.clone(), 0).unwrap();
            let sums = [&steady, &restarted].map(|b| b.machine.checksum(&b.store).unwrap());
            assert_eq!(sums[0], sums[1], "seed {seed}, step {step}: the restart changed the state");
        }
    }
}
