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

impl OrderedReplica {
    pub(super) fn as_idle(&self, now: Now) -> Option<Idle> {
        if !self.is_at_rest(now.mono) {
            return None;
        }
        let (primary, peers, heard) = match &self.primary {
            Some(primary) => {
                let heard = self.idle_as_primary(now, primary)?;
                (self.me.node, primary.peers.keys().copied().collect(), heard)
            }
            None => {
                let leader = self.idle_as_backup()?;
                (leader, vec![leader], self.backup.promise_until - self.options.grace)
            }
        };
        let state = IdleState { epoch: self.hard.epoch, version: self.hard.configuration.version, index: self.commit };
        Some(Idle {
            state,
            primary,
            peers,
            heartbeat: self.options.heartbeat,
            heard,
            needs_ticks: !self.changes.is_settled(),
        })
    }

    /// Checks the idle conditions that apply to both primaries and backups.
    fn is_at_rest(&self, now: Mono) -> bool {
        let last = self.log.last().index;
        let is_complete = [self.disk.persisted(), self.commit, self.applied] == [last; 3];
        let is_settled = self.hard.epoch == self.hard.configuration.epoch && self.disk.after_appends().is_none();
        // The runner may notice a silent peer one heartbeat interval and one tick late. The replica must still resume
        // before any timeout.
        let noticed_within = self.options.heartbeat * (Idle::SILENT_HEARTBEATS + 2);
        let resumes_in_time = noticed_within <= self.options.lease.min(self.options.silent_after);
        is_complete && is_settled && resumes_in_time && self.is_member() && self.is_healthy(now) && !self.leaving
    }

    /// Returns the primary if this backup is idle.
    fn idle_as_backup(&self) -> Option<NodeId> {
        let backup = &self.backup;
        let follows = self.confirmed && backup.matched == self.commit && backup.heartbeat_ack > backup.released;
        backup.leader.filter(|_| follows && backup.supplied.is_none())
    }

    /// Returns when the oldest acknowledged heartbeat was sent, if this primary is idle.
    fn idle_as_primary(&self, now: Now, primary: &Primary) -> Option<Mono> {
        let c = &self.hard.configuration;
        let has_work = primary.acknowledged < self.commit
            || !primary.reads.is_empty()
            || primary.round_open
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
        let acknowledged = |peer: &PeerProgress| peer.heartbeat_ack.filter(|_| self.has_caught_up(peer));
        let mut peers = primary.peers.values();
        peers.try_fold(now.mono, |oldest, peer| Some(oldest.min(acknowledged(peer)?)))
    }

    fn has_caught_up(&self, peer: &PeerProgress) -> bool {
        let c = &self.hard.configuration;
        c.in_sync.iter().any(|member| peer.is(*member))
            && (peer.persisted, peer.applied, peer.version) == (self.commit, self.commit, c.version)
            && matches!(peer.flow, Flow::Stream)
            && !peer.leaving
            && !peer.pace.is_delaying()
    }

    pub(super) fn on_resume(&mut self, now: Now, contacts: Vec<Contact>) {
        for contact in contacts {
            self.wall_clocks.insert(contact.from, (contact.wall_ms, contact.received));
            match &mut self.primary {
                Some(primary) => primary.note_contact(contact),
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
        self.backup.promise(contact.received, &self.options, contact.clock);
        if let Some(t0) = contact.returned {
            self.backup.staleness.prove(t0, self.commit, self.applied);
        }
    }
}

impl Primary {
    fn note_contact(&mut self, contact: Contact) {
        let (Some(peer), Some(sent)) = (self.peers.get_mut(&contact.from), contact.returned) else {
            return;
        };
        peer.heard = peer.heard.max(contact.received);
        peer.moved = peer.moved.max(contact.received);
        if Some(sent) > self.released {
            peer.heartbeat_ack = peer.heartbeat_ack.max(Some(sent));
            // The runner lists a group in a heartbeat only while the group has a lease.
            self.leased = self.leased.max(sent);
        }
        // Update these fields only for the peer's known incarnation (rule "stale acknowledgements").
        if peer.boot == Some(contact.boot) {
            peer.newest_heartbeat_ack = peer.newest_heartbeat_ack.max(sent);
            peer.own_clock = peer.own_clock.max(Some(contact.clock));
        }
    }
}
