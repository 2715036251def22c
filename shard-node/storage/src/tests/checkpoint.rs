//! Tests checkpoints: crashes while they run, the reuse of journal files, restored files, and snapshots.
//!
//! The tests do not interrupt threads. They build the state after a crash from earlier and later copies of the files.

use super::crash::number;
use super::files::{self, JOURNALS};
use super::mirror::open_with;
use crate::disk_version::TAIL_KEY;
use crate::{Backend, Batch, BatchDone, BatchId, DiskBackend, Reader, Space, StorageError};
use bytes::Bytes;
use std::collections::VecDeque;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use tempfile::TempDir;

const CHECKPOINT: &str = "checkpoint";
const LAST: &[u8] = b"last";

fn value(n: u64) -> Bytes {
    Bytes::from(vec![n as u8; 300])
}

/// Returns batch `n`. In every space, it adds record `n`, removes record `n - 2` and sets the counter [`LAST`] to `n`.
/// All batches have the same size.
fn batch(n: u64) -> Batch {
    let mut batch = Batch::default();
    for space in Space::ALL {
        batch.set_new(space, number(n), value(n));
        batch.set(space, number(n.wrapping_sub(2)), None);
        batch.set(space, Bytes::from_static(LAST), Some(number(n)));
    }
    batch
}

/// Returns the number of the last batch in a store. Panics unless every space has exactly the records after that batch.
fn last_batch(reader: &dyn Reader) -> u64 {
    let counter = reader.get(Space::Meta, LAST).unwrap().expect("the store is empty");
    let last = u64::from_be_bytes(counter[..].try_into().unwrap());
    let kept = last.saturating_sub(1).max(1)..=last;
    let mut expected: Vec<_> = kept.clone().map(|n| (number(n), value(n))).collect();
    expected.push((Bytes::from_static(LAST), counter));
    for space in Space::ALL {
        let mut found: Vec<_> = reader.range(space, &[], &[]).map(Result::unwrap).collect();
        // Recovery adds this record if it drops a tail of the journal.
        found.retain(|(key, _)| space != Space::Meta || key != TAIL_KEY);
        assert!(found == expected, "wrong records in {space:?} after batch {last}");
        for n in 1..=last {
            let found = reader.get(space, &number(n)).unwrap();
            assert_eq!(found, kept.contains(&n).then(|| value(n)), "{space:?}, batch {last}");
        }
    }
    last
}

/// A backend whose checkpoints begin on request. With `checkpoint_bytes` 0, the next batch waits until the checkpoint is
/// finished.
struct OpenDisk {
    backend: DiskBackend,
    done: Receiver<BatchDone>,
}

impl OpenDisk {
    fn open(path: &Path) -> Result<Self, StorageError> {
        let (backend, _, done) = open_with(path, 0)?;
        Ok(OpenDisk { backend, done })
    }

    fn write(&mut self, batches: RangeInclusive<u64>, sync: bool) {
        for n in batches {
            self.backend.submit(BatchId(n), Arc::new(batch(n)), sync);
            assert_eq!(self.done.recv().unwrap().result, Ok(()));
        }
    }

    fn begin_checkpoint(&mut self) {
        self.backend.wants_checkpoint(&Batch::default());
        self.backend.checkpoint(Arc::default());
    }
}

/// Opens a store and returns the number of its last batch.
fn recovered(path: &Path) -> Result<u64, StorageError> {
    OpenDisk::open(path).map(|opened| last_batch(&opened.backend))
}

/// Asserts that a store does not open. Returns the file that the error names.
fn assert_refused(path: &Path) -> PathBuf {
    match recovered(path) {
        Err(StorageError::CorruptStore { file, .. }) => PathBuf::from(file),
        other => panic!("the store must be reported as damaged: {other:?}"),
    }
}

/// Returns the size of a frame, which is the offset of the second header in a journal file.
fn frame_bytes(journal: &[u8]) -> usize {
    memchr::memmem::find_iter(journal, b"\xF7fulcrum").nth(1).unwrap()
}

/// A data directory before and after a checkpoint of three batches. Two more batches follow the checkpoint.
struct Checkpoint {
    before: TempDir,
    after: TempDir,
}

impl Checkpoint {
    /// The tables already hold `base` batches. The checkpoint's batches go to the journal file with the index `older`.
    fn run(base: u64, older: usize, sync: bool) -> Self {
        let after = files::temporary();
        OpenDisk::open(after.path()).unwrap().write(1..=base, true);
        drop(OpenDisk::open(after.path()).unwrap());
        let before = files::copy(after.path());
        let mut opened = OpenDisk::open(after.path()).unwrap();
        if older == 1 {
            opened.begin_checkpoint();
        }
        opened.write(base + 1..=base + 3, sync);
        opened.begin_checkpoint();
        opened.write(base + 4..=base + 5, sync);
        drop(opened);
        Checkpoint { before, after }
    }

    /// Returns the directory after a power loss during the checkpoint. Its table file is not in the manifest yet.
    fn interrupted(&self) -> TempDir {
        let crashed = files::copy(self.after.path());
        files::restore(self.before.path(), crashed.path(), CHECKPOINT);
        files::forget_synced(crashed.path());
        crashed
    }
}

#[test]
fn a_power_loss_during_a_checkpoint_loses_only_later_unsynced_batches() {
    for older in [0, 1] {
        let crashed = Checkpoint::run(3, older, false).interrupted();
        files::edit(&crashed.path().join(JOURNALS[1 - older]), Vec::clear);
        assert_eq!(recovered(crashed.path()), Ok(6));
    }
}

/// The journal syncs a file before it continues in the other file, even if no batch requires a sync.
#[test]
fn an_incomplete_or_missing_batch_in_the_older_journal_file_is_an_error() {
    for older in [0, 1] {
        let crashed = Checkpoint::run(3, older, false).interrupted();
        let journal = crashed.path().join(JOURNALS[older]);
        let whole = fs::read(&journal).unwrap();
        let frame = frame_bytes(&whole);
        for length in [3 * frame - 1, 2 * frame] {
            fs::write(&journal, &whole[..length]).unwrap();
            assert_eq!(assert_refused(crashed.path()), journal);
        }
        fs::write(&journal, &whole[..3 * frame + 5000]).unwrap();
        assert_eq!(recovered(crashed.path()), Ok(8), "zeros after a frame are harmless");
    }
}

#[test]
fn a_missing_synced_batch_at_the_start_of_the_newer_journal_file_is_an_error() {
    for older in [0, 1] {
        let crashed = Checkpoint::run(3, older, true).interrupted();
        files::edit(&crashed.path().join(JOURNALS[1 - older]), |bytes| {
            let frame = frame_bytes(bytes);
            *bytes = bytes.split_off(frame);
        });
        assert_refused(crashed.path());
    }
}

/// Batches 8 and 9 overwrite batches 1 and 2 of the first file. The stale batches 3 to 6 directly follow them.
#[test]
fn stale_frames_in_a_reused_journal_file_are_never_replayed() {
    for sync in [false, true] {
        let directory = files::temporary();
        let journal = directory.path().join(JOURNALS[0]);
        let mut opened = OpenDisk::open(directory.path()).unwrap();
        opened.write(1..=6, true);
        let stale = fs::read(&journal).unwrap();
        opened.begin_checkpoint();
        opened.write(7..=7, true);
        opened.begin_checkpoint();
        opened.write(8..=9, sync);
        drop(opened);
        let (reused, frame) = (fs::read(&journal).unwrap(), frame_bytes(&stale));
        assert!(reused != stale && reused[3 * frame..] == stale[3 * frame..]);
        // The end marker after batch 9 does not reach the disk, so the stale batch 3 stays intact.
        let third = 2 * frame..3 * frame;
        files::edit(&journal, |bytes| bytes[third.clone()].copy_from_slice(&stale[third]));

        // A write does not reach the disk: all of batch 8, all of batch 9, or the second half of batch 9.
        for (start, end, left) in [(0, frame, 7), (frame, 2 * frame, 8), (frame + frame / 2, 2 * frame, 8)] {
            let crashed = files::copy(directory.path());
            files::edit(&crashed.path().join(JOURNALS[0]), |bytes| {
                bytes[start..end].copy_from_slice(&stale[start..end]);
            });
            if sync {
                assert_refused(crashed.path());
            } else {
                assert_eq!(recovered(crashed.path()), Ok(left), "lost bytes {start} to {end}");
            }
        }
        assert_eq!(recovered(directory.path()), Ok(9));
    }
}

#[test]
fn a_store_with_an_older_or_missing_checkpoint_file_does_not_open() {
    let directory = files::temporary();
    let (path, file) = (directory.path(), directory.path().join(CHECKPOINT));
    let mut opened = OpenDisk::open(path).unwrap();
    let mut copies = Vec::new();
    for n in 1..=4 {
        opened.write(2 * n - 1..=2 * n, true);
        copies.push(fs::read(&file).unwrap());
        if n < 4 {
            opened.begin_checkpoint();
        }
    }
    drop(opened);
    // The four copies of the checkpoint file cover the batches up to 0, 2, 4 and 6. The journal holds only batches 5
    // to 8, so the first two copies are too old.
    for older in &copies[..2] {
        let restored = files::copy(path);
        fs::write(restored.path().join(CHECKPOINT), older).unwrap();
        assert_refused(restored.path());
        files::forget_synced(restored.path());
        assert_refused(restored.path());
    }
    // A restart empties the journal, so all copies are too old.
    assert_eq!(recovered(path), Ok(8));
    let current = fs::read(&file).unwrap();
    for older in &copies {
        fs::write(&file, older).unwrap();
        assert_refused(path);
    }
    fs::remove_file(&file).unwrap();
    assert_eq!(assert_refused(path), file);
    fs::write(&file, current).unwrap();
    assert_eq!(recovered(path), Ok(8), "a failed open must keep the tables");
}

/// Both stores have the same cluster and node, so a client could produce such a value.
#[test]
fn frames_of_another_store_in_a_value_do_not_prevent_a_start() {
    let (other, directory) = (files::temporary(), files::temporary());
    OpenDisk::open(other.path()).unwrap().write(1..=9, true);
    let mut forged = batch(1);
    let frames = fs::read(other.path().join(JOURNALS[0])).unwrap();
    forged.set(Space::State, number(1), Some(frames.into()));
    let mut opened = OpenDisk::open(directory.path()).unwrap();
    opened.backend.submit(BatchId(1), Arc::new(forged), true);
    assert_eq!(opened.done.recv().unwrap().result, Ok(()));
    opened.begin_checkpoint();
    opened.write(2..=3, true);
    drop(opened);
    assert_eq!(recovered(directory.path()), Ok(3));
}

/// Each snapshot lives through 19 checkpoints, and the merges between them.
#[test]
fn snapshots_do_not_change_during_checkpoints_and_merges() {
    let directory = files::temporary();
    let mut opened = OpenDisk::open(directory.path()).unwrap();
    let mut snapshots = VecDeque::new();
    for n in 1..=30 {
        opened.write(2 * n - 1..=2 * n, false);
        let before = opened.backend.snapshot(None);
        opened.begin_checkpoint();
        let during = opened.backend.snapshot(None);
        assert_eq!(last_batch(&opened.backend), 2 * n);
        snapshots.push_back((2 * n, [before, during]));
        if snapshots.len() > 19 {
            assert_unchanged(snapshots.pop_front().unwrap());
        }
    }
    drop(opened);
    snapshots.into_iter().for_each(assert_unchanged);
}

fn assert_unchanged((last, snapshots): (u64, [Box<dyn Reader + Send>; 2])) {
    for snapshot in snapshots {
        assert_eq!(last_batch(&*snapshot), last);
    }
}
