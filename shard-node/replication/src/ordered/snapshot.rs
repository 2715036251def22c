//! Snapshot transfers to peers that need entries which the log no longer contains.
//!
//! The primary's runner takes a snapshot at the applied index and passes it to the core chunk by chunk. The peer stages
//! the chunks separately from its state, and installs the snapshot atomically when the last chunk arrives. The logs keep
//! the entries after the snapshot, within the limits of `compaction`.
//!
//! A transfer survives lost messages and stalls. It ends if either side restarts, or if those entries are gone.
//!
//! A stalled primary loses its role, so a transfer also survives its epoch. The **former** primary continues once it
//! knows that the snapshot is committed in the history of the new epoch. The receiver asks the new primary to wait.
//!
//! In `paxos`, a voter can also send a snapshot to the winner of an election (`voting::fetch`).

mod incoming;
mod outgoing;

pub(super) use incoming::Incoming;
pub(super) use outgoing::Outgoing;

use super::core::OrderedReplica;
use super::progress::{Flow, PeerProgress};
use crate::contract::{Effect, Header, SnapshotChunk, TransferId};
use fulcrum_types::{Index, Mono, NodeId, Now};

/// Transfer id of the snapshot that a voter sends to an election winner in `paxos`. An epoch has at most one such
/// transfer. A receiver prefers the transfer with the higher id, so a transfer from the primary (id 1 or higher)
/// replaces this one.
pub(super) const FROM_VOTER: TransferId = TransferId(0);

impl OrderedReplica {
    /// Starts a snapshot transfer to each peer that needs entries which are no longer in the log. Resends unconfirmed
    /// chunks, and ends the transfers that cannot succeed.
    pub(super) fn tend_snapshots(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let envelope = self.envelope(now);
        let stored_after = self.log.stored_after();
        let silent_after = self.options.silent_after;
        let absence_max = self.absence_max();
        // On a full disk, each new transfer doubles the log's limit, so a slow one first runs to its end.
        let may_restart = self.serves_absent_peers();
        let Some(primary) = &mut self.primary else { return };
        for peer in primary.peers.values_mut() {
            let silence = now.mono.since(peer.heard);
            let needs_snapshot = peer.data.is_some() && peer.kept_from(stored_after).is_none();
            match &mut peer.flow {
                Flow::Snapshot(outgoing) if (needs_snapshot && may_restart) || silence > absence_max => {
                    effects.push(outgoing.done());
                    peer.probe(peer.next);
                }
                _ if silence > silent_after => {}
                Flow::Snapshot(outgoing) => outgoing.resend(now.mono, silent_after / 4, envelope, effects),
                Flow::Probe { .. } if needs_snapshot => {
                    self.last_transfer.0 += 1;
                    peer.transfers = peer.transfers.saturating_add(1);
                    let outgoing = Outgoing::begin(now.mono, peer.node, self.last_transfer, self.applied, effects);
                    peer.flow = Flow::Snapshot(Box::new(outgoing));
                }
                Flow::Probe { .. } | Flow::Stream => {}
            }
        }
    }

    /// Continues a transfer after this replica has stepped down, if the peer has a part of it.
    pub(super) fn keep_transfer(&mut self, outgoing: Outgoing, effects: &mut Vec<Effect>) {
        if outgoing.is_under_way() {
            self.former_transfers.push(outgoing);
        } else {
            effects.push(outgoing.done());
        }
    }

    /// Resends the chunks of transfers from earlier epochs, and ends those that are no longer needed.
    pub(super) fn tend_former_transfers(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.former_transfers.is_empty() {
            return;
        }
        let absence_max = self.absence_max();
        let peers: Vec<_> = self.peers().collect();
        self.end_former_transfers(effects, |outgoing| {
            !outgoing.is_under_way() || outgoing.stalled_for(now.mono) > absence_max || !peers.contains(&outgoing.to)
        });

        let envelope = self.envelope(now);
        let committed = self.committed_in_epoch();
        for outgoing in self.former_transfers.iter_mut().filter(|outgoing| outgoing.reach() <= committed) {
            outgoing.resend(now.mono, self.options.silent_after / 4, envelope, effects);
        }
    }

    /// Ends the selected transfers from earlier epochs. All must end when the log is replaced, because the new log
    /// proves nothing about their snapshots.
    pub(super) fn end_former_transfers(&mut self, effects: &mut Vec<Effect>, ends: impl Fn(&Outgoing) -> bool) {
        let ended = self.former_transfers.extract_if(.., |outgoing| ends(outgoing));
        effects.extend(ended.map(|outgoing| outgoing.done()));
    }

    /// The index through which this log is known to be committed in the history of the current epoch. A failover in
    /// `async` can lose entries that this replica has applied.
    fn committed_in_epoch(&self) -> Index {
        if self.primary.is_some() { self.commit } else { self.backup.matched.min(self.backup.leader_commit) }
    }

    fn outgoing(&mut self, to: NodeId, transfer: TransferId) -> Option<&mut Outgoing> {
        let peer = self.primary.as_mut().and_then(|primary| primary.peers.get_mut(&to));
        let current = match peer.map(|peer| &mut peer.flow) {
            Some(Flow::Snapshot(outgoing)) => Some(&mut **outgoing),
            _ => self.backup.supplied.as_mut(),
        };
        let mut all = current.into_iter().chain(&mut self.former_transfers);
        all.find(|outgoing| outgoing.to == to && outgoing.transfer == transfer)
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
        if let Some(meta) = &mut chunk.last {
            let end = meta.position.index;
            meta.epoch_starts = self.log.starts().iter().copied().filter(|(_, first)| *first <= end).collect();
        }
        let Some(outgoing) = self.outgoing(to, transfer) else {
            return effects.push(Effect::SnapshotDone { to, transfer });
        };
        outgoing.add(now.mono, chunk);
        self.continue_transfer(now, to, transfer, effects);
    }

    pub(super) fn on_snapshot_progress(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        (transfer, next, has_gap): (TransferId, u64, bool),
        effects: &mut Vec<Effect>,
    ) {
        if next == 0 {
            // The peer has restarted, or has begun another transfer.
            self.end_former_transfers(effects, |outgoing| outgoing.to == from && outgoing.transfer == transfer);
        }
        if let Some(peer) = self.primary.as_mut().and_then(|primary| primary.peers.get_mut(&from))
            && matches!(&peer.flow, Flow::Snapshot(outgoing) if outgoing.transfer == transfer)
        {
            if peer.boot != Some(header.boot) {
                return;
            }
            peer.heard = now.mono;
            if let Flow::Snapshot(outgoing) = &peer.flow
                && next == 0
                && outgoing.stalled_for(now.mono) > incoming::WAIT_MAX
            {
                // The peer has discarded its chunks.
                effects.push(outgoing.done());
                peer.probe(peer.next);
            }
        }

        let Some(outgoing) = self.outgoing(from, transfer) else { return };
        outgoing.confirm(now.mono, next, has_gap);
        if transfer == FROM_VOTER {
            self.backup.election_timeout_until = now.mono + self.options.grace;
        }
        self.continue_transfer(now, from, transfer, effects);
    }

    fn continue_transfer(&mut self, now: Now, to: NodeId, transfer: TransferId, effects: &mut Vec<Effect>) {
        let envelope = self.envelope(now);
        let is_urgent = transfer == FROM_VOTER || self.is_transfer_urgent(now.mono, to);
        let committed = self.committed_in_epoch();
        let Some(outgoing) = self.outgoing(to, transfer) else { return };
        if transfer == FROM_VOTER || outgoing.reach() <= committed {
            outgoing.send(now.mono, envelope, effects);
        }
        outgoing.ask(is_urgent, effects);
    }

    /// Whether writes wait for the transfer to this node, or the transfer may be too slow for the log.
    fn is_transfer_urgent(&self, now: Mono, to: NodeId) -> bool {
        let is_needed = match self.primary.as_ref().and_then(|primary| primary.peers.get(&to)) {
            Some(peer) => self.awaits_catch_up(now) || peer.transfers > 1,
            None => self.hard.configuration.in_sync.len() < self.options.min_in_sync,
        };
        is_needed || self.log.stored_bytes() > self.catch_up_log_bytes(1) / 4
    }

    /// Whether the peers that follow the log in memory are too few for writes.
    pub(super) fn awaits_catch_up(&self, now: Mono) -> bool {
        let compacted = self.log.compacted().index;
        let follows = |peer: &PeerProgress| peer.answers(now, self.options.silent_after) && peer.next > compacted;
        self.needs_slow_replicas(now) || !self.reached(true, false, follows)
    }

    /// See [`Replica::unconfirmed_bytes`](crate::Replica::unconfirmed_bytes).
    pub(super) fn bytes_in_transfer(&self, to: NodeId) -> usize {
        let peer = self.primary.as_ref().and_then(|primary| primary.peers.get(&to));
        let as_primary = peer.map_or(0, |peer| match &peer.flow {
            Flow::Snapshot(outgoing) => outgoing.unconfirmed_bytes(),
            _ if peer.persisted < self.log.compacted().index => peer.in_flight_bytes(),
            _ => 0,
        });
        let others = self.former_transfers.iter().chain(&self.backup.supplied).filter(|outgoing| outgoing.to == to);
        as_primary + others.map(Outgoing::unconfirmed_bytes).sum::<usize>()
    }
}

impl PeerProgress {
    /// Ends the snapshot transfer to this peer, because the peer has restarted.
    pub(super) fn abort_transfer(&mut self, effects: &mut Vec<Effect>) {
        if let Flow::Snapshot(outgoing) = &self.flow {
            effects.push(outgoing.done());
        }
    }
}
