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

use super::peers::Peers;
use super::progress::PeerProgress;
use crate::contract::body::Body;
use crate::contract::{Effect, Options};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mono, NodeId, Now};

/// The stage of a planned hand-over. Draining and yielding may each last for one `grace`.
#[derive(Clone, Copy, Debug)]
pub(super) enum HandOver {
    None,
    /// The primary still accepts proposals, but grants no read leases (rule "expire first").
    AwaitingReadLeases {
        successor: NodeId,
    },
    /// The primary waits until the successor has the whole log.
    Draining {
        successor: NodeId,
        since: Mono,
    },
    /// The primary has given up its lease, and repeats [`Body::TakeOver`].
    Yielding {
        successor: NodeId,
        given_up_at: Mono,
        next_message: Mono,
    },
}

impl HandOver {
    pub(super) fn is_active(&self) -> bool {
        !matches!(self, Self::None)
    }

    /// Whether the hand-over stops new proposals and changes of the members.
    pub(super) fn stops_changes(&self) -> bool {
        matches!(self, Self::Draining { .. } | Self::Yielding { .. })
    }

    /// Whether the hand-over has reached the stage in which the successor may take over.
    pub(super) fn has_given_up_lease(&self) -> bool {
        matches!(self, Self::Yielding { .. })
    }

    /// Whether the successor has had one `grace` to take over. The primary then resumes leading.
    pub(super) fn is_overdue(&self, now: Mono, options: &Options) -> bool {
        matches!(self, Self::Yielding { given_up_at, .. } if now.since(*given_up_at) > options.grace)
    }

    /// Ends the wait for the read leases once they have expired. Cancels the hand-over if the successor is unsuitable.
    pub(super) fn await_read_leases(&mut self, have_expired: bool, peers: &Peers, local: &LocalState, now: Mono) {
        let Self::AwaitingReadLeases { successor } = *self else { return };
        if !peers.get(successor).is_some_and(|peer| can_succeed(local, now, peer, None)) {
            *self = Self::None;
        } else if have_expired {
            *self = Self::Draining { successor, since: now };
        }
    }

    /// Ends the draining if it is complete or has lasted for `grace`. The proposals up to `answered` have their answers.
    /// Returns whether the primary must give up its lease now.
    pub(super) fn drain(&mut self, answered: Index, peers: &Peers, local: &LocalState, now: Mono) -> bool {
        let Self::Draining { successor, since } = *self else { return false };
        if is_drained(local, peers.get(successor), answered) {
            *self = Self::Yielding { successor, given_up_at: now, next_message: now };
        } else if now.since(since) > local.options().grace {
            *self = Self::None;
        }
        self.has_given_up_lease()
    }

    /// Tells the successor to take over, once per `heartbeat`, until a new epoch deposes this primary.
    pub(super) fn tend_take_over(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let Self::Yielding { successor, given_up_at, next_message } = *self else { return };
        if now.mono >= next_message {
            *self = Self::Yielding { successor, given_up_at, next_message: now.mono + local.options().heartbeat };
            local.envelope(now).send(successor, Body::TakeOver { last: local.log().last(), given_up_at }, effects);
        }
    }
}

/// Whether the successor has the whole log, and neither a proposal nor a configuration change is in flight.
fn is_drained(local: &LocalState, successor: Option<&PeerProgress>, answered: Index) -> bool {
    let last = local.log().last().index;
    let is_replicated = successor.is_some_and(|peer| peer.persisted == last);
    let is_answered = local.commit() == last && local.disk().persisted() == last && answered >= last;

    // In voting groups, a compare-and-swap in flight only copies the configuration to the metadata store, so the
    // hand-over need not wait for it. It waits for the outcome of a change to `sync`.
    let is_settled =
        (local.metadata.changes().is_settled() || local.is_voting()) && !local.configuration().leaving_votes;
    is_replicated && is_answered && is_settled
}

/// The requested member, or the best one. None if no such member is suitable.
pub(super) fn choose_successor(
    peers: &Peers,
    local: &LocalState,
    now: Mono,
    requested: Option<NodeId>,
) -> Option<NodeId> {
    // Prefer a successor that may campaign now. A recently restarted one must wait for `grace`, and writes would
    // stall meanwhile. One on probation would stall them again and again.
    let merit = |peer: &&PeerProgress| {
        let is_reliable = !peer.is_on_probation(local, now);
        (is_reliable, peer.is_past_start_grace(now, local.options()), peer.persisted)
    };
    let best = peers.backups(local).filter(|peer| can_succeed(local, now, peer, requested)).max_by_key(merit);
    best.map(|peer| peer.node)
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
