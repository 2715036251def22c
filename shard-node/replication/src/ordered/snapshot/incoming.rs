//! The receiver of a snapshot. It stages the chunks in order, and installs the snapshot with the last one.

use super::FROM_VOTER;
use crate::contract::{Effect, Header, LogChange, SnapshotChunk, SnapshotMeta, TransferId};
use crate::ordered::body::Body;
use crate::ordered::core::OrderedReplica;
use fulcrum_types::{BootId, Index, Mono, NodeId, Now};
use std::time::Duration;

/// The longest wait for a chunk, if its sender is a former primary or the receiver no longer needs it.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);

/// State of a transfer at the receiver.
#[derive(Clone, Debug)]
pub(in crate::ordered) struct Incoming {
    transfer: TransferId,
    /// The sender and its incarnation. The receiver accepts chunks only from this source, so that it does not mix
    /// chunks of different snapshots.
    source: (NodeId, BootId),
    /// The snapshot contains at least the entries through this index.
    covers: Index,
    is_complete: bool,
    next: u64,
    /// Whether the transfer began in an earlier epoch.
    is_former: bool,
    /// Whether the connection to the sender has closed since the last chunk.
    is_disconnected: bool,
    last_chunk: Mono,
    /// Duration of the transfer so far, without stalls.
    spent: Duration,
    /// When this replica first asked a new primary to wait for the next chunk.
    awaited_since: Option<Mono>,
}

impl Incoming {
    fn new(now: Mono, transfer: TransferId, source: (NodeId, BootId), covers: Index) -> Self {
        Self {
            transfer,
            source,
            covers,
            is_complete: false,
            next: 0,
            is_former: false,
            is_disconnected: false,
            last_chunk: now,
            spent: Duration::ZERO,
            awaited_since: None,
        }
    }

    /// Returns the transfer if it can continue in a new epoch.
    pub(in crate::ordered) fn into_next_epoch(self) -> Option<Self> {
        (!self.is_complete && self.transfer != FROM_VOTER).then_some(Self { is_former: true, ..self })
    }

    /// The sender, if it is a voter and has not finished.
    pub(in crate::ordered) fn sending_voter(&self) -> Option<NodeId> {
        (!self.is_complete && self.transfer == FROM_VOTER).then_some(self.source.0)
    }

    pub(in crate::ordered) fn note_disconnected(&mut self, node: NodeId) {
        self.is_disconnected |= self.source.0 == node;
    }

    fn note_chunk(&mut self, now: Mono, is_last: bool, silent_after: Duration) {
        self.next += 1;
        self.is_complete = is_last;
        self.is_disconnected = false;
        self.spent += now.since(self.last_chunk).min(silent_after);
        self.last_chunk = now;
        self.awaited_since = None;
    }
}

impl OrderedReplica {
    pub(in crate::ordered) fn unfinished_incoming(&self) -> Option<&Incoming> {
        self.backup.incoming.as_ref().filter(|incoming| !incoming.is_complete)
    }

    /// Ends a stalled transfer if this replica has caught up from a log instead.
    pub(in crate::ordered) fn end_abandoned_incoming(&mut self, now: Mono) {
        let Some(incoming) = self.unfinished_incoming() else { return };
        // A failover in `async` can lose entries that the snapshot covers, so the log may never reach them.
        let needed = incoming.covers.min(self.backup.leader_commit);
        let has_caught_up = needed > Index::ZERO && self.backup.matched >= needed;
        if has_caught_up && now.since(incoming.last_chunk) > WAIT_MAX {
            self.backup.incoming = None;
        }
    }

    /// The index that the snapshot of a former primary covers, while that transfer is worth waiting for. The wait for a
    /// chunk ends when it has cost as much time as starting over would.
    pub(in crate::ordered) fn awaited_snapshot(&mut self, now: Mono) -> Option<Index> {
        let incoming = self.backup.incoming.as_mut().filter(|incoming| incoming.is_former && !incoming.is_complete)?;
        let waited = now.since(*incoming.awaited_since.get_or_insert(now));
        let has_sender = !incoming.is_disconnected && self.hard.configuration.replicas.contains(&incoming.source.0);
        (has_sender && waited < incoming.spent.min(WAIT_MAX)).then_some(incoming.covers)
    }

    pub(in crate::ordered) fn on_snapshot(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        (transfer, chunk, covers): (TransferId, SnapshotChunk, Index),
        effects: &mut Vec<Effect>,
    ) {
        let source = (from, header.boot);
        let is_this = |incoming: &&Incoming| (incoming.transfer, incoming.source) == (transfer, source);
        let mut next = self.backup.incoming.as_ref().filter(is_this).map_or(0, |incoming| incoming.next);
        // Transfers of an epoch have ascending ids. A delayed chunk 0 must not restart an earlier transfer.
        let is_newer = self.backup.incoming.as_ref().is_none_or(|i| i.is_former || i.transfer < transfer);
        if transfer == FROM_VOTER && !(self.has_vote_of(from, header) && (is_newer || next > 0)) {
            return;
        }

        let has_gap = chunk.number > next;
        if chunk.number == next {
            let is_wanted = next > 0 || (is_newer && (transfer == FROM_VOTER || self.follows(from)));
            if !is_wanted {
                return;
            }
            if chunk.last.as_ref().is_some_and(|meta| !self.may_install(transfer, meta)) {
                return self.read_configuration(now, effects);
            }
            if next == 0 {
                self.backup.incoming = Some(Incoming::new(now.mono, transfer, source, covers));
            }
            self.stage(now, transfer, chunk, effects);
            next += 1;
        }
        self.envelope_after_appends(now).send(from, Body::SnapshotProgress { transfer, next, has_gap }, effects);
    }

    /// Whether this replica may give up the entries that the snapshot's history lacks.
    fn may_install(&self, transfer: TransferId, meta: &SnapshotMeta) -> bool {
        // Only a heartbeat tells whether the replaced entries belong in a loss certificate.
        let is_informed = transfer == FROM_VOTER || self.backup.heartbeat_ack.is_some();
        self.log.holds(meta.position) || self.first_beyond(meta).is_none_or(|from| is_informed && !self.must_keep(from))
    }

    fn stage(&mut self, now: Now, transfer: TransferId, chunk: SnapshotChunk, effects: &mut Vec<Effect>) {
        if let Some(incoming) = &mut self.backup.incoming {
            incoming.note_chunk(now.mono, chunk.last.is_some(), self.options.silent_after);
        }
        if transfer == FROM_VOTER {
            self.backup.election_timeout_until = now.mono + self.options.grace;
        }
        let meta = chunk.last.clone();
        effects.push(Effect::SnapshotStage { transfer, chunk });
        if let Some(meta) = meta {
            self.install(now, transfer, meta, effects);
        }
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
        self.end_former_transfers(effects, |_| true);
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
