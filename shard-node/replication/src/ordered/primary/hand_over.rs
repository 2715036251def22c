//! Planned hand-over: the primary transfers its role to a member of the in-sync set (rule "hand-over").
//!
//! 1. Once all read leases have expired, the primary rejects new proposals. It waits until the successor has the whole
//!    log on disk and all proposals are answered.
//! 2. The primary gives up its lease and asks for no more promises. It sends [`Body::TakeOver`], which releases the
//!    successor's promises for heartbeats up to that moment.
//! 3. The successor becomes primary by compare-and-swap. The old primary stays in the in-sync set.
//!
//! The primary need not release the other backups' promises, because each backup has only promised that it will not
//! take over itself. If no new epoch begins within `grace`, the old primary resumes leading. Its next lease counts only
//! acknowledgements of heartbeats sent after it gave up the old lease. That is safe, because the hand-over did not
//! release the successor's promises for those later heartbeats.
//!
//! A node that is about to stop hands over the groups that it leads. For its other groups, it sets `leaving` in every
//! acknowledgement. The primaries then remove the node from the in-sync set, so that commits do not wait for a stopped
//! node. The node stays in the set if `min_in_sync` requires it.

use super::Primary;
use super::progress::PeerProgress;
use crate::contract::Effect;
use crate::ordered::body::Body;
use crate::ordered::local::LocalState;
use fulcrum_types::{Mono, NodeId, Now};

/// A planned hand-over in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandOver {
    successor: NodeId,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The primary still accepts proposals, but grants no read leases (rule "expire first").
    AwaitingReadLeases,
    /// The primary waits until the successor has the whole log.
    Draining { since: Mono },
    /// The primary has given up its lease, and repeats [`Body::TakeOver`].
    Yielding { given_up_at: Mono, next_message: Mono },
}

impl Primary {
    /// Whether a hand-over stops new proposals and changes of the members.
    pub(super) fn is_handing_over(&self) -> bool {
        self.hand_over.is_some_and(|hand_over| !matches!(hand_over.stage, Stage::AwaitingReadLeases))
    }

    /// Whether a hand-over has reached the stage in which the successor may take over.
    pub(super) fn has_given_up_lease(&self) -> bool {
        matches!(self.hand_over, Some(HandOver { stage: Stage::Yielding { .. }, .. }))
    }

    /// Begins a hand-over to the requested node, or to the best one. Does nothing without a suitable successor.
    pub(crate) fn begin_hand_over(
        &mut self,
        local: &mut LocalState,
        now: Now,
        requested: Option<NodeId>,
        effects: &mut Vec<Effect>,
    ) {
        if !self.is_ready || self.hand_over.is_some() {
            return;
        }

        // Prefer a successor that may campaign now. A recently restarted one must wait for `grace`, and writes would
        // stall meanwhile. One on probation would stall them again and again.
        let merit = |peer: &&PeerProgress| {
            let is_reliable = !local.is_on_probation(peer.node, now.mono);
            (is_reliable, peer.is_past_start_grace(now.mono, local.options()), peer.persisted)
        };
        let best = self.backups(local).filter(|peer| can_succeed(local, now.mono, peer, requested)).max_by_key(merit);
        let Some(successor) = best else { return };

        self.hand_over = Some(HandOver { successor: successor.node, stage: Stage::AwaitingReadLeases });
        self.advance(local, now, effects);
    }

    /// Takes the next step of a hand-over. Each stage may last for one `grace`.
    pub(super) fn tend_hand_over(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let Some(HandOver { successor, stage }) = self.hand_over else { return };
        let grace = local.options().grace;

        // Draining ends when the primary gives up its lease. Yielding ends when a new epoch deposes this primary.
        match stage {
            Stage::AwaitingReadLeases => {
                if !self.peers.get(&successor).is_some_and(|peer| can_succeed(local, now.mono, peer, None)) {
                    self.hand_over = None;
                } else if self.read_leases.have_expired(now.mono) {
                    self.hand_over = Some(HandOver { successor, stage: Stage::Draining { since: now.mono } });
                    self.tend_hand_over(local, now, effects);
                }
            }
            Stage::Draining { since } => {
                if self.is_drained(local, successor) {
                    self.release_promises(now.mono);
                    self.reads.end_round();
                    self.send_take_over(local, now, successor, now.mono, effects);
                } else if now.mono.since(since) > grace {
                    self.hand_over = None;
                }
            }
            Stage::Yielding { given_up_at, next_message } => {
                if now.mono.since(given_up_at) > grace {
                    self.resume_leading(local, now, effects);
                } else if now.mono >= next_message {
                    self.send_take_over(local, now, successor, given_up_at, effects);
                }
            }
        }
    }

    /// Whether the successor has the whole log, and neither a proposal nor a configuration change is in flight.
    fn is_drained(&self, local: &LocalState, successor: NodeId) -> bool {
        let last = local.log().last().index;
        let is_replicated = self.peers.get(&successor).is_some_and(|peer| peer.persisted == last);
        let is_answered =
            local.commit() == last && local.disk().persisted() == last && self.proposals.answered() >= last;

        // In voting groups, a compare-and-swap in flight only copies the configuration to the metadata store, so the
        // hand-over need not wait for it. It waits for the outcome of a change to `sync`.
        let is_settled = (local.changes().is_settled() || local.is_voting()) && !local.configuration().leaving_votes;
        is_replicated && is_answered && is_settled
    }

    /// Tells the successor to take over, and schedules the repetition.
    fn send_take_over(
        &mut self,
        local: &LocalState,
        now: Now,
        successor: NodeId,
        given_up_at: Mono,
        effects: &mut Vec<Effect>,
    ) {
        debug_assert!(self.is_ready && self.hand_over.is_some(), "a primary must drain before it yields");
        let stage = Stage::Yielding { given_up_at, next_message: now.mono + local.options().heartbeat };
        self.hand_over = Some(HandOver { successor, stage });
        local.envelope(now).send(successor, Body::TakeOver { last: local.log().last(), given_up_at }, effects);
    }

    /// Cancels a hand-over whose successor has not taken over.
    fn resume_leading(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        debug_assert!(self.has_given_up_lease(), "only a primary that has yielded can resume");
        self.hand_over = None;
        self.reset_peer_timers(now.mono);
        self.resume_asking(now.mono);
        self.send_heartbeats(local, now, effects);
    }
}

/// Whether a member may be the successor.
fn can_succeed(local: &LocalState, now: Mono, peer: &PeerProgress, requested: Option<NodeId>) -> bool {
    // Silent voters stay in the configuration, and so do the silent members that `min_in_sync` needs.
    if !peer.is_responsive(now, local.options()) || peer.is_leaving || peer.is_left_behind() {
        return false;
    }

    // Writes pause until the successor has all entries. A voter can be far behind, as when its zone has returned.
    requested.is_none_or(|node| node == peer.node && (!local.is_voting() || peer.has_small_lag(local)))
}
