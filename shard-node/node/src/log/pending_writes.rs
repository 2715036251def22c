//! Writes of the core that are not durable yet, and the messages that wait for them.

use fulcrum_replication::Message;
use fulcrum_storage::BatchId;
use fulcrum_types::{NodeId, WriteId};
use std::collections::{BTreeMap, VecDeque};

#[derive(Default)]
pub(super) struct PendingWrites {
    /// Each write with the storage batch that contains it, in order.
    batches: VecDeque<(WriteId, BatchId)>,
    /// The last write that is durable.
    persisted: WriteId,
    /// Messages and their recipients, by the write that they wait for.
    held: BTreeMap<WriteId, Vec<(NodeId, Message)>>,
    /// The batch with a part of a snapshot, and the newest confirmation that waits for it.
    part: Option<BatchId>,
    progress: Option<(NodeId, Message)>,
}

impl PendingWrites {
    pub(super) fn add(&mut self, write: WriteId, batch: BatchId) {
        self.batches.push_back((write, batch));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty() && !self.is_staging()
    }

    pub(super) fn is_pending(&self, write: WriteId) -> bool {
        write > self.persisted
    }

    /// Keeps a message until the write is durable.
    pub(super) fn hold(&mut self, write: WriteId, to: NodeId, message: Message) {
        self.held.entry(write).or_default().push((to, message));
    }

    pub(super) fn await_part(&mut self, batch: BatchId) {
        self.part = Some(batch);
    }

    pub(super) fn is_staging(&self) -> bool {
        self.part.is_some()
    }

    /// Keeps the confirmation of a part. It includes the earlier ones.
    pub(super) fn hold_progress(&mut self, to: NodeId, message: Message) {
        self.progress = Some((to, message));
    }

    /// Returns that confirmation, if its part is in the batches through `done`.
    pub(super) fn release_progress(&mut self, done: BatchId) -> Option<(NodeId, Message)> {
        self.part.take_if(|batch| *batch <= done).and_then(|_| self.progress.take())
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
        std::iter::from_fn(|| {
            let first = self.held.first_entry()?;
            (*first.key() <= self.persisted).then(|| first.remove())
        })
        .flatten()
    }
}
