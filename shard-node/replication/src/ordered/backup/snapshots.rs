//! The receiver of a snapshot. It stages the chunks in order, and installs the snapshot with the last one.
//!
//! The runner keeps *staged* chunks apart from the state, so an unfinished transfer changes nothing. The receiver drops
//! a chunk that arrives out of order, and answers with the number that it needs.
//!
//! | sender | may |
//! | --- | --- |
//! | the primary | begin a transfer, which replaces an older one |
//! | a former primary | continue its transfer |
//! | a voter that has elected this replica (`paxos`) | send one snapshot, with the id [`FROM_VOTER`] |

use super::Backup;
use crate::contract::body::Body;
use crate::contract::{Effect, Message, SnapshotChunk, SnapshotMeta, SnapshotOffer, TransferId};
use crate::ordered::local::LocalState;
use crate::ordered::snapshot::{FROM_VOTER, Incoming, TransferSource};
use fulcrum_types::{Index, Mono, NodeId, Now};

/// Whether the group may need the data of this replica, although its primary calls it dispensable.
fn may_need_own_data(local: &LocalState) -> bool {
    // A compare-and-swap with an unknown outcome may have promoted this replica.
    if !local.metadata.changes().is_settled() {
        return true;
    }
    if !local.is_member() {
        return false;
    }
    // Two damaged voters can each be dispensable, but not both. The runner rebuilds them in turn.
    if local.is_voting() {
        return local.health.is_state_damaged;
    }
    // Outside `raft` and `paxos`, every member can be promoted.
    true
}

impl Backup {
    /// Whether more chunks of a snapshot can follow.
    pub(crate) fn is_receiving_snapshot(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| !incoming.is_complete())
    }

    /// Ends a stalled transfer if this replica has caught up from a log instead.
    pub(crate) fn end_abandoned_incoming(&mut self, now: Mono) {
        self.incoming.take_if(|incoming| incoming.is_abandoned(now, self.matched, self.leader_commit));
    }

    /// Gives up the incoming snapshot. Its sender learns that from the answer to its next chunk.
    pub(crate) fn abandon_snapshot(&mut self) {
        self.incoming.take_if(|incoming| !incoming.is_complete());
    }

    /// Deletes the state and the log before the offered snapshot arrives, if that is safe.
    ///
    /// The replica takes a new data id, so no election relies on the deleted entries. The group must work without it,
    /// and lost writes must be recorded as for an installation. Outside `raft` and `paxos`, it must not be a member.
    pub(crate) fn make_room(
        &mut self,
        local: &mut LocalState,
        from: NodeId,
        offer: &Message,
        effects: &mut Vec<Effect>,
    ) {
        let Message { header, body: Body::Snapshot { transfer, chunk, .. } } = offer else { return };
        let Some(SnapshotOffer { meta, is_dispensable, .. }) = chunk.offer.as_deref() else { return };

        // Only the current primary knows whether the group can do without this replica.
        let is_current = header.epoch == local.epoch() && header.version == local.configuration().version;
        if !is_current || self.leader != Some(from) {
            return;
        }
        if !is_dispensable || may_need_own_data(local) {
            return;
        }

        // There must be data to delete, and the snapshot must be ahead of it.
        let last = local.log().last().index;
        if last == Index::ZERO || last >= meta.position.index {
            return;
        }

        if self.may_install(local, *transfer, meta) {
            self.prepare_for_snapshot(local, meta, effects);
            self.drop_state(local, effects);
        }
    }

    /// Starts or continues the limited wait for a former primary's next chunk. Returns the index that its snapshot
    /// covers, while the new primary should wait for that transfer.
    pub(super) fn await_former_snapshot(&mut self, local: &LocalState, now: Mono) -> Option<Index> {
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
        debug_assert!(matches!(message.body, Body::Snapshot { .. }), "the message must be a chunk of a snapshot");
        let Body::Snapshot { transfer, chunk, covers } = message.body else { return };
        let source = TransferSource { node: from, boot: message.header.boot, transfer };
        // `next` is the number of the chunk that this replica needs from this source. Only a transfer that has not
        // begun needs chunk 0.
        let next = self.incoming.as_ref().map_or(0, |incoming| incoming.next_chunk_from(source));
        let is_new = next == 0;

        // A new transfer is obsolete if it would replace a later one.
        let is_obsolete = is_new && self.incoming.as_ref().is_some_and(|incoming| !incoming.is_older_than(transfer));

        // A voter may send only one snapshot, and only while this replica holds its vote. Other chunks of a voter get
        // no answer.
        if transfer == FROM_VOTER && (is_obsolete || !self.campaign.has_vote_of(from, message.header)) {
            return;
        }

        // A duplicate or an early chunk only tells the sender where to continue.
        if chunk.number != next {
            let progress = Body::SnapshotProgress { transfer, next, has_gap: chunk.number > next };
            return local.envelope_after_appends(now).send(from, progress, effects);
        }

        // A rejected chunk gets no answer, because an answer would only ask for the same chunk again.
        if is_obsolete || !self.admit_chunk(local, now, source, &chunk, effects) {
            return;
        }

        // Stage the chunk, and ask for the following one.
        if is_new {
            self.incoming = Some(Incoming::new(now.mono, source, covers));
        }
        self.stage(local, now, transfer, chunk, effects);
        let progress = Body::SnapshotProgress { transfer, next: next + 1, has_gap: false };
        local.envelope_after_appends(now).send(from, progress, effects);
    }

    /// Checks the sender of a first chunk, and whether the snapshot of a last chunk may replace the log.
    fn admit_chunk(
        &mut self,
        local: &mut LocalState,
        now: Now,
        source: TransferSource,
        chunk: &SnapshotChunk,
        effects: &mut Vec<Effect>,
    ) -> bool {
        // A former primary may continue its transfer, but not begin one.
        if chunk.number == 0 && source.transfer != FROM_VOTER {
            let is_from_leader = self.accept_leader(local, source.node);
            if !is_from_leader {
                return false;
            }
        }

        // A newer configuration may allow the installation, if it no longer lists this replica.
        if let Some(meta) = &chunk.last
            && !self.may_install(local, source.transfer, meta)
        {
            local.metadata.read_configuration(now, effects);
            return false;
        }
        true
    }

    /// Whether this replica may give up the entries that the snapshot's history lacks.
    fn may_install(&self, local: &LocalState, transfer: TransferId, meta: &SnapshotMeta) -> bool {
        if local.log().holds(meta.position) {
            return true;
        }
        let Some(first_lost) = local.log().first_outside(meta.position, &meta.epoch_starts) else { return true };

        // Only a heartbeat tells whether the replaced entries belong in a loss certificate.
        let can_record_loss = transfer == FROM_VOTER || self.promises.heartbeat_ack().is_some();
        can_record_loss && !self.must_keep(local, first_lost)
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
        debug_assert!(self.incoming.is_some(), "a staged chunk must belong to a transfer");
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

    /// Replaces state and log by the complete snapshot, unless the log already contains its last entry. In that case,
    /// the snapshot replaces only a damaged state that is not ahead of it.
    fn install(
        &mut self,
        local: &mut LocalState,
        now: Now,
        transfer: TransferId,
        meta: SnapshotMeta,
        effects: &mut Vec<Effect>,
    ) {
        // An empty snapshot has nothing to install. A log must not end in an epoch that its replica has not entered.
        let position = meta.position;
        if position.index == Index::ZERO || position.epoch > local.epoch() {
            return;
        }

        if local.log().holds(position) {
            if local.health.is_state_damaged && position.index >= local.applied() {
                local.install_snapshot(transfer, meta, effects);
            }

            // Keep the log, because this replica may have acknowledged later entries by now.
            self.matched = self.matched.max(position.index);
            self.leader_commit = self.leader_commit.max(position.index);
            self.follow_commit(local, now, effects);
        } else {
            self.prepare_for_snapshot(local, &meta, effects);
            local.install_snapshot(transfer, meta, effects);
            self.matched = position.index;
        }
        self.acknowledge(local, now, effects);
    }
}
