//! The disk backend: a journal, its changes in memory, and sorted tables.
//!
//! **Write path.** A batch costs one write to the [`journal`](super::journal) and at most one fsync. Its changes then
//! stay in memory. When the journal reaches its size limit, a **checkpoint** writes them and the store's deferred
//! changes to the tables, on another thread. A record that is replaced or cleared before that never reaches a table.
//!
//! **Read path.** A read checks, in this order: the last submitted batch, the changes since the last checkpoint began,
//! the changes of a running checkpoint, and the tables. The event loop owns all of these, so a read needs no lock.

mod snapshots;
mod splits;

use super::backend::{Backend, BatchId, Notifier};
use super::batch::Batch;
use super::directory::{DataDirectoryOwner, Directory};
use super::engine::{DiskOptions, Engine, Pin};
use super::error::StorageError;
use super::health::{DiskLimits, Fullness, StorageCounts};
use super::kept_slots::SlotFilters;
use super::keys::{Generation, TreeId};
use super::layers::{StoreSnapshot, get_through, records_through};
use super::os::os;
use super::pins::{PinCosts, PinId, PinRoom};
use super::reader::{Reader, RecordIter};
use super::salvage::set_aside_folder;
use super::space::Space;
use super::splits::Splits;
use super::tables::{Table, Tables, slot_filters};
use super::transfer::{IncomingTables, StoredState};
use super::writer::{Job, Resumed, StorageThreads};
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange, Mono};
use snapshots::Snapshots;
use splits::Forks;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// This many checkpoints follow the last write. The first frees the space of deleted data, and the others shrink the
/// two files of the journal.
const IDLE_CHECKPOINTS: u32 = 3;
/// Changes wait for a checkpoint at most this many times `idle_after`.
const CHECKPOINT_IDLE_PERIODS: u32 = 2;
/// If a checkpoint would free disk space, they wait at most `idle_after` divided by this number.
const URGENT_DIVISOR: u32 = 10;

/// An open data directory.
pub struct DiskBackend {
    engine: Arc<Engine>,
    snapshots: Snapshots,
    threads: StorageThreads,
    /// The last submitted batch. It is merged into `recent` only after the writer thread has dropped its reference, so
    /// that the merge needs no copy.
    last_batch: Option<Arc<Batch>>,
    /// The changes since the last checkpoint began.
    recent: Batch,
    /// The changes that running checkpoints write, newest first.
    checkpointing: Vec<Arc<Batch>>,
    tables: Tables,
    /// Number of checkpoints begun since the backend was opened.
    checkpoints_begun: u64,
    /// [`Batch::footprint`] of the store's deferred changes at the end of the last iteration.
    deferred_bytes: u64,
    schedule: CheckpointSchedule,
    forks: Forks,
}

/// Decides when the next checkpoint begins: after enough bytes, or after enough time.
struct CheckpointSchedule {
    /// When the last checkpoint began.
    last_began: Mono,
    /// [`Batch::footprint`] of the batches since then.
    submitted_bytes: u64,
    /// Whether state was cleared or has lost slots since then.
    has_cleared: bool,
    /// Whether a fork waits for the next checkpoint.
    is_requested: bool,
    /// How many of the [`IDLE_CHECKPOINTS`] are left.
    idle_checkpoints: u32,
}

impl CheckpointSchedule {
    fn new() -> Self {
        Self {
            last_began: os().now(),
            submitted_bytes: 0,
            has_cleared: false,
            is_requested: false,
            idle_checkpoints: 0,
        }
    }

    fn record_batch(&mut self, batch: &Batch) {
        self.submitted_bytes += batch.footprint();
        self.has_cleared |= batch.clears_state();
        if self.has_cleared || batch.bytes_in(Space::State) + batch.bytes_in(Space::Log) > 0 {
            self.idle_checkpoints = IDLE_CHECKPOINTS;
        }
    }

    fn record_checkpoint(&mut self) {
        self.idle_checkpoints = self.idle_checkpoints.saturating_sub(1);
        self.submitted_bytes = 0;
        self.has_cleared = false;
        self.is_requested = false;
        self.last_began = os().now();
    }

    /// Size of the changes that wait for the next checkpoint.
    fn waiting_bytes(&self, deferred: &Batch) -> u64 {
        self.submitted_bytes.max(deferred.footprint())
    }

    fn is_due(&self, engine: &Engine, deferred: &Batch) -> bool {
        let reserve = &engine.reserve;
        if self.is_requested || self.waiting_bytes(deferred) >= reserve.checkpoint_bytes() {
            return true;
        }

        // An operator may be waiting for the disk space. The source of backfilled entries may soon delete them.
        let frees_space = self.has_cleared || reserve.is_full() || (deferred.has_clears() && reserve.is_short());
        let is_urgent = frees_space || deferred.bytes_in(Space::Log) > 0;
        let idle_after = engine.idle_after;
        let interval = if is_urgent { idle_after / URGENT_DIVISOR } else { idle_after * CHECKPOINT_IDLE_PERIODS };
        let has_changes = self.idle_checkpoints > 0 || !deferred.is_empty();
        os().now().since(self.last_began) >= interval && (has_changes || engine.pins.lock().has_waiting())
    }
}

impl DiskBackend {
    /// Opens or creates a data directory. Returns whether it was closed cleanly. Another thread calls `wake` whenever
    /// it has ended a read for a [`Fetch`](super::Fetch).
    ///
    /// After an unclean shutdown, any unsynced data can be missing. With `fsync` other than `always`, that can include
    /// acknowledged writes.
    pub fn open(
        path: &Path,
        owner: &DataDirectoryOwner,
        options: DiskOptions,
        notifier: Notifier,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<(Self, bool), StorageError> {
        // The start of the threads includes the recovery of the journal and the tables.
        let (directory, clean) = Directory::open(path, owner)?;
        let engine = Arc::new(Engine::new(directory, options, Arc::new(wake)));
        if os().exists(&set_aside_folder(path)) || engine.directory().had_damaged_identity() {
            engine.files.counters.damaged_files.fetch_add(1, Ordering::Relaxed);
        }
        let (threads, Resumed { checkpointing, recent }) = StorageThreads::start(engine.clone(), notifier)?;
        let tables = engine.published.lock().take().expect("the recovery publishes the tables");

        // Recovered changes that are not in the tables count towards the next checkpoint.
        let mut schedule = CheckpointSchedule::new();
        schedule.record_batch(&recent);

        let backend = DiskBackend {
            engine,
            snapshots: Snapshots::default(),
            threads,
            last_batch: None,
            recent,
            checkpoints_begun: u64::from(checkpointing.is_some()),
            checkpointing: Vec::from_iter(checkpointing),
            tables,
            deferred_bytes: 0,
            schedule,
            forks: Forks::default(),
        };
        Ok((backend, clean))
    }

    /// Makes the writer thread call `report` repeatedly while it waits for checkpoints and merges that advance. Such a
    /// wait is no sign of a failing disk. Only the first call has an effect.
    pub fn on_throttle(&self, report: impl Fn() + Send + Sync + 'static) {
        self.engine.on_throttle.get_or_init(|| Box::new(report));
    }

    /// The changes in memory, newest first.
    fn layers(&self) -> impl DoubleEndedIterator<Item = &Batch> + Clone {
        let checkpointing = self.checkpointing.iter().map(|batch| &**batch);
        self.last_batch.as_deref().into_iter().chain([&self.recent]).chain(checkpointing)
    }

    /// Takes the newest tables, and drops the changes that they hold. Returns whether no checkpoint is running.
    fn adopt_published_tables(&mut self) -> bool {
        // Read the counter first. A checkpoint publishes its tables before it counts.
        let is_finished = self.engine.checkpoints_finished.load(Ordering::Acquire) == self.checkpoints_begun;

        // Another thread frees the old values, because that would block the event loop.
        let published = self.engine.published.lock().take();
        if let Some(tables) = published {
            let old_tables = std::mem::replace(&mut self.tables, tables);
            self.threads.free(old_tables);
        }
        if is_finished && !self.checkpointing.is_empty() {
            self.threads.free(std::mem::take(&mut self.checkpointing));
        }
        is_finished
    }
}

impl Backend for DiskBackend {
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool) {
        if let Some(last_batch) = self.last_batch.replace(batch.clone()) {
            self.recent.absorb(Arc::unwrap_or_clone(last_batch));
        }

        self.schedule.record_batch(&batch);
        self.threads.send(Job::Write { id, batch, sync });
        self.start_forks_after_batch();
        self.snapshots.note_batch();
    }

    fn wants_checkpoint(&mut self, deferred: &Batch) -> bool {
        // The store asks regularly, so this is also where the backend picks up the results of maintenance.
        self.adopt_fork_results();
        self.snapshots.adopt_results(&self.engine);
        let is_finished = self.adopt_published_tables();
        self.start_forks();
        self.list_received_tables();
        self.deferred_bytes = deferred.footprint();
        if is_finished {
            return self.schedule.is_due(&self.engine, deferred);
        }

        // The running checkpoint reaches its full speed when the next one is due.
        let percent_due = 100 * self.schedule.waiting_bytes(deferred) / self.engine.reserve.checkpoint_bytes().max(1);
        self.engine.hurry_checkpoint(percent_due);
        false
    }

    fn checkpoint(&mut self, deferred: Arc<Batch>) {
        // The changes stay readable in `checkpointing`, newest first, until the tables have them.
        let recent = Arc::new(std::mem::take(&mut self.recent));
        let journaled: Vec<_> = self.last_batch.take().into_iter().chain([recent]).collect();
        self.checkpointing.splice(..0, [&deferred].into_iter().chain(&journaled).cloned());
        self.deferred_bytes = 0;

        self.checkpoints_begun += 1;
        self.schedule.record_checkpoint();
        self.threads.send(Job::Checkpoint { deferred, journaled });
    }

    fn forget(&mut self, space: Space, range: &KeyRange) {
        self.recent.forget(space, range);
    }

    fn snapshot(&self, group: Option<GroupId>) -> Box<dyn Reader + Send> {
        let layers = match group {
            Some(group) => self.layers().map(|layer| layer.state_of(group)).collect(),
            None => self.layers().cloned().collect(),
        };
        // The tables may already hold a running checkpoint. `layers` has all its changes too, and takes precedence.
        Box::new(StoreSnapshot::new(layers, Box::new(self.tables.snapshot(group)), SlotFilters::default()))
    }

    fn stored_state(&self, group: GroupId) -> Option<StoredState> {
        let layers = self.layers().map(|layer| Arc::new(layer.state_of(group))).collect();
        Some(StoredState { layers, tables: self.tables.snapshot(Some(group)) })
    }

    fn receive_tables(&mut self, group: GroupId, generation: Generation) -> Option<IncomingTables> {
        self.snapshots.begin(&self.engine, TreeId::of_generation(group, generation))
    }

    fn queued_bytes(&self) -> usize {
        self.snapshots.queued_bytes()
    }

    fn pin(&mut self, id: PinId, newer: Vec<Batch>) {
        let part = |batch: &Batch| batch.changes_state_of(id.group).then(|| Arc::new(batch.state_of(id.group)));
        let layers = newer.iter().chain(self.last_batch.as_deref()).chain([&self.recent]).filter_map(part).collect();
        let older = self.checkpointing.iter().filter_map(|batch| part(batch)).collect();
        let trees = self.tables.snapshot(Some(id.group)).trees;
        self.engine.pins.lock().add(id, self.checkpoints_begun + 1, layers, older, trees);
    }

    fn pin_room(&self, newer_bytes: u64) -> PinRoom {
        let live_bytes = newer_bytes + self.layers().map(Batch::footprint).sum::<u64>();
        self.engine.pins.lock().room(live_bytes, self.engine.reserve.checkpoint_bytes())
    }

    fn pin_costs(&self) -> Arc<PinCosts> {
        self.engine.pin_costs.lock().clone()
    }

    fn allow_pinned_copies(&mut self, bytes: u64) {
        self.engine.pinned_copy_bytes.store(bytes, Ordering::Relaxed);
    }

    fn unpin(&mut self, group: GroupId, label: Option<&[u8]>) {
        let mut pins = self.engine.pins.lock();
        let ids = match label {
            Some(label) => vec![PinId { group, label: Bytes::copy_from_slice(label) }],
            None => pins.of_group(group).map(|(id, _)| id.clone()).collect(),
        };
        let released: Vec<Pin> = ids.iter().filter_map(|id| pins.remove(id)).collect();
        drop(pins);

        // A pin can be the last holder of a finished checkpoint's changes, and freeing them is slow.
        let finished = self.engine.checkpoints_finished.load(Ordering::Relaxed);
        if released.iter().any(|pin| !pin.layers.is_empty() && pin.first_checkpoint <= finished) {
            self.threads.free(released);
        }
    }

    fn written_pin(&self, id: &PinId) -> Option<Box<dyn Reader + Send>> {
        let trees = self.engine.pins.lock().written(id)?.clone();
        let filters = slot_filters(&trees, std::iter::empty());
        Some(Box::new(StoreSnapshot::new(Vec::new(), Box::new(self.engine.tables(trees)), filters)))
    }

    fn pins(&self, group: GroupId) -> Vec<(PinId, Box<dyn Reader + Send>)> {
        let open = |pin: &Pin| -> Box<dyn Reader + Send> {
            let layers = pin.layers.iter().map(|layer| Batch::clone(layer)).collect();
            let filters = slot_filters(&pin.trees, pin.layers.iter().map(|layer| &**layer));
            Box::new(StoreSnapshot::new(layers, Box::new(self.engine.tables(pin.trees.clone())), filters))
        };
        let pins = self.engine.pins.lock();
        pins.of_group(group).map(|(id, pin)| (id.clone(), open(pin))).collect()
    }

    fn splits(&self) -> &dyn Splits {
        self
    }

    fn splits_mut(&mut self) -> &mut dyn Splits {
        self
    }

    fn fullness(&self) -> Fullness {
        let reserve = &self.engine.reserve;
        if !reserve.is_full() {
            return Fullness::Normal;
        }
        reserve.fullness_after(self.deferred_bytes + self.layers().map(Batch::footprint).sum::<u64>())
    }

    fn spare_bytes(&self) -> u64 {
        self.engine.reserve.spare_bytes()
    }

    fn missing_bytes(&self) -> u64 {
        self.engine.reserve.missing_bytes()
    }

    fn limits(&self) -> DiskLimits {
        let reserve = &self.engine.reserve;
        DiskLimits { reserve_bytes: reserve.bytes(), checkpoint_bytes: reserve.checkpoint_bytes() }
    }

    fn want_space(&mut self) {
        self.engine.reserve.want_space_until(os().now() + self.engine.idle_after);
    }

    fn state_bytes(&self, group: GroupId) -> u64 {
        let on_disk = self.tables.state_bytes(group) + self.snapshots.written_bytes(group);
        on_disk + self.layers().map(|layer| layer.state_bytes(group)).sum::<u64>()
    }

    fn take_damage(&mut self) -> Vec<StorageError> {
        let reports = std::mem::take(&mut self.engine.files.damage.lock().unreported);

        let mut errors = Vec::new();
        for (damaged, report) in reports {
            // Several trees can list the table. A replica may have been rebuilt since the last checkpoint.
            for (id, tree) in &self.tables.trees {
                let is_cleared =
                    |table: &Table| self.layers().any(|layer| layer.has_cleared(id.space, &table.keys.start));
                for table in tree.tables().filter(|table| table.id() == damaged && !is_cleared(table)) {
                    let file = report.file.clone();
                    let error = StorageError::Unreadable { group: id.group, file, reason: report.reason.clone() };
                    errors.push(error.within(id.space, &table.keys.start, &table.keys.end));
                }
            }
        }
        errors.dedup();
        errors
    }

    fn counts(&self) -> StorageCounts {
        self.engine.files.counters.read()
    }

    fn close(mut self: Box<Self>) -> Result<(), StorageError> {
        self.snapshots = Snapshots::default();
        self.threads.close()
    }
}

impl Reader for DiskBackend {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get_through(self.layers(), &self.tables, space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        records_through(self.layers(), &self.tables, space, start, end, direction)
    }
}
