//! Disk space: removed groups release theirs, other groups keep their data, and the journal has a size limit.

use super::files;
use super::mirror::open_with;
use crate::storage::{
    BatchDone, Durability, Generation, GroupStore, Kept, Reader, Space, StateKind, Store, state_key, state_range,
};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::GroupId;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::Duration;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const RECORDS: u32 = 1_500;
const RECORD_BYTES: usize = 4 * 1024;
const GROUP_BYTES: u64 = RECORDS as u64 * RECORD_BYTES as u64;
const GONE: GroupId = GroupId(2);
const GROUPS: [GroupId; 3] = [GroupId(1), GONE, GroupId(3)];

fn open(path: &Path, checkpoint_bytes: u64) -> (Store, Receiver<BatchDone>) {
    let (backend, _, done) = open_with(path, checkpoint_bytes).unwrap();
    (Store::new(Box::new(backend)), done)
}

fn settle(store: &mut Store, done: &Receiver<BatchDone>) {
    while store.flush(Durability::Synced).is_some() {
        let batch = done.recv().unwrap();
        assert_eq!(batch.result, Ok(()));
        store.persisted(batch.id);
    }
}

/// Writes records of the group [`GONE`], each in its own batch.
fn write(store: &mut Store, done: &Receiver<BatchDone>, records: Range<u32>) {
    for record in records {
        let key = state_key(GONE, Generation(0), StateKind::Value, &record.to_be_bytes());
        store.put(Space::State, key, Bytes::from(vec![7; RECORD_BYTES]));
        settle(store, done);
    }
}

fn fill(store: &mut Store, done: &Receiver<BatchDone>) {
    let mut random = Rng::with_seed(7);
    for record in 0..RECORDS {
        for group in GROUPS {
            let key = state_key(group, Generation(0), StateKind::Value, &record.to_be_bytes());
            let value: Bytes = (0..RECORD_BYTES / 8).flat_map(|_| random.u64(..).to_be_bytes()).collect();
            store.put(Space::State, key, value);
        }
        if record % 100 == 0 {
            settle(store, done);
        }
    }
    settle(store, done);
}

fn records(store: &impl Reader, group: GroupId) -> usize {
    let (start, end) = state_range(group, Generation(0), StateKind::Value);
    store.range(Space::State, &start, &end).map(Result::unwrap).count()
}

/// Returns the total size of all tables, in bytes.
fn tables(path: &Path) -> u64 {
    let tables = files::all(&path.join("store"));
    // Skip files that cannot be read, because the engine may delete a table after the directory was listed.
    tables.iter().filter_map(|table| table.metadata().ok()).map(|found| found.len()).sum()
}

/// Waits up to 30 s until the total size of all tables satisfies `fits`. The engine writes and merges tables on its own
/// threads. The store runs empty iterations meanwhile, because checkpoints begin only at the end of an iteration.
#[expect(clippy::disallowed_methods, reason = "it waits for another thread, with a bound")]
fn wait_for_tables(store: &mut Store, path: &Path, fits: impl Fn(u64) -> bool) -> u64 {
    for _ in 0..3000 {
        assert_eq!(store.close_iteration(), None);
        let bytes = tables(path);
        if fits(bytes) {
            return bytes;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    tables(path)
}

/// The tombstones are smaller than `checkpoint_bytes`, so the removal itself must cause a checkpoint.
#[test]
fn removing_a_group_frees_its_disk_space_and_keeps_other_groups() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, done) = open(directory.path(), MIB);
    fill(&mut store, &done);
    let most = 2 * GROUP_BYTES + GROUP_BYTES / 4;
    let before = wait_for_tables(&mut store, directory.path(), |bytes| bytes > most);
    assert!(before > most, "{before} bytes on disk for three groups of {GROUP_BYTES} bytes");

    remove(&mut store, &done);
    let after = wait_for_tables(&mut store, directory.path(), |bytes| bytes < most);
    assert!(after < most, "{before} bytes before the removal, {after} after it");

    let left = |store: &Store| GROUPS.map(|group| records(store, group));
    let expected = [RECORDS as usize, 0, RECORDS as usize];
    assert_eq!(left(&store), expected);
    drop(store);
    let (store, _done) = open(directory.path(), MIB);
    assert_eq!(left(&store), expected, "records are missing after a restart");
}

#[test]
fn a_snapshot_keeps_the_records_of_a_removed_group() {
    let directory = files::temporary();
    let (mut store, done) = open(directory.path(), MIB);
    write(&mut store, &done, 0..20);
    drop(store);
    // The restart moves 20 records into a table, which the removal drops. The next 10 records stay in memory.
    let (mut store, done) = open(directory.path(), MIB);
    write(&mut store, &done, 20..30);
    let snapshot = store.snapshot_of(GONE);
    remove(&mut store, &done);
    store.close_iteration();
    assert_eq!((records(&store, GONE), records(&snapshot, GONE)), (0, 30));
    store.close().unwrap();
    assert_eq!(records(&snapshot, GONE), 30);
}

#[test]
fn the_journal_stays_within_its_size_limit() {
    let directory = files::temporary();
    let sizes = || files::JOURNALS.map(|name| directory.path().join(name).metadata().unwrap().len());
    let (mut store, done) = open(directory.path(), 32 * KIB);
    write(&mut store, &done, 0..300);
    // Each journal file holds at most `2 * checkpoint_bytes` plus two batches. Files grow in steps of 128 KiB, so one
    // step is enough here.
    assert_eq!(sizes(), [128 * KIB; 2]);
    drop(store);
    let (store, _done) = open(directory.path(), 32 * KIB);
    assert_eq!(records(&store, GONE), 300);
    assert_eq!(sizes(), [0; 2], "a restart must empty the journal");
}

fn remove(store: &mut Store, done: &Receiver<BatchDone>) {
    GroupStore::reset(store, GONE).unwrap();
    let mut cursor = Default::default();
    while !GroupStore::remove(store, GONE, &mut cursor, 100, Kept::Nothing).unwrap() {
        settle(store, done);
    }
    settle(store, done);
}
