//! Tests of the waits for busy keys. Reservations never expire here, because the coordinator's clock stands still.

use super::read_locks::WriterOf;
use super::*;
use crate::LockRights;

struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Now {
        Now::default()
    }
}

fn read_by(sequence: u64) -> TransactionRead {
    TransactionRead {
        id: TransactionId::new(0, 1, sequence),
        keys: vec![named(key("a"))],
        ..TransactionRead::default()
    }
}

fn commit_by(sequence: u64, version: Version) -> CommitRequest {
    let id = read_by(sequence).id;
    let reads = vec![named(ReadCheck { key: key("a"), version, exists: true })];
    CommitRequest { id, priority: Priority(id), reads, ..write_of(&["a"]) }
}

async fn wait_of(coordinator: &Coordinator, read: TransactionRead, rights: &dyn LockRights) -> Duration {
    let began = Instant::now();
    coordinator.read(read, rights, until(), None).await.unwrap();
    began.elapsed()
}

/// Returns a coordinator at which the transaction 2 has reserved the key.
async fn with_reservation() -> Coordinator {
    let table = Arc::new(RoutingTable::new(Arc::new(map())));
    let metrics = Metrics::new(&Registry::new());
    let coordinator =
        Coordinator::start(FakeGroups::new(true), table, Arc::new(StoppedClock), TRANSACTIONS_MAX, metrics);
    coordinator.commit(commit_by(1, STALE), ANYONE, until(), None).await.unwrap_err();
    assert_eq!(wait_of(&coordinator, read_by(2), ANYONE).await, Duration::ZERO);
    coordinator
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_the_earlier_commit_and_a_cancelled_read_leaves_the_queue() {
    let coordinator = with_reservation().await;
    let pause = Duration::from_millis(10);
    tokio::time::timeout(pause, wait_of(&coordinator, read_by(3), ANYONE)).await.unwrap_err();

    let commit = async {
        tokio::time::sleep(pause).await;
        coordinator.commit(commit_by(2, Version(1)), ANYONE, until(), None).await.unwrap();
    };
    let (waited, ()) = tokio::join!(wait_of(&coordinator, read_by(4), ANYONE), commit);
    assert_eq!(waited, pause);
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_only_if_a_write_can_follow_and_for_half_of_its_time() {
    let coordinator = with_reservation().await;
    let snapshot = TransactionRead { consistent: true, ..read_by(3) };
    assert_eq!(wait_of(&coordinator, snapshot, ANYONE).await, Duration::ZERO);
    assert_eq!(wait_of(&coordinator, read_by(4), &WriterOf(&["prices"])).await, Duration::ZERO);
    let of_other_client = TransactionRead { id: TransactionId::new(0, 2, 1), ..read_by(1) };
    assert_eq!(wait_of(&coordinator, of_other_client, ANYONE).await, Duration::ZERO);
    assert_eq!(wait_of(&coordinator, read_by(5), ANYONE).await, (until() - Instant::now()) / 2);
}

#[tokio::test(start_paused = true)]
async fn an_increment_waits_for_the_earlier_commit_and_for_half_of_its_time() {
    let groups = FakeGroups::new(false);
    let (coordinator, _) = coordinator(groups.clone(), TRANSACTIONS_MAX);
    let increment = |sequence, time| {
        let mut request = CommitRequest { id: attempt(sequence), ..write_of(&NAMES) };
        request.writes.iter_mut().for_each(|write| write.what.mutation = Mutation::increment(1));
        coordinator.commit(request, ANYONE, Instant::now() + time, None)
    };
    let watch = async {
        tokio::time::sleep(SOON / 20).await;
        let of_first = groups.count("prepare");
        tokio::time::sleep(SOON / 10).await;
        assert_eq!(groups.count("prepare"), 2 * of_first);
        groups.open.send_replace(true);
    };
    let (first, second, third, ()) =
        tokio::join!(increment(1, SOON), increment(2, SOON / 5), increment(3, SOON), watch);
    assert!(first.is_ok() && second.is_ok() && third.is_ok());
}
