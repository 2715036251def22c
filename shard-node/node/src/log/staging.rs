//! Stores the parts of an incoming snapshot, and delays their confirmation while the disk lags.
//!
//! The windows of the senders thus see the queue of the disk, in which the writes of clients wait too. The sender of a
//! large snapshot also learns from a confirmation that the tables are durable, and only then sends the last part.

use super::{NodeIo, ReplicaFault, ReplicatedLog};
use fulcrum_replication::{Input, Message, SnapshotChunk, TransferId};
use fulcrum_storage::{Durability, StagingProgress};
use fulcrum_types::{NodeId, WriteId};

/// While more bytes wait for the disk, a replica confirms a part only after the disk has taken it.
const STAGED_BYTES: usize = 256 * 1024;

/// The newest confirmation that waits for the tables of a snapshot. It includes the earlier ones.
pub(super) struct DelayedProgress {
    pub(super) to: NodeId,
    pub(super) message: Message,
    pub(super) after: Option<WriteId>,
}

impl ReplicatedLog {
    pub(super) fn stage_part(
        &mut self,
        io: &mut NodeIo,
        transfer: TransferId,
        chunk: &SnapshotChunk,
    ) -> Result<(), ReplicaFault> {
        self.store.stage_snapshot(&mut io.store, transfer, chunk)?;
        let is_journaled = self.store.staging_progress() == StagingProgress::Ready;
        if is_journaled && io.store.pending_bytes() > STAGED_BYTES {
            self.pending.await_part(io.store.require(Durability::Written));
        }
        Ok(())
    }

    /// Whether the confirmation of a part must wait for the tables.
    pub(super) fn awaits_tables(&self, io: &NodeIo) -> bool {
        match self.store.staging_progress() {
            StagingProgress::Ready | StagingProgress::Written => false,
            StagingProgress::Writing => io.store.pending_bytes() > STAGED_BYTES,
            StagingProgress::Syncing | StagingProgress::Failed => true,
        }
    }

    /// Whether [`Self::follow_tables`] has work.
    pub(super) fn has_news_of_tables(&self, io: &NodeIo) -> bool {
        self.delayed_progress.is_some()
            && (self.store.staging_progress() == StagingProgress::Failed || !self.awaits_tables(io))
    }

    /// Sends the delayed confirmation if it is due, or abandons a snapshot whose tables have failed.
    pub(super) fn follow_tables(&mut self, io: &mut NodeIo) {
        if !self.has_news_of_tables(io) {
            return;
        }
        let Some(delayed) = self.delayed_progress.take() else { return };
        if self.store.staging_progress() == StagingProgress::Failed {
            self.store.clear_leftovers(&mut io.store);
            self.inputs.push_front(Input::AbandonSnapshot);
        } else {
            self.send(io, delayed.to, delayed.message, delayed.after);
        }
    }
}
