//! Interface between a [`Store`](super::Store) and its storage engine.

use super::batch::Batch;
use super::error::StorageError;
use super::reader::Reader;
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::GroupId;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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

/// A completion flag that is set once the engine has dropped the tables of a discarded key range.
#[derive(Clone, Debug, Default)]
pub struct Discarded(pub(super) Arc<AtomicBool>);

impl Discarded {
    /// Creates a `Discarded` that already reports completion.
    #[must_use]
    pub fn at_once() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }

    /// Whether the remaining records of the range may be deleted now.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.0.load(Ordering::Acquire)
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
