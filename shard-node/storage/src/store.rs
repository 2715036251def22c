//! The store of a node: the deferred changes, the open batch and the batch in flight, on top of a backend.
//!
//! A read checks these layers from the top:
//!
//! | layer | holds | moves on |
//! | --- | --- | --- |
//! | deferred | changes that a restart can rebuild from the log | with the next checkpoint |
//! | open batch | all other new changes | in [`Store::close_iteration`] |
//! | in flight | what the backend is writing | in [`Store::persisted`] |
//! | backend | everything older | |
//!
//! To write durably, stage changes with [`Store::put`], call [`Store::require`], and wait until the backend reports the
//! batch that `require` has returned.
//!
//! Reads have two side effects. They add their cost to a counter of *work*, which lets callers bound their time on the
//! event loop. They also remember long ranges of deleted or hidden records as [`Gaps`], which later walks skip.

mod splits;

use super::backend::{Backend, BatchId, Durability};
use super::batch::Batch;
use super::changes::Location;
use super::cursor::{Cursor, Hiding};
use super::error::StorageError;
use super::gaps::{Gaps, Walk};
use super::health::{Fullness, StorageCounts};
use super::kept_slots::SlotFilters;
use super::keys::{StatePrefix, TreeId, generation_range};
use super::layers::{StoreSnapshot, get_through, records_through};
use super::pins::{PinCosts, PinId, PinRoom};
use super::reader::{BYTES_PER_WORK, Reader, RecordIter};
use super::space::Space;
use super::transfer::{IncomingTables, StoredState};
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange, Version};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The work of starting a walk. A small record counts 1.
pub const SEEK_WORK: usize = 32;

/// A batch that the backend is writing.
struct BatchInFlight {
    id: BatchId,
    batch: Arc<Batch>,
    /// The deferred changes, if a checkpoint came with the batch.
    deferred: Option<Arc<Batch>>,
}

/// What an operation does with its key.
#[derive(PartialEq, Eq)]
enum AccessKind {
    Read,
    Write,
}

/// The store of a node, with deferred writes. See the documentation of the [crate].
pub struct Store {
    backend: Box<dyn Backend>,
    on_submit: Box<dyn Fn() + Send>,

    /// The changes that the next checkpoint writes. They are newer than those of `open`.
    deferred: Batch,
    /// Whether changes go to `deferred` now.
    is_deferring: bool,
    /// See [`Store::changes`].
    changes: u64,

    /// The changes that the next batch writes.
    open: Batch,
    open_id: BatchId,
    open_durability: Durability,
    in_flight: Option<BatchInFlight>,
    /// Something was written without a sync since the last sync.
    has_unsynced_writes: bool,
    /// Number of records added to loss certificates since the store was opened.
    certificate_writes: u64,
    /// See [`Store::take_annotation_bytes`].
    annotation_bytes: u64,

    filters: SlotFilters,
    /// The child of each fork, and the batch that must be synced before the fork.
    forks: BTreeMap<GroupId, BatchId>,

    /// Ranges of the state that hold only deleted records.
    deleted_gaps: RefCell<Gaps>,
    /// Ranges of the state that hold no record which [`Store::visible`] returns.
    hidden_gaps: RefCell<Gaps>,

    /// See [`Store::take_work`].
    work: Cell<usize>,
    /// The buffer of [`Store::put_encoded`].
    encode_buffer: Vec<u8>,
    /// `None` until a test calls [`Store::take_accesses`].
    accesses: RefCell<Option<Vec<(Bytes, bool)>>>,
}

impl Store {
    /// Creates a store on a backend that has no batch in flight.
    #[must_use]
    pub fn new(backend: Box<dyn Backend>) -> Self {
        Store {
            filters: backend.splits().slot_filters(),
            forks: BTreeMap::new(),
            backend,
            on_submit: Box::new(|| {}),
            deferred: Batch::default(),
            is_deferring: false,
            changes: 0,
            open: Batch::default(),
            open_id: BatchId(1),
            open_durability: Durability::Lazy,
            in_flight: None,
            has_unsynced_writes: false,
            certificate_writes: 0,
            annotation_bytes: 0,
            deleted_gaps: RefCell::default(),
            hidden_gaps: RefCell::default(),
            work: Cell::default(),
            encode_buffer: Vec::new(),
            accesses: RefCell::default(),
        }
    }

    /// Calls `notify` just before each batch goes to the backend.
    #[must_use]
    pub fn on_submit(mut self, notify: impl Fn() + Send + 'static) -> Self {
        self.on_submit = Box::new(notify);
        self
    }

    /// Runs `change`, and defers its changes: they bypass the journal, and only a checkpoint writes them. A crash undoes
    /// all deferred changes since some checkpoint, so replaying the log must make them again.
    ///
    /// A key with a deferred change must be [cleared](Store::clear) before a change that is not deferred.
    pub fn deferring<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        let was_deferring = std::mem::replace(&mut self.is_deferring, true);
        let result = change(self);
        self.is_deferring = was_deferring;
        result
    }

    /// Number of puts and deletes that were staged since the store was opened.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the batch for a change of this key.
    fn batch_for_change(&mut self, space: Space, key: &[u8]) -> &mut Batch {
        self.changes += 1;
        self.note_access(key, AccessKind::Write);
        debug_assert!(
            self.is_deferring || self.deferred.change(space, key).is_none(),
            "a deferred change hides {key:?}"
        );
        if self.is_deferring { &mut self.deferred } else { &mut self.open }
    }

    /// The changes in memory, newest first.
    fn layers(&self) -> impl DoubleEndedIterator<Item = &Batch> + Clone {
        let batch = self.in_flight.as_ref().map(|in_flight| &*in_flight.batch);
        let checkpoint = self.in_flight.as_ref().and_then(|in_flight| in_flight.deferred.as_deref());
        [Some(&self.deferred), Some(&self.open), checkpoint, batch].into_iter().flatten()
    }

    /// Returns the work of all reads and changes since the last call. A small record counts 1, and so does each KiB.
    pub fn take_work(&self) -> usize {
        self.work.take()
    }

    fn add_work(&self, work: usize) {
        self.work.set(self.work.get().saturating_add(work));
    }

    /// Sets a value. Reads see it at once. It becomes durable with the batch that [`Store::require`] returns.
    pub fn put(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.before_put(space, &key, &value);
        self.batch_for_change(space, &key).set(space, key, Some(value));
    }

    /// Like [`Store::put`], for a record of the state. `encode` appends the value to a buffer, so a small record needs
    /// no allocation.
    pub fn put_encoded(&mut self, prefix: StatePrefix, suffix: &[u8], encode: impl FnOnce(&mut Vec<u8>)) {
        self.put_encoded_at(prefix, suffix, &mut Location::default(), encode);
    }

    /// Like [`Store::put_encoded`], but uses and updates the [`Location`] from the key's last put. Returns the value.
    pub fn put_encoded_at(
        &mut self,
        prefix: StatePrefix,
        suffix: &[u8],
        location: &mut Location,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> &[u8] {
        let mut record = std::mem::take(&mut self.encode_buffer);
        record.clear();
        record.extend_from_slice(&prefix);
        record.extend_from_slice(suffix);
        let key_length = record.len();
        encode(&mut record);

        let (key, value) = record.split_at(key_length);
        self.before_put(Space::State, key, value);
        self.batch_for_change(Space::State, key).set_copy(Space::State, key, value, location);
        self.encode_buffer = record;
        &self.encode_buffer[key_length..]
    }

    /// Returns the deferred values of a group at those locations that are still valid.
    pub fn deferred_values(
        &self,
        group: GroupId,
        locations: impl Iterator<Item = Location>,
    ) -> impl Iterator<Item = &[u8]> {
        let changes = self.deferred.state_changes(group);
        locations.filter_map(move |location| changes?.at(location))
    }

    /// Counts the work of a put, removes the gaps that contain its key, and follows a change of the kept slots.
    fn before_put(&mut self, space: Space, key: &[u8], value: &[u8]) {
        self.add_work(1 + value.len() / BYTES_PER_WORK);
        if space == Space::State {
            self.filters.note_put(key, value);
            self.deleted_gaps.get_mut().invalidate(key);
            self.hidden_gaps.get_mut().invalidate(key);
        }
    }

    /// Like [`Reader::walk`] over the state, but treats some records as deleted: those for which `hidden_version`
    /// returns a version. The store remembers where they are, so a hidden record must stay hidden until its key is put
    /// again.
    pub fn visible<'a>(
        &'a self,
        range: KeyRange,
        direction: Direction,
        hidden_version: impl Fn(&[u8]) -> Option<Version> + Copy + 'a,
    ) -> RecordIter<'a> {
        let seek = move |rest: &KeyRange| {
            self.walk_all_records(Space::State, &rest.start, &rest.end, direction, hidden_version)
        };
        Box::new(Walk::new(&self.hidden_gaps, range, direction, seek))
    }

    fn walk_all_records<'a, F: Fn(&[u8]) -> Option<Version> + 'a>(
        &'a self,
        space: Space,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        hidden_version: F,
    ) -> impl Cursor + use<'a, F> {
        self.note_access(&start[..start.len().min(super::STATE_PREFIX)], AccessKind::Read);
        let records = records_through(self.layers(), &*self.backend, space, start, end, direction);
        self.add_work(SEEK_WORK);
        Hiding::new(self.filters.hide(records, space, start, end), move |record| {
            self.add_work(record.work());
            hidden_version(record.value?)
        })
    }

    pub(super) fn put_annotation(&mut self, key: Bytes, record: Bytes) {
        self.annotation_bytes += (key.len() + record.len()) as u64;
        self.put(Space::Annotations, key, record);
    }

    /// Returns the size of the annotations that were staged since the last call.
    pub(super) fn take_annotation_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.annotation_bytes)
    }

    /// Sets a record of a loss certificate, and counts the write.
    pub(super) fn put_certificate(&mut self, key: Bytes, record: Bytes) {
        self.certificate_writes += 1;
        self.put(Space::Certificates, key, record);
    }

    /// Returns the number of records added to loss certificates since the store was opened.
    #[must_use]
    pub fn certificate_writes(&self) -> u64 {
        self.certificate_writes
    }

    /// Sets the value of a key that must not exist yet. If the key is deleted before this change is written to disk,
    /// the backend never sees the key.
    pub fn put_new(&mut self, space: Space, key: Bytes, value: Bytes) {
        debug_assert!(
            !matches!(get_through(self.layers(), &*self.backend, space, &key), Ok(Some(_))),
            "`put_new` was called for a key that has a value"
        );
        self.before_put(space, &key, &value);
        self.batch_for_change(space, &key).set_new(space, key, value);
    }

    /// Removes a key.
    pub fn delete(&mut self, space: Space, key: Bytes) {
        self.add_work(1);
        self.batch_for_change(space, &key).set(space, key, None);
    }

    /// Removes all keys of a range within one group. The cost does not depend on the records on disk.
    pub fn clear(&mut self, space: Space, range: KeyRange) {
        if space == Space::State {
            self.filters.note_clear(&range);
            self.cancel_fork_within(&range);
        }

        if self.is_deferring {
            self.backend.forget(space, &range);
            self.deferred.clear(space, range);
        } else {
            // The gaps would otherwise report the versions of cleared records.
            *self.hidden_gaps.get_mut() = Gaps::default();
            self.deferred.forget(space, &range);
            self.open.clear(space, range);
        }
    }

    /// Sets the required durability of everything staged so far, and returns the batch that will write these changes.
    /// Deferred changes are not covered.
    pub fn require(&mut self, durability: Durability) -> BatchId {
        self.open_durability = self.open_durability.max(durability);
        self.open_id
    }

    /// Returns the batch that new changes go into.
    #[must_use]
    pub fn open_batch(&self) -> BatchId {
        self.open_id
    }

    /// Ends an iteration of the event loop. Submits the open batch if that batch requires more than `Durability::Lazy`,
    /// or if a checkpoint is due. Does nothing while another batch is in flight.
    ///
    /// Call it at the end of every iteration, even if the only event was a [`BatchDone`](super::BatchDone).
    pub fn close_iteration(&mut self) -> Option<BatchId> {
        // The call also releases old tables, for whose space the batch in flight may wait.
        let wants_checkpoint = self.backend.wants_checkpoint(&self.deferred);
        if self.in_flight.is_some() {
            return None;
        }
        if wants_checkpoint {
            return Some(self.submit_with_checkpoint());
        }
        if self.open_durability == Durability::Lazy {
            return None;
        }
        Some(self.submit(None))
    }

    fn submit_with_checkpoint(&mut self) -> BatchId {
        let deferred = Arc::new(std::mem::take(&mut self.deferred));
        self.submit(Some(deferred))
    }

    /// Passes the open batch to the backend, and opens the next one.
    fn submit(&mut self, deferred: Option<Arc<Batch>>) -> BatchId {
        let id = self.open_id;
        let sync = self.open_durability == Durability::Synced;
        let batch = Arc::new(std::mem::take(&mut self.open));
        self.open_id = BatchId(id.0 + 1);
        self.open_durability = Durability::Lazy;
        self.has_unsynced_writes = !sync;

        self.in_flight = Some(BatchInFlight { id, batch: batch.clone(), deferred: deferred.clone() });
        (self.on_submit)();
        self.backend.submit(id, batch, sync);
        if let Some(deferred) = deferred {
            self.backend.checkpoint(deferred);
        }
        id
    }

    /// Writes the open batch with the given durability. Also syncs earlier writes, if `durability` requires it. Returns
    /// the batch to wait for, or `None` if nothing is left to do.
    pub fn flush(&mut self, durability: Durability) -> Option<BatchId> {
        let must_sync_earlier_writes = durability == Durability::Synced && self.has_unsynced_writes;
        if self.open.is_empty() && !must_sync_earlier_writes {
            return self.in_flight.as_ref().map(|in_flight| in_flight.id);
        }
        let id = self.require(durability);
        self.close_iteration();
        Some(id)
    }

    /// Records that the backend completed a batch. The next one is submitted at the end of this iteration.
    pub fn persisted(&mut self, id: BatchId) {
        self.in_flight.take_if(|in_flight| in_flight.id == id);
    }

    /// Bytes that wait for the disk. Callers reject requests when this number grows too large, which happens if the
    /// disk stalls.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let in_flight = self.in_flight.as_ref().map_or(0, |in_flight| in_flight.batch.bytes());
        self.open.bytes() + in_flight + self.backend.queued_bytes()
    }

    /// How much room the disk has.
    #[must_use]
    pub fn fullness(&self) -> Fullness {
        self.backend.fullness()
    }

    /// See [`Backend::spare_bytes`].
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.backend.spare_bytes()
    }

    /// See [`Backend::missing_bytes`].
    #[must_use]
    pub fn missing_bytes(&self) -> u64 {
        self.backend.missing_bytes()
    }

    /// The disk space that no new data may use.
    #[must_use]
    pub fn reserve_bytes(&self) -> u64 {
        self.backend.limits().reserve_bytes
    }

    /// Whether the deferred changes fill a checkpoint. Work that adds only such changes must then wait.
    #[must_use]
    pub fn is_checkpoint_due(&self) -> bool {
        self.deferred.footprint() >= self.backend.limits().checkpoint_bytes
    }

    /// See [`Backend::want_space`].
    pub fn want_space(&mut self) {
        self.backend.want_space();
    }

    /// Like [`Backend::state_bytes`], with the changes that the backend does not have yet, and without orphaned keys.
    #[must_use]
    pub fn state_bytes(&self, group: GroupId) -> u64 {
        self.backend.state_bytes(group).saturating_sub(self.orphaned_bytes(group)) + self.unsubmitted_bytes(group)
    }

    fn unsubmitted_bytes(&self, group: GroupId) -> u64 {
        self.deferred.state_bytes(group) + self.open.state_bytes(group)
    }

    /// See [`Backend::take_damage`].
    pub fn take_damage(&mut self) -> Vec<StorageError> {
        self.backend.take_damage()
    }

    /// Counts for metrics.
    #[must_use]
    pub fn counts(&self) -> StorageCounts {
        self.backend.counts()
    }

    /// Returns a snapshot of one group's state, which later changes do not affect. It keeps the group's current table
    /// files on disk.
    #[must_use]
    pub fn snapshot_of(&self, group: GroupId) -> StoreSnapshot {
        let layers = self.layers().map(|layer| layer.state_of(group)).collect();
        StoreSnapshot::new(layers, self.backend.snapshot(Some(group)), self.filters.copy_of_group(group))
    }

    /// Like [`Backend::stored_state`], with the changes that the backend does not have yet.
    pub(super) fn stored_state(&self, group: GroupId) -> Option<StoredState> {
        let mut stored = self.backend.stored_state(group)?;
        stored.layers.splice(..0, self.layers().map(|layer| Arc::new(layer.state_of(group))));
        Some(stored)
    }

    /// See [`Backend::receive_tables`].
    pub(super) fn receive_tables(&mut self, state: TreeId) -> Option<IncomingTables> {
        self.backend.receive_tables(state.group, state.generation())
    }

    /// Removes the gaps of a state whose records appear without a put.
    pub(super) fn note_new_tables(&mut self, state: TreeId) {
        let range = generation_range(state.group, state.generation());
        self.deleted_gaps.get_mut().invalidate_range(&range.start, &range.end);
        self.hidden_gaps.get_mut().invalidate_range(&range.start, &range.end);
    }

    /// Like [`Store::snapshot_of`]. Until [`Store::unpin`], [`Store::pins`] returns the snapshot even after a restart.
    /// The pin becomes durable together with the changes that were deferred before it, and costs no write until then.
    pub fn pin(&mut self, id: PinId) -> StoreSnapshot {
        let group = id.group;
        self.backend.pin(id, vec![self.deferred.state_of(group), self.open.state_of(group)]);
        self.snapshot_of(group)
    }

    /// See [`Backend::pin_room`].
    #[must_use]
    pub fn pin_room(&self) -> PinRoom {
        self.backend.pin_room(self.deferred.footprint() + self.open.footprint())
    }

    /// See [`Backend::pin_costs`].
    #[must_use]
    pub fn pin_costs(&self) -> Arc<PinCosts> {
        self.backend.pin_costs()
    }

    /// See [`Backend::allow_pinned_copies`].
    pub fn allow_pinned_copies(&mut self, bytes: u64) {
        self.backend.allow_pinned_copies(bytes);
    }

    /// See [`Backend::unpin`].
    pub fn unpin(&mut self, group: GroupId, label: Option<&[u8]>) {
        self.backend.unpin(group, label);
    }

    /// Returns a pin once it is written. Unlike the result of [`Store::pin`], it holds no changes in memory.
    #[must_use]
    pub fn written_pin(&self, id: &PinId) -> Option<StoreSnapshot> {
        Some(StoreSnapshot::new(Vec::new(), self.backend.written_pin(id)?, SlotFilters::default()))
    }

    /// Returns the pinned snapshots of a group.
    #[must_use]
    pub fn pins(&self, group: GroupId) -> Vec<(PinId, StoreSnapshot)> {
        let pins = self.backend.pins(group).into_iter();
        pins.map(|(id, backend)| (id, StoreSnapshot::new(Vec::new(), backend, SlotFilters::default()))).collect()
    }

    /// Returns a view of all groups that later changes do not affect.
    #[cfg(test)]
    pub(super) fn snapshot(&self) -> StoreSnapshot {
        StoreSnapshot::new(self.layers().cloned().collect(), self.backend.snapshot(None), self.filters.clone())
    }

    /// Returns the keys that were accessed since the last call, and whether each access was a write. A walk counts with
    /// the prefix of its kind. Only tests call this method, and the store records nothing before the first call.
    pub fn take_accesses(&self) -> Vec<(Bytes, bool)> {
        self.accesses.replace(Some(Vec::new())).unwrap_or_default()
    }

    fn note_access(&self, key: &[u8], kind: AccessKind) {
        if let Some(accesses) = &mut *self.accesses.borrow_mut() {
            accesses.push((Bytes::copy_from_slice(key), kind == AccessKind::Write));
        }
    }

    /// Submits the open batch with a sync and a checkpoint. Unless the store closes, no batch may be in flight.
    pub fn checkpoint(&mut self) -> BatchId {
        self.require(Durability::Synced);
        self.submit_with_checkpoint()
    }

    /// Writes and syncs everything and marks the data as clean.
    ///
    /// Dropping a store without calling `close` loses everything that was not submitted, as in a crash.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.checkpoint();
        self.backend.close()
    }
}

impl Reader for Store {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.note_access(key, AccessKind::Read);
        if self.filters.hides(space, key) {
            self.add_work(1);
            return Ok(None);
        }

        let value = get_through(self.layers(), &*self.backend, space, key)?;
        self.add_work(1 + value.as_ref().map_or(0, Bytes::len) / BYTES_PER_WORK);
        Ok(value)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let hide_nothing = |_: &[u8]| None;
        if space != Space::State {
            return Box::new(self.walk_all_records(space, start, end, direction, hide_nothing));
        }
        let range = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        let seek = move |rest: &KeyRange| self.walk_all_records(space, &rest.start, &rest.end, direction, hide_nothing);
        Box::new(Walk::new(&self.deleted_gaps, range, direction, seek))
    }
}
