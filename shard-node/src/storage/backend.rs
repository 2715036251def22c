//! Interface between a [`Store`](super::Store) and its storage engine.

use super::batch::Batch;
use super::error::StorageError;
use super::reclaim::Discarded;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, Version};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// One of a node's ordered maps. All groups share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// Metadata of a group: hard state, generation, base of its log, and annotations of its entries.
    Meta,
    /// Log entries.
    Log,
    /// State produced by applying log entries.
    State,
    /// Entries that a failover lost.
    Certificates,
}

impl Space {
    /// All spaces.
    pub const ALL: [Space; 4] = [Space::Meta, Space::Log, Space::State, Space::Certificates];

    /// Returns the name of this space on disk.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Space::Meta => "meta",
            Space::Log => "log",
            Space::State => "state",
            Space::Certificates => "certificates",
        }
    }
}

/// How soon a change must be written, and how durable it must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Durability {
    /// The change may be written later, because replaying the log can rebuild it. Used for applied state.
    #[default]
    Lazy,
    /// Passed to the operating system in this iteration of the event loop. It survives a crash of the process, but not
    /// of the machine (`fsync = interval | never`).
    Written,
    /// Synced to the device in this iteration (`fsync = always`).
    Synced,
}

/// Id of a batch. Batches become durable in the order of their ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub u64);

impl fmt::Display for BatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch{}", self.0)
    }
}

/// Result of a submitted batch.
#[derive(Clone, Debug)]
pub struct BatchDone {
    /// The batch.
    pub id: BatchId,
    /// Success, or an error after which the node must stop.
    pub result: Result<(), StorageError>,
    /// Time for passing the batch to the operating system.
    pub write: Duration,
    /// Duration of the fsync, if there was one.
    pub sync: Option<Duration>,
}

/// Callback for completed batches. The backend calls it from its own thread, so it must not block.
pub type Notifier = Arc<dyn Fn(BatchDone) + Send + Sync>;

/// Records in key order.
pub type RangeIter<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StorageError>> + 'a>;

/// Records in the direction of a walk, including deleted ones.
pub type RecordIter<'a> = Box<dyn Iterator<Item = Result<Record, StorageError>> + 'a>;

/// Reading this many bytes is one unit of work, like reading a small record.
pub const BYTES_PER_WORK: usize = 1_024;

/// The newest version of a key, as a walk finds it.
#[derive(Debug)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// `None` if the key is deleted.
    pub value: Option<Bytes>,
    /// The work of reading large values that the walk does not return. Until a merge drops the older versions of a key,
    /// each walk reads them too.
    pub overhead: usize,
    /// In a walk of [`Store::visible`](super::Store::visible): the highest version of this record, if it is hidden, and
    /// of the hidden records that the walk skips after it. Otherwise 0.
    pub hidden: Version,
}

impl Record {
    pub(super) fn new(key: Bytes, value: Option<Bytes>) -> Self {
        Self { key, value, overhead: 0, hidden: Version(0) }
    }

    /// The work of reading this record.
    #[must_use]
    pub fn work(&self) -> usize {
        1 + self.overhead + (self.key.len() + self.value.as_ref().map_or(0, Bytes::len)) / BYTES_PER_WORK
    }

    /// The part of the work that has not produced a value.
    #[must_use]
    pub fn wasted(&self) -> usize {
        self.value.as_ref().map_or_else(|| self.work(), |_| self.overhead)
    }
}

/// Reads from the store or from a snapshot of it.
pub trait Reader {
    /// Returns the value of a key.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Returns the records from `start` (inclusive) to `end` (exclusive) in a direction. An empty `end` means no end.
    ///
    /// It also returns the deleted records that it passes, so that the caller can limit its work. The deleted records
    /// differ between replicas, so they must not affect replicated state.
    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a>;

    /// A forward [`Reader::walk`].
    fn records<'a>(&'a self, space: Space, start: &[u8], end: &[u8]) -> RecordIter<'a> {
        self.walk(space, start, end, Direction::Forward)
    }

    /// Like [`Reader::records`], without the deleted records.
    fn range<'a>(&'a self, space: Space, start: &[u8], end: &[u8]) -> RangeIter<'a> {
        let live = |record: Record| Some((record.key, record.value?));
        Box::new(self.records(space, start, end).filter_map(move |record| record.map(live).transpose()))
    }
}

/// A storage engine. It writes one batch at a time and reports each completed batch to the notifier that it was opened
/// with.
pub trait Backend: Reader + Send {
    /// Starts to write a batch and returns at once. Reads are guaranteed to see the batch only after the notifier
    /// reports it as done.
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool);

    /// Starts or ends background work. The store calls this in every iteration in which no batch is in flight.
    fn maintain(&mut self) {}

    /// Returns a read view that later batches do not change. If `group` is set, the caller may read only that group's
    /// records.
    fn snapshot(&self, group: Option<GroupId>) -> Box<dyn Reader + Send>;

    /// Starts to free the disk space of a range of unused records.
    ///
    /// The caller must stop reading the range, wait for [`Discarded::is_done`], and then delete the range. Until the
    /// range is deleted, records that were deleted from it earlier can reappear.
    fn discard(&self, _space: Space, _start: Bytes, _end: Bytes) -> Discarded {
        Discarded::at_once()
    }

    /// Frees the disk space of deleted records soon. Call it after deleting many records.
    fn compact(&mut self) {}

    /// Syncs everything submitted and closes the backend cleanly. The next open then reports a clean store.
    fn close(self: Box<Self>) -> Result<(), StorageError>;
}
