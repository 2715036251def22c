//! The start of a child, and the form of the resume token.

use super::*;
use fulcrum_cluster::SlotTable;
use fulcrum_types::{Direction, KeyspaceId, SLOTS};

fn entries(versions: &[(u64, u64)]) -> LastEntries {
    let entry = |&(group, version): &(u64, u64)| (GroupId(group), (LogPosition::new(1, version), Version(version)));
    versions.iter().map(entry).collect()
}

/// Returns a start at which group 3 owns all slots. It is a child of group 2, which is a child of group 1.
fn start_of_grandchild(resumed: &[(u64, u64)], current: u64) -> Start {
    let mut keyspace = (*crate::dispatch::tests::dispatch(1).1).clone();
    keyspace.slots = SlotTable::from_ranges(&[(0, SLOTS, GroupId(3))]).unwrap();
    keyspace.scaling.parents = [(GroupId(2), GroupId(1)), (GroupId(3), GroupId(2))].into();
    Start::new(Arc::new(keyspace), &entries(resumed), entries(&[(3, current)]))
}

#[test]
fn a_child_inherits_the_start_of_its_nearest_ancestor() {
    for (resumed, last) in [(&[(1, 10)][..], 10), (&[(1, 30), (2, 20)], 20), (&[(2, 50), (3, 40)], 40), (&[], 90)] {
        let start = start_of_grandchild(resumed, 90);
        assert!(start.covers(b"k", Version(last)), "an earlier write stays");
        assert!(!start.covers(b"k", Version(last + 1)), "a later write is deleted");
        assert_eq!(start.session().groups, [(GroupId(3), LogPosition::new(1, last))].into());
    }
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "a later write is deleted")]
fn the_planted_new_start_of_a_child_is_found() {
    let _active = fulcrum_types::planted::activate("RangeDeleteRestartsInChild");
    a_child_inherits_the_start_of_its_nearest_ancestor();
}

/// A client may continue at a router of another release, whose scan skips the start.
#[test]
fn a_token_keeps_its_bytes_and_needs_no_start() {
    let plain = resume_token::after(KeyspaceId(7), b"k");
    let token = start_of_grandchild(&[], 90).add_to(plain.clone());
    assert_eq!(token[8..], [3, 0, 0, 0, 6, codec::FORMAT, 1, 3, 1, 90, 90, 1, b'k']);
    assert_eq!(resume_token::decode(&token, Direction::Forward), resume_token::decode(&plain, Direction::Forward));
    assert_eq!(entries_of(&token), Ok(entries(&[(3, 90)])));
    assert_eq!(entries_of(&plain), Ok(LastEntries::new()));
    assert_eq!(entries_of(&resume_token::with_moment(&plain, b"other")).unwrap_err().code(), "INVALID");
}

#[test]
fn the_largest_start_fits_a_token() {
    let entry = (LogPosition::new(u64::MAX, u64::MAX), Version(u64::MAX));
    let entries: LastEntries = (0..SLOTS).map(|slot| (GroupId(u64::MAX - u64::from(slot)), entry)).collect();
    let start = Start { entries, ..start_of_grandchild(&[], 0) };
    assert_eq!(entries_of(&start.add_to(resume_token::after(KeyspaceId(7), b"k"))), Ok(start.entries));
}
