//! The hazards of a mirror in `internals/mirror.md`. Times are milliseconds, and a value is its version as text.

use super::*;
use fulcrum_types::{GroupId, Index};

const LIMITS: MirrorLimits = MirrorLimits {
    max_stale: Duration::from_secs(2),
    if_unreachable: Some(Duration::from_secs(300)),
    max_bytes: 1_000,
};

fn at(ms: u64) -> Now {
    Now { mono: Mono(ms * 1_000_000), wall_ms: ms }
}

fn value(version: u64) -> VersionedValue {
    VersionedValue { value: version.to_string().into(), version: Version(version), expires_at_ms: 0 }
}

/// Version 0 removes a key.
fn update(rows: &[(&'static str, u64)], proven_ms: Option<i64>) -> MirrorUpdate {
    let level = Some(Level::Bounded(LIMITS.max_stale).into());
    let wire = v1::Receipt {
        mode: v1::Mode::Sync.into(),
        role: v1::Role::Learner.into(),
        basis: v1::StalenessBasis::Mirror.into(),
        asked: level,
        achieved: level,
        ..Default::default()
    };
    MirrorUpdate {
        rows: rows.iter().map(|(key, version)| (Bytes::from(*key), (*version > 0).then(|| value(*version)))).collect(),
        token: "token".into(),
        proven_us: proven_ms.map(|ms| ms * 1_000),
        receipt: receipt(Some(wire)).unwrap(),
        fallback: v1::ReadOptions::default(),
        silent_groups: vec![7],
    }
}

/// Applies the response to a call at `sent_ms`, with a proof of that time.
fn follow(state: &mut MirrorState, sent_ms: u64, rows: &[(&'static str, u64)]) {
    state.begin_call(at(sent_ms));
    state.apply(at(sent_ms), update(rows, Some(0)));
}

/// A mirror that has loaded version 1 of `a` and `b` at 1 s.
fn loaded() -> MirrorState {
    let mut state = MirrorState::new(LIMITS);
    follow(&mut state, 1_000, &[("a", 1), ("b", 1)]);
    state
}

/// The version that the copy serves. `None` if the read asks a router.
fn get(state: &MirrorState, key: &'static str, now: Now) -> Option<u64> {
    let Source::Copy(_) = state.source(ReadKeys::Named(&[key.into()]), now).unwrap() else { return None };
    Some(state.copy().get(key.as_bytes()).map_or(0, |value| value.version.0))
}

fn serves_range(state: &MirrorState, start: &'static str, end: &'static str, now: Now) -> bool {
    matches!(state.source(ReadKeys::Range(&KeyRange::new(start, end)), now).unwrap(), Source::Copy(_))
}

/// Lets a get of `a` fail at the router, and returns the receipt of the answer from the copy.
fn fail_get(state: &mut MirrorState, error: RequestError, now: Now) -> Option<Receipt> {
    let keys = &[Bytes::from("a")];
    let keys = ReadKeys::Named(keys);
    let Source::Router(miss) = state.source(keys, now).unwrap() else { panic!("the copy answers at once") };
    state.fail_read(&miss, &Error::Request(error), keys, now)
}

fn staleness(state: &MirrorState, now: Now) -> Duration {
    state.receipt(ReadKeys::Named(&[]), now).unwrap().staleness.unwrap()
}

#[test]
fn a_proof_applies_together_with_its_rows() {
    let mut state = loaded();
    follow(&mut state, 5_000, &[("a", 2), ("b", 0), ("a", 3)]);
    assert_eq!([get(&state, "a", at(5_000)), get(&state, "b", at(5_000))], [Some(3), Some(0)]);
}

#[test]
fn the_age_counts_from_the_request_and_includes_the_drift() {
    let mut state = loaded();
    state.apply(at(2_000), update(&[], Some(-300)));
    assert_eq!(staleness(&state, at(3_000)), Duration::from_millis(1_310));

    // An older proof, or none, leaves the present one.
    state.apply(at(2_100), update(&[], Some(-900)));
    state.apply(at(2_200), update(&[], None));
    assert_eq!(staleness(&state, at(3_000)), Duration::from_millis(1_310));
    assert_eq!([get(&state, "a", at(3_680)), get(&state, "a", at(3_690))], [Some(1), None]);
}

#[test]
fn a_mirror_that_does_not_follow_ages_by_the_faster_clock() {
    let state = loaded();
    assert_eq!(
        get(&state, "a", Now { wall_ms: 9_000, ..at(1_001) }),
        None,
        "a suspend has stopped the monotonic clock"
    );
    assert_eq!(get(&state, "a", Now { wall_ms: 0, ..at(9_000) }), None, "the wall clock has gone back");
}

#[test]
fn an_own_write_keeps_its_key_and_ranges_at_the_router_until_a_later_proof() {
    let mut state = loaded();
    state.note_write(b"a", at(1_100).mono);
    assert_eq!([get(&state, "a", at(1_100)), get(&state, "b", at(1_100))], [None, Some(1)]);
    assert_eq!([serves_range(&state, "", "", at(1_100)), serves_range(&state, "b", "", at(1_100))], [false, true]);

    // Neither a call from before the write nor an older proof has it.
    state.apply(at(1_050), update(&[], Some(600)));
    state.apply(at(1_700), update(&[], Some(-600)));
    assert_eq!(get(&state, "a", at(1_800)), None);
    follow(&mut state, 1_800, &[("a", 2)]);
    assert_eq!(get(&state, "a", at(1_800)), Some(2));
}

#[test]
fn a_range_delete_or_too_many_writes_keep_all_keys_at_the_router() {
    let mut state = loaded();
    state.note_write_of_all(at(1_100).mono);
    assert_eq!(get(&state, "b", at(1_100)), None);
    follow(&mut state, 1_200, &[]);
    assert_eq!(get(&state, "b", at(1_200)), Some(1));

    (0..=PENDING_MAX).for_each(|key| state.note_write(&key.to_be_bytes(), at(1_300).mono));
    assert_eq!((state.pending.len(), get(&state, "b", at(1_300))), (0, None));
}

#[test]
fn a_key_returns_to_the_copy_when_a_later_read_finds_the_same_value() {
    let mut state = loaded();
    state.note_write(b"a", at(1_100).mono);
    state.note_read(b"a", Some(&value(1)), at(1_090).mono, at(1_110).mono);
    assert_eq!(get(&state, "a", at(1_110)), None, "that read began before the write");

    state.apply(at(1_050), update(&[("a", 2)], None));
    state.note_read(b"a", Some(&value(2)), at(1_120).mono, at(1_130).mono);
    assert_eq!(get(&state, "a", at(1_130)), Some(2));
}

#[test]
fn a_copy_of_a_lost_history_does_not_hide_an_own_write() {
    let mut state = loaded();
    follow(&mut state, 1_010, &[("a", 60)]);
    for answer in [value(5), VersionedValue { value: "new".into(), ..value(60) }] {
        state.note_write(b"a", at(1_100).mono);
        state.note_read(b"a", Some(&answer), at(1_110).mono, at(1_120).mono);
        assert_eq!(get(&state, "a", at(1_120)), None);
    }
}

#[test]
fn the_copy_does_not_serve_an_older_value_than_a_router_has() {
    let mut state = loaded();
    state.note_read(b"a", Some(&value(2)), at(1_100).mono, at(1_110).mono);
    state.note_read(b"b", Some(&value(1)), at(1_100).mono, at(1_110).mono);
    assert_eq!([get(&state, "a", at(1_110)), get(&state, "b", at(1_110))], [None, Some(1)]);

    // Repeated answers do not keep the key at the router.
    state.note_read(b"a", Some(&value(2)), at(1_300).mono, at(1_310).mono);
    follow(&mut state, 1_200, &[("a", 2)]);
    assert_eq!(get(&state, "a", at(1_310)), Some(2));
}

#[test]
fn the_copy_does_not_serve_a_key_that_a_scan_at_a_router_has_lacked() {
    let mut state = loaded();
    follow(&mut state, 1_010, &[("c", 1)]);
    let (key, found) = (Bytes::from("b"), value(1));
    state.note_scan(&KeyRange::new("a", "c"), &[(&key, &found)].into(), at(1_100).mono, at(1_110).mono);
    assert_eq!(["a", "b", "c"].map(|key| get(&state, key, at(1_110))), [None, Some(1), Some(1)]);
}

#[test]
fn a_value_outlives_its_expiry_until_an_update_removes_it() {
    let mut state = loaded();
    let renewed = VersionedValue { expires_at_ms: 2_000, ..value(2) };
    state.apply(at(1_500), MirrorUpdate { rows: vec![("a".into(), Some(renewed))], ..update(&[], Some(0)) });
    follow(&mut state, 9_000, &[]);
    assert_eq!(get(&state, "a", at(9_000)), Some(2));
}

#[test]
fn a_reload_serves_neither_the_old_copy_nor_a_part_of_the_new_one() {
    let keyspace = "k".to_owned();
    for error in [
        RequestError::Compacted { group: GroupId(1), after: Default::default(), kept_after: Index(9) },
        RequestError::UnknownKeyspace { keyspace },
        RequestError::Unauthenticated,
    ] {
        let mut state = loaded();
        state.fail_call(&Error::Request(error));
        assert_eq!(get(&state, "a", at(1_100)), None);
        assert_eq!(fail_get(&mut state, RequestError::DeadlineExceeded, at(1_100)), None);

        assert_eq!(state.begin_call(at(1_200)), "");
        state.apply(at(1_200), update(&[("c", 1)], None));
        assert_eq!(get(&state, "b", at(1_200)), None);
        follow(&mut state, 1_300, &[("b", 1)]);
        assert_eq!(["a", "b", "c"].map(|key| get(&state, key, at(1_300))), [Some(0), Some(1), Some(1)]);
    }
}

#[test]
fn an_outage_lowers_reads_at_once_up_to_their_limit() {
    let mut state = loaded();
    state.fail_call(&Error::invalid("Unimplemented: unknown method"));
    let receipt = fail_get(&mut state, RequestError::DeadlineExceeded, at(11_000)).unwrap();
    assert_eq!(
        (receipt.achieved, receipt.lowered),
        (Level::Bounded(Duration::from_secs(300)), Some(LoweredBy::Silence))
    );
    assert_eq!(receipt.staleness, Some(Duration::from_millis(10_100)));
    assert_eq!([get(&state, "a", at(290_000)), get(&state, "a", at(300_000))], [Some(1), None]);

    state.note_write(b"a", at(12_000).mono);
    assert_eq!(fail_get(&mut state, RequestError::DeadlineExceeded, at(12_000)), None);
    assert_eq!(get(&state, "b", at(12_000)), Some(1));

    // A response ends the outage, even without a proof.
    state.apply(at(13_000), update(&[], None));
    assert_eq!(get(&state, "b", at(13_000)), None);
}

#[test]
fn a_silent_group_lowers_only_its_own_reads_and_a_lost_right_none() {
    let mut state = loaded();
    let silent_groups = |now| match state.source(ReadKeys::Named(&[]), now).unwrap() {
        Source::Router(miss) => miss.options.silent_groups,
        Source::Copy(_) => panic!("the copy is too old"),
    };
    assert_eq!([silent_groups(at(5_000)), silent_groups(at(400_000))], [vec![7], vec![]]);

    assert!(fail_get(&mut state, RequestError::GroupSilent { group: GroupId(7) }, at(5_000)).is_some());
    assert_eq!(fail_get(&mut state, RequestError::Unauthenticated, at(5_000)), None);
}

#[test]
fn a_copy_that_outgrows_its_limit_is_freed() {
    let mut state = loaded();
    for round in 0..20 {
        follow(&mut state, 1_001 + round, &[("a", 2), ("c", 1), ("c", 0)]);
    }
    assert_eq!(state.copy_bytes, 2 * (2 + ENTRY_BYTES));

    follow(&mut state, 1_100, &["c", "d", "e", "f", "g", "h", "i", "j"].map(|key| (key, 1)));
    state.note_write(b"a", at(1_100).mono);
    assert!(state.has_outgrown() && state.copy().is_empty() && state.pending.is_empty());
    assert_eq!(get(&state, "b", at(1_100)), None);
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_the_copy_are_found() {
    let tests: [(&str, fn()); 11] = [
        ("MirrorProvesBeforeRows", a_proof_applies_together_with_its_rows),
        ("MirrorIgnoresDrift", the_age_counts_from_the_request_and_includes_the_drift),
        ("MirrorIgnoresWallClock", a_mirror_that_does_not_follow_ages_by_the_faster_clock),
        ("MirrorClearsWithAnyProof", an_own_write_keeps_its_key_and_ranges_at_the_router_until_a_later_proof),
        ("MirrorScansPastOwnWrite", an_own_write_keeps_its_key_and_ranges_at_the_router_until_a_later_proof),
        ("MirrorTrustsGreaterVersion", a_copy_of_a_lost_history_does_not_hide_an_own_write),
        ("MirrorGoesBack", the_copy_does_not_serve_an_older_value_than_a_router_has),
        ("MirrorRevivesKey", the_copy_does_not_serve_a_key_that_a_scan_at_a_router_has_lacked),
        ("MirrorExpiresValues", a_value_outlives_its_expiry_until_an_update_removes_it),
        ("MirrorServesHalfOfReload", a_reload_serves_neither_the_old_copy_nor_a_part_of_the_new_one),
        ("MirrorReloadsOverOldCopy", a_reload_serves_neither_the_old_copy_nor_a_part_of_the_new_one),
    ];
    for (bug, test) in tests {
        let _active = fulcrum_types::planted::activate(bug);
        assert!(std::panic::catch_unwind(test).is_err(), "no test finds {bug}");
    }
}
