//! Snapshot transfers to peers that need entries which the log no longer contains.
//!
//! The primary's runner takes a snapshot at the applied index and passes it to the core chunk by chunk. At most
//! [`WINDOW`] chunks are in flight. The primary resends chunks that the peer does not confirm. The peer stages the
//! chunks separately from its state, and installs the snapshot atomically when the last chunk arrives. A transfer ends
//! when the epoch ends or the peer restarts.
//!
//! The primary keeps the log entries after the snapshot until the peer is in the in-sync set, so that the peer can
//! continue from the log. `compaction` limits the size of these entries.
//!
//! In `paxos`, a voter can also send a snapshot to the winner of an election (`voting::fetch`).

use super::body::Body;
use super::core::{Envelope, OrderedReplica};
use super::progress::{Flow, PeerProgress};
use crate::contract::{Effect, Header, LogChange, SnapshotChunk, SnapshotMeta, TransferId};
use fulcrum_types::{BootId, Index, Mono, NodeId, Now};
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of chunks that the sender has asked its runner for, and that the peer has not confirmed.
const WINDOW: u64 = 2;

/// Transfer id of the snapshot that a voter sends to an election winner in `paxos`. An epoch has at most one such
/// transfer. A receiver prefers the transfer with the higher id, so a transfer from the primary (id 1 or higher)
/// replaces this one.
pub(super) const FROM_VOTER: TransferId = TransferId(0);

/// State of a transfer at the sender.
#[derive(Clone, Debug)]
pub(super) struct Outgoing {
    transfer: TransferId,
    /// Compaction keeps the log entries after this index.
    pub(super) holds_from: Index,
    /// Number of chunks requested from the runner.
    asked: u64,
    /// Number of chunks that the peer has confirmed.
    confirmed: u64,
    /// Number of chunks and last index of the snapshot. None until the runner has passed the last chunk.
    end: Option<(u64, Index)>,
    /// Chunks that were sent and not confirmed by the peer.
    unconfirmed: VecDeque<SnapshotChunk>,
    last_progress: Mono,
}

impl Outgoing {
    /// Asks the runner for a snapshot of the state machine, which has applied all entries through `applied`.
    pub(super) fn begin(
        now: Mono,
        to: NodeId,
        transfer: TransferId,
        applied: Index,
        effects: &mut Vec<Effect>,
    ) -> Self {
        effects.push(Effect::SnapshotWanted { to, transfer });
        let unconfirmed = VecDeque::new();
        Self { transfer, holds_from: applied, asked: 1, confirmed: 0, end: None, unconfirmed, last_progress: now }
    }

    /// Sends the unconfirmed chunks again if the transfer has made no progress for `after`.
    pub(super) fn resend(
        &mut self,
        now: Mono,
        after: Duration,
        envelope: Envelope,
        to: NodeId,
        effects: &mut Vec<Effect>,
    ) {
        if now.since(self.last_progress) <= after {
            return;
        }
        self.last_progress = now;
        for chunk in &self.unconfirmed {
            let (transfer, chunk) = (self.transfer, chunk.clone());
            envelope.send(to, Body::Snapshot { transfer, chunk }, effects);
        }
    }

    /// Records that the peer has all chunks before `next`. Returns whether the confirmation belongs to this transfer.
    fn confirm(&mut self, now: Mono, transfer: TransferId, next: u64) -> bool {
        if self.transfer != transfer || next > self.asked {
            return false;
        }
        (self.last_progress, self.confirmed) = (now, self.confirmed.max(next));
        self.unconfirmed.retain(|chunk| chunk.number >= next);
        true
    }

    /// Asks the runner for another chunk, if the window has room.
    fn ask(&mut self, to: NodeId, is_urgent: bool, effects: &mut Vec<Effect>) {
        if self.end.is_none() && self.asked - self.confirmed < WINDOW {
            effects.push(Effect::SnapshotNext { to, transfer: self.transfer, number: self.asked, is_urgent });
            self.asked += 1;
        }
    }

    pub(super) fn done(&self, to: NodeId) -> Effect {
        Effect::SnapshotDone { to, transfer: self.transfer }
    }

    /// Whether the peer already has everything that the snapshot contains.
    pub(super) fn is_covered_by(&self, persisted: Index) -> bool {
        self.end.is_some_and(|(_, index)| persisted >= index)
    }
}

/// State of a transfer at the receiver.
#[derive(Clone, Debug)]
pub(super) struct Incoming {
    transfer: TransferId,
    /// The sender and its incarnation. The receiver accepts chunks only from this source, so that it does not mix
    /// chunks of different snapshots.
    pub(super) source: (NodeId, BootId),
    pub(super) is_complete: bool,
    next: u64,
}

impl OrderedReplica {
    /// Starts a snapshot transfer to each peer that needs entries which are no longer in the log. Resends unconfirmed
    /// chunks, and ends the transfers to silent peers.
    pub(super) fn tend_snapshots(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let envelope = self.envelope(now);
        let (compacted, stored_after) = (self.log.compacted().index, self.log.stored_after());
        let (silence_timeout, applied) = (self.options.silent_after, self.applied);
        let Some(primary) = &mut self.primary else { return };
        for (node, peer) in &mut primary.peers {
            let silent = now.mono.since(peer.heard) > silence_timeout;
            match &mut peer.flow {
                Flow::Snapshot(outgoing) if silent => {
                    effects.push(outgoing.done(*node));
                    let next = peer.next;
                    peer.probe(next);
                }
                Flow::Snapshot(outgoing) => outgoing.resend(now.mono, silence_timeout / 4, envelope, *node, effects),
                Flow::Probe { .. }
                    if peer.next <= stored_after && peer.data.is_some() && !silent && applied >= compacted =>
                {
                    primary.last_transfer += 1;
                    peer.transfers = peer.transfers.saturating_add(1);
                    let transfer = TransferId(primary.last_transfer);
                    peer.flow = Flow::Snapshot(Outgoing::begin(now.mono, *node, transfer, applied, effects));
                }
                Flow::Probe { .. } | Flow::Stream => {}
            }
        }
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
        let (envelope, is_urgent) = (self.envelope(now), self.is_transfer_urgent(now.mono, to));
        let log = &self.log;
        let peer = self.primary.as_mut().and_then(|p| p.peers.get_mut(&to));
        let outgoing = match (peer.map(|p| &mut p.flow), &mut self.backup.supplied) {
            (Some(Flow::Snapshot(outgoing)), _) => outgoing,
            (None, Some((winner, outgoing))) if *winner == to => outgoing,
            _ => return effects.push(Effect::SnapshotDone { to, transfer }),
        };
        if outgoing.transfer != transfer || chunk.number >= outgoing.asked {
            return;
        }
        if let Some(meta) = &mut chunk.last {
            let end = meta.position.index;
            meta.epoch_starts = log.starts().iter().copied().filter(|(_, first)| *first <= end).collect();
            outgoing.end = Some((chunk.number + 1, end));
        }
        outgoing.unconfirmed.push_back(chunk.clone());
        outgoing.last_progress = now.mono;
        envelope.send(to, Body::Snapshot { transfer, chunk }, effects);
        outgoing.ask(to, is_urgent, effects);
    }

    pub(super) fn on_snapshot_progress(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        transfer: TransferId,
        next: u64,
        effects: &mut Vec<Effect>,
    ) {
        let is_urgent = self.is_transfer_urgent(now.mono, from);
        if let Some((_, outgoing)) = self.backup.supplied.as_mut().filter(|(winner, _)| *winner == from)
            && outgoing.confirm(now.mono, transfer, next)
        {
            outgoing.ask(from, is_urgent, effects);
            self.backup.election_timeout_until = now.mono + self.options.grace;
        }
        let Some(peer) = self.primary.as_mut().and_then(|p| p.peers.get_mut(&from)) else {
            return;
        };
        let same_incarnation = peer.boot == Some(header.boot);
        let Flow::Snapshot(outgoing) = &mut peer.flow else {
            return;
        };
        if same_incarnation && outgoing.confirm(now.mono, transfer, next) {
            outgoing.ask(from, is_urgent, effects);
            peer.heard = now.mono;
        }
    }

    /// Whether an election or writes wait for the transfer to this node, or the transfer may be too slow for the log.
    fn is_transfer_urgent(&self, now: Mono, to: NodeId) -> bool {
        let Some(peer) = self.primary.as_ref().and_then(|primary| primary.peers.get(&to)) else {
            return true;
        };
        self.awaits_catch_up(now) || peer.transfers > 1 || self.log.stored_bytes() > self.catch_up_log_bytes(peer) / 2
    }

    /// Whether the peers that follow the log in memory are too few for writes.
    pub(super) fn awaits_catch_up(&self, now: Mono) -> bool {
        let compacted = self.log.compacted().index;
        let follows = |peer: &PeerProgress| peer.answers(now, self.options.silent_after) && peer.next > compacted;
        self.needs_slow_replicas(now) || !self.reached(true, false, follows)
    }

    pub(super) fn on_snapshot(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        transfer: TransferId,
        chunk: SnapshotChunk,
        effects: &mut Vec<Effect>,
    ) {
        let is_wanted = match transfer {
            FROM_VOTER => self.has_vote_of(from, header),
            _ => self.follows(from),
        };
        if !is_wanted {
            return;
        }
        let source = (from, header.boot);
        // Transfers of an epoch have ascending ids. A delayed chunk 0 must not restart an earlier transfer.
        if chunk.number == 0 && self.backup.incoming.as_ref().is_none_or(|i| i.transfer < transfer) {
            self.backup.incoming = Some(Incoming { transfer, source, next: 0, is_complete: false });
        }
        let Some(incoming) = self.backup.incoming.as_ref().filter(|i| (i.transfer, i.source) == (transfer, source))
        else {
            return;
        };
        if chunk.number == incoming.next {
            let replaced = chunk.last.as_ref().filter(|meta| !self.log.holds(meta.position));
            let diverged = replaced.and_then(|meta| self.first_beyond(meta));
            // Only a heartbeat tells whether the replaced entries belong in a loss certificate.
            let is_uninformed = transfer != FROM_VOTER && self.backup.heartbeat_ack.is_none();
            if diverged.is_some_and(|from| is_uninformed || self.must_keep(from)) {
                self.read_configuration(now, effects);
                return;
            }
            let Some(incoming) = &mut self.backup.incoming else {
                return;
            };
            incoming.next += 1;
            incoming.is_complete = chunk.last.is_some();
            if transfer == FROM_VOTER {
                self.backup.election_timeout_until = now.mono + self.options.grace;
            }
            let meta = chunk.last.clone();
            effects.push(Effect::SnapshotStage { transfer, chunk });
            if let Some(meta) = meta {
                self.install(now, transfer, meta, effects);
            }
        }
        let next = self.backup.incoming.as_ref().map_or(0, |i| i.next);
        let body = Body::SnapshotProgress { transfer, next };
        self.envelope_after_appends(now).send(from, body, effects);
    }

    /// Replaces state and log by the complete snapshot, unless the log already contains its last entry.
    fn install(&mut self, now: Now, transfer: TransferId, meta: SnapshotMeta, effects: &mut Vec<Effect>) {
        let position = meta.position;
        if position.index == Index::ZERO || position.epoch > self.hard.epoch {
            return;
        }
        if self.log.holds(position) {
            // The log already contains the snapshot's last entry. Keep the log, because this replica may have
            // acknowledged later entries by now.
            self.backup.matched = self.backup.matched.max(position.index);
            self.backup.leader_commit = self.backup.leader_commit.max(position.index);
            self.advance_as_backup(now, effects);
            self.acknowledge(now, effects);
            return;
        }
        self.yield_to_snapshot(&meta, effects);
        self.log.reset(position, meta.time, &meta.epoch_starts);
        self.commit = position.index;
        self.applied = position.index;
        let change = LogChange::InstallSnapshot { transfer, meta, hard_state: self.updated_hard_state() };
        let id = self.write(change, effects);
        self.disk.wrote_hard_state(id);
        self.disk.replaced(id, position.index);
        self.backup.matched = position.index;
        self.acknowledge(now, effects);
    }
}

impl PeerProgress {
    /// See [`Replica::unconfirmed_bytes`](crate::Replica::unconfirmed_bytes).
    pub(super) fn unconfirmed_bytes(&self, compacted: Index) -> usize {
        match &self.flow {
            Flow::Snapshot(outgoing) => outgoing.unconfirmed.iter().map(|chunk| chunk.data.len()).sum(),
            _ if self.persisted < compacted => self.in_flight_bytes(),
            _ => 0,
        }
    }

    /// Ends the snapshot transfer to this peer, because the peer has restarted.
    pub(super) fn abort_transfer(&mut self, effects: &mut Vec<Effect>) {
        if let Flow::Snapshot(outgoing) = &self.flow {
            effects.push(outgoing.done(self.node));
        }
    }
}
