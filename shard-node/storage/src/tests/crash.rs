//! Crash tests. The store must keep a prefix of the batches, including every batch that was reported as synced.

use super::mirror::{open_disk, owner};
use crate::*;
use bytes::Bytes;
use fastrand::Rng;
use std::sync::Arc;

pub(super) fn number(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

/// Stages batch `n`. The batch adds a record with key `n` and sets the `last` counter to `n`.
pub(super) fn stage(store: &mut Store, n: u64, durability: Durability) -> BatchId {
    store.put(Space::Log, number(n), Bytes::from(vec![7; 300]));
    store.put(Space::Meta, Bytes::from_static(b"last"), number(n));
    store.require(durability)
}

/// Returns the number of batches in the store. Panics if they are not a prefix of the staged batches.
pub(super) fn prefix(store: &impl Reader) -> u64 {
    let last = store.get(Space::Meta, b"last").unwrap();
    let last = last.map_or(0, |b| u64::from_be_bytes(b[..].try_into().unwrap()));
    let found: Vec<_> = store.range(Space::Log, &[], &[]).map(|r| r.unwrap().0).collect();
    assert_eq!(found, (1..=last).map(number).collect::<Vec<_>>());
    last
}

#[test]
fn a_crash_keeps_synced_batches_and_a_prefix_of_the_others() {
    for seed in 0..300 {
        let mut random = Rng::with_seed(seed);
        let disk = MemoryDisk::new();
        let (backend, _) = disk.open(Arc::new(|_| {}));
        let mut store = Store::new(Box::new(backend));
        let (mut staged, mut synced) = (0, 0);
        let mut submitted = 0;
        for _ in 0..random.u64(..40) {
            match random.u64(..3) {
                0 => {
                    staged += 1;
                    let urgent = [Durability::Lazy, Durability::Written, Durability::Synced];
                    stage(&mut store, staged, urgent[random.usize(..3)]);
                }
                1 => submitted = store.close_iteration().map_or(submitted, |_| staged),
                _ => {
                    let Some(done) = disk.complete() else { continue };
                    store.persisted(done.id);
                    if done.sync.is_some() {
                        synced = submitted;
                    }
                }
            }
        }
        let survivors = random.usize(..=disk.unsynced());
        disk.crash(survivors);
        let (backend, clean) = disk.open(Arc::new(|_| {}));
        assert!(!clean);
        let left = prefix(&Store::new(Box::new(backend)));
        assert!(
            (synced..=submitted).contains(&left),
            "seed {seed}: {left} batches are left, expected {synced} to {submitted}"
        );
    }
}

#[test]
fn handles_from_before_a_crash_write_nothing() {
    let disk = MemoryDisk::new();
    let (backend, _) = disk.open(Arc::new(|_| {}));
    let mut old = Store::new(Box::new(backend));
    stage(&mut old, 1, Durability::Synced);
    disk.crash(0);
    old.close_iteration();
    assert_eq!(disk.pending(), None);
    assert!(disk.dump(Space::Log).is_empty());
}

#[test]
fn iterations_during_a_disk_stall_share_one_batch() {
    let disk = MemoryDisk::new();
    let (backend, _) = disk.open(Arc::new(|_| {}));
    let mut store = Store::new(Box::new(backend));
    let first = stage(&mut store, 1, Durability::Synced);
    assert_eq!(store.close_iteration(), Some(first));
    let waiting: Vec<_> = (2..20)
        .map(|n| {
            let id = stage(&mut store, n, Durability::Synced);
            assert_eq!(store.close_iteration(), None);
            id
        })
        .collect();
    assert!(waiting.iter().all(|id| *id == waiting[0]));
    assert_eq!(disk.complete().map(|d| d.id), Some(first));
    store.persisted(first);
    assert_eq!(store.close_iteration(), Some(waiting[0]));
}

#[test]
fn a_lazy_change_alone_is_written_only_by_a_flush() {
    let disk = MemoryDisk::new();
    let (backend, _) = disk.open(Arc::new(|_| {}));
    let mut store = Store::new(Box::new(backend));
    stage(&mut store, 1, Durability::Lazy);
    assert_eq!(store.close_iteration(), None);
    let id = store.flush(Durability::Written).unwrap();
    assert_eq!(disk.pending(), Some((id, false)));
    store.persisted(disk.complete().unwrap().id);
    assert_eq!(store.flush(Durability::Written), None, "nothing must be left to write");
    let id = store.flush(Durability::Synced).unwrap();
    assert_eq!(disk.pending(), Some((id, true)), "the written batch must still be synced");
    store.persisted(disk.complete().unwrap().id);
    assert_eq!(store.flush(Durability::Synced), None);
}

#[test]
fn a_dropped_store_loses_only_unsubmitted_changes() {
    let directory = tempfile::tempdir().unwrap();
    let (backend, clean, done) = open_disk(directory.path());
    assert!(clean);
    let mut store = Store::new(Box::new(backend));
    for n in 1..=20 {
        let id = stage(&mut store, n, Durability::Synced);
        store.close_iteration();
        assert_eq!(done.recv().unwrap().id, id);
        store.persisted(id);
    }
    stage(&mut store, 21, Durability::Lazy);
    drop(store);
    let (backend, clean, _) = open_disk(directory.path());
    assert!(!clean);
    let store = Store::new(Box::new(backend));
    assert_eq!(prefix(&store), 20);
    store.close().unwrap();
    assert!(open_disk(directory.path()).1);
}

#[test]
fn a_data_directory_stays_locked_while_a_snapshot_exists() {
    let directory = tempfile::tempdir().unwrap();
    let (backend, _, _done) = open_disk(directory.path());
    let snapshot = backend.snapshot(None);
    drop(backend);
    let again = || DiskBackend::open(directory.path(), &owner(), DiskOptions::default(), Arc::new(|_| {}), || {});
    assert!(matches!(again(), Err(StorageError::Locked { .. })), "a snapshot must keep the directory locked");
    drop(snapshot);
    assert!(again().is_ok());
}

#[test]
fn a_failed_write_is_reported_and_not_retried() {
    let disk = MemoryDisk::new();
    let (backend, _) = disk.open(Arc::new(|_| {}));
    let mut store = Store::new(Box::new(backend));
    let full = StorageError::Full { path: "x".into() };
    disk.fail_writes(full.clone());
    stage(&mut store, 1, Durability::Synced);
    store.close_iteration();
    assert_eq!(disk.complete().unwrap().result, Err(full.clone()));
    assert_eq!(store.close(), Err(full));
}
