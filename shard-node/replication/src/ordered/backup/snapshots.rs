//! The receiver of a snapshot. It stages the chunks in order, and installs the snapshot with the last one.

use super::Backup;
use crate::contract::{Effect, Message, SnapshotChunk, SnapshotMeta, TransferId};
use crate::ordered::body::Body;
use crate::ordered::local::LocalState;
use crate::ordered::snapshot::{FROM_VOTER, Incoming, TransferSource};
use fulcrum_types::{Index, Mono, NodeId, Now};

impl Backup {
    /// Whether more chunks of a snapshot can follow.
    pub(crate) fn is_receiving_snapshot(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| !incoming.is_complete())
    }

    /// Ends a stalled transfer if this replica has caught up from a log instead.
    pub(crate) fn end_abandoned_incoming(&mut self, now: Mono) {
        self.incoming.take_if(|incoming| incoming.is_abandoned(now, self.matched, self.leader_commit));
    }

    /// The index that a former primary's snapshot covers, if the new primary should wait for that transfer.
    pub(super) fn awaited_snapshot(&mut self, local: &LocalState, now: Mono) -> Option<Index> {
        self.incoming.as_mut()?.await_former_primary(now, &local.configuration().replicas)
    }

    /// Handles a [`Body::Snapshot`]. Stages the chunk if it is the next one, and tells the sender which one must
    /// follow.
    pub(crate) fn on_snapshot(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        message: Message,
        effects: &mut Vec<Effect>,
    ) {
        let Body::Snapshot { transfer, chunk, covers } = message.body else { return };
        let source = TransferSource { node: from, boot: message.header.boot, transfer };
        let mut next = self.incoming.as_ref().map_or(0, |incoming| incoming.next_chunk_from(source));
        let is_obsolete = next == 0 && self.incoming.as_ref().is_some_and(|incoming| !incoming.is_older_than(transfer));
        if transfer == FROM_VOTER && (is_obsolete || !self.has_vote_of(from, message.header)) {
            return;
        }

        let has_gap = chunk.number > next;
        if chunk.number == next {
            if is_obsolete {
                return;
            }

            // A former primary may continue its transfer, but not begin one.
            let is_authorized = next > 0 || transfer == FROM_VOTER || self.accept_leader(local, from);
            if !is_authorized {
                return;
            }

            // A newer configuration may allow the installation, if it no longer lists this replica.
            if let Some(meta) = &chunk.last
                && !self.may_install(local, transfer, meta)
            {
                return local.read_configuration(now, effects);
            }

            if next == 0 {
                self.incoming = Some(Incoming::new(now.mono, source, covers));
            }
            self.stage(local, now, transfer, chunk, effects);
            next += 1;
        }
        local.envelope_after_appends(now).send(from, Body::SnapshotProgress { transfer, next, has_gap }, effects);
    }

    /// Whether this replica may give up the entries that the snapshot's history lacks.
    fn may_install(&self, local: &LocalState, transfer: TransferId, meta: &SnapshotMeta) -> bool {
        if local.log().holds(meta.position) {
            return true;
        }
        let Some(first_lost) = local.log().first_outside(meta.position, &meta.epoch_starts) else { return true };

        // Only a heartbeat tells whether the replaced entries belong in a loss certificate.
        let is_informed = transfer == FROM_VOTER || self.promises.heartbeat_ack().is_some();
        is_informed && !self.must_keep(local, first_lost)
    }

    /// Passes the next chunk to the runner, and installs the snapshot if it is the last one.
    fn stage(
        &mut self,
        local: &mut LocalState,
        now: Now,
        transfer: TransferId,
        chunk: SnapshotChunk,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(incoming) = &mut self.incoming {
            incoming.note_chunk(now.mono, &chunk, local.options().silent_after);
        }
        // A new election would end the transfer from a voter.
        if transfer == FROM_VOTER {
            self.promises.set_election_timeout(now.mono + local.options().grace);
        }

        let meta = chunk.last.clone();
        effects.push(Effect::SnapshotStage { transfer, chunk });
        if let Some(meta) = meta {
            self.install(local, now, transfer, meta, effects);
        }
    }

    /// Replaces state and log by the complete snapshot, unless the log already contains its last entry.
    fn install(
        &mut self,
        local: &mut LocalState,
        now: Now,
        transfer: TransferId,
        meta: SnapshotMeta,
        effects: &mut Vec<Effect>,
    ) {
        let position = meta.position;
        if position.index == Index::ZERO || position.epoch > local.epoch() {
            return;
        }

        if local.log().holds(position) {
            // Keep the log, because this replica may have acknowledged later entries by now.
            self.matched = self.matched.max(position.index);
            self.leader_commit = self.leader_commit.max(position.index);
            self.follow_commit(local, now, effects);
        } else {
            self.yield_to_snapshot(local, &meta, effects);
            local.install_snapshot(transfer, meta, effects);
            self.matched = position.index;
        }
        self.acknowledge(local, now, effects);
    }
}
