//! A checkpoint that has found no space is *blocked*. Its changes stay in memory and in the journal, and the thread
//! goes on with the work that frees space.
//!
//! A drop must not wait for that checkpoint, or for the next one. The thread therefore applies the clears of synced
//! batches early, with an edit that writes no table. That is safe, because a recovery repeats these clears in their
//! place among the batches. Deferred clears must wait, because they depend on the deferred changes.

use super::{Maintenance, unless_full};
use crate::batch::Batch;
use crate::error::StorageError;
use crate::keys::group_of;
use crate::os::os;
use crate::reserve::Claim;
use crate::space::Space;
use crate::tables::apply_clears;
use fulcrum_types::{GroupId, Mono};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Without a sign of more space, the thread repeats a blocked checkpoint after this many times `idle_after`.
const RETRY_IDLE_PERIODS: u32 = 3;

/// The changes that one checkpoint writes.
pub(crate) struct Checkpoint {
    /// Newest first.
    changes: Vec<Arc<Batch>>,
    /// Number of the last batch.
    through: u64,
    /// The batches whose clears may be applied early, and were not yet.
    early_clears: Vec<Arc<Batch>>,
}

impl Checkpoint {
    /// `journaled` is ordered newest first, and `deferred` is newer still.
    pub(crate) fn new(deferred: Arc<Batch>, journaled: Vec<Arc<Batch>>, through: u64) -> Self {
        let changes = [deferred].into_iter().chain(journaled.iter().cloned()).collect();
        Self { changes, through, early_clears: journaled }
    }
}

pub(super) struct BlockedCheckpoint {
    checkpoint: Checkpoint,
    /// The available space after the last attempt.
    available_bytes: u64,
    retry_at: Mono,
}

impl Maintenance {
    /// Like [`Self::checkpoint`], unless that needs merges or more disk space. Returns whether it has written anything.
    pub(crate) fn checkpoint_unless_it_waits(
        &mut self,
        changes: &[Arc<Batch>],
        through: u64,
    ) -> Result<bool, StorageError> {
        if self.merges_lag() {
            return Ok(false);
        }
        unless_full(self.checkpoint(changes, through).map(|()| true))
    }

    /// Writes a checkpoint, or keeps it as blocked. A node that is stopping cannot wait, so it gets the error.
    pub(super) fn attempt_checkpoint(&mut self, checkpoint: Checkpoint) -> Result<(), StorageError> {
        let engine = self.engine.clone();
        match self.checkpoint(&checkpoint.changes, checkpoint.through) {
            Ok(()) => {
                drop(checkpoint);
                engine.reserve.set_checkpoint_blocked(false);
                engine.checkpoints_finished.fetch_add(1, Ordering::Release);
            }
            Err(StorageError::Full { .. }) if !engine.is_stopping.load(Ordering::Relaxed) => {
                if !engine.reserve.is_checkpoint_blocked() {
                    tracing::error!("no space for a checkpoint; rejecting deletes too; drop a keyspace or free space");
                }
                engine.reserve.set_checkpoint_blocked(true);
                self.blocked = Some(BlockedCheckpoint {
                    checkpoint,
                    available_bytes: engine.reserve.available_bytes(),
                    retry_at: os().now() + engine.idle_after * RETRY_IDLE_PERIODS,
                });
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Takes note of the clears of a synced batch that follows the last checkpoint. A blocked checkpoint need not write
    /// the cleared records.
    pub(super) fn note_clears(&mut self, clears: Arc<Batch>) {
        if let Some(blocked) = &mut self.blocked {
            blocked.checkpoint.changes.insert(0, clears.clone());
            blocked.checkpoint.early_clears.push(clears);
            blocked.retry_at = os().now();
        }
    }

    /// Applies the early clears, and repeats the blocked checkpoint if it may succeed now.
    pub(super) fn tend_blocked_checkpoint(&mut self) -> Result<(), StorageError> {
        let Some(mut blocked) = self.blocked.take() else { return Ok(()) };

        // A checkpoint builds its pins on the live trees, and these clears can be newer than the pins.
        for range in
            blocked.checkpoint.early_clears.iter().flat_map(|batch| batch.clears_within(Space::State, &[], &[]))
        {
            self.engine.pins.lock().skip_group(GroupId(group_of(&range.start)));
        }
        match self.clear_early(&blocked.checkpoint.early_clears) {
            Ok(()) => blocked.checkpoint.early_clears.clear(),
            Err(StorageError::Full { .. }) => {}
            Err(error) => return Err(error),
        }

        let has_more_space = self.engine.reserve.available_bytes() > blocked.available_bytes;
        if has_more_space || os().now() >= blocked.retry_at || self.engine.is_stopping.load(Ordering::Relaxed) {
            return self.attempt_checkpoint(blocked.checkpoint);
        }
        self.blocked = Some(blocked);
        Ok(())
    }

    /// Applies the clears of `batches` to the manifest, without writing a table.
    fn clear_early(&mut self, batches: &[Arc<Batch>]) -> Result<(), StorageError> {
        if !batches.iter().any(|batch| batch.has_clears()) {
            return Ok(());
        }
        self.edit(Claim::Freeing, |_, edit| {
            apply_clears(&mut edit.manifest.trees, batches);
            Ok(())
        })
    }
}
