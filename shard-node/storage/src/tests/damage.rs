//! Tests with damaged files. Unsynced data is truncated, and missing synced data is always reported.

use super::crash::{prefix, stage};
use super::files;
use super::mirror::{Model, open_disk, open_with, owner};
use crate::directory::Directory;
use crate::journal::{Journal, Recovery};
use crate::*;
use bytes::Bytes;
use fastrand::Rng;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A limit so small that [`closed`] writes tables.
const CHECKPOINT_BYTES: u64 = 64 * 1024;

/// A store after a crash. `ends` holds the end offset of each batch in the journal.
struct Ended {
    directory: TempDir,
    journal: PathBuf,
    ends: Vec<usize>,
}

fn ended(batches: &[Durability]) -> Ended {
    let directory = files::temporary();
    let (backend, _, done) = open_disk(directory.path());
    let mut store = Store::new(Box::new(backend));
    let mut ends = Vec::new();
    let journal = directory.path().join(files::JOURNALS[0]);
    for (n, durability) in (1..).zip(batches) {
        let id = stage(&mut store, n, *durability);
        store.close_iteration();
        assert_eq!(done.recv().unwrap().result, Ok(()));
        store.persisted(id);
        let bytes = fs::read(&journal).unwrap();
        // The last header in the file is the end marker.
        ends.push(memchr::memmem::rfind(&bytes, b"\xF7fulcrum").unwrap());
    }
    drop(store);
    files::trim(&journal);
    Ended { directory, journal, ends }
}

impl Ended {
    fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Copies the store. A successful open empties the journal, so each case of a test needs its own copy.
    fn copy(&self) -> Ended {
        let directory = files::copy(self.path());
        Ended { journal: directory.path().join(files::JOURNALS[0]), directory, ends: self.ends.clone() }
    }

    fn bytes(&self) -> Vec<u8> {
        fs::read(&self.journal).unwrap()
    }

    fn damage(&self, change: impl FnOnce(&mut Vec<u8>)) {
        files::edit(&self.journal, change);
    }

    fn open(&self) -> Result<u64, StorageError> {
        let (backend, clean, _done) = open_with(self.path(), CHECKPOINT_BYTES)?;
        assert!(!clean);
        Ok(prefix(&Store::new(Box::new(backend))))
    }

    /// Opens the store, writes and syncs batch `n`, and crashes.
    fn write(&self, n: u64) {
        let (backend, _, done) = open_disk(self.path());
        let mut store = Store::new(Box::new(backend));
        stage(&mut store, n, Durability::Synced);
        store.close_iteration();
        assert_eq!(done.recv().unwrap().result, Ok(()));
    }

    /// Tries twice to open the store. Asserts that each attempt fails with an error that names the journal, and changes
    /// nothing.
    fn assert_refused(&self, why: &str) {
        let before = self.bytes();
        for _ in 0..2 {
            match self.open() {
                Err(StorageError::CorruptStore { file, .. }) => {
                    assert_eq!(Path::new(&file), self.journal, "{why}");
                }
                other => panic!("{why}: {other:?}"),
            }
        }
        assert!(before == self.bytes(), "{why}");
    }
}

const UNSYNCED_TAIL: [Durability; 6] = [
    Durability::Synced,
    Durability::Synced,
    Durability::Synced,
    Durability::Synced,
    Durability::Written,
    Durability::Written,
];

#[test]
fn the_unsynced_tail_of_the_journal_stays_below_one_mebibyte() {
    let directory = files::temporary();
    let (backend, _, done) = open_with(directory.path(), 64 << 20).unwrap();
    let mut store = Store::new(Box::new(backend));
    let mut synced = Vec::new();
    for n in 1..=6 {
        store.put(Space::State, Bytes::from_static(b"page"), Bytes::from(vec![7; 400 << 10]));
        let id = stage(&mut store, n, Durability::Written);
        store.close_iteration();
        synced.push(done.recv().unwrap().sync.is_some());
        store.persisted(id);
    }
    assert_eq!(synced, [false, false, true, false, false, true]);
}

#[test]
fn a_torn_tail_is_truncated_to_the_last_complete_batch() {
    for (last, whole) in [(5, 4), (6, 5)] {
        let intact = ended(&UNSYNCED_TAIL[..last]);
        for seed in 0..6 {
            let store = intact.copy();
            let mut random = Rng::with_seed(seed);
            let (start, end) = (store.ends[last - 2], store.ends[last - 1]);
            let torn = start + random.usize(..end - start);
            store.damage(|bytes| bytes.truncate(torn));
            assert_eq!(store.open().unwrap(), whole, "{last} batches, truncated at byte {torn}");
        }
    }
}

#[test]
fn an_unsynced_batch_with_a_gap_is_truncated() {
    let store = ended(&UNSYNCED_TAIL[..5]);
    let (start, end) = (store.ends[3], store.ends[4]);
    store.damage(|bytes| bytes[start + 200..end - 20].fill(0));
    assert_eq!(store.open().unwrap(), 4);
    assert_eq!(store.open().unwrap(), 4);
}

#[test]
fn unsynced_batches_after_a_damaged_one_are_truncated() {
    let store = ended(&UNSYNCED_TAIL);
    let start = store.ends[3];
    store.damage(|bytes| bytes[start + 100..start + 200].fill(0));
    assert_eq!(store.open().unwrap(), 4, "batch 6 is intact, but batch 5 is damaged");
}

#[test]
fn writes_continue_after_a_truncation() {
    let store = ended(&UNSYNCED_TAIL[..5]);
    let torn = store.ends[4] - 1;
    store.damage(|bytes| bytes.truncate(torn));
    for n in 5..8 {
        store.write(n);
        assert_eq!(store.open().unwrap(), n);
    }
}

/// The new batch 1 has the size and the offset of the damaged one. The old batch 2 would directly follow it.
#[test]
fn an_intact_batch_after_a_damaged_one_does_not_return_after_new_writes() {
    let store = ended(&[Durability::Written; 3]);
    store.damage(|bytes| bytes[100..200].fill(0));
    store.write(1);
    assert_eq!(store.open().unwrap(), 1);
}

#[test]
fn a_store_with_damaged_synced_batches_does_not_open() {
    let store = ended(&[Durability::Synced; 5]);
    let (start, end) = (store.ends[1], store.ends[2]);
    store.damage(|bytes| bytes[start..end].fill(0));
    store.assert_refused("a synced batch in the middle is missing");
    files::forget_synced(store.path());
    store.assert_refused("the headers of later batches must reveal the loss");
}

#[test]
fn the_watermark_reveals_missing_synced_batches() {
    let store = ended(&[Durability::Synced; 5]);
    let start = store.ends[3];
    let kept = store.bytes();
    store.damage(|bytes| bytes[start..].fill(0));
    assert!(matches!(store.open(), Err(StorageError::CorruptStore { .. })));
    store.damage(|bytes| *bytes = kept);
    store.damage(|bytes| bytes[start + 30] ^= 4);
    store.assert_refused("the last batch was synced");
}

/// A power loss leaves the watermark outdated, so damage to the last synced batch looks like a torn write.
#[test]
fn a_dropped_tail_is_recorded_for_all_later_starts() {
    let intact = ended(&[Durability::Synced; 3]);
    files::forget_synced(intact.path());
    let recorded = |store: &Ended| dropped_tail(&Store::new(Box::new(open_disk(store.path()).0))).unwrap();
    assert_eq!(recorded(&intact.copy()), 0);
    let start = intact.ends[1];
    type Damage<'a> = &'a dyn Fn(&mut Vec<u8>);
    let damages: [Damage<'_>; 4] =
        [&|bytes| bytes[start + 2] ^= 1, &|bytes| bytes[start + 60] ^= 1, &|bytes| bytes[start..].fill(0), &|bytes| {
            bytes.truncate(start)
        }];
    for (number, damage) in damages.into_iter().enumerate() {
        let store = intact.copy();
        store.damage(damage);
        let id = recorded(&store);
        assert_ne!(id, 0, "damage {number}");
        store.write(3);
        assert_eq!(recorded(&store), id, "damage {number}");
    }
}

#[test]
fn a_missing_journal_is_detected() {
    let store = ended(&[Durability::Synced; 3]);
    fs::remove_file(&store.journal).unwrap();
    assert!(matches!(store.open(), Err(StorageError::CorruptStore { .. })));
}

/// Damages each byte of a journal in turn. The journal's last two batches were never synced.
#[test]
fn damage_to_any_byte_of_a_journal_loses_only_unsynced_batches() {
    let store = ended(&UNSYNCED_TAIL);
    let whole = store.bytes();
    let synced = store.ends[3];
    let (directory, _) = Directory::open(store.path(), &owner()).unwrap();
    for at in 0..store.ends[5] {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 + (at % 255) as u8;
        fs::write(&store.journal, &bytes).unwrap();
        match Journal::recover(&directory, 0) {
            Ok(Recovery { changes, has_dropped_tail, journal, .. }) => {
                assert!(has_dropped_tail, "byte {at}");
                assert!(at >= synced, "damage to synced byte {at} was not detected");
                let kept: usize = if at < store.ends[4] { 4 } else { 5 };
                assert_eq!(journal.last(), kept as u64, "byte {at}");
                // Each batch adds one record, and all batches set the same counter.
                assert_eq!(changes.len(), kept + 1, "byte {at}");
            }
            Err(StorageError::CorruptStore { .. }) => {
                assert!(at < synced, "damage to unsynced byte {at} must not be an error");
                assert!(store.bytes() == bytes, "byte {at}: the journal was changed");
            }
            Err(other) => panic!("byte {at}: {other}"),
        }
    }
}

/// Creates a store with tables and a journal, closes it cleanly, and returns its content.
fn closed(path: &Path) -> Model {
    let mut model = Model::new();
    let mut random = Rng::with_seed(11);
    for _ in 0..2 {
        let (backend, _, done) = open_with(path, CHECKPOINT_BYTES).unwrap();
        let mut store = Store::new(Box::new(backend));
        for _ in 0..40 {
            for _ in 0..25 {
                let space = Space::ALL[random.usize(..4)];
                let key = Bytes::from(format!("key{:03}", random.u64(..400)));
                if random.u64(..4) == 0 {
                    store.delete(space, key.clone());
                    model.remove(&(space, key));
                } else {
                    let value = Bytes::from(vec![random.u8(..); random.usize(..300)]);
                    store.put(space, key.clone(), value.clone());
                    model.insert((space, key), value);
                }
            }
            let id = store.flush(Durability::Synced).unwrap();
            assert_eq!(done.recv().unwrap().result, Ok(()));
            store.persisted(id);
        }
        store.close().unwrap();
    }
    for name in files::JOURNALS {
        files::trim(&path.join(name));
    }
    model
}

/// Reads everything. Each read must return the written data or an error.
fn check(path: &Path, model: &Model, how: &str) -> Result<(), StorageError> {
    let (backend, _, _done) = open_with(path, CHECKPOINT_BYTES)?;
    for space in Space::ALL {
        let mut expected = model.iter().filter(|((s, _), _)| *s == space);
        for record in backend.range(space, &[], &[]) {
            let record = record?;
            let due = expected.next().map(|((_, key), value)| (key.clone(), value.clone()));
            assert!(Some(record) == due, "{how}: wrong record in {space:?}");
        }
        assert!(expected.next().is_none(), "{how}: wrong record in {space:?}");
    }
    for ((space, key), value) in model.iter().step_by(7) {
        assert!(backend.get(*space, key)?.as_ref() == Some(value), "{how}: wrong value of {key:?} in {space:?}");
    }
    Ok(())
}

fn damage_randomly(seeds: u64) {
    let intact = files::temporary();
    let model = closed(intact.path());
    check(files::copy(intact.path()).path(), &model, "no damage").unwrap();
    let victims: Vec<_> = files::all(intact.path())
        .into_iter()
        .map(|path| path.strip_prefix(intact.path()).unwrap().to_owned())
        .collect();
    let (mut harmless, mut refused) = (0, 0);
    for seed in 0..seeds {
        let mut random = Rng::with_seed(seed);
        let copy = files::copy(intact.path());
        let victim = &victims[random.usize(..victims.len())];
        let how = files::damage(&copy.path().join(victim), &mut random);
        let how = format!("seed {seed}: {} {how}", victim.display());
        match check(copy.path(), &model, &how) {
            Ok(()) => harmless += 1,
            Err(StorageError::CorruptStore { .. } | StorageError::Unreadable { .. }) => refused += 1,
            Err(other) => panic!("{how}: {other}"),
        }
    }
    assert!(harmless > seeds / 4 && refused > seeds / 20, "{harmless} harmless and {refused} detected damages");
}

#[test]
#[ignore = "long search"]
fn long_search_random_damage_never_causes_wrong_reads() {
    damage_randomly(200);
}

#[test]
fn random_damage_never_causes_wrong_reads_in_a_few_seeds() {
    damage_randomly(20);
}

/// Returns the content of the files that a salvage has set aside.
fn set_aside(path: &Path) -> Vec<Vec<u8>> {
    files::all(&set_aside_folder(path)).into_iter().map(|file| fs::read(file).unwrap()).collect()
}

#[test]
fn a_salvage_keeps_the_batches_before_the_damage_and_marks_the_loss() {
    let intact = ended(&[Durability::Synced; 4]);
    for kept in 0..4 {
        let store = intact.copy();
        let cut = if kept == 0 { 0 } else { store.ends[kept - 1] };
        store.damage(|bytes| bytes[cut + 60] ^= 1);
        store.assert_refused("a synced batch is damaged");
        let rest = store.bytes().split_off(cut);

        // A crash before the last step makes the next start repeat the salvage.
        for _ in 0..=kept % 2 {
            salvage(store.path(), &owner()).unwrap();
        }
        assert!(set_aside(store.path()).contains(&rest), "{kept}");
        assert_eq!(store.open().unwrap(), kept as u64);

        store.write(kept as u64 + 1);
        let reopened = Store::new(Box::new(open_disk(store.path()).0));
        assert_eq!((prefix(&reopened), disk_version(&reopened).unwrap()), (kept as u64 + 1, LOST_WRITES));
    }
}

#[test]
fn a_salvage_sets_aside_all_tables_of_an_unreadable_manifest() {
    let intact = files::temporary();
    closed(intact.path());
    let tables = files::all(&intact.path().join("tables"));
    for is_missing in [false, true] {
        let copy = files::copy(intact.path());
        let manifest = copy.path().join("checkpoint");
        files::edit(&manifest, |bytes| bytes.fill(0));
        if is_missing {
            fs::remove_file(&manifest).unwrap();
        }
        assert!(matches!(check(copy.path(), &Model::new(), "damaged"), Err(StorageError::CorruptStore { .. })));

        salvage(copy.path(), &owner()).unwrap();
        check(copy.path(), &Model::new(), "salvaged").unwrap();
        let kept = set_aside(copy.path());
        assert!(!tables.is_empty() && tables.iter().all(|table| kept.contains(&fs::read(table).unwrap())));
    }
}

#[test]
fn a_salvage_frees_the_ballast_for_its_copies() {
    let store = ended(&[Durability::Synced; 4]);
    store.damage(|bytes| bytes[60] ^= 1);
    let ballast = store.path().join(crate::reserve::BALLAST_FILE);
    fs::write(&ballast, [0; 4096]).unwrap();

    salvage(store.path(), &owner()).unwrap();
    assert!(!ballast.exists());
    assert_eq!(store.open().unwrap(), 0);
}
