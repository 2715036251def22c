//! Decides whether a replica is idle, and applies the heartbeats that the runner exchanged for it.
//!
//! A [`Contact`] has the same effect on leases, promises and staleness bounds as the heartbeat or acknowledgement that
//! it replaces. See [`crate::contract::NodeHeartbeat`].

use super::core::OrderedReplica;
use super::primary::Primary;
use super::progress::{Flow, PeerProgress};
use crate::contract::{Contact, Idle, IdleState};
use fulcrum_types::{GroupConfiguration, Mono, NodeId, Now};
use std::time::Duration;

/// A primary is idle only if replicated time is this close to the agreed time. Corrections need ticks.
const TIME_TOLERANCE: Duration = Duration::from_millis(250);
/// An idle replica resumes if a peer is silent for this many heartbeat intervals. A primary adds two round trips.
const SILENT_HEARTBEATS: u32 = 3;

impl OrderedReplica {
    pub(super) fn as_idle(&self, now: Now) -> Option<Idle> {
        if !self.is_at_rest(now.mono) {
            return None;
        }
        let options = &self.options;
        let silence = options.heartbeat * SILENT_HEARTBEATS + self.longest_round_trip(now.mono) * 2;
        let silent_after = silence.min(options.lease);
        let (primary, peers, silent_at, promise) = match &self.primary {
            Some(primary) => {
                let silent_at = self.idle_as_primary(now, primary, silent_after)?;
                (self.me.node, primary.peers.keys().copied().collect(), silent_at, Duration::ZERO)
            }
            None => {
                let leader = self.idle_as_backup()?;
                let heard = self.backup.trusts_until - options.grace;
                (leader, vec![leader], heard + silent_after, self.promise_length(self.backup.round_trip))
            }
        };
        let state = IdleState { epoch: self.hard.epoch, version: self.hard.configuration.version, index: self.commit };
        Some(Idle {
            state,
            primary,
            peers,
            heartbeat: options.heartbeat,
            promise,
            silent_at,
            silent_after,
            drift_ppm: options.drift_ppm,
            needs_ticks: !self.changes.is_settled() || self.has_surplus_entries() || !self.former_transfers.is_empty(),
        })
    }

    /// Checks the idle conditions that apply to both primaries and backups.
    fn is_at_rest(&self, now: Mono) -> bool {
        let last = self.log.last().index;
        let is_complete = [self.disk.persisted(), self.commit, self.applied] == [last; 3];
        let is_settled = self.hard.epoch == self.hard.configuration.epoch && self.disk.after_appends().is_none();
        // The runner may notice a silent peer one heartbeat interval and one tick late. The replica must still resume
        // before any timeout.
        let noticed_within = self.options.heartbeat * (SILENT_HEARTBEATS + 2);
        let resumes_in_time = noticed_within <= self.options.lease.min(self.options.silent_after);
        is_complete && is_settled && resumes_in_time && self.is_member() && self.is_healthy(now) && !self.leaving
    }

    /// Returns the primary if this backup is idle.
    fn idle_as_backup(&self) -> Option<NodeId> {
        let backup = &self.backup;
        let follows = self.confirmed && backup.matched == self.commit && backup.heartbeat_ack > backup.released;
        backup.leader.filter(|_| follows && backup.supplied.is_none())
    }

    /// Returns [`Idle::silent_at`] if this primary is idle.
    fn idle_as_primary(&self, now: Now, primary: &Primary, silent_after: Duration) -> Option<Mono> {
        let c = &self.hard.configuration;
        let has_work = primary.acknowledged < self.commit
            || !primary.reads.is_empty()
            || self.confirmed_round() < primary.round
            || primary.pace.is_delaying()
            || primary.hand_over.is_some()
            || self.pending_mode_change().is_some();
        let is_recorded = |record: &GroupConfiguration| record.version >= c.version && record.replicas == c.replicas;
        let is_placed = c.replicas.len() == c.in_sync.len()
            && c.in_sync.iter().all(|member| c.replicas.contains(&member.node))
            && (!self.is_voting() || self.record.as_ref().is_some_and(is_recorded));
        let time = Duration::from_millis(self.current_time(now.mono)?.0);
        let is_on_time = self.agreed_wall(now)?.abs_diff(time) <= TIME_TOLERANCE;
        if has_work || !is_placed || !is_on_time || self.serving_lease(now.mono).is_none() {
            return None;
        }
        primary.peers.values().try_fold(now.mono + silent_after, |first, peer| {
            let acknowledged = peer.heartbeat_ack.filter(|_| self.has_caught_up(peer))?;
            Some(first.min(acknowledged + silent_after).min(peer.lease_until?))
        })
    }

    fn has_caught_up(&self, peer: &PeerProgress) -> bool {
        let c = &self.hard.configuration;
        c.in_sync.iter().any(|member| peer.is(*member))
            && (peer.persisted, peer.applied, peer.version) == (self.commit, self.commit, c.version)
            && matches!(peer.flow, Flow::Stream)
            && !peer.leaving
            && !peer.is_disconnected()
            && !peer.pace.is_delaying()
    }

    pub(super) fn on_resume(&mut self, now: Now, contacts: Vec<Contact>) {
        for contact in contacts {
            self.wall_clocks.insert(contact.from, (contact.wall_ms, contact.received));
            match &mut self.primary {
                Some(primary) => primary.note_contact(contact, self.options.lease_for(contact.promise)),
                None => self.promise_for(contact),
            }
        }
        if self.primary.is_some() {
            // Advance without a correction first. Otherwise `tend_time` would correct the whole quiescent period at
            // once, and time could go backwards.
            self.time.advance(now.mono);
            self.tend_time(now);
        }
    }

    fn promise_for(&mut self, contact: Contact) {
        self.backup.promise(contact.received, &self.options, contact.clock, contact.promise);
        // All peers of an idle primary have its whole log.
        self.backup.held = self.commit;
        self.backup.needed_after = self.commit;
        if let Some(t0) = contact.returned {
            self.backup.staleness.prove(t0, self.commit, self.applied);
        }
    }
}

impl Primary {
    fn note_contact(&mut self, contact: Contact, lease: Duration) {
        let (Some(peer), Some(sent)) = (self.peers.get_mut(&contact.from), contact.returned) else {
            return;
        };
        peer.heard = peer.heard.max(contact.received);
        peer.moved = peer.moved.max(contact.received);
        if Some(sent) > self.released {
            peer.note_promise(sent, lease);
            // The runner lists a group in a heartbeat only while the group has a lease.
            self.last_contact = self.last_contact.max(sent);
        }
        // Update these fields only for the peer's known incarnation (rule "stale acknowledgements").
        if peer.boot == Some(contact.boot) {
            peer.newest_heartbeat_ack = peer.newest_heartbeat_ack.max(sent);
            peer.own_clock = peer.own_clock.max(Some(contact.clock));
        }
    }
}
