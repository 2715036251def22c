//! Decides which node has caused a silence, and puts it on probation (rule "probation").
//!
//! The primary judges a silence when it ends, by what the other peers did meanwhile. It ignores those that were gone
//! before.
//!
//! | the other peers | the lapse is that of |
//! | --- | --- |
//! | all answered | the silent peer |
//! | all fell silent at the same moment | the primary, which hands over at its third relapse |
//! | did anything else, or do not exist | no node |
//!
//! No decision here affects safety.

use super::hand_over::HandOver;
use super::peers::Peers;
use super::progress::PeerProgress;
use crate::contract::body::Body;
use crate::contract::{Effect, Lapse, Message, Options, Probation, ProbationCause};
use crate::ordered::local::LocalState;
use crate::ordered::timers::OWN_LAPSE_HEARTBEATS;
use fulcrum_types::{Mono, NodeId, Now};
use std::time::Duration;

/// Judges silences, and decides when the primary hands over because its own node keeps lapsing.
#[derive(Clone, Debug, Default)]
pub(super) struct Silences {
    /// Until when the primary tries to hand over.
    yield_before: Option<Mono>,
}

impl Silences {
    /// Judges the silence that a response ends. Call it before the peer's progress records that response.
    pub(super) fn judge_silence(
        &mut self,
        peers: &Peers,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        response: &Message,
        effects: &mut Vec<Effect>,
    ) {
        let options = local.options();
        let Some(peer) = peers.get(from).filter(|peer| peer.is_lapsing(now.mono, options)) else { return };
        let (heartbeat_ack, disk_time) = match response.body {
            Body::Acknowledge { heartbeat_ack, disk_time, .. } => (heartbeat_ack, disk_time),
            Body::Mismatch { heartbeat_ack, .. } => (heartbeat_ack, Duration::ZERO),
            _ => return,
        };
        if heartbeat_ack <= peer.newest_heartbeat() || heartbeat_ack > now.mono || is_excused(local, peer) {
            return;
        }

        // A crash closes the connections, so it costs less than a timeout.
        let has_restarted = peer.boot != Some(response.header.boot);
        let cost = if has_restarted { options.prompt_within() } else { peer.silence(now.mono).min(options.grace) };
        let lapse = Lapse { cause: ProbationCause::Silence, began: peer.last_heard(), cost };

        // A hand-over needs more evidence than a removal. Under overload, the disks of all backups stall together.
        let may_be_own = cost > options.heartbeat * OWN_LAPSE_HEARTBEATS && disk_time < options.heartbeat;
        let Some(node) = cause_of_silence(peers, local, now.mono, peer).filter(|node| *node == from || may_be_own)
        else {
            return;
        };

        let probation = Probation::after(lapse, local.probations.last(node), now.mono, &options.slow);
        if node != from && probation.is_lasting() {
            self.yield_before = Some(now.mono + options.grace);
        }
        local.announce_probation(now, node, probation, effects);
    }

    pub(super) fn wants_hand_over(&self) -> bool {
        self.yield_before.is_some()
    }

    /// The member that should take over after a lasting lapse of this node. That member is not on probation.
    pub(super) fn successor(
        &mut self,
        peers: &Peers,
        hand_over: HandOver,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<NodeId> {
        // The next lapse must not meet a hand-over, so the primary makes at most one attempt, and makes it early.
        self.yield_before.take_if(|before| now.mono >= *before || hand_over.is_active());
        if !self.wants_hand_over() {
            return None;
        }

        let is_healthy = |peer: &&PeerProgress| {
            local.probations.current(peer.node, now.mono).is_none() && peer.is_almost_caught_up(local, now.mono)
        };
        let nearest = peers.backups(local).filter(is_healthy).min_by_key(|peer| peer.round_trip())?;

        // Without the metadata store, the successor could not take over.
        if !local.is_voting() && !local.metadata.hears_store(now.mono) {
            local.metadata.read_configuration(now, effects);
            return None;
        }
        Some(nearest.node)
    }
}

/// The node that has caused the current silence of a peer, if the other peers show that.
fn cause_of_silence(peers: &Peers, local: &LocalState, now: Mono, silent: &PeerProgress) -> Option<NodeId> {
    let options = local.options();
    let began = silent.last_heard();
    let was_present = |peer: &&PeerProgress| began.since(peer.last_heard()) <= options.silent_after;
    let mut others = peers.iter().filter(|peer| peer.node != silent.node).filter(was_present).peekable();
    others.peek()?;

    if others.clone().all(|peer| has_answered_since(peer, began, now, options)) {
        return Some(silent.node);
    }
    let is_same_moment = |at: Mono| at.since(began).max(began.since(at)) <= options.prompt_within();
    others.all(|peer| is_same_moment(peer.last_gap(now, options).start)).then_some(local.me().node)
}

/// Whether a silence says nothing about the health of the peer's node. A learner can be busy catching up.
fn is_excused(local: &LocalState, peer: &PeerProgress) -> bool {
    let is_known = peer.was_member || local.probations.current(peer.node, peer.last_heard()).is_some();
    !is_known || peer.boot.is_none() || peer.is_leaving || peer.is_left_behind()
}

/// Whether a peer has answered without a gap. Responses that were on their way at `since` do not prove that.
fn has_answered_since(peer: &PeerProgress, since: Mono, now: Mono, options: &Options) -> bool {
    peer.last_gap(now, options).end <= since && peer.newest_heartbeat() > since + options.heartbeat * 2
}
