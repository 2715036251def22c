//! What the event loop and the storage threads share.
//!
//! Three threads work for a data directory: the `writer` of the journal, `maintenance` of the tables, and the
//! `deleter`. A fourth receives large snapshots. The [`Engine`] holds their progress and their first failure.

mod forks;
mod pins;

pub(crate) use forks::{ForkJob, ForkResult};
pub(crate) use pins::{Pin, WaitingPin};

use super::directory::Directory;
use super::error::StorageError;
use super::fetch::Pool;
use super::os::os;
use super::pace::{FULL_SPEED, Urgency};
use super::pins::PinCosts;
use super::reserve::{Claim, Reserve};
use super::tables::{FileSummary, TableFiles, Tables, Trees};
use forks::ForkQueue;
use parking_lot::Mutex;
use pins::Pins;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const MIB: u64 = 1024 * 1024;
/// Interval at which a thread checks whether a slower thread has caught up.
const POLL_EVERY: Duration = Duration::from_millis(2);
/// Interval at which a thread repeats a write that has found no space.
const RETRY_FULL_EVERY: Duration = Duration::from_millis(200);

/// Memory limits of the disk backend, and when it frees disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// Block cache of all tables, in bytes. Filters take up to three quarters of it.
    pub cache_bytes: u64,
    /// A checkpoint begins after this many bytes of changes. While a checkpoint runs, new writes are accepted up to
    /// twice this amount. The limit thus bounds memory, the size of the journal, and the work of a restart.
    pub checkpoint_bytes: u64,
    /// The time without changes after which a tree counts as idle. The other delays of maintenance are multiples of it.
    pub idle_after: Duration,
    /// The data need not survive a power loss.
    pub is_temporary: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        DiskOptions {
            cache_bytes: 32 * MIB,
            checkpoint_bytes: 8 * MIB,
            idle_after: Duration::from_secs(10),
            is_temporary: false,
        }
    }
}

/// The shared state of an open data directory.
pub(super) struct Engine {
    pub(super) files: Arc<TableFiles>,
    /// The threads that load blocks for the event loop.
    pub(super) pool: Arc<Pool>,
    pub(super) reserve: Arc<Reserve>,
    /// See [`DiskOptions::idle_after`].
    pub(super) idle_after: Duration,
    pub(super) is_temporary: bool,
    /// Passes the newest tables from the maintenance thread to the event loop, which takes them out.
    pub(super) published: Mutex<Option<Tables>>,
    pub(super) pins: Mutex<Pins>,
    /// The last measurement of `maintenance`.
    pub(super) pin_costs: Mutex<Arc<PinCosts>>,
    /// See [`Backend::allow_pinned_copies`](super::Backend::allow_pinned_copies).
    pub(super) pinned_copy_bytes: AtomicU64,
    pub(super) forks: ForkQueue,
    /// The number of the next table file.
    pub(super) next_file: AtomicU64,
    /// The synced files of incoming snapshots and long logs. `maintenance` lists them, or deletes the unused ones.
    pub(super) received_files: Mutex<Vec<(u64, FileSummary)>>,
    /// Number of checkpoints that were finished since the start. Their tables are published.
    pub(super) checkpoints_finished: AtomicU64,
    /// Size of the table files that were written since the start.
    pub(super) written_bytes: AtomicU64,
    /// How fast checkpoints run.
    pub(super) checkpoint_urgency: Urgency,
    /// How fast merges run.
    pub(super) merge_urgency: Urgency,
    /// The node is stopping, so no write may wait for disk space.
    pub(super) is_stopping: AtomicBool,
    /// See [`DiskBackend::on_throttle`](super::DiskBackend::on_throttle).
    pub(super) on_throttle: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The first error of a storage thread.
    failure: OnceLock<StorageError>,
}

impl Engine {
    pub(super) fn new(directory: Directory, options: DiskOptions, wake: Arc<dyn Fn() + Send + Sync>) -> Self {
        Engine {
            reserve: Arc::new(Reserve::new(&directory, options.checkpoint_bytes)),
            files: Arc::new(TableFiles::new(directory, options.cache_bytes)),
            pool: Pool::new(options.cache_bytes, wake),
            idle_after: options.idle_after,
            is_temporary: options.is_temporary,
            published: Mutex::default(),
            forks: ForkQueue::default(),
            next_file: AtomicU64::default(),
            received_files: Mutex::default(),
            pins: Mutex::default(),
            pin_costs: Mutex::default(),
            pinned_copy_bytes: AtomicU64::default(),
            checkpoints_finished: AtomicU64::default(),
            written_bytes: AtomicU64::default(),
            checkpoint_urgency: Urgency::default(),
            merge_urgency: Urgency::default(),
            is_stopping: AtomicBool::default(),
            on_throttle: OnceLock::new(),
            failure: OnceLock::new(),
        }
    }

    pub(super) fn tables(&self, trees: Trees) -> Tables {
        Tables { trees, files: self.files.clone(), pool: self.pool.clone() }
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.files.directory
    }

    /// Runs `work` for a storage thread, unless the storage has already failed. If `work` returns an error or panics,
    /// the storage is marked as failed, and all later calls return that error.
    pub(super) fn guard<T>(&self, work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        self.health()?;

        let result = match catch_unwind(AssertUnwindSafe(work)) {
            Ok(result) => result,
            Err(panic) => Err(self.directory().write_failed(panic_message(&*panic))),
        };
        result.map_err(|error| {
            tracing::error!(%error, "the storage failed; the node stops at its next write");
            self.failure.get_or_init(|| error).clone()
        })
    }

    /// Returns the first error of a storage thread, if there was one.
    pub(super) fn health(&self) -> Result<(), StorageError> {
        match self.failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Repeats `write`, of about `bytes`, while it finds no space on the disk.
    pub(super) fn retry_while_full(
        &self,
        claim: Claim,
        bytes: u64,
        mut write: impl FnMut() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        loop {
            let result = write();
            if !matches!(result, Err(StorageError::Full { .. })) {
                return result;
            }

            // Use the reserve first. Without it, wait for space, unless the node is stopping.
            let has_released = self.reserve.release(claim, bytes);
            if has_released {
                continue;
            }
            if self.is_stopping.load(Ordering::Relaxed) {
                return result;
            }
            os().sleep(RETRY_FULL_EVERY);
        }
    }

    /// Raises the urgency of the running checkpoint, and of the merge steps that it waits for, to this percentage.
    pub(super) fn hurry_checkpoint(&self, percent: u64) {
        self.checkpoint_urgency.raise_to(percent);
        self.merge_urgency.raise_to(percent);
    }

    /// Waits while `must_wait` holds, unless the storage has failed. Checkpoints run at full speed meanwhile.
    pub(super) fn hurry_checkpoints_while(&self, must_wait: impl Fn() -> bool) {
        while must_wait() && self.health().is_ok() {
            self.hurry_checkpoint(FULL_SPEED);
            os().sleep(POLL_EVERY);

            let has_progressed = self.checkpoint_urgency.take_progress() || self.merge_urgency.take_progress();
            if has_progressed && let Some(on_throttle) = self.on_throttle.get() {
                on_throttle();
            }
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    if let Some(text) = panic.downcast_ref::<&str>() {
        text
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text
    } else {
        "a storage thread failed without a message"
    }
}
