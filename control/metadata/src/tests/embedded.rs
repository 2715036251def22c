//! Tests of the embedded store. The conformance tests run in memory and on disk. Further tests cover what is specific
//! to this store: leases expire exactly on time, a slow watch ends with an error, and outages can be simulated.

use super::*;
use crate::conformance::Subject;
use fulcrum_os::clock::Clock;
use fulcrum_types::Mono;
use tempfile::TempDir;

struct Embedded {
    store: EmbeddedMetadata,
    clock: Arc<ManualClock>,
    _directory: Option<TempDir>,
}

#[async_trait]
impl Subject for Embedded {
    fn store(&self) -> Arc<dyn Metadata> {
        Arc::new(self.store.clone())
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(10)
    }

    fn now(&self) -> Mono {
        self.clock.now().mono
    }

    async fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.store.expire_leases().await.unwrap();
    }

    async fn forget_changes(&self) {
        fill(&self.store, "/forgotten/").await;
    }
}

/// Runs 45 transactions of 512 changes each, to overflow the store's history of 4096 changes.
async fn fill(store: &EmbeddedMetadata, prefix: &str) {
    for round in 0..45 {
        let ops = (0..MAX_TXN_OPS).map(|i| Op::put(format!("{prefix}{i}"), format!("{round}"))).collect();
        succeeded(store.txn(vec![], ops).await);
    }
}

async fn in_memory() -> Embedded {
    let clock = Arc::new(ManualClock::default());
    Embedded { store: EmbeddedMetadata::in_memory(cluster_id(), clock.clone()), clock, _directory: None }
}

async fn on_disk() -> Embedded {
    let directory = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    Embedded { store: open(directory.path(), &clock), clock, _directory: Some(directory) }
}

mod kept_in_memory {
    use super::in_memory;
    crate::metadata_conformance!(in_memory);
}

mod kept_on_disk {
    use super::on_disk;
    crate::metadata_conformance!(on_disk);
}

#[tokio::test]
async fn a_watch_that_is_too_slow_ends_with_an_error() {
    let Embedded { store, .. } = in_memory().await;
    let mut slow = store.watch("/", Revision(1)).await.unwrap();
    fill(&store, "/").await;
    let Err(WatchError::Compacted { compacted }) = next(&mut slow).await else {
        panic!("the watch did not report the compaction")
    };
    assert!(slow.next().await.is_none(), "a watch must end after an error");
    // A new watch that starts right after the compacted revision must miss no change.
    let mut changes = store.watch("/", compacted.next()).await.unwrap();
    for _ in 0..MAX_TXN_OPS {
        assert_eq!(next(&mut changes).await.unwrap().revision(), compacted.next());
    }
}

#[tokio::test]
async fn leases_expire_exactly_on_time() {
    let Embedded { store, clock, .. } = in_memory().await;
    let lease = store.grant_lease(Duration::from_secs(10)).await.unwrap();
    succeeded(store.txn(vec![], vec![leased("/n/1", lease)]).await);
    for _ in 0..5 {
        clock.advance(Duration::from_secs(8));
        store.keep_alive(lease).await.unwrap();
        assert_eq!(store.expire_leases().await, Ok(0));
    }
    clock.advance(Duration::from_secs(9));
    assert_eq!(store.expire_leases().await, Ok(0));
    clock.advance(Duration::from_secs(1));
    assert_eq!(store.expire_leases().await, Ok(1));
    assert_eq!(store.get("/n/1").await, Ok(None));
}

#[tokio::test]
async fn an_outage_ends_calls_and_watches_but_no_leases() {
    let Embedded { store, clock, .. } = in_memory().await;
    let lease = store.grant_lease(Duration::from_secs(10)).await.unwrap();
    let revision = succeeded(store.txn(vec![], vec![leased("/n/1", lease)]).await);
    let before = store.list("").await.unwrap();
    let mut changes = store.watch("/", revision).await.unwrap();

    store.stop();
    assert!(next(&mut changes).await.is_ok(), "a watch must report the changes before the outage");
    assert!(matches!(next(&mut changes).await, Err(WatchError::Unavailable(_))));
    assert!(changes.next().await.is_none(), "a watch must end after an error");
    clock.advance(Duration::from_secs(60));
    assert_eq!(store.expire_leases().await, Ok(0));
    let unreachable = [
        store.get("/n/1").await.err(),
        store.list("").await.err(),
        store.txn(vec![], vec![Op::put("/a", "1")]).await.err(),
        store.watch("/", revision).await.err(),
        store.grant_lease(Duration::from_secs(1)).await.err(),
        store.keep_alive(lease).await.err(),
        store.revoke_lease(lease).await.err(),
    ];
    for error in unreachable {
        assert!(matches!(error, Some(MetadataError::Unavailable(_))), "{error:?}");
    }

    store.resume();
    assert_eq!(store.list("").await, Ok(before));
    let mut changes = store.watch("/", revision.next()).await.unwrap();
    let written = put(&store, "/a", "1").await;
    assert_eq!(next(&mut changes).await.unwrap().revision(), written);
    // The lease restarts with its full duration, because its holder could not renew it during the outage.
    clock.advance(Duration::from_secs(9));
    assert_eq!(store.expire_leases().await, Ok(0));
    clock.advance(Duration::from_secs(1));
    assert_eq!(store.expire_leases().await, Ok(1));
}
