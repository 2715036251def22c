//! Drives the snapshots that this replica sends, as primary, as former primary, or as a voter in `paxos`.
//!
//! The roles decide when a transfer begins. [`crate::ordered::snapshot`] describes the transfers.
//!
//! A transfer repeats three steps: the runner supplies a chunk, this replica sends it, and the peer confirms it.
//!
//! A former primary sends only once the snapshot is known to be committed in the new epoch, because a failover may have
//! lost its entries. A voter's transfer has the id [`FROM_VOTER`], and serves the winner of an election. An *urgent*
//! transfer may take bandwidth from clients.

use super::OrderedReplica;
use crate::contract::{Effect, Header, SnapshotChunk, TransferId};
use crate::ordered::snapshot::{FROM_VOTER, Outgoing, resend_timeout};
use fulcrum_types::{Index, Mono, NodeId, Now};
use std::time::Duration;

/// A transfer is urgent once the log exceeds its size limit divided by this number.
const URGENT_LOG_DIVISOR: usize = 4;
/// A repair ends if the peer has not confirmed the first chunk within this time. The runner then asks for a new one.
const FIRST_CHUNK_WAIT: Duration = Duration::from_secs(10);

/// The report of a peer that receives a snapshot.
#[derive(Clone, Copy)]
pub(super) struct SnapshotProgress {
    pub(super) transfer: TransferId,
    /// The number of the chunk that the peer expects.
    pub(super) next: u64,
    pub(super) has_gap: bool,
}

impl OrderedReplica {
    /// Resends the chunks of repairs and of transfers from earlier epochs, and ends those that are no longer needed.
    pub(super) fn tend_detached_transfers(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.local.transfers.detached().is_empty() {
            return;
        }

        // End a transfer that is complete, has stalled for too long, or goes to a node that has left the group.
        let absence_max = self.local.options().absence_max();
        let peers: Vec<NodeId> = self.local.peers().collect();
        self.local.transfers.end_where(effects, |outgoing| {
            let stall_max = if outgoing.has_begun() { absence_max } else { FIRST_CHUNK_WAIT };
            outgoing.is_finished()
                || outgoing.stalled_for(now.mono) > stall_max
                || !peers.contains(&outgoing.receiver())
        });

        // Continue the others, but only with a snapshot that the current history is known to contain.
        let envelope = self.local.envelope(now);
        let timeout = resend_timeout(self.local.options());
        let committed = self.committed_in_epoch();
        let dispensable: Vec<NodeId> = peers.into_iter().filter(|peer| self.is_dispensable(now.mono, *peer)).collect();
        for outgoing in self.local.transfers.detached_mut() {
            outgoing.set_dispensable(dispensable.contains(&outgoing.receiver()));
            if outgoing.last_index() <= committed {
                outgoing.resend(now.mono, timeout, envelope, effects);
            }
        }
    }

    /// Whether this replica is an intact primary that commits without `peer`.
    fn is_dispensable(&self, now: Mono, peer: NodeId) -> bool {
        let Some(primary) = &self.primary else { return false };
        !self.local.health.is_state_damaged && primary.peers.commits_without(&self.local, now, peer)
    }

    /// The index through which this log is known to be committed in the history of the current epoch. A failover in
    /// `async` can lose entries that this replica has applied.
    fn committed_in_epoch(&self) -> Index {
        if self.is_primary() { self.local.commit() } else { self.backup.matched_commit() }
    }

    /// Finds a transfer, in whichever role this replica has begun it.
    fn find_transfer(&mut self, to: NodeId, transfer: TransferId) -> Option<&mut Outgoing> {
        let current = match &mut self.primary {
            Some(primary) => primary.peers.snapshot_to(to),
            None => self.backup.supplied_snapshot_mut(),
        };
        current.into_iter().chain(self.local.transfers.detached_mut()).find(|outgoing| outgoing.matches(to, transfer))
    }

    /// Sends the peer a snapshot chunk that the runner has supplied.
    pub(super) fn on_snapshot_part(
        &mut self,
        now: Now,
        to: NodeId,
        transfer: TransferId,
        mut chunk: SnapshotChunk,
        effects: &mut Vec<Effect>,
    ) {
        // The runner knows no epochs, so the core adds them to the description of the snapshot.
        for meta in chunk.last.iter_mut().chain(chunk.offer.as_mut().map(|offer| &mut offer.meta)) {
            meta.epoch_starts = self.local.log().starts_through(meta.position.index);
        }

        // The transfer may have ended while the runner read the chunk.
        let Some(outgoing) = self.find_transfer(to, transfer) else {
            return effects.push(Effect::SnapshotDone { to, transfer });
        };
        outgoing.add(now.mono, chunk);
        self.continue_transfer(now, to, transfer, effects);
    }

    /// Continues or ends the transfer on which a peer reports.
    pub(super) fn on_snapshot_progress(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        progress: SnapshotProgress,
        effects: &mut Vec<Effect>,
    ) {
        let SnapshotProgress { transfer, next, has_gap } = progress;
        if next == 0 {
            // The peer has restarted, or has begun another transfer.
            self.local.transfers.end_where(effects, |outgoing| outgoing.matches(from, transfer));
        }
        if let Some(primary) = &mut self.primary {
            let is_valid = primary.peers.note_snapshot_progress(now.mono, from, header, transfer, next, effects);
            if !is_valid {
                return;
            }
        }

        let Some(outgoing) = self.find_transfer(from, transfer) else { return };
        outgoing.confirm(now.mono, next, has_gap);

        // A voter must not begin another election while the winner makes progress.
        if transfer == FROM_VOTER {
            self.backup.promises.set_election_timeout(now.mono + self.local.options().grace);
        }
        self.continue_transfer(now, from, transfer, effects);
    }

    /// Sends the waiting chunks if the snapshot belongs to the current history, and asks the runner for the next one.
    fn continue_transfer(&mut self, now: Now, to: NodeId, transfer: TransferId, effects: &mut Vec<Effect>) {
        let envelope = self.local.envelope(now);
        let is_urgent = transfer == FROM_VOTER || self.is_transfer_urgent(now.mono, to);
        let committed = self.committed_in_epoch();

        let Some(outgoing) = self.find_transfer(to, transfer) else { return };
        if transfer == FROM_VOTER || outgoing.last_index() <= committed {
            outgoing.send(now.mono, envelope, effects);
        }
        outgoing.request_chunk(is_urgent, effects);
    }

    /// Whether writes wait for the transfer to this node, or the transfer may be too slow for the log.
    fn is_transfer_urgent(&self, now: Mono, to: NodeId) -> bool {
        let local = &self.local;
        if local.log().stored_bytes() > local.options().catch_up_log_bytes(1) / URGENT_LOG_DIVISOR {
            return true;
        }
        if let Some(primary) = &self.primary
            && let Some(is_needed) = primary.peers.needs_snapshot_soon(local, now, to)
        {
            return is_needed;
        }

        // A former primary does not know which peers answer.
        local.configuration().in_sync.len() < local.options().min_in_sync
    }

    /// See [`Replica::unconfirmed_bytes`](crate::Replica::unconfirmed_bytes).
    pub(super) fn bytes_in_transfer(&self, to: NodeId) -> usize {
        let others = self.local.transfers.detached().iter().chain(self.backup.supplied_snapshot());
        let mut bytes = others.filter(|outgoing| outgoing.receiver() == to).map(Outgoing::unconfirmed_bytes).sum();
        if let Some(primary) = &self.primary {
            bytes += primary.peers.unconfirmed_bytes(&self.local, to);
        }
        bytes
    }
}
