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

use super::commit::Commits;
use super::hand_over::HandOver;
use super::peers::Peers;
use super::progress::PeerProgress;
use super::read_leases::ReadLeases;
use crate::contract::Options;
use crate::ordered::local::LocalState;
use crate::ordered::timers::SLOW_REMOVAL_SILENCES;
use fulcrum_types::Mono;

/// Derives the lease from the promises of the peers. It changes nothing.
#[derive(Clone, Copy)]
pub(crate) struct Lease<'a> {
    pub(super) peers: &'a Peers,
    pub(super) commits: &'a Commits,
    pub(super) hand_over: &'a HandOver,
}

impl Lease<'_> {
    /// End of the lease on this node's clock. None if there is no valid lease.
    pub(crate) fn lease_until(&self, local: &LocalState, now: Mono) -> Option<Mono> {
        self.quorum_until(local, now, |peer| peer.lease_end())
    }

    /// End of the lease of a primary that is ready to serve. Reads and staleness proofs depend on it (rules "new epoch"
    /// and "staleness reset").
    pub(crate) fn serving_lease(&self, local: &LocalState, now: Mono) -> Option<Mono> {
        if self.commits.is_ready() { self.lease_until(local, now) } else { None }
    }

    /// The latest time, up to `now`, that the promises cover. No other primary has acknowledged a write before it.
    pub(crate) fn last_leased(&self, local: &LocalState, now: Mono) -> Option<Mono> {
        let until = self.peers.quorum_value(local, Some(now), None, PeerProgress::lease_end)?;
        self.may_hold_lease(local, now).then_some(until.min(now))
    }

    /// Whether a quorum has acknowledged heartbeats that were sent less than `lease` ago, apart from stalls. A lease
    /// implies contact.
    pub(crate) fn has_contact(&self, local: &LocalState, now: Mono) -> bool {
        let lasts = local.options().lease + local.options().stalls.margin;
        self.quorum_until(local, now, |peer| Some(peer.promised_heartbeat()? + lasts)).is_some()
    }

    /// The latest time that a quorum has reached, if that time is in the future and this primary may hold a lease.
    fn quorum_until(
        &self,
        local: &LocalState,
        now: Mono,
        of_peer: impl Fn(&PeerProgress) -> Option<Mono>,
    ) -> Option<Mono> {
        if !self.may_hold_lease(local, now) {
            return None;
        }

        // This replica needs no promise from itself, so its own value is the longest possible lease.
        let longest = now + local.options().lease;
        self.peers.quorum_value(local, Some(longest), None, of_peer).filter(|until| *until > now)
    }

    /// Whether the primary may use promises, and send the heartbeats that ask for them.
    pub(super) fn may_hold_lease(&self, local: &LocalState, now: Mono) -> bool {
        local.is_healthy(now) && !self.hand_over.has_given_up_lease()
    }
}

/// When heartbeats are due, and whether they ask for promises. The promises themselves are in each peer's progress.
#[derive(Clone, Debug)]
pub(super) struct LeaseRenewal {
    pub(super) next_heartbeat: Mono,
    /// Last time that the primary [had contact](Lease::has_contact). A new primary initializes this to a
    /// future time, because it may have to remove silent members first.
    last_contact: Mono,
    /// When the primary last released the backups from their promises not to take over, on its own clock. Only
    /// heartbeats sent after this time count towards a lease.
    released_at: Option<Mono>,
    /// Whether the newest heartbeats asked the backups to promise not to take over.
    is_asking_for_promises: bool,
}

impl LeaseRenewal {
    pub(super) fn new(now: Mono, options: &Options) -> Self {
        Self {
            next_heartbeat: now + options.heartbeat,
            last_contact: now + options.silent_after,
            released_at: None,
            is_asking_for_promises: true,
        }
    }

    /// Whether a promise for the heartbeat that was `sent` at that time is still binding.
    pub(super) fn counts_promise(&self, sent: Mono) -> bool {
        self.released_at.is_none_or(|released_at| sent > released_at)
    }

    /// Records that the primary had contact at that time.
    pub(super) fn extend_contact(&mut self, at: Mono) {
        self.last_contact = self.last_contact.max(at);
    }

    /// Whether heartbeats ask the backups to promise not to take over. This is true while the primary has contact or
    /// can still regain it, and while a read lease depends on the promises.
    ///
    /// A primary without contact serves nothing, so it must allow the other members to take over if they can reach each
    /// other. After it loses contact, the primary has `retry_after` to regain it by removing a silent member. It then
    /// releases the backups from their promises. It asks for promises again once every member that the lease needs is
    /// responding.
    ///
    /// A member with a slow disk answers late. A failover would not help, because the next primary would also wait for
    /// that member. This primary therefore keeps the promises until it has had time to find and remove a slow member.
    pub(super) fn asks_for_promises(
        &self,
        lease: Lease,
        read_leases: &ReadLeases,
        local: &LocalState,
        now: Mono,
    ) -> bool {
        let options = local.options();
        let may_regain_contact = now <= self.last_contact + options.retry_after;
        if may_regain_contact || lease.has_contact(local, now) || !read_leases.have_expired(now) {
            return true;
        }

        // Without contact, keep asking only while a quorum answers promptly, or late for a limited time.
        let slow_removal = options.slow.remove_after + options.silent_after * SLOW_REMOVAL_SILENCES;
        let tolerates_late = now <= self.last_contact + slow_removal;
        lease.peers.has_quorum(local, |peer| {
            peer.is_prompt(now, options) || (tolerates_late && peer.silence(now) <= options.silent_after)
        })
    }

    /// Records the contact, and asks for promises again if the members have returned.
    pub(super) fn tend_lease(&mut self, lease: Lease, read_leases: &ReadLeases, local: &LocalState, now: Mono) {
        if lease.has_contact(local, now) {
            self.extend_contact(now);
        }
        let is_paused = !self.is_asking_for_promises && !lease.hand_over.is_active();
        if is_paused && self.asks_for_promises(lease, read_leases, local, now) {
            self.resume_asking(now);
        }
    }

    /// Gives up the lease and releases the backups' promises not to take over. Only promises for later heartbeats count
    /// towards a new lease.
    pub(super) fn release_promises(&mut self, peers: &mut Peers, now: Mono) {
        self.released_at = Some(now);
        self.is_asking_for_promises = false;
        for peer in peers.iter_mut() {
            peer.forget_promise();
        }
    }

    /// Makes heartbeats ask the backups again to promise not to take over. The primary keeps asking for at least
    /// `retry_after`, even if not all members answer.
    pub(super) fn resume_asking(&mut self, now: Mono) {
        self.extend_contact(now);
        self.is_asking_for_promises = true;
        self.next_heartbeat = now;
    }
}
