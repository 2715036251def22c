//! The conditions of a seal, and the states that only a forced start or a late fork reaches.

use super::super::changes::Logged;
use super::super::transactions::elsewhere;
use super::*;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{KeyWrite, Priority, RangeCheck, Split, Vote};

const LATER_CHILD: GroupId = GroupId(6);

fn slots_of(key: &str) -> SlotSet {
    SlotSet::from_iter([slot_of(key.as_bytes(), Partitioning::default())])
}

/// The seal of a later split, whose child gets the key `other`.
fn later_seal(owned: SlotSet) -> SplitStep {
    let plan = Some(SplitPlan { child: LATER_CHILD, slots: slots_of("other") });
    SplitStep { owned, map_version: MapVersion(12), plan, seals: true }
}

fn is_prepared(outcome: ApplyOutcome) -> bool {
    matches!(outcome, ApplyOutcome::Transaction(TransactionAnswer::Vote(Vote::Prepared { .. })))
}

/// Returns a parent whose seal has found a lock at time `T`. The lock is gone.
fn waiting_parent() -> Bench {
    let mut parent = Bench::new(Limits::default());
    parent.prepare(id(1), part().put("given", "1"));
    assert_eq!(parent.step(seal()), ApplyOutcome::Noop);
    parent.command(T, Command::Resolve(vec![Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1))))]));
    parent
}

/// Returns what the last step tells watches: the split to follow, and whether it has reset the slots.
fn annotation_after(steps: &[SplitStep]) -> (Option<Split>, bool) {
    let mut group = Logged::new(MemoryDisk::new());
    let mut last = Index::ZERO;
    for step in steps {
        last = group.apply(T, Payload::Command(Command::Split(Box::new(*step)).encode()));
    }
    let entry = &group.noted(last, last)[0];
    (split_of(entry).unwrap(), resets_slots(entry).unwrap())
}

#[test]
fn a_waiting_seal_prevents_locks_only_on_its_slots_and_for_500_ms() {
    let mut parent = waiting_parent();
    parent.restart();
    let mut prepare = |time, number, wanted| {
        let request = Box::new(prepare_at(id(number), elsewhere(), wanted));
        parent.command(time, Command::Prepare { at: here(), request, give_way: None })
    };
    assert!(is_prepared(prepare(T, 2, part().put("kept", "2"))));
    assert_eq!(prepare(T + 500, 3, part().put("given", "3").put("other", "3")), MOVING);
    assert!(is_prepared(prepare(T + 501, 4, part().put("given", "4"))));
}

/// Prepares a transaction that has found no keys in these slots.
fn prepare_range(parent: &mut Bench, number: u64, slots: SlotSet) -> ApplyOutcome {
    let mut request = Box::new(prepare_at(id(number), elsewhere(), part()));
    request.part.ranges.push(RangeCheck { slots, ..RangeCheck::default() });
    parent.command(T, Command::Prepare { at: here(), request, give_way: None })
}

#[test]
fn a_seal_waits_for_the_lock_of_a_wide_range_and_prevents_new_ones() {
    let mut parent = Bench::new(Limits::default());
    assert!(is_prepared(prepare_range(&mut parent, 1, SlotSet::ALL)));
    assert_eq!(parent.step(seal()), ApplyOutcome::Noop, "the seal must wait");
    assert_eq!(prepare_range(&mut parent, 2, SlotSet::ALL), MOVING, "a new lock must not delay the seal");
    parent.command(T, Command::Resolve(vec![Resolution::new(id(1), Decision::recorded_commit(fingerprint(id(1))))]));
    assert_eq!(parent.step(seal()), SEALED);

    assert_eq!(prepare_range(&mut parent, 3, SlotSet::ALL), MOVING, "only the child can check its rows");
    assert!(is_prepared(prepare_range(&mut parent, 3, SlotSet::ALL - given())));
}

#[cfg(planted)]
#[test]
fn planted_bugs_of_wide_ranges_break_the_seal() {
    for (bug, failure) in [
        ("SealUnderRangeLock", "the seal must wait"),
        ("RangeLockDelaysSeal", "a new lock must not delay"),
        ("ParentChecksSealedSlots", "only the child"),
    ] {
        let _active = fulcrum_types::planted::activate(bug);
        let panic = std::panic::catch_unwind(a_seal_waits_for_the_lock_of_a_wide_range_and_prevents_new_ones);
        assert!(panic.unwrap_err().downcast::<String>().unwrap().contains(failure), "{bug}");
    }
}

#[test]
fn an_aborted_seal_allows_locks_at_once() {
    let mut parent = waiting_parent();
    assert_eq!(parent.step(seal()), SEALED);
    parent.step(aborted());
    assert!(is_prepared(parent.prepare(id(2), part().put("given", "2"))));
}

#[test]
fn a_step_that_only_settles_does_not_seal() {
    let mut parent = Bench::new(Limits::default());
    assert_eq!(parent.step(SplitStep { seals: false, ..seal() }), ApplyOutcome::Noop);
    assert_eq!(parent.machine.served_slots(), Some(SlotSet::ALL));
}

#[test]
fn a_group_owns_its_sealed_slots_until_the_split_is_decided() {
    let mut parent = Bench::new(Limits::default());
    assert!(!parent.machine.ownership().has_split());
    assert_eq!(parent.machine.ownership().owned_slots(), None);
    parent.step(seal());
    assert_eq!(parent.machine.ownership().owned_slots(), Some(SlotSet::ALL));
    parent.step(decided());
    assert_eq!(parent.machine.ownership().owned_slots(), Some(decided().owned));
}

#[test]
fn a_group_neither_regains_nor_seals_slots_that_it_has_lost() {
    let mut parent = Bench::new(Limits::default());
    parent.step(decided());
    assert_eq!(parent.step(SplitStep { map_version: MapVersion(12), ..seal() }), ApplyOutcome::Noop);
    assert_eq!(parent.machine.ownership().owned_slots(), Some(decided().owned));
}

#[test]
fn the_seal_of_a_later_split_replaces_an_unsettled_one() {
    let mut parent = Bench::new(Limits::default());
    parent.step(seal());
    assert_eq!(parent.step(later_seal(SlotSet::ALL)), ApplyOutcome::Sealed { child: LATER_CHILD });
    assert_eq!(parent.machine.served_slots(), Some(SlotSet::ALL - slots_of("other")));
}

#[test]
fn a_state_is_behind_only_a_current_map_without_its_plan() {
    let mut parent = Bench::new(Limits::default());
    assert!(parent.machine.ownership().is_behind(&decided()), "a forced start can lose the seal");

    parent.step(seal());
    let is_behind =
        |version, step| parent.machine.ownership().is_behind(&SplitStep { map_version: MapVersion(version), ..step });
    assert_eq!([9, 10, 11].map(|version| is_behind(version, aborted())), [false, true, true]);
    assert!(!is_behind(11, seal()));
    assert!(is_behind(12, later_seal(SlotSet::ALL)));
}

#[test]
fn watches_follow_only_a_decided_split() {
    let split = Split { child: CHILD, slots: given(), position: LogPosition::new(1, 1) };
    assert_eq!(annotation_after(&[seal(), decided()]), (Some(split), false));
    assert_eq!(annotation_after(&[seal(), decided(), decided()]), (None, false));
    assert_eq!(annotation_after(&[seal(), aborted()]), (None, false));

    // The first seal in a keyspace of several groups gives up nothing.
    assert_eq!(annotation_after(&[later_seal(decided().owned)]), (None, false));
}

#[test]
fn watches_reset_if_a_forced_start_has_lost_a_seal() {
    assert_eq!(annotation_after(&[decided()]), (None, true));

    // The state has the seal of the first split, but not that of the second.
    let both_decided = SplitStep { owned: decided().owned - slots_of("other"), ..decided() };
    assert_eq!(annotation_after(&[seal(), both_decided]), (None, true));
}

#[test]
fn a_late_fork_takes_the_slots_that_were_sealed_for_its_ancestor() {
    let mut parent = Bench::new(Limits::default());
    parent.apply(T, writes(None, vec![put("kept", "1"), put("given", "1")])).unwrap();
    parent.step(seal());

    let mut grandchild = parent.copy_to(LATER_CHILD, Limits { ancestors: vec![GROUP, CHILD], ..Limits::default() });
    grandchild.apply(T, Payload::Noop).unwrap();
    grandchild.restart();
    assert_eq!(grandchild.machine.served_slots(), Some(given()));
    assert_eq!((grandchild.get("given"), grandchild.count(StateKind::Value)), (Some(("1".into(), 1)), 1));
}

/// Checks that a late fork reaches the state of an ordinary fork, if it applies the entries before the seal itself.
#[track_caller]
fn assert_forks_agree(apply: impl Fn(&mut Bench) -> ApplyOutcome) {
    let mut parent = Bench::new(Limits::default());
    parent.write(T, None, put("given", "1"));
    let mut late = parent.copy_to(CHILD, Limits { ancestors: vec![GROUP], ..Limits::default() });
    let outcomes = [&mut parent, &mut late].map(apply);

    assert_eq!(late.step(seal()), SEALED);
    late.apply(T, Payload::Noop).unwrap();
    assert_eq!(late.checksum(), parent.fork().checksum(), "{outcomes:?}");
}

#[test]
fn a_late_fork_records_a_failed_validation_like_its_parent() {
    let mut overdraws = part();
    overdraws.0.writes.push(KeyWrite::new("counter", Mutation::Increment { by: -1, ttl: None, at_least: Some(0) }));
    for wanted in [part().read("given", 0), part().only_if("given", Condition::Absent), overdraws] {
        let wanted = wanted.put("kept", "2");
        assert_forks_agree(|bench| bench.transact(T, id(1), wanted.clone()));
        assert_forks_agree(|bench| bench.prepare(id(1), wanted.clone()));
    }
}

#[test]
fn a_late_fork_records_a_superseded_attempt_like_its_parent() {
    assert_forks_agree(|bench| {
        bench.transact(T, id(1), part().put("given", "2"));
        let mut request = prepare_at(id(1).internal_attempt(7), here(), part().put("given", "2"));
        request.priority = Priority(id(1));
        assert_eq!(request.client_attempt(), Some(id(1)));
        bench.prepare_with(T, request, None)
    });
}

#[test]
fn a_late_fork_records_a_reused_id_like_its_parent() {
    assert_forks_agree(|bench| {
        bench.prepare(id(1), part().put("given", "2"));
        let decision = Decision::recorded_commit(fingerprint(id(2)));
        bench.command(T, Command::Resolve(vec![Resolution::new(id(1), decision)]))
    });
}

#[test]
fn a_late_fork_ignores_the_seal_for_a_sibling() {
    let mut parent = Bench::new(Limits::default());
    parent.apply(T, writes(None, vec![put("other", "1"), put("given", "1")])).unwrap();
    parent.step(seal());

    let mut sibling = parent.copy_to(LATER_CHILD, Limits { ancestors: vec![GROUP], ..Limits::default() });
    sibling.step(SplitStep { owned: slots_of("other"), ..decided() });
    assert_eq!(sibling.machine.served_slots(), Some(slots_of("other")));
    assert_eq!((sibling.get("other"), sibling.count(StateKind::Value)), (Some(("1".into(), 1)), 1));
}

#[test]
fn a_child_finds_a_retry_by_the_partitioning_of_its_keyspace() {
    let mut parent = Bench::new(Limits { partitioning: Partitioning::Delimiter(b':'), ..Limits::default() });
    let key = request(1, T, 0);
    let batch = [increment("kept:1", 1), increment("given:1", 2)];
    parent.apply(T, writes(key, batch.to_vec())).unwrap();
    let repeated = ApplyOutcome::Repeated(vec![WriteOutcome::Incremented { version: Version(1), value: 2 }]);
    assert_eq!(parent.fork().write_part(key, &batch, 1), repeated);
}
