//! Forks: the child's tree lists the tables of its parent, and one new table with the changes that were only in memory.
//!
//! Clients wait for a fork, and a paced edit can take seconds. A fork therefore *interrupts* the running edit, which
//! changes nothing and is repeated afterwards.

use super::checkpoint::apply_clears;
use super::{Edit, Maintenance};
use crate::batch::Batch;
use crate::error::StorageError;
use crate::pace::Pacer;
use crate::reserve::Claim;
use crate::space::Space;
use crate::splits::ForkProgress;
use crate::tables::{TreeId, Trees};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// Forks interrupt one checkpoint at most this many times, because all writes depend on it.
const INTERRUPTIONS_MAX: usize = 3;

/// How a fork has ended.
pub(crate) type ForkResult = OnceLock<ForkProgress>;

/// The state of a parent at the moment of its fork.
pub(crate) struct ForkJob {
    pub(crate) parent: TreeId,
    pub(crate) child: TreeId,
    /// The changes above `trees`, newest first.
    pub(crate) layers: Vec<Arc<Batch>>,
    pub(crate) trees: Trees,
    pub(crate) result: Weak<ForkResult>,
}

impl ForkJob {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.result.strong_count() == 0
    }

    pub(crate) fn end(&self, progress: ForkProgress) {
        if let Some(result) = self.result.upgrade() {
            result.get_or_init(|| progress);
        }
    }
}

/// The forks that wait for the maintenance thread.
#[derive(Default)]
pub(crate) struct ForkQueue {
    jobs: Mutex<Vec<ForkJob>>,
    /// Number of forks that wait or are being written.
    unfinished: AtomicUsize,
}

impl ForkQueue {
    pub(crate) fn push(&self, fork: ForkJob) {
        let mut jobs = self.jobs.lock();
        jobs.push(fork);
        self.unfinished.fetch_add(1, Ordering::Relaxed);
    }
}

impl Maintenance {
    /// Writes all waiting forks in one edit.
    pub(super) fn store_forks(&mut self) -> Result<(), StorageError> {
        let forks = std::mem::take(&mut *self.engine.forks.jobs.lock());
        if forks.is_empty() {
            return Ok(());
        }

        // If a fork is cancelled during the edit, a later checkpoint removes its tree.
        let result = self.edit_without_interruption(|this, edit| {
            forks.iter().filter(|fork| !fork.is_cancelled()).try_for_each(|fork| this.write_fork(fork, edit))
        });
        self.engine.forks.unfinished.fetch_sub(forks.len(), Ordering::Relaxed);
        let progress = match result {
            Ok(()) => ForkProgress::Durable,
            Err(StorageError::Full { .. }) => ForkProgress::Failed,
            Err(error) => return Err(error),
        };

        forks.iter().for_each(|fork| fork.end(progress));
        self.engine.pool.wake_event_loop();
        Ok(())
    }

    fn write_fork(&self, fork: &ForkJob, edit: &mut Edit) -> Result<(), StorageError> {
        let mut trees = fork.trees.clone();
        apply_clears(&mut trees, &fork.layers);
        self.write_space(&mut trees, &mut edit.file, Space::State, &fork.layers)?;
        let Some(tree) = trees.get(&fork.parent) else { return Ok(()) };
        edit.manifest.trees.insert(fork.child, Arc::new(tree.fork(fork.child)));

        // The next read of an unreadable table reports it again, and then also for the child.
        self.engine.files.damage.lock().tables.retain(|damaged| tree.tables().all(|table| table.id() != *damaged));
        Ok(())
    }

    /// Like [`Self::edit`] for a checkpoint, but repeats `change` after an interruption.
    pub(super) fn edit_between_forks(
        &mut self,
        mut change: impl FnMut(&Self, &mut Edit) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        for _ in 0..INTERRUPTIONS_MAX {
            match self.edit(Claim::Checkpoint, &mut change) {
                Err(StorageError::Interrupted) => {}
                result => return result,
            }
        }
        self.edit_without_interruption(change)
    }

    fn edit_without_interruption(
        &mut self,
        change: impl FnOnce(&Self, &mut Edit) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.is_interruptible = false;
        let result = self.edit(Claim::Checkpoint, change);
        self.is_interruptible = true;
        result
    }

    /// Paces an edit after a record. While a fork is unfinished, the edit is interrupted or runs at full speed.
    pub(super) fn pace(&self, pacer: &mut Pacer) -> Result<(), StorageError> {
        if self.engine.forks.unfinished.load(Ordering::Relaxed) == 0 {
            pacer.pace();
            return Ok(());
        }
        pacer.note_progress();
        if self.is_interruptible { Err(StorageError::Interrupted) } else { Ok(()) }
    }
}
