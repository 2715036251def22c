//! Tests with damaged files. Unsynced data is truncated, and missing synced data is always reported.

use super::crash::{prefix, stage};
use super::files;
use super::mirror::{open_fjall, owner};
use crate::storage::directory::Directory;
use crate::storage::journal::repair;
use crate::storage::testing::Random;
use crate::storage::watermark::Watermark;
use crate::storage::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

/// A store after a crash. `ends` holds the end offset of each batch in the journal.
struct Ended {
    directory: TempDir,
    journal: PathBuf,
    ends: Vec<usize>,
}

fn ended(batches: &[Durability]) -> Ended {
    let directory = tempfile::tempdir().unwrap();
    let (backend, _, done) = open_fjall(directory.path());
    let mut store = Store::new(Box::new(backend));
    let mut ends = Vec::new();
    let journal = files::journal(directory.path());
    for (n, durability) in (1..).zip(batches) {
        let id = stage(&mut store, n, *durability);
        store.close_iteration();
        assert_eq!(done.recv().unwrap().result, Ok(()));
        store.persisted(id);
        let bytes = fs::read(&journal).unwrap();
        ends.push(bytes.iter().rposition(|b| *b != 0).unwrap() + 1);
    }
    drop(store);
    files::trim(&journal);
    Ended {
        directory,
        journal,
        ends,
    }
}

impl Ended {
    fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Deletes the watermark file. This simulates the worst case of a power loss, in which no write of the watermark
    /// reached the disk.
    fn forget_watermark(&self) {
        fs::remove_file(self.path().join("synced")).unwrap();
    }

    fn bytes(&self) -> Vec<u8> {
        fs::read(&self.journal).unwrap()
    }

    fn damage(&self, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.bytes();
        change(&mut bytes);
        fs::write(&self.journal, bytes).unwrap();
    }

    fn open(&self) -> Result<u64, StorageError> {
        let (backend, clean) = open(self.path())?;
        assert!(!clean);
        Ok(prefix(&Store::new(Box::new(backend))))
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

fn open(path: &Path) -> Result<(FjallBackend, bool), StorageError> {
    FjallBackend::open(path, &owner(), small(), Arc::new(|_| {}))
}

/// Options with memtables so small that the engine writes tables.
fn small() -> FjallOptions {
    FjallOptions {
        memtable_bytes: 64 * 1024,
        ..FjallOptions::default()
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
fn a_torn_tail_is_truncated_to_the_last_complete_batch() {
    for (last, whole) in [(5, 4), (6, 5)] {
        let store = ended(&UNSYNCED_TAIL[..last]);
        let intact = store.bytes();
        for seed in 0..6 {
            let mut random = Random::new(seed);
            let (start, end) = (store.ends[last - 2], store.ends[last - 1]);
            let torn = start + random.below((end - start) as u64) as usize;
            fs::write(&store.journal, &intact[..torn]).unwrap();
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
        let (backend, _, done) = open_fjall(store.path());
        let mut open = Store::new(Box::new(backend));
        stage(&mut open, n, Durability::Synced);
        open.close_iteration();
        assert_eq!(done.recv().unwrap().result, Ok(()));
        drop(open);
        assert_eq!(store.open().unwrap(), n);
    }
}

#[test]
fn a_store_with_damaged_synced_batches_does_not_open() {
    let store = ended(&[Durability::Synced; 5]);
    let (start, end) = (store.ends[1], store.ends[2]);
    store.damage(|bytes| bytes[start..end].fill(0));
    store.assert_refused("a synced batch in the middle is missing");
    store.forget_watermark();
    store.assert_refused("the marks of later batches must reveal the loss");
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

/// The engine starts a new journal when the current one grows large. Every older journal was synced completely.
#[test]
fn an_incomplete_batch_in_an_older_journal_is_an_error() {
    let store = ended(&[Durability::Written; 5]);
    let (whole, middle) = (store.bytes(), store.ends[2]);
    let finished = |bytes: &[u8]| {
        fs::write(&store.journal, bytes).unwrap();
        fs::write(store.journal.with_file_name("1.jnl"), &whole[middle..]).unwrap();
        let (directory, _) = Directory::open(store.path(), &owner()).unwrap();
        repair(&directory, &mut Watermark::open(&directory).unwrap())
    };
    assert!(matches!(
        finished(&whole[..middle - 1]),
        Err(StorageError::CorruptStore { .. })
    ));
    assert_eq!(finished(&[&whole[..middle], &[0; 5000]].concat()), Ok(()));
    assert_eq!(store.open().unwrap(), 5);
}

#[test]
fn a_missing_batch_between_two_journals_is_detected() {
    let store = ended(&[Durability::Synced; 5]);
    store.forget_watermark();
    let whole = store.bytes();
    let second = store.journal.with_file_name("1.jnl");
    fs::write(&store.journal, &whole[..store.ends[1]]).unwrap();
    fs::write(&second, &whole[store.ends[2]..]).unwrap();
    match store.open() {
        Err(StorageError::CorruptStore { file, .. }) => assert_eq!(Path::new(&file), second),
        other => panic!("{other:?}"),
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
        let mut watermark = Watermark::open(&directory).unwrap();
        let repaired = repair(&directory, &mut watermark);
        let left = store.bytes().len();
        // Damage at these offsets hits the engine's sequence number in the last synced batch. It may go undetected if
        // it increases the number, but it loses no data.
        let grown = (store.ends[2] + 5..store.ends[2] + 13).contains(&at);
        match repaired {
            Ok(()) => {
                assert!(at >= synced || grown, "damage to synced byte {at} was not detected");
                let kept = if at < store.ends[4] { synced } else { store.ends[4] };
                assert!(
                    left >= kept,
                    "byte {at}: the journal was truncated to {left} bytes instead of {kept} or more"
                );
            }
            Err(StorageError::CorruptStore { .. }) => {
                assert!(at < synced, "damage to unsynced byte {at} must not be an error");
                assert_eq!(left, whole.len(), "byte {at}: the journal was changed");
            }
            Err(other) => panic!("byte {at}: {other}"),
        }
    }
}

/// Creates a store with tables and journals, closes it cleanly, and returns its content.
fn closed(directory: &Path) -> BTreeMap<(Space, Bytes), Bytes> {
    let mut model = BTreeMap::new();
    let mut random = Random::new(11);
    for _ in 0..3 {
        let (sender, done) = std::sync::mpsc::channel();
        let notifier: Notifier = Arc::new(move |d| {
            let _ = sender.send(d);
        });
        let (backend, _) = FjallBackend::open(directory, &owner(), small(), notifier).unwrap();
        let mut store = Store::new(Box::new(backend));
        for _ in 0..40 {
            for _ in 0..25 {
                let space = Space::ALL[random.below(4) as usize];
                let key = Bytes::from(format!("key{:03}", random.below(400)));
                if random.below(4) == 0 {
                    store.delete(space, key.clone());
                    model.remove(&(space, key));
                } else {
                    let value = Bytes::from(vec![random.next() as u8; random.below(300) as usize]);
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
    for path in files::all(directory) {
        if path.extension().is_some_and(|e| e == "jnl") {
            files::trim(&path);
        }
    }
    model
}

/// Reads everything. Each read must return the written data or an error.
fn check(path: &Path, model: &BTreeMap<(Space, Bytes), Bytes>, how: &str) -> Result<(), StorageError> {
    let (backend, _) = open(path)?;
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
        assert!(
            backend.get(*space, key)?.as_ref() == Some(value),
            "{how}: wrong value of {key:?} in {space:?}"
        );
    }
    Ok(())
}

#[test]
fn random_damage_never_causes_wrong_reads() {
    let intact = tempfile::tempdir().unwrap();
    let model = closed(intact.path());
    let victims: Vec<_> = files::all(intact.path())
        .into_iter()
        .map(|path| path.strip_prefix(intact.path()).unwrap().to_owned())
        .collect();
    let (mut harmless, mut refused) = (0, 0);
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let copy = tempfile::tempdir().unwrap();
        files::copy(intact.path(), copy.path());
        let victim = &victims[random.below(victims.len() as u64) as usize];
        let how = files::damage(&copy.path().join(victim), &mut random);
        let how = format!("seed {seed}: {} {how}", victim.display());
        match check(copy.path(), &model, &how) {
            Ok(()) => harmless += 1,
            Err(StorageError::CorruptStore { .. }) => refused += 1,
            Err(_) if victim == Path::new("identity") => refused += 1,
            Err(other) => panic!("{how}: {other}"),
        }
    }
    assert!(
        harmless > 0 && refused > 50,
        "{harmless} harmless and {refused} detected damages"
    );
}
