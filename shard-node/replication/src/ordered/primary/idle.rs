//! Decides which ticks a primary needs, and applies the acknowledgements that the runner has received for an idle one.
//!
//! A primary is idle if it has a lease, all peers have applied its whole log, and no request or change is pending. The
//! runner then stops its ticks, and sends one heartbeat per node for all idle groups. Before the next input, it passes
//! the newest acknowledgement of each peer as a [`Contact`].

use super::Primary;
use super::progress::PeerProgress;
use crate::contract::Contact;
use crate::ordered::local::LocalState;
use fulcrum_types::{GroupConfiguration, Mono, Now};
use std::time::Duration;

/// A primary is idle only if replicated time is this close to the agreed time. Corrections need ticks.
const TIME_TOLERANCE: Duration = Duration::from_millis(250);

impl Primary {
    /// If this primary is idle, returns when its first peer counts as silent. See [`crate::Idle::silent_at`].
    pub(crate) fn idle_until(&self, local: &LocalState, now: Now, silent_after: Duration) -> Option<Mono> {
        // Node heartbeats carry no read leases.
        if self.read_leases.are_requested(now.mono) {
            return None;
        }

        // Any pending work needs ticks.
        let has_lease = self.lease().serving_lease(local, now.mono).is_some();
        let has_work = self.has_work(local) || self.peers.should_yield_for_room(local, now.mono);
        if !has_lease || has_work || !is_fully_placed(local) || !is_on_time(local, now) {
            return None;
        }

        // The primary must resume before any peer counts as silent, and before any promise stops giving a lease.
        let mut silent_at = now.mono + silent_after;
        for peer in self.peers.iter() {
            if !is_peer_idle(local, peer) {
                return None;
            }
            silent_at = silent_at.min(peer.promised_heartbeat()? + silent_after).min(peer.lease_end()?);
        }
        Some(silent_at)
    }

    /// See [`crate::Replica::next_tick`]. No timeout is near while all peers answer and make progress.
    pub(crate) fn next_tick(&self, local: &LocalState, now: Mono) -> Mono {
        let is_steady = self.is_ready()
            && !self.has_work(local)
            && self.lease().has_contact(local, now)
            && self.peers.iter().all(|peer| is_peer_steady(local, now, peer));
        if is_steady { self.renewal.next_heartbeat } else { now }
    }

    /// Whether a request, a slow disk or a change still needs the primary's attention.
    fn has_work(&self, local: &LocalState) -> bool {
        self.proposals.answered() < local.commit()
            || !self.reads.is_empty()
            || !self.reads.is_round_confirmed(&self.peers, local)
            || self.own_disk.pace.is_delaying()
            || self.hand_over.is_active()
            || self.silences.wants_hand_over()
            || local.pending_mode_change().is_some()
    }

    /// Applies the newest acknowledgement of each peer, and catches up with the time.
    pub(crate) fn resume(&mut self, local: &mut LocalState, now: Now, contacts: &[Contact]) {
        for contact in contacts {
            let Some(peer) = self.peers.get_mut(contact.from) else { continue };
            let Some(sent) = contact.returned else { continue };
            peer.note_contact(contact, sent, local.options());
            if self.renewal.counts_promise(sent) {
                peer.note_promise(sent, local.options().lease_for(contact.promise));
                // The runner lists a group in a heartbeat only while the group has a lease.
                self.renewal.extend_contact(sent);
            }
        }

        // Advance without a correction first. Otherwise `tend_time` would correct the whole quiescent period at
        // once, and time could go backwards.
        local.time.advance(now.mono);
        self.tend_time(local, now);
    }
}

/// Whether the members are exactly the nodes that should hold a replica, and the metadata store knows that.
fn is_fully_placed(local: &LocalState) -> bool {
    let GroupConfiguration { version, replicas, in_sync, .. } = local.configuration();
    let is_complete = replicas.len() == in_sync.len() && in_sync.iter().all(|member| replicas.contains(&member.node));
    let is_recorded =
        local.metadata.record().is_some_and(|record| record.version >= *version && record.replicas == *replicas);
    is_complete && (is_recorded || !local.is_voting())
}

/// Whether replicated time needs no correction.
fn is_on_time(local: &LocalState, now: Now) -> bool {
    let Some(time) = local.current_time(now.mono) else { return false };
    let Some(agreed) = local.wall_clocks.agreed_time(now, local.peers().count()) else { return false };
    agreed.abs_diff(Duration::from_millis(time.0)) <= TIME_TOLERANCE
}

/// Whether a peer is a member that has applied the whole log, and has no reason to leave the in-sync set.
fn is_peer_idle(local: &LocalState, peer: &PeerProgress) -> bool {
    stays_member(local, peer) && peer.persisted == local.commit() && peer.applied == local.commit()
}

/// Whether a peer is a member that keeps up, or a silent replica for which the group no longer waits.
fn is_peer_steady(local: &LocalState, now: Mono, peer: &PeerProgress) -> bool {
    let options = local.options();
    if peer.silence(now) > options.silent_after {
        return local.is_voting() || !local.configuration().is_in_sync(peer.node);
    }
    stays_member(local, peer) && peer.silence(now).max(peer.stalled_for(now)) <= options.gap_after()
}

/// Whether a peer is a member that follows the log, and has no reason to leave the in-sync set.
fn stays_member(local: &LocalState, peer: &PeerProgress) -> bool {
    let may_be_removed = peer.is_leaving || peer.is_left_behind() || peer.is_disconnected() || peer.pace.is_delaying();
    peer.is_member(local) && peer.is_following(local) && !may_be_removed
}
