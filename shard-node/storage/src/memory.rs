//! A simulated disk with the guarantees of the real backend. The caller triggers crashes, stalls and damage.
//!
//! The disk outlives the backends opened on it, as a real disk outlives processes. Batches complete on a call to
//! [`MemoryDisk::complete`], or at once on a disk from [`MemoryDisk::immediate`]. A crash rolls back unsynced batches.
//! The caller chooses how many of them survive, so tests can try every prefix that the guarantees allow.
//!
//! | a batch is | it is kept in | after a crash |
//! | --- | --- | --- |
//! | submitted | `queue` | it may survive |
//! | written | `spaces`, with the old values in `undo_log` | it may survive |
//! | synced | `spaces` only | it survives |

mod pins;
mod splits;
mod volume;

pub use volume::VolumeUsage;

use super::backend::{Backend, BatchDone, BatchId, Notifier};
use super::batch::Batch;
use super::cursor::cursor_over;
use super::error::StorageError;
use super::fetch::{FileOffset, PendingRead};
use super::health::{DiskLimits, Fullness};
use super::kept_slots::KeptSlots;
use super::keys::{group_of, group_range, log_key};
use super::pins::{PinCosts, PinId};
use super::reader::{Reader, Record, RecordIter};
use super::space::Space;
use super::splits::Splits;
use crate::fetch;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, Index, KeyRange};
use parking_lot::{Mutex, MutexGuard};
use pins::MemoryPins;
use splits::MemoryFork;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use volume::Volume;

/// Only every so many batches can bring a checkpoint, so that crashes also undo compactions.
const CHECKPOINT_EVERY: u64 = 4;

type Map = BTreeMap<Bytes, Bytes>;

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct MemoryDisk {
    inner: Arc<Mutex<Disk>>,
}

#[derive(Default)]
struct Disk {
    spaces: [Arc<Map>; Space::ALL.len()],
    /// Previous values of everything written since the last sync, oldest batch first.
    undo_log: Vec<Vec<Undo>>,
    queue: VecDeque<QueuedBatch>,
    /// Whether batches complete without waiting in `queue`.
    immediate: bool,
    /// Incremented by each crash and each open. Older handles are invalid.
    incarnation: u64,
    /// The error with which every batch fails.
    failure: Option<StorageError>,
    /// Whether the disk was opened, and not closed cleanly since.
    is_dirty: bool,
    fullness: Fullness,
    /// The disk is also full once the state takes this many bytes.
    capacity: Option<u64>,
    /// `None` unless the disk has a limited size.
    volume: Option<Volume>,
    /// The reads of attempts that wait for [`MemoryDisk::release_reads`]. `None` while all data counts as in memory.
    held_reads: Option<Vec<PendingRead>>,
    blocking_reads: u64,
    /// The forks since the disk was opened, by child.
    forks: BTreeMap<GroupId, MemoryFork>,
    pins: MemoryPins,
    keeps_orphaned_keys: bool,
    unreadable: Vec<UnreadableKey>,
}

/// A key whose record cannot be read.
#[derive(Clone)]
struct UnreadableKey {
    space: Space,
    key: Bytes,
    /// Whether a read or a scrub has met the damage since the disk was opened. Snapshots share the flag.
    is_found: Arc<AtomicBool>,
    /// Whether [`Backend::take_damage`] has returned it since then.
    is_reported: bool,
}

impl UnreadableKey {
    fn error(&self) -> StorageError {
        let group = GroupId(group_of(&self.key));
        StorageError::Unreadable { group, file: "tables/1".into(), reason: "wrong checksum".into() }
    }
}

/// Restores one key to its state before a write.
#[derive(Clone)]
struct Undo {
    space: Space,
    key: Bytes,
    old: Option<Bytes>,
}

/// A batch that was submitted and is not complete yet.
struct QueuedBatch {
    id: BatchId,
    /// The batch, and the deferred changes that came with it.
    batches: Vec<Arc<Batch>>,
    sync: bool,
}

impl MemoryDisk {
    /// Creates an empty disk. Its batches wait for [`MemoryDisk::complete`].
    #[must_use]
    pub fn new() -> Self {
        Self::from_disk(Disk::default())
    }

    /// Creates an empty disk. Its batches complete at once.
    #[must_use]
    pub fn immediate() -> Self {
        Self::from_disk(Disk { immediate: true, ..Disk::default() })
    }

    fn from_disk(disk: Disk) -> Self {
        MemoryDisk { inner: Arc::new(Mutex::new(disk)) }
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.inner.lock()
    }

    /// Opens the disk and invalidates earlier handles. Returns whether it was closed cleanly.
    pub fn open(&self, notifier: Notifier) -> (MemoryBackend, bool) {
        let mut disk = self.lock();
        let clean = !disk.is_dirty;
        disk.incarnation += 1;
        disk.is_dirty = true;
        disk.queue.clear();
        disk.forks.clear();
        disk.pins = MemoryPins::default();
        disk.note_change();
        for unreadable in &mut disk.unreadable {
            unreadable.is_found = Arc::default();
            unreadable.is_reported = false;
        }
        let incarnation = disk.incarnation;
        (MemoryBackend { disk: self.clone(), incarnation, notifier, batches: 0, expects_orphaned_keys: false }, clean)
    }

    /// Returns the oldest batch that waits to be completed, and whether it needs a sync.
    #[must_use]
    pub fn pending(&self) -> Option<(BatchId, bool)> {
        self.lock().queue.front().map(|batch| (batch.id, batch.sync))
    }

    /// Completes the oldest waiting batch. The notifier is not called, so the caller must inform the store.
    pub fn complete(&self) -> Option<BatchDone> {
        let mut disk = self.lock();
        let submitted = disk.queue.pop_front()?;
        Some(disk.complete_batch(submitted))
    }

    /// Simulates a power loss. Only the oldest `survivors` unsynced batches remain. Batches that still wait to be
    /// completed count as the newest unsynced batches. Earlier handles become invalid.
    pub fn crash(&self, survivors: usize) {
        let mut disk = self.lock();

        // Write the waiting batches, and then undo all unsynced ones except the survivors.
        while let Some(submitted) = disk.queue.pop_front() {
            disk.write(&submitted.batches);
        }
        while disk.undo_log.len() > survivors {
            disk.roll_back();
        }

        disk.undo_log.clear();
        disk.incarnation += 1;
        disk.failure = None;
    }

    /// Number of batches that a crash could lose now. It is the largest useful argument of [`MemoryDisk::crash`].
    #[must_use]
    pub fn unsynced(&self) -> usize {
        let disk = self.lock();
        disk.undo_log.len() + disk.queue.len()
    }

    /// Returns a copy of the disk with only the data that is guaranteed to survive a crash now.
    #[must_use]
    pub fn survivor(&self) -> MemoryDisk {
        let disk = self.lock();
        let mut copy = Disk { spaces: disk.spaces.clone(), undo_log: disk.undo_log.clone(), ..Disk::default() };
        while !copy.undo_log.is_empty() {
            copy.roll_back();
        }
        Self::from_disk(copy)
    }

    /// Records a dropped tail, as the recovery of a real disk does after a torn or damaged last write. `id` must differ
    /// from the ids of earlier calls.
    pub fn note_dropped_tail(&self, id: u64) {
        let mut record = Batch::default();
        super::disk_version::note_dropped_tail(&mut record, id);
        let mut disk = self.lock();
        disk.write(&[Arc::new(record)]);
        disk.undo_log.clear();
    }

    /// Makes every later batch fail with this error.
    pub fn fail_writes(&self, error: StorageError) {
        self.lock().failure = Some(error);
    }

    /// Sets how much room the disk reports.
    pub fn set_fullness(&self, fullness: Fullness) {
        self.lock().fullness = fullness;
    }

    /// Makes the disk report that it is full while its state takes at least this many bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.lock().capacity = Some(bytes);
    }

    /// Treats the state on this disk as not in memory, until [`MemoryDisk::release_reads`].
    pub fn hold_reads(&self) {
        self.lock().held_reads = Some(Vec::new());
    }

    /// Ends all reads that wait for the disk. Returns how many reads would have blocked the event loop.
    pub fn release_reads(&self) -> u64 {
        let mut disk = self.lock();
        disk.held_reads = None;
        std::mem::take(&mut disk.blocking_reads)
    }

    /// Makes a key unreadable until it is cleared. [`Backend::take_damage`] returns the damage once a read has met it.
    /// With `is_found`, it does so at once, as after a scrub.
    pub fn damage(&self, space: Space, key: Bytes, is_found: bool) {
        let is_found = Arc::new(AtomicBool::new(is_found));
        self.lock().unreadable.push(UnreadableKey { space, key, is_found, is_reported: false });
    }

    /// Lets a scrub find all unreadable keys. Returns their number.
    pub fn scrub(&self) -> usize {
        let disk = self.lock();
        for unreadable in &disk.unreadable {
            unreadable.is_found.store(true, Ordering::Relaxed);
        }
        disk.unreadable.len()
    }

    /// Flips a bit in the record of a log entry. Returns whether the record exists.
    pub fn corrupt_log_entry(&self, group: GroupId, index: Index) -> bool {
        let mut disk = self.lock();
        let map = Arc::make_mut(&mut disk.spaces[Space::Log as usize]);
        let Some((key, record)) = record_of(map, group, index).and_then(|key| map.get_key_value(&key)) else {
            return false;
        };

        let key = key.clone();
        let mut damaged = record.to_vec();
        let Some(last) = damaged.last_mut() else {
            return false;
        };
        *last ^= 1;
        map.insert(key, Bytes::from(damaged));
        true
    }

    /// Deletes the record of a log entry, like a device that loses synced writes. Returns whether the record existed.
    pub fn lose_log_entry(&self, group: GroupId, index: Index) -> bool {
        let mut disk = self.lock();
        let map = Arc::make_mut(&mut disk.spaces[Space::Log as usize]);
        let Some(key) = record_of(map, group, index) else { return false };
        map.remove(&key).is_some()
    }

    /// Returns all records of a space, for comparisons.
    #[must_use]
    pub fn dump(&self, space: Space) -> Vec<(Bytes, Bytes)> {
        self.lock().spaces[space as usize].iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }
}

/// Returns the key of the record that holds a log entry, among all records of [`Space::Log`].
fn record_of(records: &BTreeMap<Bytes, Bytes>, group: GroupId, index: Index) -> Option<Bytes> {
    let from = log_key(group, Index::ZERO);
    let found = records.range(from..=log_key(group, index)).next_back();
    found.map(|(key, _)| key.clone())
}

impl Default for MemoryDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl Disk {
    /// Writes a batch, or fails it. A sync makes all earlier batches durable too.
    fn complete_batch(&mut self, submitted: QueuedBatch) -> BatchDone {
        let result = match self.failure.clone() {
            Some(error) => Err(error),
            None => {
                self.write(&submitted.batches);
                self.complete_forks(submitted.id);
                self.note_written(&submitted.batches);
                if submitted.sync {
                    self.undo_log.clear();
                }
                Ok(())
            }
        };
        let sync = submitted.sync.then_some(Duration::ZERO);
        BatchDone { id: submitted.id, result, write: Duration::ZERO, sync }
    }

    /// Writes batches atomically.
    fn write(&mut self, batches: &[Arc<Batch>]) {
        let mut undo = Vec::new();

        // Within a batch, the clears come before the changes.
        for batch in batches {
            for (space, range) in batch.clears() {
                let map = Arc::make_mut(&mut self.spaces[space as usize]);
                let cleared = map.extract_if(bounds(range), |_, _| true);
                undo.extend(cleared.map(|(key, old)| Undo { space, key, old: Some(old) }));
                self.unreadable.retain(|unreadable| unreadable.space != space || !range.contains(&unreadable.key));
            }

            let mut narrowed = Vec::new();
            for (space, key, change) in batch.changes() {
                let map = Arc::make_mut(&mut self.spaces[space as usize]);
                let key = Bytes::from(key);
                let old = match change {
                    Some(value) => map.insert(key.clone(), Bytes::copy_from_slice(value)),
                    None => map.remove(&key),
                };
                if let (Space::State, Some(value)) = (space, change) {
                    narrowed.extend(KeptSlots::from_record(&key, value).map(|kept| (key.clone(), kept)));
                }
                undo.push(Undo { space, key, old });
            }
            for (key, kept) in narrowed {
                undo.extend(self.drop_orphaned_keys(&key, &kept));
            }
        }
        self.undo_log.push(undo);
    }

    /// Fails if a read that begins at `key` needs a held or damaged record. Records a held read as pending or blocking.
    fn check_read(&mut self, space: Space, key: &[u8]) -> Result<(), StorageError> {
        if space == Space::State
            && let Some(held) = &mut self.held_reads
        {
            // Each key counts as a block of its own.
            let block = FileOffset { file: 0, offset: xxhash_rust::xxh3::xxh3_64(key) };
            if !fetch::must_wait(block) {
                held.extend(PendingRead::start());
                return Err(StorageError::NotInMemory);
            }
            self.blocking_reads += 1;
        }

        check_readable(&self.unreadable, space, key)
    }

    fn state_bytes(&self, range: &KeyRange) -> u64 {
        let records = self.spaces[Space::State as usize].range(bounds(range));
        records.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn spare_bytes(&self) -> u64 {
        match self.capacity {
            _ if self.fullness != Fullness::Normal => 0,
            Some(capacity) => {
                capacity.saturating_sub(self.state_bytes(&KeyRange::default()) + self.pin_costs().bytes())
            }
            None => self.volume.as_ref().map_or(u64::MAX, Volume::spare_bytes),
        }
    }

    fn fullness(&self) -> Fullness {
        match &self.volume {
            Some(volume) => volume.fullness(),
            None if self.spare_bytes() == 0 => self.fullness.max(Fullness::Full),
            None => Fullness::Normal,
        }
    }

    /// Undoes the newest unsynced batch.
    fn roll_back(&mut self) {
        for Undo { space, key, old } in self.undo_log.pop().unwrap_or_default().into_iter().rev() {
            let map = Arc::make_mut(&mut self.spaces[space as usize]);
            match old {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
    }

    fn snapshot(&self) -> MemorySnapshot {
        MemorySnapshot { spaces: self.spaces.clone(), unreadable: self.unreadable.clone() }
    }
}

/// Fails if `key` is among the `unreadable` ones, and marks that damage as found.
fn check_readable(unreadable: &[UnreadableKey], space: Space, key: &[u8]) -> Result<(), StorageError> {
    let Some(found) = unreadable.iter().find(|found| found.space == space && found.key == key) else { return Ok(()) };
    found.is_found.store(true, Ordering::Relaxed);
    Err(found.error())
}

/// Replaces the `unreadable` ones among the records of a space by errors.
fn readable_records<'a>(records: MapRange, space: Space, unreadable: Vec<UnreadableKey>) -> RecordIter<'a> {
    let check = move |record: Record| check_readable(&unreadable, space, &record.key).map(|()| record);
    cursor_over(records.map(move |record| record.and_then(&check)))
}

fn bounds(range: &KeyRange) -> (Bound<Bytes>, Bound<Bytes>) {
    let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end.clone()) };
    (Bound::Included(range.start.clone()), end)
}

/// One node's handle to a [`MemoryDisk`]. After a crash or a later open it is invalid and ignores all writes.
pub struct MemoryBackend {
    disk: MemoryDisk,
    incarnation: u64,
    notifier: Notifier,
    /// Number of submitted batches.
    batches: u64,
    /// Whether a state has lost slots since the last checkpoint.
    expects_orphaned_keys: bool,
}

impl Reader for MemoryBackend {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let mut disk = self.disk.lock();
        disk.check_read(space, key)?;
        Ok(disk.spaces[space as usize].get(key).cloned())
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let mut disk = self.disk.lock();
        if let Err(error) = disk.check_read(space, start) {
            return cursor_over(std::iter::once(Err(error)));
        }

        let records = MapRange::new(disk.spaces[space as usize].clone(), start, end, direction);
        readable_records(records, space, disk.unreadable.clone())
    }
}

impl Backend for MemoryBackend {
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool) {
        let mut disk = self.disk.lock();
        if disk.incarnation != self.incarnation {
            return;
        }

        self.batches += 1;
        disk.attach_forks(id);
        let submitted = QueuedBatch { id, batches: vec![batch], sync };
        if !disk.immediate {
            disk.queue.push_back(submitted);
            return;
        }

        let done = disk.complete_batch(submitted);
        drop(disk);
        (self.notifier)(done);
    }

    fn wants_checkpoint(&mut self, deferred: &Batch) -> bool {
        let is_due = self.disk.lock().volume.as_ref().is_some_and(|volume| volume.wants_checkpoint(deferred));
        is_due || self.expects_orphaned_keys || (self.batches.is_multiple_of(CHECKPOINT_EVERY) && deferred.has_clears())
    }

    fn checkpoint(&mut self, deferred: Arc<Batch>) {
        self.expects_orphaned_keys = false;
        let mut disk = self.disk.lock();
        if disk.incarnation != self.incarnation || disk.failure.is_some() {
            return;
        }

        if let Some(volume) = &mut disk.volume {
            volume.note_checkpoint();
            disk.pins.note_checkpoint();
        }

        // A waiting batch takes the deferred changes with it.
        if let Some(submitted) = disk.queue.back_mut() {
            return submitted.batches.push(deferred);
        }

        // The batch is complete already. The deferred changes become as durable as it is.
        let is_synced = disk.undo_log.is_empty();
        disk.write(&[deferred]);
        if is_synced {
            disk.undo_log.clear();
        }
    }

    fn pin(&mut self, id: PinId, newer: Vec<Batch>) {
        self.disk.lock().pin(id, &newer);
    }

    fn pin_costs(&self) -> Arc<PinCosts> {
        self.disk.lock().pin_costs()
    }

    fn allow_pinned_copies(&mut self, bytes: u64) {
        self.disk.lock().pins.copy_bytes_max = bytes;
    }

    fn unpin(&mut self, group: GroupId, label: Option<&[u8]>) {
        let mut disk = self.disk.lock();
        disk.pins.release(group, label);
        disk.note_change();
    }

    fn written_pin(&self, id: &PinId) -> Option<Box<dyn Reader + Send>> {
        Some(Box::new(self.disk.lock().pins.written(id)?))
    }

    fn splits(&self) -> &dyn Splits {
        self
    }

    fn splits_mut(&mut self) -> &mut dyn Splits {
        self
    }

    fn fullness(&self) -> Fullness {
        self.disk.lock().fullness()
    }

    fn limits(&self) -> DiskLimits {
        self.disk.lock().volume.as_ref().map_or(DiskLimits::IN_MEMORY, Volume::limits)
    }

    fn spare_bytes(&self) -> u64 {
        self.disk.lock().spare_bytes()
    }

    fn missing_bytes(&self) -> u64 {
        let disk = self.disk.lock();
        match disk.capacity {
            _ if disk.fullness != Fullness::Normal => u64::MAX,
            Some(capacity) => (disk.state_bytes(&KeyRange::default()) + 1).saturating_sub(capacity),
            None => disk.volume.as_ref().map_or(0, Volume::missing_bytes),
        }
    }

    fn state_bytes(&self, group: GroupId) -> u64 {
        self.disk.lock().state_bytes(&group_range(group))
    }

    fn take_damage(&mut self) -> Vec<StorageError> {
        let mut errors = Vec::new();
        for unreadable in &mut self.disk.lock().unreadable {
            if !unreadable.is_reported && unreadable.is_found.load(Ordering::Relaxed) {
                unreadable.is_reported = true;
                errors.push(unreadable.error().within(unreadable.space, &unreadable.key, &unreadable.key));
            }
        }
        errors
    }

    fn snapshot(&self, _: Option<GroupId>) -> Box<dyn Reader + Send> {
        Box::new(self.disk.lock().snapshot())
    }

    fn close(self: Box<Self>) -> Result<(), StorageError> {
        let mut disk = self.disk.lock();
        if disk.incarnation != self.incarnation {
            return Ok(());
        }
        if let Some(error) = disk.failure.clone() {
            return Err(error);
        }

        while let Some(submitted) = disk.queue.pop_front() {
            disk.write(&submitted.batches);
        }
        disk.undo_log.clear();
        disk.is_dirty = false;
        Ok(())
    }
}

struct MemorySnapshot {
    spaces: [Arc<Map>; Space::ALL.len()],
    unreadable: Vec<UnreadableKey>,
}

impl Reader for MemorySnapshot {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        check_readable(&self.unreadable, space, key)?;
        Ok(self.spaces[space as usize].get(key).cloned())
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let records = MapRange::new(self.spaces[space as usize].clone(), start, end, direction);
        readable_records(records, space, self.unreadable.clone())
    }
}

/// Iterates over a shared map, 64 records at a time. This struct owns the map, so it cannot also store an iterator that
/// borrows the map.
struct MapRange {
    map: Arc<Map>,
    /// The keys after `buffered`.
    rest: KeyRange,
    direction: Direction,
    buffered: VecDeque<(Bytes, Bytes)>,
}

impl MapRange {
    const BUFFERED_MAX: usize = 64;

    fn new(map: Arc<Map>, start: &[u8], end: &[u8], direction: Direction) -> Self {
        let rest = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        MapRange { map, rest, direction, buffered: VecDeque::new() }
    }

    fn refill(&mut self) {
        if self.rest.is_empty() {
            return;
        }
        let range = self.map.range(bounds(&self.rest));
        self.buffered.extend(
            self.direction.order(range).take(Self::BUFFERED_MAX).map(|(key, value)| (key.clone(), value.clone())),
        );
        if let Some((last, _)) = self.buffered.back() {
            self.rest = self.rest.rest(self.direction, self.direction.after(last));
        }
    }
}

impl Iterator for MapRange {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.buffered.is_empty() {
            self.refill();
        }
        self.buffered.pop_front().map(|(key, value)| Ok(Record::new(key, Some(value))))
    }
}
