//! Handles the messages of peers at the primary: acknowledgements and mismatches.
//!
//! A message can be late or repeated, or come from an earlier incarnation (rule "stale acknowledgements"). Each handler
//! therefore checks the message before it changes the peer's progress.

use super::Primary;
use super::progress::{Flow, PeerProgress};
use crate::contract::body::Body;
use crate::contract::{Effect, Message};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, NodeId, Now};

impl Primary {
    /// Handles a [`Body::Acknowledge`].
    pub(crate) fn on_acknowledge(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        message: &Message,
        effects: &mut Vec<Effect>,
    ) {
        debug_assert!(matches!(message.body, Body::Acknowledge { .. }), "the message must be an acknowledgement");
        let Body::Acknowledge {
            persisted,
            matched,
            applied,
            heartbeat_ack,
            promise,
            disk_time,
            round,
            own_clock,
            wants_read_lease,
            leaving,
            is_log_confirmed,
            awaited_snapshot,
        } = message.body
        else {
            return;
        };
        self.silences.judge_silence(&self.peers, local, now, from, message, effects);
        let Some(peer) = self.peers.get_mut(from) else { return };

        // A peer cannot acknowledge what this primary has not sent.
        let has_valid_indexes = persisted <= matched && matched <= local.log().last().index;
        let has_valid_heartbeat = heartbeat_ack <= now.mono && round <= self.reads.newest_round();
        if !has_valid_indexes || !has_valid_heartbeat || peer.is_outdated(message.header, heartbeat_ack) {
            return;
        }
        peer.note_response(now.mono, message.header, heartbeat_ack, local.options(), effects);

        // An acknowledgement under an older configuration proves only that the peer is alive.
        if message.header.version < local.configuration().version {
            return peer.resend_configuration(local, now, effects);
        }

        // Acknowledgements can arrive out of order, so indexes and clock readings only rise.
        peer.note_persisted(now.mono, persisted, disk_time);
        peer.applied = peer.applied.max(applied);
        peer.round = peer.round.max(round);
        peer.own_clock = peer.own_clock.max(Some(own_clock));
        peer.is_leaving = leaving;
        peer.is_log_confirmed |= is_log_confirmed;
        peer.awaited_snapshot = awaited_snapshot;

        peer.read_lease_requested_at = wants_read_lease.then_some(now.mono);
        if wants_read_lease {
            self.read_leases.note_request(now.mono, local.options());
        }

        // A promise extends the lease, unless the primary has released it since.
        if !promise.is_zero() && self.renewal.counts_promise(heartbeat_ack) {
            peer.note_promise(heartbeat_ack, local.options().lease_for(promise));
        }

        resume_stream(peer, matched, persisted, effects);
        self.advance(local, now, effects);
    }

    /// Handles a [`Body::Mismatch`]: continues the search for the last common entry at an earlier index.
    pub(crate) fn on_mismatch(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        message: &Message,
        effects: &mut Vec<Effect>,
    ) {
        debug_assert!(matches!(message.body, Body::Mismatch { .. }), "the message must be a mismatch");
        let Body::Mismatch { refused, try_next, heartbeat_ack, awaited_snapshot } = message.body else { return };
        self.silences.judge_silence(&self.peers, local, now, from, message, effects);
        let Some(peer) = self.peers.get_mut(from) else { return };
        if heartbeat_ack > now.mono || peer.is_outdated(message.header, heartbeat_ack) {
            return;
        }
        peer.note_response(now.mono, message.header, heartbeat_ack, local.options(), effects);

        // The answer to an earlier message must not undo the progress since then.
        let is_current = match peer.flow {
            Flow::Probe { .. } => refused.index == peer.next.prev(),
            Flow::Stream => refused.index < peer.next && refused.index > peer.persisted,
            Flow::Snapshot(_) => false,
        };

        // Take the peer's suggestion if this log has it, and otherwise the last earlier entry that can match. Each step
        // of the search must move backwards.
        let log = local.log();
        let common = if log.holds(try_next) { try_next } else { log.last_within(try_next.index, try_next.epoch) };
        if !is_current || common.index >= refused.index {
            return;
        }

        peer.awaited_snapshot = awaited_snapshot;
        peer.restart_probe(common.index.next());
        self.peers.tend_full_peers(local, now.mono, effects);
        self.replicator().replicate(local, now, effects);
        self.peers.tend_snapshots(local, now, effects);
    }
}

/// Streams entries again if an acknowledgement with these indexes completes the peer's probe or snapshot.
fn resume_stream(peer: &mut PeerProgress, matched: Index, persisted: Index, effects: &mut Vec<Effect>) {
    match &peer.flow {
        Flow::Probe { .. } if matched >= peer.next.prev() => peer.next = matched.next(),
        Flow::Snapshot(outgoing) if outgoing.is_covered_by(persisted) => {
            peer.release_snapshot(effects);
            peer.restart_probe(persisted.next());
        }
        _ => return,
    }
    peer.flow = Flow::Stream;
}
