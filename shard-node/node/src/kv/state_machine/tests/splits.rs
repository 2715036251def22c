//! The steps of a split in the state of a parent, and the first entry of its child.

mod ownership;

use super::transactions::{T, committed, fingerprint, here, id, part, prepare_at};
use super::*;
use fulcrum_storage::group_range;
use fulcrum_types::{
    AbortCause, Close, CutId, CutPause, CutStep, Decision, MapVersion, Resolution, SlotSet, SplitPlan, SplitStep,
    TransactionState,
};

const CHILD: GroupId = GroupId(5);
const SEALED: ApplyOutcome = ApplyOutcome::Sealed { child: CHILD };
const MOVING: ApplyOutcome = ApplyOutcome::Rejected(ApplyRejection::SlotMoving);

/// The child gets the key `given`.
fn given() -> SlotSet {
    SlotSet::from_iter([fulcrum_cluster::slot_of(b"given", Limits::default().partitioning)])
}

/// The seal, by version 10 of the map.
fn seal() -> SplitStep {
    let plan = Some(SplitPlan { child: CHILD, slots: given() });
    SplitStep { owned: SlotSet::ALL, map_version: MapVersion(10), plan, seals: true }
}

fn aborted() -> SplitStep {
    SplitStep { owned: SlotSet::ALL, map_version: MapVersion(11), plan: None, seals: false }
}

fn decided() -> SplitStep {
    SplitStep { owned: SlotSet::ALL - given(), ..aborted() }
}

impl Bench {
    /// Applies one write of a batch, as the part that a router sends to this group.
    fn write_part(&mut self, key: Option<IdempotencyKey>, batch: &[WriteOp], position: usize) -> ApplyOutcome {
        let part = WriteRequest { ops: vec![batch[position].clone()], ..WriteRequest::new(key, batch.to_vec()) };
        self.apply(T, Payload::Command(encode_writes(&[part]))).unwrap()
    }

    fn step(&mut self, step: SplitStep) -> ApplyOutcome {
        self.command(self.machine.time().0.max(T), Command::Split(Box::new(step)))
    }

    /// Returns a copy of the state that belongs to another group.
    fn copy_to(&self, group: GroupId, limits: Limits) -> Bench {
        let mut copy = Bench::new(limits);
        let range = group_range(GROUP);
        for (key, value) in self.store.range(Space::State, &range.start, &range.end).map(Result::unwrap) {
            copy.store.put(Space::State, [&group.0.to_be_bytes(), &key[8..]].concat().into(), value);
        }
        copy.machine.place.group = group;
        copy.restart();
        copy
    }

    /// Seals, and returns the child after its first entry.
    pub(super) fn fork(&mut self) -> Bench {
        assert_eq!(self.step(seal()), SEALED);
        let mut child = self.copy_to(CHILD, self.machine.limits.clone());
        assert!(child.machine.served_slots().is_some_and(|served| (served & given()).is_empty()));
        child.apply(T, Payload::Noop).unwrap();
        child
    }
}

#[test]
fn a_group_begins_in_the_version_of_its_keyspace_and_a_child_in_that_of_its_parent() {
    let mut new = Bench::new(Limits { initial_version: ClusterVersion::SECOND, ..Limits::default() });
    assert_eq!(new.machine.cluster_version(), ClusterVersion::SECOND);
    let mut upgraded = Bench::new(Limits::default());
    upgraded.command(T, Command::Upgrade(ClusterVersion::SECOND));

    for parent in [&mut new, &mut upgraded] {
        assert_eq!(parent.fork().machine.cluster_version(), ClusterVersion::SECOND);
        let stored = parent.copy_to(GROUP, Limits::default());
        assert_eq!(stored.machine.cluster_version(), ClusterVersion::SECOND, "the state must name its version");
    }
    assert_eq!(Bench::new(Limits::default()).fork().machine.cluster_version(), ClusterVersion::FIRST);
}

#[test]
fn each_half_keeps_its_keys_and_sizes_and_versions_continue() {
    let mut parent = Bench::new(Limits::default());
    parent.write(T, None, put("kept", "1"));
    parent.write(T, None, WriteOp::new("given", Mutation::put(vec![0; value::LARGE_VALUE_BYTES])));
    let mut child = parent.fork();
    assert_eq!(parent.write(T, None, put("given", "2")), MOVING);
    parent.step(decided());
    parent.restart();

    assert_eq!(parent.machine.applied().size, DataSize { keys: 1, bytes: 5 });
    assert_eq!((parent.count(StateKind::LargeValue), child.count(StateKind::Value)), (0, 1));
    assert_eq!(child.write(T, None, put_if("given", "3", Condition::VersionIs(Version(2)))), applied(5, true));
    assert_eq!(child.machine.largest_slot(), DataSize { keys: 1, bytes: 6 });
    assert_eq!(child.write(T, None, put("kept", "4")), MOVING);
    assert_eq!(parent.write(T, None, put("given", "4")), MOVING);
}

#[test]
fn only_a_newer_map_without_the_plan_ends_a_seal() {
    let mut parent = Bench::new(Limits::default());
    assert_eq!(parent.step(seal()), SEALED);
    assert_eq!(parent.step(seal()), ApplyOutcome::Noop, "a second fork would have another position");
    parent.step(SplitStep { map_version: MapVersion(9), ..aborted() });
    parent.step(SplitStep { seals: false, ..seal() });
    assert_eq!(parent.write(T, None, put("given", "1")), MOVING);

    parent.step(aborted());
    assert_eq!(parent.step(seal()), ApplyOutcome::Noop);
    assert_eq!(parent.write(T, None, put("given", "1")), applied(8, false));
}

#[test]
fn a_parent_that_has_lost_its_seal_follows_the_map() {
    let mut parent = Bench::new(Limits::default());
    parent.write(T, None, put("given", "1"));
    parent.step(decided());
    assert_eq!((parent.machine.served_slots(), parent.count(StateKind::Value)), (Some(decided().owned), 0));
}

#[test]
fn each_half_answers_its_part_of_a_retried_batch() {
    let mut parent = Bench::new(Limits::default());
    let key = request(1, T, 0);
    let batch = [increment("kept", 1), increment("given", 2)];
    parent.apply(T, writes(key, batch.to_vec())).unwrap();
    let mut child = parent.fork();
    let repeated = |value| ApplyOutcome::Repeated(vec![WriteOutcome::Incremented { version: Version(1), value }]);
    assert_eq!(parent.write_part(key, &batch, 0), repeated(1));
    assert_eq!(child.write_part(key, &batch, 1), repeated(2));

    // This batch differs only in the other half.
    let other = [increment("kept", 3), increment("given", 2)];
    assert_eq!(child.write_part(key, &other, 1), ApplyOutcome::Rejected(ApplyRejection::IdempotencyKeyReused));
}

#[test]
fn a_seal_waits_for_locks_and_prevents_new_ones() {
    let mut parent = Bench::new(Limits::default());
    parent.prepare(id(1), part().put("given", "1"));
    assert_eq!(parent.step(seal()), ApplyOutcome::Noop);
    parent.command(T, Command::Resolve(vec![Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1))))]));
    assert_eq!(parent.prepare(id(2), part().put("given", "2")), MOVING);
    assert_eq!(parent.fork().get("given"), Some(("1".into(), 1)));
}

#[test]
fn a_commit_skips_the_keys_that_a_group_has_lost_without_a_seal() {
    let mut parent = Bench::new(Limits::default());
    parent.prepare(id(1), part().put("given", "1").put("kept", "1"));
    parent.step(decided());
    parent.command(T, Command::Resolve(vec![Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1))))]));
    assert_eq!((parent.machine.applied().size.keys, parent.count(StateKind::Intent)), (1, 0));
}

#[test]
fn a_paused_group_does_not_seal() {
    let mut parent = Bench::new(Limits::default());
    let id = CutId::default();
    parent.command(T, Command::Cut(CutStep::Pause(CutPause::of_backup(id, Duration::from_secs(2)))));
    assert_eq!(parent.step(seal()), ApplyOutcome::Noop);
    parent.command(T, Command::Cut(CutStep::Resume { id, transactions: Vec::new() }));
    assert_eq!(parent.step(seal()), SEALED);

    // The next cut learns that the group may have a child.
    let outcome = parent.command(T, Command::Cut(CutStep::Pause(CutPause { id: CutId(1), ..CutPause::default() })));
    let ApplyOutcome::Cut(CutAnswer::Paused(group)) = outcome else { panic!("{outcome:?}") };
    assert!((group.slots.unwrap() as usize) < SlotSet::ALL.len());
}

#[test]
fn a_child_inherits_decisions_but_no_open_transaction() {
    let mut parent = Bench::new(Limits::default());
    let request = Box::new(prepare_at(id(1), here(), part().put("given", "1")));
    parent.command(T, Command::Prepare { at: here(), request, give_way: None });
    parent.prepare(id(2), part().put("kept", "2"));
    let mut child = parent.fork();

    let state = child.machine.state_of(&child.store, id(1)).unwrap();
    assert_eq!(state, TransactionState::Decided(committed(id(1), 1)));
    assert_eq!((child.count(StateKind::Intent), child.count(StateKind::OpenTransaction)), (0, 0));
    assert_eq!(parent.count(StateKind::OpenTransaction), 2);
    child.apply(100 * T, Payload::Noop).unwrap();
    assert_eq!(child.count(StateKind::Transaction), 0);
}

#[test]
fn a_sealed_value_expires_in_the_child_or_after_an_abort() {
    let mut parent = Bench::new(Limits::default());
    parent.write(T, None, put_for("given", "1", 100));
    let mut child = parent.fork();
    for half in [&mut parent, &mut child] {
        half.apply(T + 200, Payload::Noop).unwrap();
    }
    assert_eq!((parent.machine.applied().size.keys, child.machine.applied().size.keys), (1, 0));

    parent.step(aborted());
    parent.apply(T + 1_000, Payload::Noop).unwrap();
    assert_eq!(parent.machine.applied().size.keys, 0);
}

#[test]
fn a_scan_jumps_over_partitions_of_other_slots_and_misses_no_key() {
    let mut bench = Bench::new(Limits::default());
    let orphaned = (0..100).map(|number| format!("{{given}}{number}"));
    for key in orphaned.chain(["{given|}", "{given~}", "{x}1"].map(String::from)) {
        bench.write(T, None, WriteOp::new(key, Mutation::put("v")));
    }
    let scan = |end: &[u8]| {
        let found = bench.machine.scan(
            &bench.store,
            &ScanQuery::new(KeyRange::new("", end.to_vec()), 10, 1_000),
            Some(&(SlotSet::ALL - given())),
        );
        found.unwrap().rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
    };
    assert_eq!(scan(b""), ["{given|}", "{given~}", "{x}1"]);
    assert_eq!(scan(b"{given}9"), ["{given|}"]);
    let reverse = ScanQuery { direction: Direction::Reverse, ..ScanQuery::new(KeyRange::default(), 10, 1_000) };
    let found = bench.machine.scan(&bench.store, &reverse, Some(&(SlotSet::ALL - given()))).unwrap();
    assert!(found.rows.iter().map(|(key, _)| key).eq(["{x}1", "{given~}", "{given|}"].iter()));
}

#[test]
fn restored_versions_survive_restarts_and_splits_and_stay_near_the_time() {
    let floor = Version::bound_at(T);
    let mut parent = Bench::new(Limits::default());
    parent.write(T, None, delete("kept").with_context(WriteOp::restore_context(floor)));
    parent.restart();
    let mut child = parent.fork();
    child.write(T, None, put("given", "1"));

    // A second restore, 10 ms later, must start above it.
    let version = Version(child.get("given").unwrap().1);
    assert!(floor < version && version < Version::bound_at(T + 10), "{version:?}");
}

#[test]
fn only_the_owner_of_the_home_slot_records_an_abort() {
    let mut parent = Bench::new(Limits::default());
    let mut child = parent.fork();
    let cause = AbortCause::Abandoned;
    let close = Command::Close(Close { id: id(1), cause, home_slot: given().iter().next() });
    assert_eq!(parent.command(T, close.clone()), MOVING, "the child can still commit");

    let aborted = TransactionAnswer::State(TransactionState::Decided(Decision::Aborted(cause)));
    assert_eq!(child.command(T, close), ApplyOutcome::Transaction(aborted));
}

#[test]
fn a_sweep_does_not_walk_the_future_expiries_of_the_other_half() {
    let mut parent = Bench::new(Limits::default());
    let orphaned = |number| WriteOp { key: format!("{{given}}{number}").into(), ..put_for("", "1", 60_000) };
    parent.apply(T, writes(None, (0..1_000).map(orphaned).chain([put_for("given", "1", 100)]).collect())).unwrap();
    parent.step(seal());
    parent.step(decided());

    parent.store.take_work();
    parent.machine.values.take_due(&parent.store, ReplicatedTime(T + 200), 64).unwrap();
    assert!(parent.store.take_work() < 100);
}

#[test]
#[cfg(planted)]
#[should_panic(expected = "SlotMoving")]
fn the_planted_settle_by_an_old_map_is_found() {
    let _active = fulcrum_types::planted::activate("SettleByOldMap");
    only_a_newer_map_without_the_plan_ends_a_seal();
}
