//! Interface between a [`Store`](super::Store) and its storage engine.
//!
//! A change reaches the engine in one of two ways:
//!
//! - In a *batch* ([`Backend::submit`]), which the engine writes to its journal at once.
//! - As a *deferred* change ([`Backend::checkpoint`]), which bypasses the journal. The store defers only changes that a
//!   restart can rebuild from the log.
//!
//! A *pin* is a snapshot of one group's state that survives a restart. Consistent cuts use pins.

use super::batch::Batch;
use super::error::StorageError;
use super::health::{DiskLimits, Fullness, StorageCounts};
use super::keys::Generation;
use super::pins::{PinCosts, PinId, PinRoom};
use super::reader::Reader;
use super::space::Space;
use super::splits::Splits;
use super::transfer::{IncomingTables, StoredState};
use fulcrum_types::{GroupId, KeyRange};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// How soon a change must be written, and how durable it must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Durability {
    /// The change is written with the next batch that another change requires.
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

/// A storage engine. It writes one batch at a time and reports each completed batch to the notifier that it was opened
/// with.
pub trait Backend: Reader + Send {
    /// Starts to write a batch and returns at once. Reads are guaranteed to see the batch only after the notifier
    /// reports it as done.
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool);

    /// Whether the store should now submit a batch and then call [`Backend::checkpoint`] with these deferred changes.
    /// The store asks in every iteration, and ignores the answer while a batch is in flight.
    fn wants_checkpoint(&mut self, deferred: &Batch) -> bool;

    /// Adds deferred changes to the batch that was just submitted. They become durable later, all at once, and not
    /// before that batch. A crash can lose them although later batches survive.
    fn checkpoint(&mut self, deferred: Arc<Batch>);

    /// Tells the backend that the next checkpoint clears a range, so that it need not keep those records in memory.
    fn forget(&mut self, _: Space, _: &KeyRange) {}

    /// Returns a read view that later batches do not change. If `group` is set, the caller may read only that group's
    /// state.
    fn snapshot(&self, group: Option<GroupId>) -> Box<dyn Reader + Send>;

    /// Returns the tables of a group's state and the changes above them, if the backend has tables.
    fn stored_state(&self, _: GroupId) -> Option<StoredState> {
        None
    }

    /// Begins to store a large snapshot as tables. The next batch must clear its generation. After `None`, the records
    /// of the snapshot arrive in batches.
    fn receive_tables(&mut self, _: GroupId, _: Generation) -> Option<IncomingTables> {
        None
    }

    /// Size of the parts of large snapshots that wait in memory.
    fn queued_bytes(&self) -> usize {
        0
    }

    /// Keeps the current state of a group across restarts. `newer` has the unsubmitted changes, newest first. The pin
    /// becomes durable with the next checkpoint, unless the disk has no room for it. By default, a backend keeps none.
    fn pin(&mut self, _: PinId, _newer: Vec<Batch>) {}

    /// Whether there is memory for more pins. `newer_bytes` is the size of the unsubmitted changes.
    fn pin_room(&self, _newer_bytes: u64) -> PinRoom {
        PinRoom::Ample
    }

    /// The disk space that the pins cost at the last measurement.
    fn pin_costs(&self) -> Arc<PinCosts> {
        Arc::default()
    }

    /// Lets optional work copy pinned data, as long as all of that data is at most `bytes` large. The default is 0.
    fn allow_pinned_copies(&mut self, _bytes: u64) {}

    /// Releases one pin of a group, or all of them if `label` is `None`.
    fn unpin(&mut self, _: GroupId, _label: Option<&[u8]>) {}

    /// Returns the pins of a group. Unlike the other reads of a backend, they hide their orphaned keys.
    fn pins(&self, _: GroupId) -> Vec<(PinId, Box<dyn Reader + Send>)> {
        Vec::new()
    }

    /// Like [`Backend::pins`], for one pin that needs no changes in memory.
    fn written_pin(&self, _: &PinId) -> Option<Box<dyn Reader + Send>> {
        None
    }

    /// The part of the backend that serves splits.
    fn splits(&self) -> &dyn Splits;

    /// Like [`Backend::splits`], for changes.
    fn splits_mut(&mut self) -> &mut dyn Splits;

    /// How much room the disk has.
    fn fullness(&self) -> Fullness;

    /// The bytes that new data can take until the disk is full.
    fn spare_bytes(&self) -> u64;

    /// The bytes that a full disk must free until it accepts new data again. 0 if it is not full.
    fn missing_bytes(&self) -> u64;

    /// The sizes for this disk. The default suits a disk in memory.
    fn limits(&self) -> DiskLimits {
        DiskLimits::IN_MEMORY
    }

    /// Tells the backend that the node waits for space, so that even a little garbage is worth removing for a while.
    fn want_space(&mut self) {}

    /// The bytes that all generations of a group's state take, including their garbage.
    fn state_bytes(&self, group: GroupId) -> u64;

    /// Returns a [`StorageError::Unreadable`] or [`StorageError::UnreadableEntries`] for each table that was found to
    /// be damaged since the last call.
    fn take_damage(&mut self) -> Vec<StorageError>;

    /// Counts for metrics.
    fn counts(&self) -> StorageCounts {
        StorageCounts::default()
    }

    /// Syncs everything submitted and closes the backend cleanly. The next open then reports a clean store.
    fn close(self: Box<Self>) -> Result<(), StorageError>;
}
