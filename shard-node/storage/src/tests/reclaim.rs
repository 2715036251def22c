//! Disk space follows the live data, a snapshot costs one copy, and the journal has a size limit.

use super::files;
use super::mirror::{open_eager, open_with};
use crate::*;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::GroupId;
use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use tempfile::TempDir;

const KIB: u64 = 1024;
const RECORDS: u32 = 1_000;
const RECORD_BYTES: usize = 2 * 1024;
const GROUP_BYTES: u64 = RECORDS as u64 * RECORD_BYTES as u64;
const GONE: GroupId = GroupId(2);
pub(super) const GROUPS: [GroupId; 3] = [GroupId(1), GONE, GroupId(3)];

pub(super) fn key(group: GroupId, record: u32) -> Bytes {
    state_key(group, Generation(0), StateKind::Value, &record.to_be_bytes())
}

pub(super) fn settle(store: &mut Store, done: &Receiver<BatchDone>) {
    while store.flush(Durability::Synced).is_some() {
        let batch = done.recv().unwrap();
        assert_eq!(batch.result, Ok(()));
        store.persisted(batch.id);
    }
}

/// Writes random values to these records, in batches of 10.
pub(super) fn overwrite(
    store: &mut Store,
    done: &Receiver<BatchDone>,
    group: GroupId,
    records: impl Iterator<Item = u32>,
) {
    let mut random = Rng::with_seed(7);
    for (count, record) in records.enumerate() {
        let mut value = vec![0; RECORD_BYTES];
        random.fill(&mut value);
        store.put(Space::State, key(group, record), value.into());
        if count % 10 == 9 {
            settle(store, done);
        }
    }
    settle(store, done);
}

pub(super) fn records(store: &impl Reader, group: GroupId) -> usize {
    let (start, end) = state_range(group, Generation(0), StateKind::Value);
    store.range(Space::State, &start, &end).map(Result::unwrap).count()
}

/// Runs empty iterations for up to 30 s, until a condition holds. The storage threads work meanwhile.
#[expect(clippy::disallowed_methods, reason = "it waits for another thread, with a bound")]
#[track_caller]
pub(super) fn eventually(store: &mut Store, mut condition: impl FnMut(&mut Store) -> bool) {
    for _ in 0..6000 {
        // These batches are empty, so nothing depends on their completion.
        store.close_iteration().into_iter().for_each(|batch| store.persisted(batch));
        if condition(store) {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("the condition never held");
}

/// Returns the total size of all table files, in bytes.
fn tables(path: &Path) -> u64 {
    // Skip files that cannot be read, because a file may be deleted after the directory was listed.
    files::all(&path.join("tables")).iter().filter_map(|table| table.metadata().ok()).map(|found| found.len()).sum()
}

/// Returns a store with three full groups.
fn filled() -> (TempDir, Store, Receiver<BatchDone>) {
    let directory = files::temporary();
    let (mut store, done) = open_eager(directory.path(), 256 * KIB);
    GROUPS.into_iter().for_each(|group| overwrite(&mut store, &done, group, 0..RECORDS));
    store.close().unwrap();
    let (store, done) = open_eager(directory.path(), 256 * KIB);
    assert!(tables(directory.path()) > 3 * GROUP_BYTES);
    (directory, store, done)
}

#[test]
#[ignore = "slow"]
fn an_idle_store_frees_the_space_of_removed_deleted_and_shrunken_records() {
    type Free = fn(&mut Store);
    let frees: [(Free, usize); 3] = [
        (|store| GroupStore::remove(store, GONE, KeptRecords::Nothing), 0),
        (|store| (0..RECORDS).for_each(|record| store.delete(Space::State, key(GONE, record))), 0),
        (|store| (0..RECORDS).for_each(|record| store.put(Space::State, key(GONE, record), "small".into())), 1),
    ];
    for (free, is_kept) in frees {
        let (directory, mut store, done) = filled();
        free(&mut store);
        settle(&mut store, &done);
        eventually(&mut store, |_| tables(directory.path()) < 2 * GROUP_BYTES + GROUP_BYTES / 2);
        drop(store);
        let (store, _done) = open_eager(directory.path(), 256 * KIB);
        assert_eq!(GROUPS.map(|group| records(&store, group)), [1, is_kept, 1].map(|kept| kept * RECORDS as usize));
    }
}

#[test]
#[ignore = "slow"]
fn a_snapshot_keeps_one_copy_until_it_ends() {
    let (directory, mut store, done) = filled();
    let (before, snapshot) = (tables(directory.path()), store.snapshot_of(GONE));
    let first = store.get(Space::State, &key(GONE, 0)).unwrap();
    overwrite(&mut store, &done, GONE, (0..10 * RECORDS).rev().map(|record| record % RECORDS));
    eventually(&mut store, |_| tables(directory.path()) < before + 2 * GROUP_BYTES);
    assert_eq!(
        (records(&snapshot, GONE), snapshot.get(Space::State, &key(GONE, 0)).unwrap()),
        (RECORDS as usize, first)
    );
    drop(snapshot);
    eventually(&mut store, |_| tables(directory.path()) < 4 * GROUP_BYTES);
}

#[test]
#[ignore = "slow"]
fn a_pin_survives_merges_and_crashes_until_it_is_released() {
    let content = |state: &StoreSnapshot| Vec::from_iter(state.range(Space::State, &[], &[]).map(Result::unwrap));
    let (directory, mut store, mut done) = filled();
    store.delete(Space::State, key(GONE, 0));
    store.deferring(|store| store.put(Space::State, key(GONE, RECORDS), "only in memory".into()));
    let id = PinId { group: GONE, label: "cut".into() };
    let expected = content(&store.pin(id.clone()));
    for _ in 0..2 {
        overwrite(&mut store, &done, GONE, (0..2 * RECORDS).rev().map(|record| record % RECORDS));
        drop(store);
        (store, done) = open_eager(directory.path(), 256 * KIB);
        let (found, state) = store.pins(GONE).pop().unwrap();
        assert!(found == id && content(&state) == expected);
    }
    GroupStore::remove(&mut store, GONE, KeptRecords::Nothing);
    settle(&mut store, &done);
    eventually(&mut store, |_| tables(directory.path()) < 3 * GROUP_BYTES);
    drop(store);
    assert!(open_eager(directory.path(), 256 * KIB).0.pins(GONE).is_empty());
}

#[test]
fn a_pin_survives_a_clean_stop_before_its_checkpoint() {
    let content = |state: &StoreSnapshot| Vec::from_iter(state.range(Space::State, &[], &[]).map(Result::unwrap));
    let (directory, mut store, _done) = filled();
    store.deferring(|store| store.put(Space::State, key(GONE, RECORDS), "only in memory".into()));
    let id = PinId { group: GONE, label: "cut".into() };
    let expected = content(&store.pin(id.clone()));
    store.deferring(|store| store.delete(Space::State, key(GONE, RECORDS)));
    assert!(store.written_pin(&id).is_none());
    store.close().unwrap();

    let (store, _done) = open_eager(directory.path(), 256 * KIB);
    assert!(content(&store.written_pin(&id).unwrap()) == expected);
}

#[test]
fn the_journal_stays_within_its_size_limit() {
    let directory = files::temporary();
    let sizes = || files::JOURNALS.map(|name| directory.path().join(name).metadata().unwrap().len());
    let (mut store, done) = open_eager(directory.path(), 32 * KIB);
    overwrite(&mut store, &done, GONE, 0..600);
    // Each journal file holds at most `2 * checkpoint_bytes` plus two batches. Files grow in steps of 128 KiB, so one
    // step is enough here.
    assert_eq!(sizes(), [128 * KIB; 2]);
    drop(store);
    let (backend, _, _done) = open_with(directory.path(), 32 * KIB).unwrap();
    assert_eq!(records(&backend, GONE), 600);
    assert_eq!(sizes(), [0; 2], "a restart must empty the journal");
}

#[test]
#[ignore = "slow"]
fn the_journal_of_an_idle_store_shrinks() {
    let directory = files::temporary();
    let (mut store, done) = open_eager(directory.path(), 8 << 20);
    (0..5).for_each(|record| store.put(Space::State, key(GONE, record), vec![0; 1 << 20].into()));
    settle(&mut store, &done);
    let is_small = |name| directory.path().join(name).metadata().unwrap().len() <= 1 << 20;
    eventually(&mut store, |_| files::JOURNALS.into_iter().all(is_small));
}

#[test]
fn an_unused_file_shrinks_before_it_is_freed_unless_it_has_another_link() {
    let (directory, mut store, done) = filled();
    let pinned = store.snapshot();
    let mut found = files::all(&directory.path().join("tables")).into_iter();
    let mut open = || found.find_map(|path| Some((std::fs::File::open(&path).ok()?, path))).unwrap();
    let ((linked, path), (plain, _)) = (open(), open());
    std::fs::hard_link(path, directory.path().join("copy")).unwrap();
    let length = linked.metadata().unwrap().len();
    drop(pinned);
    GROUPS.into_iter().for_each(|group| GroupStore::remove(&mut store, group, KeptRecords::Nothing));
    settle(&mut store, &done);
    eventually(&mut store, |_| tables(directory.path()) == 0 && plain.metadata().unwrap().len() == 0);
    assert!(length > 0 && linked.metadata().unwrap().len() == length);
}

#[test]
fn sorted_data_needs_no_merge() {
    let directory = files::temporary();
    let (backend, _, done) = open_with(directory.path(), 1 << 30).unwrap();
    let mut store = Store::new(Box::new(backend));
    // With 24 runs, a checkpoint would wait for a merge.
    for part in 0..30 {
        overwrite(&mut store, &done, GONE, part * 150..(part + 1) * 150);
        store.checkpoint();
        store.persisted(done.recv().unwrap().id);
    }
    assert_eq!(records(&store, GONE), 30 * 150);
    store.close().unwrap();
    let sizes = files::all(&directory.path().join("tables")).into_iter().map(|file| file.metadata().unwrap().len());
    assert_eq!(Vec::from_iter(sizes.map(|bytes| bytes / (300 * KIB))), [1; 30]);
}

/// Writes 6 checkpoints like a restore, and waits for their merge. Returns the number of records.
fn write_nearly_sorted(store: &mut Store, done: &Receiver<BatchDone>) -> u32 {
    const PARTS: u32 = 6;
    const PART: u32 = 200;
    let mut random = Rng::with_seed(7);
    for part in 0..PARTS {
        // Each part also writes the first records of the next one. The others are before and after all values.
        for record in part * PART..(part + 1) * PART + 3 {
            let value = Bytes::from_iter((0..RECORD_BYTES).map(|_| random.u8(..)).chain([part as u8]));
            store.put(Space::State, key(GONE, record), value);
        }
        for kind in [StateKind::Applied, StateKind::Client] {
            store.put(Space::State, state_key(GONE, Generation(0), kind, &[]), vec![part as u8].into());
        }
        store.checkpoint();
        store.persisted(done.recv().unwrap().id);
    }
    eventually(store, |store| store.counts().most_runs <= 3 && store.counts().merge_debt_bytes == 0);

    let found = store.range(Space::State, &[], &[]).map(|record| u32::from(*record.unwrap().1.last().unwrap()));
    let values = (0..PARTS * PART + 3).map(|record| (record / PART).min(PARTS - 1));
    assert!(found.eq([PARTS - 1].into_iter().chain(values).chain([PARTS - 1])));
    PARTS * PART + 3
}

#[test]
fn a_merge_moves_tables_that_overlap_only_at_their_edges() {
    let directory = files::temporary();
    let (backend, _, done) = open_with(directory.path(), 4 << 20).unwrap();
    let mut store = Store::new(Box::new(backend));
    let count = write_nearly_sorted(&mut store, &done);

    // Only the table with the copied edges can span the next key.
    let blocks_read = || store.counts().cache_hits + store.counts().cache_misses;
    let before = blocks_read();
    assert_eq!(store.get(Space::State, &key(GONE, count)), Ok(None));
    assert!(blocks_read() - before <= 1);
    store.close().unwrap();

    // A copy would have combined the tables in one large file.
    let sizes = files::all(&directory.path().join("tables")).into_iter().map(|file| file.metadata().unwrap().len());
    assert_eq!(Vec::from_iter(sizes.map(|bytes| bytes / (300 * KIB)).filter(|size| *size > 0)), [1; 6]);

    let (mut store, done) = open_eager(directory.path(), 4 << 20);
    assert_eq!(records(&store, GONE), count as usize);
    (0..count).for_each(|record| store.delete(Space::State, key(GONE, record)));
    settle(&mut store, &done);
    eventually(&mut store, |_| tables(directory.path()) < 100 * KIB);
}

#[test]
fn a_merge_for_garbage_does_not_move_a_table_of_tombstones() {
    let directory = files::temporary();
    let (mut store, done) = open_eager(directory.path(), 4 << 20);
    (0..30_000).for_each(|record| store.delete(Space::State, key(GONE, record)));
    settle(&mut store, &done);
    eventually(&mut store, |store| store.state_bytes(GONE) == 0);
}

#[test]
fn a_large_batch_grows_the_journal_without_zeros() {
    let directory = files::temporary();
    let (backend, _, done) = open_with(directory.path(), 1 << 30).unwrap();
    let mut store = Store::new(Box::new(backend));
    store.put(Space::State, key(GONE, 0), vec![1; 150 * KIB as usize].into());
    settle(&mut store, &done);
    assert_eq!(directory.path().join(files::JOURNALS[0]).metadata().unwrap().len() / KIB, 150);
}
