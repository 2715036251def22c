//! Follows the group's configuration and timeline, which arrive from the metadata store or in the messages of peers.
//!
//! A change can end the replica's membership. The replica then starts a *takeover*: it copies the writes of enough
//! members, before it is *ready* and counts for quorums again. The module `quorums` states the rules.
//!
//! A new *timeline* begins when all members have lost their data. Replicas are *admitted* to it, and it is *active*
//! once one of them is ready. Data of older timelines must not mix with it, so the replica ignores such senders, or
//! discards its own data. The module `timeline` states the rules.

use super::Core;
use crate::leaderless::membership::{Membership, Timelines};
use crate::leaderless::message::Header;
use crate::leaderless::step::Step;
use crate::leaderless::timeline;
use fulcrum_types::{ConfigVersion, Mono, NodeId};

impl Core {
    /// Takes a configuration from the metadata store.
    pub(super) fn configure(&mut self, step: &mut Step<'_>, membership: Membership) {
        // A configuration without members belongs to a new group.
        if membership.in_sync.is_empty() && membership.version >= self.replica.membership().version {
            self.takeover.record_founders(&membership);
        }
        self.adopt(step, membership);
        self.advance_takeover(step);
    }

    /// Takes configuration, removals and timeline from a header. Returns whether the replica may use the message.
    pub(super) fn follow_sender(&mut self, step: &mut Step<'_>, from: NodeId, header: &mut Header) -> bool {
        let now = step.now.mono;
        if let Some(membership) = header.membership.take() {
            self.adopt(step, membership);
        }
        self.replica.peers.entry(from).on_message(now, header.version);

        // The probe shows the old version to the sender, which then includes its configuration.
        if header.version > self.replica.membership().version {
            self.replica.probe_if_due(now, from);
            return false;
        }
        self.replica.state.update_removals(self.replica.options.node, Some(&header.removals));

        // Only a response proves that messages pass in both directions again.
        if !self.replica.peers.is_reachable(from) {
            self.replica.probe_if_due(now, from);
        }
        self.follow_timelines(step, from, header.timelines)
    }

    /// Returns whether the sender shares this replica's history. Discards the replica's data if its timeline has ended.
    fn follow_timelines(&mut self, step: &mut Step<'_>, from: NodeId, theirs: Timelines) -> bool {
        // A member reveals a newer active timeline. This replica's data then belongs to a history that has ended.
        let is_in_sync = self.replica.membership().is_in_sync(from);
        if theirs.active > self.timeline() && is_in_sync {
            self.discard(step, None);
            timeline::enter(&mut self.replica, theirs.active);
        }

        // Ignore a sender of an older timeline, and one whose active timeline has not admitted this replica.
        let mine = self.replica.state.timelines;
        let oldest_accepted = if is_in_sync { mine.active } else { mine.admitted };
        if theirs.admitted < oldest_accepted || theirs.active > mine.admitted {
            // The probe tells the sender which timeline is active.
            self.replica.probe_if_due(step.now.mono, from);
            return false;
        }

        self.replica.state.activate_timeline(theirs.active);
        true
    }

    /// Takes a configuration if it is newer than the current one.
    fn adopt(&mut self, step: &mut Step<'_>, membership: Membership) {
        let now = step.now.mono;
        let replica = &mut self.replica;
        if !membership.supersedes(replica.membership()) {
            return;
        }
        let was_removed = replica.is_removed();
        let was_in_sync = replica.is_in_sync();
        let begins_timeline = membership.timeline > replica.membership().timeline;

        // The peers that the configuration drops must still hand over their last writes.
        let mut removed = replica.peers.configured().to_vec();
        removed.retain(|node| !membership.contains(*node));
        for node in &removed {
            replica.peers.entry(*node).forget_reports();
        }
        self.handover.on_configuration(now, &removed);

        replica.state.set_membership(membership, &removed, replica.options.replication_factor);
        replica.peers.configure(now, replica.options.node, &replica.state);
        timeline::follow_configuration(replica);

        // While this replica is no member, the group can retire actors without it. Its own progress towards a
        // retirement is then void.
        if was_removed || (was_in_sync && !replica.is_in_sync()) {
            replica.state.unseal();
            replica.peers.forget_reports();
        }

        if !replica.is_member() {
            // The node is listed with another data id. The group is therefore not new, and this replica has lost data.
            if replica.is_in_sync() {
                self.takeover.forget_founders();
            }
            // Reports from before a new timeline must not admit a replica whose data is not part of that timeline.
            if replica.state.is_ready_or_resuming() || begins_timeline {
                self.start_takeover(now);
            }
            self.replica.state.set_owed(None);
        }

        self.start_probe_round(now);
        self.advance_takeover(step);
    }

    /// Records the configuration that is now on the disk. A removed replica tells the members at once.
    pub(super) fn record_stored_configuration(&mut self, now: Mono) {
        let own = self.replica.options.node;
        let was_awaited = self.replica.state.removals.awaits(own);
        self.replica.state.update_removals(own, None);
        if was_awaited && !self.replica.state.removals.awaits(own) {
            self.start_probe_round(now);
        }
    }

    /// The replica may lack acknowledged writes. It stops counting until it has taken over the data again.
    pub(super) fn start_takeover(&mut self, now: Mono) {
        self.replica.state.start_takeover();
        self.replica.transfers.forget_waiver();
        self.takeover.restart(now);
        self.cancel_attempts();
    }

    /// Continues without the writes of the lost members, unless the configuration has changed since the check.
    pub(super) fn force_start(&mut self, step: &mut Step<'_>, checked: ConfigVersion) {
        if checked == self.replica.membership().version {
            self.forced_start.force(&self.replica);
            self.advance_takeover(step);
        }
    }

    /// Takes the next step towards being ready, if one is possible.
    pub(super) fn advance_takeover(&mut self, step: &mut Step<'_>) {
        let now = step.now.mono;
        self.return_from_full_disk(now);
        let replica = &mut self.replica;
        // A restarted member waits only briefly for its peers, and then serves with the data that it has.
        if !replica.options.wait_after_restart && now.since(self.started) >= replica.options.silent_after {
            replica.state.stop_resuming();
        }

        let cannot_be_admitted = replica.is_removed() || (replica.is_leaving() && !replica.is_member());
        if replica.state.ready || replica.state.discarding || cannot_be_admitted {
            return;
        }

        // Wait until repair has brought enough data, and no full copy is left unfinished.
        self.takeover.track_admission(replica);
        if !self.takeover.has_enough_data(replica) {
            return;
        }
        if !replica.is_member() && self.forced_start.is_data_incomplete(replica) {
            return;
        }
        let is_settled = self.settle_copies(now);
        if is_settled {
            self.takeover.become_ready_or_ask(&mut self.replica, step);
        }
    }
}
