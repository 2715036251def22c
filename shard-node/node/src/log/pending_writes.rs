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
    /// The batch with the newest part of an incoming snapshot, while confirmations must wait for it.
    snapshot_batch: Option<BatchId>,
    /// The newest confirmation of a part, and its recipient.
    snapshot_progress: Option<(NodeId, Message)>,
}

impl PendingWrites {
    pub(super) fn add(&mut self, write: WriteId, batch: BatchId) {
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
        self.held.entry(write).or_default().push((to, message));
    }

    /// Delays the confirmations of a snapshot's parts until this batch is written.
    pub(super) fn await_part(&mut self, batch: BatchId) {
        self.snapshot_batch = Some(batch);
    }

    /// Whether the confirmation of a part must wait.
    pub(super) fn delays_snapshot_progress(&self) -> bool {
        self.snapshot_batch.is_some()
    }

    /// Keeps the confirmation of a part. It includes the earlier ones.
    pub(super) fn hold_progress(&mut self, to: NodeId, message: Message) {
        self.snapshot_progress = Some((to, message));
    }

    /// Returns that confirmation, if its part is in the batches through `done`.
    pub(super) fn release_progress(&mut self, done: BatchId) -> Option<(NodeId, Message)> {
        if self.snapshot_batch? > done {
            return None;
        }
        self.snapshot_batch = None;
        self.snapshot_progress.take()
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
