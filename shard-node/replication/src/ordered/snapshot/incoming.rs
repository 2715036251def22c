//! The progress of one transfer at its receiver, and how long that transfer is worth waiting for.
//!
//! A transfer can outlast the epoch of its sender, which is then a *former* primary. The receiver asks the new primary
//! to wait for it, so that a failover does not restart a large snapshot.

use super::FROM_VOTER;
use crate::contract::{SnapshotChunk, TransferId};
use fulcrum_types::{BootId, Index, Mono, NodeId};
use std::time::Duration;

/// The longest wait for a chunk, if its sender is a former primary or the receiver no longer needs it.
pub(crate) const CHUNK_WAIT_MAX: Duration = Duration::from_secs(60);

/// Identifies a transfer among those of all senders, so that a receiver does not mix chunks of different snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransferSource {
    pub(crate) node: NodeId,
    pub(crate) boot: BootId,
    pub(crate) transfer: TransferId,
}

/// State of a transfer at the receiver.
#[derive(Clone, Debug)]
pub(crate) struct Incoming {
    source: TransferSource,
    /// The snapshot contains at least the entries through this index.
    covers: Index,
    /// Number of the next chunk.
    next_chunk: u64,
    is_complete: bool,
    /// Whether the transfer began in an earlier epoch.
    is_from_former_primary: bool,
    /// Whether the connection to the sender has closed since the last chunk.
    is_disconnected: bool,
    last_chunk_at: Mono,
    /// Duration of the transfer so far, without stalls.
    time_spent: Duration,
    /// When this replica first asked a new primary to wait for the next chunk.
    awaited_since: Option<Mono>,
}

impl Incoming {
    pub(crate) fn new(now: Mono, source: TransferSource, covers: Index) -> Self {
        Self {
            source,
            covers,
            next_chunk: 0,
            is_complete: false,
            is_from_former_primary: false,
            is_disconnected: false,
            last_chunk_at: now,
            time_spent: Duration::ZERO,
            awaited_since: None,
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Number of the chunk that the receiver needs from this source.
    pub(crate) fn next_chunk_from(&self, source: TransferSource) -> u64 {
        if source == self.source { self.next_chunk } else { 0 }
    }

    /// Whether another transfer may replace this one. Transfers of an epoch have ascending ids, and a delayed chunk 0
    /// must not restart an earlier transfer.
    pub(crate) fn is_older_than(&self, transfer: TransferId) -> bool {
        self.is_from_former_primary || self.source.transfer < transfer
    }

    /// Returns the transfer if it can continue in a new epoch.
    pub(crate) fn into_next_epoch(self) -> Option<Self> {
        if self.is_complete || self.source.transfer == FROM_VOTER {
            return None;
        }
        Some(Self { is_from_former_primary: true, ..self })
    }

    /// The sender, if it is a voter and has not finished.
    pub(crate) fn sending_voter(&self) -> Option<NodeId> {
        if !self.is_complete && self.source.transfer == FROM_VOTER { Some(self.source.node) } else { None }
    }

    pub(crate) fn note_disconnected(&mut self, node: NodeId) {
        if self.source.node == node {
            self.is_disconnected = true;
        }
    }

    /// Records a staged chunk. A wait for it counts as time spent only up to `silent_after`.
    pub(crate) fn note_chunk(&mut self, now: Mono, chunk: &SnapshotChunk, silent_after: Duration) {
        debug_assert!(chunk.number == self.next_chunk, "chunks must be staged in order");
        self.next_chunk += 1;
        self.is_complete = chunk.last.is_some();
        self.is_disconnected = false;
        self.time_spent += now.since(self.last_chunk_at).min(silent_after);
        self.last_chunk_at = now;
        self.awaited_since = None;
    }

    /// Whether the transfer has stalled, and the receiver has caught up from a log instead.
    pub(crate) fn is_abandoned(&self, now: Mono, matched: Index, leader_commit: Index) -> bool {
        // A failover in `async` can lose entries that the snapshot covers, so the log may never reach them.
        let needed = self.covers.min(leader_commit);
        let has_caught_up = needed > Index::ZERO && matched >= needed;
        !self.is_complete && has_caught_up && now.since(self.last_chunk_at) > CHUNK_WAIT_MAX
    }

    /// The index that the snapshot of a former primary covers, while that transfer is worth waiting for. The wait for a
    /// chunk ends when it has cost as much time as starting over would.
    pub(crate) fn await_former_primary(&mut self, now: Mono, replicas: &[NodeId]) -> Option<Index> {
        if !self.is_from_former_primary || self.is_complete {
            return None;
        }

        let since = *self.awaited_since.get_or_insert(now);
        let is_worth_waiting = now.since(since) < self.time_spent.min(CHUNK_WAIT_MAX);
        let has_sender = !self.is_disconnected && replicas.contains(&self.source.node);
        if has_sender && is_worth_waiting { Some(self.covers) } else { None }
    }
}
