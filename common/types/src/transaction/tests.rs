//! Tests of the types of transactions.

use super::*;

#[test]
fn ids_survive_a_round_trip_and_are_ordered_by_age() {
    let id = TransactionId::new(1_764_073_860_123, 7, 42);
    assert_eq!(id.to_string(), "1764073860123-7-42");
    assert_eq!(id.to_string().parse(), Ok(id));
    for bad in ["", "1", "1-2", "1-2-3-4", "1-2-x", "-1-2-3"] {
        assert!(bad.parse::<TransactionId>().is_err(), "{bad}");
    }
    let later = TransactionId { begun_at_ms: id.begun_at_ms + 1, client: ClientId(1), ..id };
    assert!(Priority(id) < Priority(later));
}

#[test]
fn decisions_are_served_below_min_in_sync_and_commits_are_not() {
    let id = TransactionId::default();
    let close = TransactionOperation::Close(Close { id, cause: AbortCause::Abandoned, home_slot: None });
    assert!(close.ends_doubt());
    let home = Participant::default();
    let commit = TransactionOperation::Prepare(Box::new(PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: Fingerprint(1),
        home,
        purpose: LockPurpose::Vote(vec![home, Participant::new(1, 2)]),
        seen: None,
        votes: Vec::new(),
        part: Part::default(),
        is_limited: false,
    }));
    assert!(!commit.ends_doubt());
}
