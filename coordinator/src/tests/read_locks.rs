//! Tests of the limits on read locks.

use super::*;
use crate::read_locks::ReadLocks;
use fulcrum_two_phase::PlannedRead;
use tokio::sync::Semaphore;

struct StoppedWallClock(u64);

impl Clock for StoppedWallClock {
    fn now(&self) -> Now {
        Now { wall_ms: self.0, ..SystemClock.now() }
    }
}

/// Returns the kinds and ages of the locks that a transaction of 50 s gets in `orders` and `prices`.
async fn locks_of(writable: &[&str]) -> Vec<(Fingerprint, u64)> {
    let now_ms = 60_000;
    let mut map = map();
    map.add_keyspace("prices", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
    let table = Arc::new(RoutingTable::new(Arc::new(map)));
    let groups = FakeGroups::new(true);
    let clock = Arc::new(StoppedWallClock(now_ms));
    let metrics = Metrics::new(&Registry::new());
    let coordinator = Coordinator::start(groups.clone(), table, clock, TRANSACTIONS_MAX, metrics);

    let read = TransactionRead {
        id: TransactionId::new(now_ms, 1, 2),
        first_attempt: Some(TransactionId::new(now_ms - 50_000, 1, 1)),
        keys: vec![named(key("a")), InKeyspace { keyspace: "prices".into(), what: key("a") }],
        locking: Locking::Acquire,
        ..TransactionRead::default()
    };
    let values =
        coordinator.read_with_rights(read, !writable.is_empty(), |name| writable.contains(&name), until(), None);
    assert_eq!(values.await.unwrap().observed.len(), 2);
    assert_eq!(groups.count("resolve"), 0);
    groups.locks.lock().clone()
}

#[tokio::test]
async fn locks_without_the_right_to_write_are_limited() {
    let unlimited = (Fingerprint::READ_LOCKS, 50_000);
    let limited = (Fingerprint::LIMITED_READ_LOCKS, 30_000);
    assert_eq!(locks_of(&["orders", "prices"]).await, [unlimited, unlimited]);
    assert_eq!(locks_of(&["orders"]).await, [limited, unlimited]);
    assert_eq!(locks_of(&[]).await, [(Fingerprint::LIMITED_READ_LOCKS, 2_000); 2]);
}

#[tokio::test(start_paused = true)]
async fn a_release_counts_against_the_limit_until_its_calls_end() {
    let calls = Arc::new(Semaphore::new(3));
    let part = |group: u64| PlannedRead {
        participant: Participant::new(1, group),
        seen: None,
        keys: Vec::new(),
        ranges: Vec::new(),
    };
    let admit = || {
        ReadLocks::admit(
            FakeGroups::new(false),
            &calls,
            TransactionId::default(),
            Fingerprint::READ_LOCKS,
            &[part(1), part(2)],
        )
    };
    drop(admit().unwrap());
    assert!(admit().is_none());

    tokio::time::sleep(SOON).await;
    admit().unwrap().leave_to_client();
    assert_eq!(calls.available_permits(), 3);
}
