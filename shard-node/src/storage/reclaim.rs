//! Merges tables after checkpoints and frees the disk space of deleted records, on its own thread.
//!
//! Deleting a record only adds a tombstone. The engine frees the space when it next merges the tables that hold the
//! record and its tombstone. In a node with few writes, that may never happen. Removing a keyspace therefore takes
//! three steps:
//!
//! 1. **Discard.** Once the group's new, empty state is durable, the reclaimer drops all tables that hold only the
//!    group's old state. These tables hold most of a large group's data, and dropping them costs almost nothing.
//! 2. **Delete.** The node deletes the remaining records one by one. It must wait for step 1: a dropped table can hold
//!    the tombstone of a record in another table, and that record would reappear.
//! 3. **Compact.** When `compact_after` has passed since a group's last record was deleted, the reclaimer merges the
//!    tables of each space. It skips a space that is too large for a quick merge. Until its next regular merge, such a
//!    space keeps at most two tables (64 MB each) with dead records per group.
//!
//! Once no snapshot refers to an obsolete table file, the next merge or checkpoint deletes the file.

use super::backend::Discarded;
use super::engine::Engine;
use super::error::StorageError;
use super::pace::Urgency;
use super::space::Space;
use bytes::Bytes;
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_types::Mono;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Size limit for compacting a whole space in one merge, in bytes. Regular merges must wait while such a compaction
/// runs.
const COMPACTED_BYTES_MAX: u64 = 1024 * 1024 * 1024;

enum ReclaimJob {
    Discard {
        space: Space,
        start: Bytes,
        end: Bytes,
        done: Discarded,
    },
    /// A checkpoint has added tables. If `compact` is true, these tables hold the last tombstones of a removed group.
    Merge {
        compact: bool,
    },
    Stop,
}

/// The thread that merges tables. Dropping this value stops the thread after its current step.
pub(super) struct Reclaimer {
    handle: ReclaimerHandle,
    thread: Option<JoinHandle<()>>,
}

/// Sends work to the [`Reclaimer`].
#[derive(Clone)]
pub(super) struct ReclaimerHandle {
    jobs: Sender<ReclaimJob>,
    urgency: Urgency,
}

impl Reclaimer {
    pub(super) fn start(engine: Arc<Engine>, compact_after: Duration) -> std::io::Result<Self> {
        let (jobs, inbox) = channel();
        let urgency = engine.merge_urgency.clone();
        let worker = Worker {
            engine,
            compact_after,
            // Start with a round of merges, because recovery may have added tables.
            merging: true,
            compaction_due: None,
        };
        let thread = std::thread::Builder::new().name("storage-reclaimer".into()).spawn(move || worker.run(&inbox))?;
        Ok(Self { handle: ReclaimerHandle { jobs, urgency }, thread: Some(thread) })
    }

    pub(super) fn handle(&self) -> &ReclaimerHandle {
        &self.handle
    }
}

impl ReclaimerHandle {
    /// Sends a job that must not wait for a slow merge. Returns false if the thread has ended.
    fn send_urgent(&self, job: ReclaimJob) -> bool {
        let is_sent = self.jobs.send(job).is_ok();
        // Raise the flag second. The thread clears it only before it looks for jobs.
        self.urgency.raise();
        is_sent
    }

    pub(super) fn discard(&self, space: Space, start: Bytes, end: Bytes) -> Discarded {
        let done = Discarded::default();
        let job = ReclaimJob::Discard { space, start, end, done: done.clone() };
        if self.send_urgent(job) { done } else { Discarded::at_once() }
    }

    /// Requests merges after a checkpoint. With `compact`, also requests the compaction that frees disk space.
    pub(super) fn tables_added(&self, compact: bool) {
        // Ignore a failed send: the reclaimer thread ends only when the backend is closed.
        let _ = self.jobs.send(ReclaimJob::Merge { compact });
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.handle.send_urgent(ReclaimJob::Stop);
        if let Some(thread) = self.thread.take() {
            // Ignore the join result. If the reclaimer thread panicked, `Engine::guard` has already recorded the panic.
            let _ = thread.join();
        }
    }
}

struct Worker {
    engine: Arc<Engine>,
    /// Delay before a compaction. The groups of a keyspace are removed one after the other, and one compaction should
    /// serve them all.
    compact_after: Duration,
    /// Whether a tree may need a merge.
    merging: bool,
    compaction_due: Option<Mono>,
}

impl Worker {
    /// The reclaimer's main loop. It handles all waiting jobs before each round of merges, so that continuous merging
    /// cannot delay a job for long.
    fn run(mut self, inbox: &Receiver<ReclaimJob>) {
        loop {
            let now = SystemClock.now().mono;
            let job = match (self.merging, self.compaction_due) {
                (true, _) => inbox.try_recv().ok(),
                (false, Some(due)) => inbox.recv_timeout(due.since(now)).ok(),
                (false, None) => Some(inbox.recv().unwrap_or(ReclaimJob::Stop)),
            };
            match job {
                Some(ReclaimJob::Discard { space, start, end, done }) => {
                    self.change(|engine| engine.drop_range(space, &start, &end));
                    done.0.store(true, Ordering::Release);
                }
                Some(ReclaimJob::Merge { compact }) => {
                    self.merging = true;
                    if compact {
                        self.compaction_due.get_or_insert(SystemClock.now().mono + self.compact_after);
                    }
                }
                Some(ReclaimJob::Stop) => return,
                None => self.merge(),
            }
        }
    }

    fn merge(&mut self) {
        if self.compaction_due.take_if(|due| *due <= SystemClock.now().mono).is_some() {
            // An operator may be waiting for the disk space.
            self.engine.merge_urgency.raise();
            for space in Space::ALL {
                self.change(|engine| engine.merge_all(space, COMPACTED_BYTES_MAX));
            }
            tracing::info!("compacted the tables after the removal of replicas");
        }
        self.merging = self.change(Engine::merge);
        if !self.merging {
            self.engine.merge_urgency.clear();
        }
    }

    /// Changes the tables, and returns whether they changed. After a failure, the next batch reports the error.
    fn change(&self, change: impl FnOnce(&Engine) -> Result<bool, StorageError>) -> bool {
        self.engine.guard(|| change(&self.engine)) == Ok(true)
    }
}
