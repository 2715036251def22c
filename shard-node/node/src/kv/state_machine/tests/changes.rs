//! Checks that the changes that watches receive match the state of the state machine.

use super::*;
use crate::kv::state_machine::changes_of;
use fulcrum_replication::LogChange;
use fulcrum_storage::AnnotatedEntry;
use fulcrum_types::{Change, ChangeKind, KeyRange, ScanQuery};
use std::collections::BTreeMap;

/// A state machine and its log.
pub(super) struct Logged {
    store: Store,
    disk: MemoryDisk,
    log: GroupStore,
    machine: StateMachine,
}

impl Logged {
    pub(super) fn new(disk: MemoryDisk) -> Self {
        let (backend, _) = disk.open(Arc::new(|_| {}));
        let store = Store::new(Box::new(backend));
        let log = GroupStore::open(&store, GROUP).unwrap().storage;
        let machine = StateMachine::open(&store, GROUP, log.generation(), Limits::default(), 10_000).unwrap();
        Logged { store, disk, log, machine }
    }

    pub(super) fn apply(&mut self, time: u64, payload: Payload) -> Index {
        let index = self.machine.applied().position.index.next();
        let entry = Entry { position: LogPosition { epoch: Epoch(1), index }, time: ReplicatedTime(time), payload };
        let append = LogChange::Append(vec![entry.clone()]);
        self.log.change(&mut self.store, &append).unwrap();
        self.machine.apply(&mut self.store, &entry).unwrap();
        index
    }

    pub(super) fn write(&mut self, time: u64, idempotency: Option<IdempotencyKey>, ops: &[WriteOp]) -> Vec<String> {
        self.command(time, encode_writes(&[WriteRequest::new(idempotency, ops.to_vec())]))
    }

    /// Applies a command and returns the changes that a watch receives.
    pub(super) fn command(&mut self, time: u64, command: Bytes) -> Vec<String> {
        let index = self.apply(time, Payload::Command(command));
        self.reported(index)
    }

    pub(super) fn pass(&mut self, time: u64) -> Vec<String> {
        let index = self.apply(time, Payload::Noop);
        self.reported(index)
    }

    pub(super) fn noted(&self, first: Index, last: Index) -> Vec<AnnotatedEntry> {
        let entries = self.log.entries(&self.store, first, last).unwrap();
        entries.collect::<Result<_, _>>().unwrap()
    }

    /// Returns the expiries that a watch receives for the puts of the last entry.
    pub(super) fn reported_expiries(&self) -> Vec<u64> {
        let expiry_of = |change: Change| match change.kind {
            ChangeKind::Put(value) => Some(value.expires_at_ms),
            _ => None,
        };
        self.changes(self.machine.applied().position.index).into_iter().filter_map(expiry_of).collect()
    }

    fn changes(&self, index: Index) -> Vec<Change> {
        changes_of(&self.noted(index, index)[0], self.machine.version_bases()).unwrap()
    }

    fn reported(&self, index: Index) -> Vec<String> {
        self.changes(index).iter().map(show).collect()
    }

    fn save(&mut self) {
        self.store.checkpoint();
        self.store.persisted(self.disk.complete().unwrap().id);
    }
}

fn show(change: &Change) -> String {
    let key = String::from_utf8_lossy(&change.key);
    match &change.kind {
        ChangeKind::Put(value) => format!("{key}={}@{}", String::from_utf8_lossy(&value.value), value.version.0),
        ChangeKind::Delete { version } => format!("{key} deleted@{}", version.0),
        ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
        ChangeKind::Expire { version } => format!("{key} expired@{}", version.0),
    }
}

#[test]
fn only_writes_with_an_effect_are_reported() {
    let mut logged = Logged::new(MemoryDisk::new());
    let ops = [put("a", "1"), put("b", "1"), put_if("a", "2", Condition::Absent)];
    assert_eq!(logged.write(10, request(1, 10, 1), &ops), ["a=1@1", "b=1@1"]);
    assert!(logged.write(10, request(1, 10, 1), &ops).is_empty(), "a retry must report no change");
    assert!(logged.write(10, request(1, 9, 1), &[put("a", "3")]).is_empty(), "a rejected write must report no change");
    assert_eq!(logged.write(10, None, &[delete("a"), delete("b")]), ["a deleted@4", "b deleted@4"]);
    assert!(logged.write(10, None, &[delete("a")]).is_empty(), "the key had no value");
    assert!(logged.pass(10).is_empty());
    let twice = [put("a", "4"), delete("a"), put("a", "5")];
    assert_eq!(logged.write(10, None, &twice), ["a=4@7", "a deleted@7", "a=5@7"]);
    let ordinals: Vec<u32> = logged.changes(Index(7)).iter().map(|change| change.ordinal).collect();
    assert_eq!(ordinals, [0, 1, 2]);
}

#[test]
fn each_expiry_is_reported_once() {
    let mut logged = Logged::new(MemoryDisk::new());
    logged.write(0, None, &[put_for("swept", "x", 100), put_for("again", "x", 100)]);
    logged.write(0, None, &[put_for("gone", "x", 100), put_for("kept", "x", 100)]);
    assert!(logged.pass(99).is_empty());
    let ops = [put("again", "y"), delete("gone"), put_if("kept", "y", Condition::Exists)];
    assert_eq!(
        logged.write(100, None, &ops),
        ["again expired@1", "again=y@4", "gone expired@2", "kept expired@2", "swept expired@1"]
    );
    assert!(logged.pass(1_000_000).is_empty());
}

#[test]
fn the_last_write_of_a_key_in_an_entry_wins() {
    let mut logged = Logged::new(MemoryDisk::new());
    let ops = [
        put_for("kept", "x", 100),
        put("kept", "y"),
        delete("rewritten"),
        put("rewritten", "y"),
        put_for("longer", "x", 100),
        put_for("longer", "y", 500),
    ];
    logged.write(0, None, &ops);
    for time in [100, 200] {
        assert!(logged.pass(time).is_empty(), "unexpected change at {time} ms");
    }
    assert_eq!(logged.pass(500), ["longer expired@1"]);
    logged.pass(1_000_000);
    for key in ["kept", "rewritten"] {
        let found = logged.machine.get(&logged.store, &key.into()).unwrap();
        assert_eq!(found.map(|found| found.value), Some("y".into()), "{key}");
    }
}

#[test]
fn annotations_survive_a_restart_and_are_removed_with_their_entries() {
    let disk = MemoryDisk::new();
    let mut logged = Logged::new(disk.clone());
    logged.write(0, None, &[put("a", "1")]);
    logged.write(0, None, &[put_if("a", "2", Condition::Absent)]);
    logged.write(0, None, &[delete("b")]);
    logged.save();
    let before = logged.noted(Index(1), Index(3));
    let mut logged = Logged::new(disk);
    assert_eq!(logged.noted(Index(1), Index(3)), before);
    assert!(before[1].annotation.is_some() && before[2].annotation.is_some());
    let through = before[1].entry.position;
    logged.log.change(&mut logged.store, &LogChange::Compact { through, time: ReplicatedTime(0) }).unwrap();
    assert_eq!(logged.log.kept_after(), Index(2));
    let annotations = |logged: &Logged| logged.store.range(Space::Annotations, &[], &[]).count();
    assert_eq!(annotations(&logged), 1, "only the annotation of the last entry must remain");
    logged.log.change(&mut logged.store, &LogChange::DropState { hard_state: Default::default() }).unwrap();
    assert_eq!(annotations(&logged), 0);
}

/// Replaying the changes must produce the visible state after each entry.
#[test]
#[ignore = "slow"]
fn replayed_changes_produce_the_state() {
    const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    for seed in 0..60 {
        let mut random = Rng::with_seed(seed);
        let mut logged = Logged::new(MemoryDisk::new());
        let mut model: BTreeMap<Bytes, (u64, Bytes, u64)> = BTreeMap::new();
        let mut time = 1000;
        let mut sequence = 0;
        for _ in 0..300 {
            time += random.u64(..40);
            let payload = match random.u64(..20) {
                0 => Payload::Noop,
                _ => {
                    let ops: Vec<WriteOp> = (0..=random.u64(..4))
                        .map(|_| {
                            let key = KEYS[random.usize(..6)];
                            random_op(&mut random, key)
                        })
                        .collect();
                    // Some requests reuse an earlier idempotency key, possibly with different writes. Such requests
                    // must change nothing.
                    sequence += u64::from(random.u64(..5) > 0);
                    writes(request(sequence, 1000, 0), ops)
                }
            };
            let index = logged.apply(time, payload);
            for change in logged.changes(index) {
                play(&mut model, change, seed);
            }
            let rows = logged
                .machine
                .scan(&logged.store, &ScanQuery::new(KeyRange::default(), 100, 1 << 20), None)
                .unwrap()
                .rows;
            let seen: BTreeMap<Bytes, (u64, Bytes, u64)> = rows
                .into_iter()
                .map(|(key, found)| (key, (found.version.0, found.value, found.expires_at_ms)))
                .collect();
            // An expired value is invisible at once, but watches may receive the expiry with a later entry.
            let mut played = model.clone();
            played.retain(|_, (_, _, expires)| *expires == 0 || *expires > time);
            assert_eq!(played, seen, "seed {seed}: wrong state after entry {index}");
        }
    }
}

fn random_op(random: &mut Rng, key: &'static str) -> WriteOp {
    let condition = match random.u64(..6) {
        0 => Condition::Absent,
        1 => Condition::Exists,
        2 => Condition::VersionIs(Version(random.u64(..300))),
        _ => Condition::None,
    };
    let op = match random.u64(..7) {
        0 => delete(key),
        1 => put_for(key, "short", 1 + random.u64(..100)),
        2 => put_for(key, "long", 1 + random.u64(..5000)),
        3 => put_for(key, "7", 1 + random.u64(..300)),
        4 => put(key, "for ever"),
        _ => increment(key, 3),
    };
    WriteOp { condition, ..op }
}

fn play(model: &mut BTreeMap<Bytes, (u64, Bytes, u64)>, change: Change, seed: u64) {
    let shown = show(&change);
    match change.kind {
        ChangeKind::Put(value) => {
            model.insert(change.key, (value.version.0, value.value, value.expires_at_ms));
        }
        ChangeKind::Delete { .. } => {
            assert!(
                model.remove(&change.key).is_some(),
                "seed {seed}: '{shown}' is reported for a key without a value"
            );
        }
        ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
        ChangeKind::Expire { version } => {
            let (known, _, expires) = model.remove(&change.key).expect("an expired key must have had a value");
            assert_eq!(known, version.0, "seed {seed}: wrong version in '{shown}'");
            assert!(expires != 0 && expires <= change.time.0, "seed {seed}: '{shown}' is reported too early");
        }
    }
}

/// A watch receives the writes of a transaction with the entry that makes them visible.
#[test]
fn the_writes_of_a_transaction_are_reported_when_they_take_effect() {
    use super::transactions::{elsewhere, fingerprint, here, id, part, prepare_at};
    use crate::kv::state_machine::Command;
    use fulcrum_types::{AbortCause, Decision, Resolution};
    const T: u64 = 1_000_000;
    let mut logged = Logged::new(MemoryDisk::new());
    let prepare = |id, home, wanted| Command::Prepare {
        at: here(),
        request: Box::new(prepare_at(id, home, wanted)),
        give_way: None,
    };
    let resolve = |resolution| Command::Resolve(vec![resolution]);
    let mut command = |time: u64, command: Command| {
        let index = logged.apply(time, Payload::Command(command.encode()));
        logged.reported(index)
    };
    let write = |op| Command::Write(vec![WriteRequest::new(None, vec![op])]);
    command(T, write(put("b", "old")));
    command(T, write(put_for("x", "old", 50)));
    let wanted = part().put("a", "1").delete("b").delete("none").put("x", "new");
    assert!(command(T, prepare(id(1), elsewhere(), wanted)).is_empty());
    let commit = resolve(Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1)))));
    assert_eq!(command(T + 100, commit.clone()), ["a=1@3", "b deleted@3", "x expired@2", "x=new@3"]);
    assert!(command(T + 100, commit).is_empty(), "a repeated commit must report no change");

    assert!(command(T + 100, prepare(id(2), elsewhere(), part().put("a", "2"))).is_empty());
    let abort = Resolution::abort(id(2), fingerprint(id(2)), AbortCause::Client);
    let blocked = write(put("a", "3"));
    assert!(command(T + 100, blocked).is_empty(), "a blocked write must report no change");
    assert!(command(T + 100, resolve(abort)).is_empty());

    let at_home = prepare(id(3), here(), part().put("a", "4").delete("none"));
    assert_eq!(command(T + 100, at_home.clone()), ["a=4@9"], "the home group applies its writes when it commits");
    assert!(command(T + 100, at_home).is_empty(), "a repeated commit must report no change");
    let stale = part().read("a", 1).put("a", "6");
    assert!(command(T + 100, prepare(id(6), here(), stale)).is_empty(), "a rejected commit must report no change");

    let transact = |n, wanted: super::transactions::Wanted| Command::Transact {
        at: here(),
        request: Box::new(fulcrum_types::Transact {
            id: id(n),
            priority: fulcrum_types::Priority(id(n)),
            fingerprint: fingerprint(id(n)),
            seen: None,
            part: wanted.0,
        }),
    };
    assert_eq!(command(T + 100, transact(4, part().put("a", "5").delete("none"))), ["a=5@12"]);
    assert!(command(T + 100, transact(4, part().put("a", "5").delete("none"))).is_empty());
    assert!(command(T + 100, transact(5, part().read("a", 1).put("a", "6"))).is_empty());
}

/// A watch that begins at a snapshot omits an included transaction, and must then also omit the expiry before it.
#[test]
fn the_expiry_under_an_intent_belongs_to_its_transaction() {
    use super::transactions::{elsewhere, fingerprint, here, id, part, prepare_at};
    use crate::kv::state_machine::Command;
    use fulcrum_types::{Decision, Resolution};
    const T: u64 = 1_000_000;
    let mut logged = Logged::new(MemoryDisk::new());
    logged.write(T, None, &[put_for("x", "old", 50), put_for("other", "old", 150)]);
    let request = Box::new(prepare_at(id(1), elsewhere(), part().put("x", "new")));
    logged.command(T, Command::Prepare { at: here(), request, give_way: None }.encode());
    assert!(logged.pass(T + 100).is_empty());

    let resolve = Command::Resolve(vec![Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1))))]);
    assert_eq!(logged.command(T + 200, resolve.encode()), ["x expired@1", "x=new@2", "other expired@1"]);
    let transactions: Vec<_> = logged.changes(Index(4)).iter().map(|change| change.transaction).collect();
    assert_eq!(transactions, [Some(id(1)), Some(id(1)), None]);
}
