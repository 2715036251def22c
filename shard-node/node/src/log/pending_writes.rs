//! Writes of the core that are not durable yet, and the messages that wait for them.
//!
//! The store completes its batches in order, so one completed batch confirms all earlier writes. Two kinds of message
//! wait for a batch:
//!
//! - A message that depends on a write, such as the acknowledgement of an entry.
//! - The confirmation of a part of an incoming snapshot, while the disk lags. The delay slows the sender down.

use fulcrum_replication::Message;
use fulcrum_storage::BatchId;
use fulcrum_types::{NodeId, WriteId};
use std::collections::{BTreeMap, VecDeque};

/// The writes of one core that wait for the disk.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// Each write with the storage batch that contains it, in order.
    batches: VecDeque<(WriteId, BatchId)>,
    /// The last write that is durable.
    persisted: WriteId,
    /// Messages and their recipients, by the write that they wait for.
    held: BTreeMap<WriteId, Vec<(NodeId, Message)>>,
    /// The batch in flight and the open batch, if confirmations of a snapshot's parts wait for them.
    awaited_parts: VecDeque<AwaitedParts>,
}

/// The parts of an incoming snapshot in one batch.
struct AwaitedParts {
    batch: BatchId,
    /// Their newest confirmation, and its recipient. It includes the earlier ones.
    progress: Option<(NodeId, Message)>,
}

impl PendingWrites {
    pub(super) fn add(&mut self, write: WriteId, batch: BatchId) {
        debug_assert!(self.is_pending(write), "a new write cannot be durable yet");
        debug_assert!(
            self.batches.back().is_none_or(|last| last.0 < write && last.1 <= batch),
            "writes must be in order"
        );
        self.batches.push_back((write, batch));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty() && !self.delays_snapshot_progress()
    }

    pub(super) fn is_pending(&self, write: WriteId) -> bool {
        write > self.persisted
    }

    /// Keeps a message until the write is durable.
    pub(super) fn hold(&mut self, write: WriteId, to: NodeId, message: Message) {
        debug_assert!(self.batches.back().is_some_and(|(last, _)| write <= *last), "the awaited write must be staged");
        self.held.entry(write).or_default().push((to, message));
    }

    /// Delays the next confirmations of a snapshot's parts until this batch is written.
    pub(super) fn await_part(&mut self, batch: BatchId) {
        if self.awaited_parts.back().is_none_or(|parts| parts.batch != batch) {
            self.awaited_parts.push_back(AwaitedParts { batch, progress: None });
        }
    }

    /// Whether the confirmation of a part must wait.
    pub(super) fn delays_snapshot_progress(&self) -> bool {
        !self.awaited_parts.is_empty()
    }

    /// Keeps the confirmation of a part. Call it only if [`Self::delays_snapshot_progress`] is true.
    pub(super) fn hold_progress(&mut self, to: NodeId, message: Message) {
        debug_assert!(self.delays_snapshot_progress(), "no batch would release this confirmation");
        if let Some(parts) = self.awaited_parts.back_mut() {
            parts.progress = Some((to, message));
        }
    }

    /// Returns the newest confirmation of the parts in the batches through `done`.
    pub(super) fn release_progress(&mut self, done: BatchId) -> Option<(NodeId, Message)> {
        let count = self.awaited_parts.partition_point(|parts| parts.batch <= done);
        self.awaited_parts.drain(..count).rev().find_map(|parts| parts.progress)
    }

    /// Records that all batches through `done` are durable. Returns the last write in them, if they contain any.
    pub(super) fn complete(&mut self, done: BatchId) -> Option<WriteId> {
        let count = self.batches.partition_point(|(_, batch)| *batch <= done);
        let (through, _) = self.batches.drain(..count).next_back()?;
        self.persisted = through;
        Some(through)
    }

    /// Removes and returns the messages whose writes are durable.
    pub(super) fn release(&mut self) -> impl Iterator<Item = (NodeId, Message)> {
        self.held.extract_if(..=self.persisted, |_, _| true).flat_map(|(_, messages)| messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_replication::ordered::Body;
    use fulcrum_replication::{Header, TransferId};

    fn progress(next: u64) -> Message {
        let body = Body::SnapshotProgress { transfer: TransferId(1), next, has_gap: false };
        Message { header: Header::default(), body }
    }

    #[test]
    fn a_later_part_does_not_delay_the_confirmation_of_a_written_one() {
        let mut pending = PendingWrites::default();
        for (batch, next) in [(1, 1), (1, 2), (2, 3)] {
            pending.await_part(BatchId(batch));
            pending.hold_progress(NodeId(1), progress(next));
        }
        assert_eq!(pending.release_progress(BatchId(1)), Some((NodeId(1), progress(2))));
        assert_eq!(pending.release_progress(BatchId(2)), Some((NodeId(1), progress(3))));
        assert!(pending.is_empty());
    }
}
