//! Tests with restarts, damaged files and failed writes.

use super::*;
use crate::error::StartError;
use std::fs;
use std::path::PathBuf;

fn file(directory: &Path) -> PathBuf {
    directory.join(store_file::NAME)
}

/// Returns the path of the temporary file that holds the new content until the write is complete.
fn draft(directory: &Path) -> PathBuf {
    directory.join(format!("{}.new", store_file::NAME))
}

/// Returns the whole content of a store, as readers see it.
async fn seen(store: &EmbeddedMetadata) -> Listing {
    store.list("").await.unwrap()
}

#[tokio::test]
async fn everything_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    let store = open(dir.path(), &clock);
    put(&store, "/a", "1").await;
    put(&store, "/b", "2").await;
    succeeded(store.txn(vec![], vec![delete("/a")]).await);
    let lease = store.grant_lease(Duration::from_secs(10)).await.unwrap();
    succeeded(store.txn(vec![], vec![leased("/n", lease)]).await);
    let before = seen(&store).await;
    drop(store);

    clock.advance(Duration::from_secs(60));
    let store = open(dir.path(), &clock);
    assert_eq!(seen(&store).await, before);
    // The lease restarts with its full duration, because its holder could not renew it while the store was down.
    assert_eq!(store.expire_leases().await, Ok(0));
    store.keep_alive(lease).await.unwrap();
    clock.advance(Duration::from_secs(10));
    assert_eq!(store.expire_leases().await, Ok(1));
    assert_ne!(store.grant_lease(Duration::from_secs(1)).await.unwrap(), lease);
    // The restart dropped the history, so a watch from an earlier revision must fail as compacted.
    let mut changes = store.watch("/", Revision(1)).await.unwrap();
    assert!(matches!(next(&mut changes).await, Err(WatchError::Compacted { .. })));
}

#[tokio::test]
async fn an_unfinished_write_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    let store = open(dir.path(), &clock);
    put(&store, "/a", "1").await;
    let before = seen(&store).await;
    drop(store);
    fs::write(draft(dir.path()), "half a file").unwrap();
    let store = open(dir.path(), &clock);
    assert_eq!(seen(&store).await, before);
    put(&store, "/a", "2").await;
    let after = seen(&store).await;
    drop(store);
    assert_eq!(seen(&open(dir.path(), &clock)).await, after);
}

#[tokio::test]
async fn a_failed_write_is_not_applied() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    let store = open(dir.path(), &clock);
    put(&store, "/a", "1").await;
    let before = seen(&store).await;
    fs::create_dir(draft(dir.path())).unwrap();
    let error = store.txn(vec![], vec![Op::put("/a", "2")]).await.unwrap_err();
    assert!(matches!(error, MetadataError::Unavailable(_)), "{error}");
    assert!(error.to_string().contains(store_file::NAME), "{error}");
    assert_eq!(seen(&store).await, before);
    fs::remove_dir(draft(dir.path())).unwrap();
    assert_eq!(put(&store, "/a", "2").await, before.revision.next());
}

#[tokio::test]
async fn a_damaged_file_is_rejected_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    let store = open(dir.path(), &clock);
    put(&store, "/a", "1").await;
    drop(store);
    let mut content = fs::read(file(dir.path())).unwrap();
    content[20] ^= 1;
    fs::write(file(dir.path()), &content).unwrap();
    let error = EmbeddedMetadata::open(dir.path(), None, clock).err().unwrap();
    assert!(matches!(error, StartError::Corrupt { .. }), "{error}");
    let message = error.to_string();
    assert!(message.contains(store_file::NAME) && message.contains("backup"), "{message}");
    assert_eq!(fs::read(file(dir.path())).unwrap(), content);
}

#[test]
fn a_newer_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    checked_file::replace(dir.path(), store_file::NAME, b"9 test\nunknown").unwrap();
    let clock = Arc::new(ManualClock::default());
    let error = EmbeddedMetadata::open(dir.path(), None, clock).err().unwrap();
    assert!(matches!(error, StartError::NewerFormat { found: 9, supported: 1, .. }), "{error}");
}

#[tokio::test]
async fn a_directory_accepts_only_one_process_and_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    let store = EmbeddedMetadata::open(dir.path(), None, clock.clone()).unwrap();
    let id = store.cluster_id().clone();
    let again = EmbeddedMetadata::open(dir.path(), None, clock.clone()).err().unwrap();
    assert!(matches!(again, StartError::DirectoryLocked { .. }), "{again}");
    drop(store);
    let other = EmbeddedMetadata::open(dir.path(), Some(&cluster_id()), clock.clone()).err().unwrap();
    assert!(other.to_string().contains(id.as_str()) && other.to_string().contains("'test'"), "{other}");
    let same = EmbeddedMetadata::open(dir.path(), None, clock).unwrap();
    assert_eq!(*same.cluster_id(), id);
}

#[tokio::test(start_paused = true)]
async fn the_expiry_task_ends_leases() {
    let clock = Arc::new(ManualClock::default());
    let store = EmbeddedMetadata::in_memory(cluster_id(), clock.clone());
    store.spawn_expiry(Duration::from_millis(100));
    let lease = store.grant_lease(Duration::from_secs(1)).await.unwrap();
    succeeded(store.txn(vec![], vec![leased("/n", lease)]).await);
    let mut changes = store.watch("/", Revision(2)).await.unwrap();
    clock.advance(Duration::from_secs(2));
    assert_eq!(next(&mut changes).await.unwrap().revision(), Revision(2));
    // The expiry task does not keep the store alive, so the watch ends when the last handle to the store is dropped.
    drop(store);
    assert!(changes.next().await.is_none());
}
