//! The primary's lease, measured on monotonic clocks.
//!
//! Heartbeats carry the primary's clock. A backup that acknowledges a heartbeat promises not to take over for some time
//! after receiving it, and states that time. The primary counts the time from when it sent the heartbeat, and subtracts
//! the possible clock drift. The lease lasts until the first member's time is over. In `raft` and `paxos`, it lasts as
//! long as the time of a majority does.
//!
//! Promises are short, so a stall of a few hundred milliseconds ends the lease. Reads then need a confirming round. The
//! primary gives up its promises and votes for others only when it has lost **contact**, which takes `lease`.
//!
//! - The lease needs a promise from every member that could be promoted. While a configuration change is unsettled,
//!   these are the members of the old and the proposed set (rule "joint quorum").
//! - A primary without contact uses its heartbeats to release the backups from their promises. From then on, only
//!   promises for later heartbeats count, so a released promise never extends a lease.
//! - A primary that is alone in the in-sync set needs no acknowledgements. Only its own compare-and-swap can promote
//!   another replica.

use super::core::OrderedReplica;
use super::progress::PeerProgress;
use fulcrum_types::Mono;
use std::time::Duration;

impl OrderedReplica {
    /// End of the lease on this node's clock. None if there is no valid lease.
    pub(super) fn lease_until(&self, now: Mono) -> Option<Mono> {
        self.quorum_until(now, |peer| peer.lease_until)
    }

    /// Whether a quorum has acknowledged heartbeats that were sent less than `lease` ago. A lease implies contact.
    pub(super) fn has_contact(&self, now: Mono) -> bool {
        self.quorum_until(now, |peer| Some(peer.heartbeat_ack? + self.options.lease)).is_some()
    }

    /// The latest time that a quorum has reached, if that time is in the future and this primary may hold a lease.
    fn quorum_until(&self, now: Mono, of: impl Fn(&PeerProgress) -> Option<Mono>) -> Option<Mono> {
        let primary = self.primary.as_ref()?;
        let given_up = primary.hand_over.as_ref().is_some_and(|h| h.given_up_at.is_some());
        if given_up || !self.is_healthy(now) {
            return None;
        }
        self.reached(Some(now + self.options.lease), None, of).filter(|until| *until > now)
    }

    /// The round-trip time to the farthest member that answers. All backups get this time, so that their promises end
    /// together and they campaign in the order of their ranks.
    pub(super) fn longest_round_trip(&self, now: Mono) -> Duration {
        let peers = self.primary.iter().flat_map(|primary| primary.peers.values());
        let members = peers.filter(|peer| self.hard.configuration.is_in_sync(peer.node));
        let answering = members.filter(|peer| peer.is_reachable(now, &self.options));
        answering.map(|peer| peer.round_trip.estimate()).max().unwrap_or_default()
    }

    /// End of the lease of a primary that is ready to serve. Reads and staleness proofs depend on it (rules "new epoch"
    /// and "staleness reset").
    pub(super) fn serving_lease(&self, now: Mono) -> Option<Mono> {
        let ready = self.primary.as_ref().is_some_and(|p| p.ready);
        if ready { self.lease_until(now) } else { None }
    }

    /// The newest confirming round that the quorum has answered: every member in `sync` and `async`, a majority in
    /// `raft` and `paxos`.
    pub(super) fn confirmed_round(&self) -> u64 {
        let Some(primary) = &self.primary else { return 0 };
        self.reached(primary.round, 0, |peer| peer.round)
    }
}
