//! The event loop's handle of the tables that a large snapshot becomes.

use super::part::MARKER;
use crate::engine::ForkResult;
use crate::keys::TreeId;
use crate::splits::ForkProgress;
use crate::tables::Tree;
use bytes::Bytes;
use fulcrum_types::codec::Malformed;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::Sender;

/// How far the disk has come with the received parts of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StagingProgress {
    /// Any part may follow, including the last one.
    Ready,
    /// The parts so far are written, and more tables must follow.
    Written,
    /// Parts wait in memory.
    Writing,
    /// All tables have arrived, but they are not durable yet. The last part must wait.
    Syncing,
    /// The disk was full, or a part was malformed. Abandon the snapshot; the current state is unchanged.
    Failed,
}

/// What the handle, the backend and the receiver thread share about one snapshot.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) state: TreeId,
    /// Size of the parts that wait for the thread.
    pub(crate) queued_bytes: AtomicUsize,
    pub(crate) written_bytes: AtomicU64,
    /// Passes the synced tables from the thread to the backend.
    pub(crate) tree: Mutex<Option<Tree>>,
    /// Set once reads see the durable tables, or after a failure.
    pub(crate) result: ForkResult,
}

/// Passes parts to the receiver thread. Dropping it deletes their tables, unless the manifest lists them.
#[derive(Debug)]
pub struct IncomingTables {
    id: u64,
    arrival: Arc<Arrival>,
    /// The result of the edit that lists the tables. Dropping it cancels that edit.
    listing: Arc<ForkResult>,
    jobs: Sender<Job>,
    is_complete: bool,
}

impl IncomingTables {
    pub(super) fn new(id: u64, state: TreeId, jobs: Sender<Job>) -> Self {
        let arrival = Arc::new(Arrival {
            state,
            queued_bytes: AtomicUsize::new(0),
            written_bytes: AtomicU64::new(0),
            tree: Mutex::new(None),
            result: ForkResult::new(),
        });
        Self { id, arrival, listing: Arc::default(), jobs, is_complete: false }
    }

    pub(crate) fn arrival(&self) -> Arc<Arrival> {
        self.arrival.clone()
    }

    pub(crate) fn listing(&self) -> std::sync::Weak<ForkResult> {
        Arc::downgrade(&self.listing)
    }

    /// Queues the content of a part. None may follow the marker.
    pub(crate) fn add(&mut self, content: Bytes) -> Result<(), Malformed> {
        if self.is_complete {
            return Err(Malformed::Invalid);
        }
        self.is_complete = content == MARKER;
        self.arrival.queued_bytes.fetch_add(content.len(), Ordering::Relaxed);
        // The thread ends only with the store.
        let _ = self.jobs.send(Job::Write { id: self.id, arrival: self.arrival(), content });
        Ok(())
    }

    pub(crate) fn progress(&self) -> StagingProgress {
        match self.arrival.result.get() {
            Some(ForkProgress::Durable) => StagingProgress::Ready,
            Some(_) => StagingProgress::Failed,
            None if self.is_complete => StagingProgress::Syncing,
            None if self.arrival.queued_bytes.load(Ordering::Relaxed) > 0 => StagingProgress::Writing,
            None => StagingProgress::Written,
        }
    }
}

impl Drop for IncomingTables {
    fn drop(&mut self) {
        self.arrival.result.get_or_init(|| ForkProgress::Failed);
        // If the thread has ended, it has deleted its open files, and the next start deletes the others.
        let _ = self.jobs.send(Job::Release { id: self.id });
    }
}

/// Work for the thread. The queue counts towards [`Store::pending_bytes`](crate::Store::pending_bytes).
pub(super) enum Job {
    Write { id: u64, arrival: Arc<Arrival>, content: Bytes },
    Release { id: u64 },
    Stop,
}
