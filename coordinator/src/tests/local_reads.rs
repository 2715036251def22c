//! Tests of which reads and validations a near backup may serve.

use super::*;

fn read_of_a() -> TransactionRead {
    TransactionRead { id: attempt(1), keys: vec![named(key("a"))], ..TransactionRead::default() }
}

fn check_of_a(version: Version) -> Vec<KeyspaceReadCheck> {
    vec![named(ReadCheck { key: key("a"), version, exists: true })]
}

/// Returns whether a read and a validation may be local, if the session has this index in their group.
async fn are_local(index: Option<u64>) -> [bool; 2] {
    let mut session = SessionToken::default();
    if let Some(index) = index {
        session
            .observe(map().keyspace_by_name("orders").unwrap().group_of(b"a"), LogPosition::new(index.min(1), index));
    }
    let groups = FakeGroups::new(true);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);

    let read = TransactionRead { session: session.clone(), ..read_of_a() };
    coordinator.read(read, ANYONE, until(), None).await.unwrap();
    let is_read_local = *groups.was_local.lock();
    let commit = CommitRequest { reads: check_of_a(Version(1)), session, ..write_of(&[]) };
    coordinator.commit(commit, ANYONE, until(), None).await.unwrap();
    [is_read_local, *groups.was_local.lock()]
}

#[tokio::test(start_paused = true)]
async fn a_session_gets_its_first_position_from_the_primary() {
    assert_eq!(are_local(None).await, [true, true]);
    assert_eq!(are_local(Some(0)).await, [false, false]);
    assert_eq!(are_local(Some(9)).await, [true, true]);
}

#[cfg(planted)]
#[tokio::test(start_paused = true)]
async fn the_planted_start_of_a_session_at_a_backup_is_found() {
    let _active = fulcrum_types::planted::activate("TransactionStartsSessionAtBackup");
    assert_eq!(are_local(Some(0)).await, [true, true]);
}

#[tokio::test(start_paused = true)]
async fn read_locks_and_contended_keys_need_the_primary() {
    let groups = FakeGroups::new(true);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let is_local = async |read| {
        coordinator.read(read, ANYONE, until(), None).await.unwrap();
        *groups.was_local.lock()
    };
    assert!(!is_local(TransactionRead { locking: Locking::Acquire, ..read_of_a() }).await);
    assert!(is_local(read_of_a()).await);

    let loser = CommitRequest { reads: check_of_a(STALE), ..write_of(&["a"]) };
    coordinator.commit(loser, ANYONE, until(), None).await.unwrap_err();
    assert!(!is_local(read_of_a()).await);
    assert!(!is_local(TransactionRead { consistent: true, ..read_of_a() }).await);
}
