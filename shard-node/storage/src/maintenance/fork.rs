//! Forks: the child's tree lists the tables of its parent, and one new table with the changes that were only in memory.
//!
//! Clients wait for a fork, and a paced edit can take seconds. A fork therefore *interrupts* the running edit, which
//! changes nothing and is repeated afterwards.

use super::{Edit, Maintenance};
use crate::engine::ForkJob;
use crate::error::StorageError;
use crate::pace::Pacer;
use crate::reserve::Claim;
use crate::space::Space;
use crate::splits::ForkProgress;
use crate::tables::apply_clears;
use std::sync::Arc;

/// Forks interrupt one checkpoint at most this many times, because all writes depend on it.
const INTERRUPTIONS_MAX: usize = 3;

impl Maintenance {
    /// Writes all waiting forks in one edit.
    pub(super) fn store_forks(&mut self) -> Result<(), StorageError> {
        let forks = self.engine.forks.take();
        if forks.is_empty() {
            return Ok(());
        }

        // If a fork is cancelled during the edit, a later checkpoint removes its tree.
        let result = self.edit_without_interruption(|this, edit| {
            forks.iter().filter(|fork| !fork.is_cancelled()).try_for_each(|fork| this.write_fork(fork, edit))
        });
        self.engine.forks.note_finished(forks.len());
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
        if !self.engine.forks.has_unfinished() {
            pacer.pace();
            return Ok(());
        }
        pacer.note_progress();
        if self.is_interruptible { Err(StorageError::Interrupted) } else { Ok(()) }
    }
}
