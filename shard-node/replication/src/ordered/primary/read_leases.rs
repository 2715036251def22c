//! Grants read leases to the backups that request them (rule "read lease").
//!
//! A read lease states that the group commits no entry without its holder. It ends within the primary's own lease, so
//! the members' promises exclude a failover until then. The primary must exclude everything else. It lets all read
//! leases expire before it changes the configuration, hands over or releases the promises (rule "expire first").
//!
//! The backup counts a lease from its clock reading in the request. The primary counts from the arrival of that
//! request, which is later. A delayed message therefore only shortens the lease.

use super::hand_over::HandOver;
use super::progress::PeerProgress;
use crate::contract::Options;
use crate::ordered::local::LocalState;
use fulcrum_types::{Mode, Mono};
use std::time::Duration;

/// What a primary must remember of the read leases. All times are on this node's clock.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadLeases {
    /// The last request counts until this time.
    requested_until: Mono,
    /// No read lease of the group lasts beyond this time.
    granted_until: Mono,
    /// The primary grants nothing before this time, because it wants to change the configuration.
    withheld_until: Mono,
}

impl ReadLeases {
    pub(super) fn new(local: &LocalState) -> Self {
        Self { granted_until: local.earlier_grants_end(), ..Self::default() }
    }

    pub(super) fn granted_until(&self) -> Mono {
        self.granted_until
    }

    pub(super) fn have_expired(&self, now: Mono) -> bool {
        now >= self.granted_until
    }

    pub(super) fn note_request(&mut self, now: Mono, options: &Options) {
        self.requested_until = now + options.lease;
    }

    /// Whether any backup has requested a lease recently.
    pub(super) fn are_requested(&self, now: Mono) -> bool {
        now < self.requested_until
    }

    /// A renewal takes two heartbeats: one for the promises, and one for the grant. Both must fit into a promise.
    pub(super) fn heartbeat_interval(&self, now: Mono, options: &Options) -> Duration {
        if self.are_requested(now) { options.heartbeat / 2 } else { options.heartbeat + options.stalls.heartbeat_delay }
    }

    /// Stops the grants for `retry_after`. Repeat the call for as long as a change is wanted.
    pub(super) fn withhold(&mut self, now: Mono, options: &Options) {
        self.withheld_until = now + options.retry_after;
    }

    /// Returns the end of the read leases in the next appends, and records it. None if the appends grant nothing.
    /// `serving_lease` is the end of the primary's own lease.
    pub(super) fn grant_read_leases(
        &mut self,
        serving_lease: Option<Mono>,
        hand_over: HandOver,
        local: &LocalState,
        now: Mono,
    ) -> Option<Mono> {
        if !self.are_requested(now) || local.mode() != Mode::Sync {
            return None;
        }

        let wants_change = now < self.withheld_until || hand_over.is_active();
        if wants_change || !local.metadata.changes().is_settled() {
            return None;
        }

        let until = serving_lease?;
        self.granted_until = self.granted_until.max(until);
        Some(until)
    }
}

/// The length of a peer's read lease that ends at `until`, on the peer's clock. None if the peer gets no lease.
pub(super) fn read_lease_length(local: &LocalState, peer: &PeerProgress, until: Option<Mono>) -> Option<Duration> {
    let length = until?.since(peer.read_lease_requested_at?);
    peer.is_member(local).then(|| local.options().lease_for(length))
}
