//! The store of a node: the open batch and the batch in flight, both in memory, on top of a backend.

use super::backend::{Backend, BatchId, Discarded, Durability};
use super::batch::{Batch, get_through, records_through};
use super::error::StorageError;
use super::gaps::{Gaps, Walk};
use super::reader::{BYTES_PER_WORK, Reader, Record, RecordIter};
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange, Version};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::iter::once;
use std::sync::Arc;

/// Default limit for applied state that is not written yet, in bytes of keys and values. A restart rebuilds that state
/// from the log.
const DEFERRED_BYTES: usize = 8 * 1024 * 1024;

/// The work of starting a walk. A small record counts 1.
pub const SEEK_WORK: usize = 32;

/// Old state of a group that no read can reach any more. The store frees its disk space once the batch that replaced
/// the state is durable.
struct DeadState {
    group: GroupId,
    start: Bytes,
    end: Bytes,
    /// The batch that replaced the state.
    dead_since: BatchId,
    /// Tracks the backend's discard of the range. `None` until the batch `dead_since` is durable.
    discarded: Option<Discarded>,
}

/// The store of a node, with deferred writes. See the documentation of the module.
pub struct Store {
    backend: Box<dyn Backend>,
    open: Batch,
    open_id: BatchId,
    open_durability: Durability,
    /// Groups whose changes in the open batch depend on deferred state. That state must be written with
    /// the batch.
    anchored: BTreeSet<GroupId>,
    /// The next batch must include all deferred state.
    whole: bool,
    in_flight: Option<(BatchId, Arc<Batch>)>,
    /// Something was written without a sync since the last sync.
    unsynced: bool,
    /// Limit for applied state that is not written yet, in bytes of keys and values.
    deferred_max: usize,
    dead: Vec<DeadState>,
    /// The batch that deletes the last records of a removed group.
    removed_with: Option<BatchId>,
    /// Number of records added to loss certificates since the store was opened.
    certificate_writes: u64,
    /// Ranges of the state that hold only deleted records.
    deleted: RefCell<Gaps>,
    /// Ranges of the state that hold no record which [`Store::visible`] returns.
    hidden: RefCell<Gaps>,
    work: Cell<usize>,
}

impl Store {
    /// Creates a store on a backend that has no batch in flight.
    #[must_use]
    pub fn new(backend: Box<dyn Backend>) -> Self {
        Store {
            backend,
            open: Batch::default(),
            open_id: BatchId(1),
            open_durability: Durability::Lazy,
            anchored: BTreeSet::new(),
            whole: false,
            in_flight: None,
            unsynced: false,
            deferred_max: DEFERRED_BYTES,
            dead: Vec::new(),
            removed_with: None,
            certificate_writes: 0,
            deleted: RefCell::default(),
            hidden: RefCell::default(),
            work: Cell::default(),
        }
    }

    /// Sets the limit for applied state that is not written yet. The default is 8 MiB.
    #[must_use]
    pub fn deferring(mut self, bytes: usize) -> Self {
        self.deferred_max = bytes;
        self
    }

    /// Returns the work of all reads and changes since the last call. A small record counts 1, and so does each KiB.
    pub fn take_work(&self) -> usize {
        self.work.take()
    }

    fn count(&self, work: usize) {
        self.work.set(self.work.get().saturating_add(work));
    }

    /// Sets a value. Reads see it at once. It becomes durable with the batch that [`Store::require`] returns.
    pub fn put(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.before_put(space, &key, &value);
        self.open.set(space, key, Some(value));
    }

    fn before_put(&mut self, space: Space, key: &[u8], value: &[u8]) {
        self.count(1 + value.len() / BYTES_PER_WORK);
        if space == Space::State {
            self.deleted.get_mut().invalidate(key);
            self.hidden.get_mut().invalidate(key);
        }
    }

    /// Like [`Reader::walk`] over the state, but treats some records as deleted: those for which `hidden_version`
    /// returns a version. The store remembers where they are, so a hidden record must stay hidden until its key is put
    /// again.
    pub fn visible<'a>(
        &'a self,
        range: KeyRange,
        direction: Direction,
        hidden_version: impl Fn(&Bytes) -> Option<Version> + Copy + 'a,
    ) -> RecordIter<'a> {
        let hide = move |mut record: Record| {
            if let Some(version) = record.value.as_ref().and_then(hidden_version) {
                record.overhead += record.value.take().map_or(0, |value| value.len() / BYTES_PER_WORK);
                record.hidden = version;
            }
            record
        };
        Box::new(Walk::new(&self.hidden, range, direction, move |rest: &KeyRange| -> RecordIter<'a> {
            let records = self.all_records(Space::State, &rest.start, &rest.end, direction);
            Box::new(records.map(move |record| record.map(hide)))
        }))
    }

    fn all_records<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let flying = self.in_flight.as_ref().map(|(_, batch)| &**batch);
        let records = records_through(once(&self.open).chain(flying), &*self.backend, space, start, end, direction);
        self.count(SEEK_WORK);
        Box::new(records.inspect(|record| self.count(record.as_ref().map_or(0, Record::work))))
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
        debug_assert!(!matches!(self.get(space, &key), Ok(Some(_))), "`put_new` was called for a key that has a value");
        self.before_put(space, &key, &value);
        self.open.set_new(space, key, value);
    }

    /// Makes the store write the group's deferred applied state together with the open batch. Call it when a change in
    /// that batch depends on this state. For example, after a compaction removes log entries, a restart can no longer
    /// rebuild the state from them.
    pub fn anchor(&mut self, group: GroupId) {
        self.anchored.insert(group);
    }

    /// Removes a key.
    pub fn delete(&mut self, space: Space, key: Bytes) {
        self.count(1);
        self.open.set(space, key, None);
    }

    /// Sets the required durability of everything staged so far, and returns the batch that will write these changes. A
    /// group's applied state is covered only if [`Store::anchor`] was called for the group.
    pub fn require(&mut self, durability: Durability) -> BatchId {
        self.open_durability = self.open_durability.max(durability);
        self.open_id
    }

    /// Returns the batch that new changes go into.
    #[must_use]
    pub fn open_batch(&self) -> BatchId {
        self.open_id
    }

    /// Ends an iteration of the event loop. Submits the open batch if that batch requires more than `Durability::Lazy`
    /// or holds too much applied state. Does nothing while another batch is in flight.
    ///
    /// Call it at the end of every iteration, even if the only event was a [`BatchDone`](super::BatchDone).
    pub fn close_iteration(&mut self) -> Option<BatchId> {
        if self.in_flight.is_some() {
            return None;
        }
        self.backend.maintain();
        if self.open_durability == Durability::Lazy && !self.is_overfull() {
            return None;
        }
        let id = self.open_id;
        let sync = self.open_durability == Durability::Synced;
        let batch = Arc::new(self.take_open());
        self.open_id = BatchId(id.0 + 1);
        self.open_durability = Durability::Lazy;
        self.unsynced = !sync;
        self.in_flight = Some((id, batch.clone()));
        self.backend.submit(id, batch, sync);
        Some(id)
    }

    /// Returns the changes for the next batch.
    ///
    /// Applied state stays in memory as long as nothing depends on it, it is below its size limit, and the batch has
    /// other changes. A restart can rebuild the state from the log. Values that are overwritten or removed in the
    /// meantime are never written.
    fn take_open(&mut self) -> Batch {
        if std::mem::take(&mut self.whole) {
            self.anchored.clear();
            return std::mem::take(&mut self.open);
        }
        let mut batch = self.open.take_urgent();
        for group in std::mem::take(&mut self.anchored) {
            batch.take_state(&mut self.open, group);
        }
        // Move the state of more groups into the batch until the deferred state is below its limit. This cannot wait
        // for a later batch, because there may be none. State above the limit counts towards `pending_bytes` and can
        // cause requests to be rejected.
        while self.is_overfull()
            && let Some(group) = self.open.largest_state()
        {
            batch.take_state(&mut self.open, group);
        }
        if batch.is_empty() {
            return std::mem::take(&mut self.open);
        }
        batch
    }

    /// Whether the deferred state has reached its limit.
    fn is_overfull(&self) -> bool {
        self.open.bytes_in(Space::State) >= self.deferred_max
    }

    /// Writes everything staged so far, including deferred state, with the given durability. Also syncs earlier writes,
    /// if `durability` requires it. Returns the batch to wait for, or `None` if nothing is left to do.
    pub fn flush(&mut self, durability: Durability) -> Option<BatchId> {
        let resync = durability == Durability::Synced && self.unsynced;
        if self.open.is_empty() && !resync {
            return self.in_flight.as_ref().map(|(id, _)| *id);
        }
        let id = self.require(durability);
        self.whole = true;
        self.close_iteration();
        Some(id)
    }

    /// Records that the backend completed a batch. The next one is submitted at the end of this iteration.
    pub fn persisted(&mut self, id: BatchId) {
        if self.in_flight.as_ref().is_some_and(|(flying, _)| *flying == id) {
            self.in_flight = None;
        }
        for dead in &mut self.dead {
            if dead.discarded.is_none() && dead.dead_since <= id {
                let (start, end) = (dead.start.clone(), dead.end.clone());
                dead.discarded = Some(self.backend.discard(Space::State, start, end));
            }
        }
        if self.removed_with.take_if(|batch| *batch <= id).is_some() {
            self.backend.compact();
        }
    }

    /// Schedules a discard of a key range of a group's state. It starts once everything staged so far is durable.
    /// A discard only frees disk space and may leave records in the range. The caller must wait until
    /// [`Store::is_discarding`] returns false, and then delete those records.
    pub(super) fn discard(&mut self, group: GroupId, (start, end): (Bytes, Bytes)) {
        let dead_since = self.require(Durability::Synced);
        self.dead.push(DeadState { group, start, end, dead_since, discarded: None });
    }

    /// Whether a discard of the group's old state is scheduled or running. A discard only frees disk space. The caller
    /// must still delete the records, but only after this returns false.
    pub(super) fn is_discarding(&mut self, group: GroupId) -> bool {
        let is_done = |dead: &mut DeadState| dead.discarded.as_ref().is_some_and(Discarded::is_done);
        if self.dead.extract_if(.., is_done).count() > 0 {
            // A discard can make deleted records reappear.
            self.deleted.take();
        }
        self.dead.iter().any(|dead| dead.group == group)
    }

    /// Records that all records of a group are deleted, so that their disk space can be freed.
    pub(super) fn removed(&mut self) {
        self.removed_with = Some(self.require(Durability::Written));
    }

    /// Bytes not yet written to disk. Callers reject requests when this number grows too large, which happens if the
    /// disk stalls. Of the deferred state, only the bytes above its limit are counted.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let deferred = self.open.bytes_in(Space::State).min(self.deferred_max);
        self.open.bytes() - deferred + self.in_flight.as_ref().map_or(0, |(_, b)| b.bytes())
    }

    /// Returns a snapshot of one group, which later changes do not affect. Keep the snapshot only briefly, because it
    /// prevents the engine from freeing the data.
    #[must_use]
    pub fn snapshot_of(&self, group: GroupId) -> StoreSnapshot {
        self.snapshot_with(self.open.of(group), Some(group))
    }

    /// Returns a view of all groups that later changes do not affect.
    #[cfg(test)]
    pub(super) fn snapshot(&self) -> StoreSnapshot {
        self.snapshot_with(self.open.clone(), None)
    }

    fn snapshot_with(&self, open: Batch, group: Option<GroupId>) -> StoreSnapshot {
        StoreSnapshot {
            open,
            in_flight: self.in_flight.as_ref().map(|(_, batch)| batch.clone()),
            backend: self.backend.snapshot(group),
        }
    }

    /// Writes and syncs everything and marks the data as clean.
    ///
    /// Dropping a store without calling `close` loses everything that was not submitted, as in a crash.
    pub fn close(mut self) -> Result<(), StorageError> {
        let batch = Arc::new(std::mem::take(&mut self.open));
        self.backend.submit(self.open_id, batch, true);
        self.backend.close()
    }
}

impl Reader for Store {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let flying = self.in_flight.as_ref().map(|(_, batch)| &**batch);
        let value = get_through(once(&self.open).chain(flying), &*self.backend, space, key)?;
        self.count(1 + value.as_ref().map_or(0, Bytes::len) / BYTES_PER_WORK);
        Ok(value)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        if space != Space::State {
            return self.all_records(space, start, end, direction);
        }
        let range = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        let seek = move |rest: &KeyRange| self.all_records(space, &rest.start, &rest.end, direction);
        Box::new(Walk::new(&self.deleted, range, direction, seek))
    }
}

/// A consistent view of the store at one moment.
pub struct StoreSnapshot {
    open: Batch,
    in_flight: Option<Arc<Batch>>,
    backend: Box<dyn Reader + Send>,
}

impl Reader for StoreSnapshot {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get_through(once(&self.open).chain(self.in_flight.as_deref()), &*self.backend, space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        records_through(once(&self.open).chain(self.in_flight.as_deref()), &*self.backend, space, start, end, direction)
    }
}
