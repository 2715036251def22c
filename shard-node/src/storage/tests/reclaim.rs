//! Removed groups release their disk space, and other groups keep their data.

use super::files;
use super::mirror::owner;
use crate::storage::testing::Random;
use crate::storage::{
    BatchDone, Durability, FjallBackend, FjallOptions, Generation, GroupStore, Kept, Reader, Space, StateKind, Store,
    state_key, state_range,
};
use bytes::Bytes;
use fulcrum_types::GroupId;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const RECORDS: u32 = 1_500;
const RECORD_BYTES: usize = 4 * 1024;
const GROUP_BYTES: u64 = RECORDS as u64 * RECORD_BYTES as u64;
const GONE: GroupId = GroupId(2);
const GROUPS: [GroupId; 3] = [GroupId(1), GONE, GroupId(3)];

fn open(path: &Path) -> (Store, Receiver<BatchDone>) {
    let options = FjallOptions {
        memtable_bytes: 1024 * 1024,
        journal_bytes: 1024 * 1024 * 1024,
        compact_after: Duration::from_millis(10),
        ..FjallOptions::default()
    };
    let (sender, done) = channel();
    let notifier = Arc::new(move |d| {
        let _ = sender.send(d);
    });
    let (backend, _) = FjallBackend::open(path, &owner(), options, notifier).unwrap();
    (Store::new(Box::new(backend)), done)
}

fn settle(store: &mut Store, done: &Receiver<BatchDone>) {
    while store.flush(Durability::Synced).is_some() {
        store.persisted(done.recv().unwrap().id);
    }
}

fn fill(store: &mut Store, done: &Receiver<BatchDone>) {
    let mut random = Random::new(7);
    for record in 0..RECORDS {
        for group in GROUPS {
            let key = state_key(group, Generation(0), StateKind::Value, &record.to_be_bytes());
            let value: Bytes = (0..RECORD_BYTES / 8)
                .flat_map(|_| random.next().to_be_bytes())
                .collect();
            store.put(Space::State, key, value);
        }
        if record % 100 == 0 {
            settle(store, done);
        }
    }
    settle(store, done);
}

fn records(store: &Store, group: GroupId) -> usize {
    let (start, end) = state_range(group, Generation(0), StateKind::Value);
    store.range(Space::State, &start, &end).map(Result::unwrap).count()
}

/// Returns the total size of all tables, in bytes.
fn tables(path: &Path) -> u64 {
    let tables = files::all(&path.join("store/keyspaces"));
    // Skip files that cannot be read, because the engine may delete a table after the directory was listed.
    tables
        .iter()
        .filter_map(|table| table.metadata().ok())
        .map(|found| found.len())
        .sum()
}

/// Waits up to 30 s until the total size of all tables satisfies `fits`. The engine writes and merges tables on its own
/// threads.
#[expect(clippy::disallowed_methods, reason = "it waits for another thread, with a bound")]
fn wait_for_tables(path: &Path, fits: impl Fn(u64) -> bool) -> u64 {
    for _ in 0..3000 {
        if fits(tables(path)) {
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    tables(path)
}

#[test]
fn removing_a_group_frees_its_disk_space_and_keeps_other_groups() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, done) = open(directory.path());
    fill(&mut store, &done);
    let before = wait_for_tables(directory.path(), |bytes| bytes > 2 * GROUP_BYTES);
    assert!(
        before > 2 * GROUP_BYTES,
        "{before} bytes on disk for three groups of {GROUP_BYTES} bytes"
    );

    remove(&mut store, &done);
    let most = 2 * GROUP_BYTES + GROUP_BYTES / 4;
    let after = wait_for_tables(directory.path(), |bytes| bytes < most);
    assert!(after < most, "{before} bytes before the removal, {after} after it");

    let left = |store: &Store| GROUPS.map(|group| records(store, group));
    let expected = [RECORDS as usize, 0, RECORDS as usize];
    assert_eq!(left(&store), expected);
    drop(store);
    let (store, _done) = open(directory.path());
    assert_eq!(left(&store), expected, "records are missing after a restart");
}

#[test]
fn removing_the_last_written_group_frees_the_full_journals() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, done) = open(directory.path());
    let mut random = Random::new(7);
    let value: Bytes = (0..128 * 1024).flat_map(|_| random.next().to_be_bytes()).collect();
    // The engine begins a new journal after 64 MB.
    for record in 0..72u32 {
        let key = state_key(GONE, Generation(0), StateKind::Value, &record.to_be_bytes());
        store.put(Space::State, key, value.clone());
        settle(&mut store, &done);
    }
    let journal = directory.path().join("store/0.jnl");
    assert!(journal.exists());
    remove(&mut store, &done);
    wait_for_tables(directory.path(), |_| !journal.exists());
    assert!(!journal.exists());
}

fn remove(store: &mut Store, done: &Receiver<BatchDone>) {
    GroupStore::reset(store, GONE).unwrap();
    while !GroupStore::remove(store, GONE, 100, Kept::Nothing).unwrap() {
        settle(store, done);
    }
    settle(store, done);
}
