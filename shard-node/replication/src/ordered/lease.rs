//! The primary's lease, measured on monotonic clocks.
//!
//! Heartbeats carry the primary's clock. A backup that acknowledges a heartbeat promises not to take over for `grace`
//! after receiving it. For each member of the in-sync set, the primary knows the newest heartbeat that the member has
//! acknowledged with a promise. The lease starts when the oldest of these heartbeats was sent, and lasts for `lease`.
//! In `raft` and `paxos`, the lease starts when the newest heartbeat acknowledged by a majority was sent. Because
//! `grace > lease x (1 + drift)`, the lease ends before any promise does.
//!
//! - The lease needs a promise from every member that could be promoted. While a configuration change is unsettled,
//!   these are the members of the old and the proposed set (rule "joint quorum").
//! - A primary without a lease uses its heartbeats to release the backups from their promises. From then on, only
//!   promises for later heartbeats count, so a released promise never extends a lease.
//! - A primary that is alone in the in-sync set needs no acknowledgements. Only its own compare-and-swap can promote
//!   another replica.

use super::core::OrderedReplica;
use fulcrum_types::Mono;

impl OrderedReplica {
    /// End of the lease on this node's clock. None if there is no valid lease.
    pub(super) fn lease_until(&self, now: Mono) -> Option<Mono> {
        let primary = self.primary.as_ref()?;
        let given_up = primary.hand_over.as_ref().is_some_and(|h| h.given_up_at.is_some());
        if given_up || !self.is_healthy(now) {
            return None;
        }
        let oldest = self.reached(Some(now), None, |peer| peer.heartbeat_ack);
        let until = oldest? + self.options.lease;
        (until > now).then_some(until)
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
