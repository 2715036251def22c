//! Tests of the limits on locks.

use super::*;
use crate::LockRights;
use crate::read_locks::ReadLocks;
use fulcrum_two_phase::PlannedRead;
use tokio::sync::Semaphore;

struct StoppedWallClock(u64);

impl Clock for StoppedWallClock {
    fn now(&self) -> Now {
        Now { wall_ms: self.0, ..SystemClock.now() }
    }
}

const NOW_MS: u64 = 60_000;

/// A caller that may write in these keyspaces.
pub(super) struct WriterOf<'a>(pub(super) &'a [&'a str]);

impl LockRights for WriterOf<'_> {
    fn may_write(&self, keyspace: &str) -> bool {
        self.0.contains(&keyspace)
    }

    fn is_writer(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Starts a coordinator for the keyspaces `orders` and `prices`.
fn coordinator_of(groups: &Arc<FakeGroups>) -> Coordinator {
    let mut map = map();
    map.add_keyspace("prices", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
    let table = Arc::new(RoutingTable::new(Arc::new(map)));
    let clock = Arc::new(StoppedWallClock(NOW_MS));
    Coordinator::start(groups.clone(), table, clock, TRANSACTIONS_MAX, Metrics::new(&Registry::new()))
}

/// A read in `orders` and `prices`, by a transaction that claims an age of 50 s.
fn old_read() -> TransactionRead {
    TransactionRead {
        id: TransactionId::new(NOW_MS, 1, 2),
        first_attempt: Some(TransactionId::new(NOW_MS - 50_000, 1, 1)),
        keys: vec![named(key("a")), InKeyspace { keyspace: "prices".into(), what: key("a") }],
        ..TransactionRead::default()
    }
}

/// Returns the locks that [`old_read`] gets: whether they are limited, and their ages.
async fn locks_of(writable: &[&str]) -> Vec<(bool, u64)> {
    let groups = FakeGroups::new(true);
    let read = TransactionRead { locking: Locking::Acquire, ..old_read() };
    let values = coordinator_of(&groups).read(read, &WriterOf(writable), until(), None).await;
    assert_eq!(values.unwrap().observed.len(), 2);
    assert_eq!(groups.count("resolve"), 0);
    groups.locks.lock().clone()
}

#[tokio::test]
async fn locks_without_the_right_to_write_are_limited() {
    assert_eq!(locks_of(&["orders", "prices"]).await, [(false, 50_000); 2]);
    assert_eq!(locks_of(&["orders"]).await, [(true, 30_000), (false, 50_000)]);
    assert_eq!(locks_of(&[]).await, [(true, 2_000); 2]);
}

#[tokio::test]
async fn the_locks_of_a_starving_read_are_limited_too() {
    let groups = Arc::new(FakeGroups { starves_reads: true, ..FakeGroups::default() });
    groups.open.send_replace(true);
    let read = TransactionRead { consistent: true, ..old_read() };
    coordinator_of(&groups).read(read, &WriterOf(&[]), until(), None).await.unwrap();
    assert_eq!(*groups.locks.lock(), [(true, 2_000); 2]);
}

#[tokio::test]
async fn a_commit_is_limited_where_its_caller_may_not_write() {
    for (writable, limited) in [(&["orders", "prices"][..], 0), (&["orders"], 1)] {
        let groups = FakeGroups::new(true);
        let condition = KeyCondition { key: key("a"), condition: Condition::Exists };
        let request = CommitRequest {
            id: TransactionId::new(NOW_MS, 1, 1),
            conditions: vec![InKeyspace { keyspace: "prices".into(), what: condition }],
            ..write_of(&NAMES)
        };
        coordinator_of(&groups).commit(request, &WriterOf(writable), until(), None).await.unwrap();
        assert_eq!(groups.limited_prepares.lock().len(), limited);
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_counts_against_the_limit_until_its_calls_end() {
    let calls = Arc::new(Semaphore::new(3));
    let part = |group: u64| PlannedRead {
        participant: Participant::new(1, group),
        seen: None,
        keys: Vec::new(),
        ranges: Vec::new(),
        reservation: None,
        may_be_local: false,
    };
    let admit =
        || ReadLocks::admit(FakeGroups::new(false), &calls, TransactionId::default(), false, vec![part(1), part(2)]);
    drop(admit().unwrap());
    assert!(admit().is_none());

    tokio::time::sleep(SOON).await;
    admit().unwrap().leave_to_client();
    assert_eq!(calls.available_permits(), 3);
}

/// One group with the rows 0000 to 9999. Each read finds `deletes_per_read` fewer of them, also under locks.
#[derive(Default)]
struct ShrinkingQueue {
    deletes_per_read: u32,
    first_row: Mutex<u32>,
    /// The end of each locked range.
    locked: Mutex<Vec<Bytes>>,
    held: Mutex<Vec<TransactionId>>,
}

#[async_trait]
impl GroupClient for ShrinkingQueue {
    async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
        let Operation::Transaction(step) = operation else { panic!("not a transaction operation: {operation:?}") };
        let mut answer = answer(to, &step);
        match (&step, &mut answer) {
            (TransactionOperation::Prepare(request), _) => {
                self.locked.lock().push(request.part.ranges[0].range.end.clone());
                self.held.lock().push(request.id);
            }
            (TransactionOperation::Resolve(all), _) => {
                self.held.lock().retain(|id| all.iter().all(|one| one.id != *id))
            }
            (TransactionOperation::Read { ranges, .. }, TransactionAnswer::Observations(found)) => {
                let mut first_row = self.first_row.lock();
                let value = VersionedValue { value: Bytes::new(), version: Version(1), expires_at_ms: 0 };
                let row = |number| (key(&format!("{number:04}")), value.clone());
                found.ranges[0].rows = (*first_row..10_000).map(row).take(1 + 1_024).collect();
                assert!(ranges[0].limit <= 1_024);
                *first_row += self.deletes_per_read;
            }
            _ => {}
        }
        Ok(Answered { answer: Answer::Transaction(answer), receipt: receipt(to.group, 1) })
    }
}

#[tokio::test(start_paused = true)]
async fn the_locks_of_a_range_end_at_its_limit_and_widen_until_they_cover_the_read() {
    for (deletes_per_read, ends) in
        [(0, &["0000\0"][..]), (5, &["0000\0", "0042\0"]), (1_100, &["0000\0", "2232\0", "5424\0", ""])]
    {
        let groups = Arc::new(ShrinkingQueue { deletes_per_read, ..ShrinkingQueue::default() });
        let mut map = map();
        map.add_keyspace("jobs", KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 1) }).unwrap();
        let range = InKeyspace { keyspace: "jobs".into(), what: RangeRead { limit: 1, ..RangeRead::default() } };
        let read = TransactionRead { id: attempt(1), ranges: vec![range], ..TransactionRead::default() };

        // The release reaches another coordinator.
        for (locking, held) in [(Locking::Acquire, 1), (Locking::Release, 0)] {
            let coordinator = coordinator_with(groups.clone(), map.clone());
            coordinator.read(TransactionRead { locking, ..read.clone() }, ANYONE, until(), None).await.unwrap();
            tokio::time::sleep(SOON).await;
            assert_eq!(groups.held.lock().len(), held);
        }
        assert_eq!(*groups.locked.lock(), ends);
    }
}
