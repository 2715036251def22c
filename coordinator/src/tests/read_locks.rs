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

/// Returns the ages of the locks that a transaction of 20 s gets in `orders` and `prices`.
async fn lock_ages(now_ms: u64, writable: &[&str]) -> Vec<u64> {
    let mut map = map();
    map.add_keyspace("prices", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
    let table = Arc::new(RoutingTable::new(Arc::new(map)));
    let groups = FakeGroups::new(true);
    let clock = Arc::new(StoppedWallClock(now_ms));
    let metrics = Metrics::new(&Registry::new());
    let coordinator = Coordinator::start(groups.clone(), table, clock, TRANSACTIONS_MAX, metrics);

    let read = TransactionRead {
        id: TransactionId::new(now_ms, 1, 2),
        first_attempt: Some(TransactionId::new(now_ms - 20_000, 1, 1)),
        keys: vec![named(key("a")), InKeyspace { keyspace: "prices".into(), what: key("a") }],
        locking: Locking::Acquire,
        ..TransactionRead::default()
    };
    let values =
        coordinator.read_with_rights(read, !writable.is_empty(), |name| writable.contains(&name), until(), None);
    assert_eq!(values.await.unwrap().observed.len(), 2);
    assert_eq!(groups.count("resolve"), 0);
    groups.lock_ages.lock().clone()
}

#[tokio::test]
async fn locks_without_the_right_to_write_are_short_and_leave_time_to_writers() {
    assert_eq!(lock_ages(60_500, &["orders", "prices"]).await, [20_000, 20_000]);
    assert_eq!(lock_ages(60_000, &["orders"]).await, [20_000, 1_000]);
    assert_eq!(lock_ages(60_500, &["orders"]).await, [20_000]);
    assert_eq!(lock_ages(62_999, &["orders"]).await, [20_000]);
    assert_eq!(lock_ages(63_000, &["other"]).await, [1_000, 1_000]);
    assert!(lock_ages(60_000, &[]).await.is_empty());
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
    let admit = || ReadLocks::admit(FakeGroups::new(false), &calls, TransactionId::default(), &[part(1), part(2)]);
    drop(admit().unwrap());
    assert!(admit().is_none());

    tokio::time::sleep(SOON).await;
    admit().unwrap().leave_to_client();
    assert_eq!(calls.available_permits(), 3);
}
