//! Tests of the division of ranges by group.

use super::*;
use crate::{Plan, plan};
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_test_support::encodings::Encodings;
use fulcrum_types::{
    CommitRequest, CutId, GroupCut, InKeyspace, KeyWrite, LogPosition, MapVersion, Mode, Mutation, NodeId,
    SnapshotToken, VersionedValue,
};

fn map(groups: u32) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::of_number(1));
    map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
    map.add_keyspace("k", KeyspaceOptions { groups, ..KeyspaceOptions::of(Mode::Sync, 1) }).unwrap();
    map
}

fn keyspace(map: &ClusterMap) -> &Keyspace {
    map.keyspace_by_name("k").unwrap()
}

/// Returns the check of a read that has found these keys at version 1.
fn read(keyspace: &Keyspace, range: &KeyRange, since: u64, keys: &[String]) -> Bytes {
    let part = |(group, _)| {
        let row = VersionedValue { value: Bytes::new(), version: Version(1), expires_at_ms: 0 };
        let own =
            keys.iter().filter(|key| range.contains(key.as_bytes()) && keyspace.group_of(key.as_bytes()) == group);
        let rows = own.map(|key| (key.clone().into(), row.clone())).collect();
        (group, ObservedRange { rows, covered: range.clone(), since: Version(since) })
    };
    range_rows(keyspace, Direction::Forward, owners(keyspace, range).into_iter().map(part).collect()).check
}

fn request(checks: impl IntoIterator<Item = Bytes>) -> CommitRequest {
    let ranges = checks.into_iter().map(|what| InKeyspace { keyspace: "k".into(), what }).collect();
    CommitRequest { ranges, ..CommitRequest::default() }
}

fn checks_of(plan: Plan) -> Vec<RangeCheck> {
    plan.parts.into_iter().flat_map(|planned| planned.part.ranges).collect()
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:05}")).collect()
}

/// Returns how many of 4 groups take part in the commit of a range with one row.
fn participants_of_one_row() -> usize {
    let map = map(4);
    plan(&map, request([read(keyspace(&map), &KeyRange::default(), 1, &keys(1))])).unwrap().parts.len()
}

#[test]
fn a_group_without_rows_takes_part() {
    assert_eq!(participants_of_one_row(), 4);
}

#[cfg(planted)]
#[test]
fn planted_plan_omits_the_groups_without_rows() {
    let _active = fulcrum_types::planted::activate("RowlessGroupUnchecked");
    assert_eq!(participants_of_one_row(), 1);
}

/// Returns the checks of a range that was read before a split, and of the same range read after it.
fn checks_across_a_split() -> [Vec<RangeCheck>; 2] {
    let map = map(1);
    let parent = keyspace(&map);
    let mut split = parent.clone();
    let child = GroupId(99);
    split.slots = parent.slots.assigned((0..512).map(Slot).collect(), child);
    split.scaling.parents.insert(child, parent.group_of(b"a"));

    [parent, &split].map(|reader| {
        let mut ranges = CheckedRanges::default();
        ranges.add(&split, &read(reader, &KeyRange::default(), 7, &keys(20))).unwrap();
        ranges.into_checks().unwrap().into_iter().map(|(_, check)| check).collect()
    })
}

#[test]
fn a_child_checks_its_rows_of_a_range_that_its_parent_has_returned() {
    let [before, after] = checks_across_a_split();
    assert_eq!(before, after);
    assert!(before.len() == 2 && before.iter().all(|check| check.digest.rows > 0 && check.since == Version(7)));
}

#[cfg(planted)]
#[test]
fn planted_plan_omits_the_child() {
    let _active = fulcrum_types::planted::activate("ChildUnchecked");
    let [before, after] = checks_across_a_split();
    assert_eq!((before.len(), after.len()), (1, 2));
}

#[test]
fn repeated_reads_and_pages_become_one_check() {
    let map = map(4);
    let keys = keys(300);
    let whole = KeyRange::new("0", "1");
    let checks = |reads: Vec<Bytes>| checks_of(plan(&map, request(reads)).unwrap());
    let once = checks(vec![read(keyspace(&map), &whole, 5, &keys)]);

    assert_eq!(checks((5..50).map(|since| read(keyspace(&map), &whole, since, &keys)).collect()), once);
    let bounds = Vec::from_iter(["0"].into_iter().chain(keys.iter().step_by(10).map(String::as_str)).chain(["1"]));
    let page = |(since, ends): (u64, &[&str])| {
        read(keyspace(&map), &KeyRange::new(ends[0].to_owned(), ends[1].to_owned()), since, &keys)
    };
    assert_eq!(checks((5..).zip(bounds.windows(2)).map(page).collect()), once);
}

#[test]
fn two_different_results_of_a_range_match_neither_state() {
    let map = map(1);
    let [fewer, more] = [1, 2].map(|rows| read(keyspace(&map), &KeyRange::default(), 1, &keys(rows)));
    let digest = |reads: &[&Bytes]| checks_of(plan(&map, request(reads.iter().copied().cloned())).unwrap())[0].digest;
    assert!(![digest(&[&fewer]), digest(&[&more])].contains(&digest(&[&fewer, &more])));
}

#[test]
fn adjacent_partition_keys_keep_their_own_groups() {
    let map = map(8);
    let reads = [KeyRange::key(b"a"), KeyRange::key(b"a\0")].map(|range| read(keyspace(&map), &range, 1, &[]));
    let checks = checks_of(plan(&map, request(reads)).unwrap());
    assert_eq!(Vec::from_iter(checks.iter().map(|check| check.slots.len())), [1, 1]);
}

#[test]
fn an_empty_range_after_a_partition_key_leaves_its_check_unchanged() {
    let map = map(8);
    let keys = keys(20);
    for key in &keys {
        let range = KeyRange::key(key.as_bytes());
        let empty = KeyRange::new(range.end.clone(), range.end.clone());
        let reads = [&range, &empty].map(|range| read(keyspace(&map), range, 1, &keys));
        let checks = checks_of(plan(&map, request(reads)).unwrap());
        assert!(checks.iter().any(|check| check.range == range && check.digest.rows == 1), "{key}");
    }
}

#[test]
fn an_error_above_a_limit_names_a_snapshot_or_the_plain_range_delete() {
    let map = map(2);
    let keys = keys(10_001);
    let until = |end: &'static str| read(keyspace(&map), &KeyRange::new("", end), 1, &keys);
    let rest = read(keyspace(&map), &KeyRange::prefix(b"1"), 1, &keys);
    plan(&map, request([until("09999x")])).unwrap();
    let error = plan(&map, request([until("09999x"), rest])).unwrap_err().to_string();
    assert!(error.contains("more than 10000 rows") && error.contains("snapshot"), "{error}");

    let delete = |key: &String| InKeyspace { keyspace: "k".into(), what: KeyWrite::new(key.clone(), Mutation::Delete) };
    for (deletes, puts) in [(1_025, 0), (5_000, 0), (1_024, 1)] {
        let mut writes = Vec::from_iter(keys[..deletes + puts].iter().map(delete));
        writes[deletes..].iter_mut().for_each(|write| write.what.mutation = Mutation::put(""));
        let error = plan(&map, CommitRequest { writes, ..request([until("09999x")]) }).unwrap_err().to_string();
        assert!(error.contains("plain range delete"), "{error}");
    }
}

#[test]
fn a_forged_slot_is_rejected() {
    let map = map(2);
    let digests = BTreeMap::from([(Slot(SLOTS), RowDigest::default())]);
    let token = codec::encode_versioned(&RangeToken { digests, ..RangeToken::default() });
    assert!(plan(&map, request([token])).unwrap_err().to_string().contains("cannot decode a range check"));
}

#[test]
fn a_commit_divides_no_range_after_the_first_one_above_the_limit() {
    let map = map(2);
    let token = |key: &String| {
        let range = KeyRange::prefix(format!("{key}/").as_bytes());
        codec::encode_versioned(&RangeToken { range, ..RangeToken::default() })
    };
    let error = plan(&map, request(keys(4_096).iter().map(token))).unwrap_err().to_string();
    assert!(error.contains("at least 17 ranges"), "{error}");
}

#[test]
fn a_token_that_names_few_groups_is_not_divided_and_its_version_counts_for_all() {
    let map = map(128);
    let since = BTreeMap::from([(GroupId(1), Version(3))]);
    let token = |ends: &[String]| RangeToken {
        range: KeyRange::new(ends[0].clone(), ends[1].clone()),
        since: since.clone(),
        ..Default::default()
    };
    let tokens = Vec::from_iter(keys(4_097).windows(2).map(token));
    assert!(CheckedRange::new(keyspace(&map), tokens[0].clone()).unwrap().since.is_empty());

    let checks = checks_of(plan(&map, request(tokens.iter().map(codec::encode_versioned))).unwrap());
    assert_eq!(Vec::from_iter(checks.iter().map(|check| check.since)), [Version(3); 128]);
}

/// A client may return these tokens to a coordinator or router of another release.
#[test]
fn range_and_snapshot_tokens_match_the_golden_file() {
    let range = read(keyspace(&map(2)), &KeyRange::prefix(b"a/"), 5, &["a/1".into(), "a/2".into()]);
    let cut = GroupCut { position: LogPosition::new(3, 4), committed: vec![Version(5)] };
    let groups = BTreeMap::from([(GroupId(1000), cut), (GroupId(1002), GroupCut::default())]);
    let snapshot = SnapshotToken { id: CutId(1), map_version: MapVersion(2), groups };
    Encodings::default()
        .with::<RangeToken>("RangeToken")
        .with_bytes("range token", &range)
        .with_bytes("snapshot token", &snapshot.encode())
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "tokens");
}
