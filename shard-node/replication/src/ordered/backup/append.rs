//! The normal work of a backup: it appends the primary's entries, follows its commit index, and acknowledges both.
//!
//! An append names the `previous` entry. If the log has that entry, it matches the primary's log up to there, and the
//! backup appends the rest. Otherwise the backup answers with a mismatch, and the primary tries an earlier entry.
//!
//! Every append is also a heartbeat. It renews the backup's promise not to take over ([`super::promises`]), and can
//! prove how fresh its state is ([`super::staleness`]). After a restart, it also shows whether the disk still has
//! everything that the backup has acknowledged ([`super::reverted`]).

use super::Backup;
use super::reverted::lacks_acknowledged;
use crate::contract::body::{Body, HeartbeatClocks};
use crate::contract::{Effect, Header, Message};
use crate::ordered::local::LocalState;
use fulcrum_types::{Entry, Epoch, Index, LogPosition, Mono, NodeId, Now};

/// Checks that the entries follow `previous` without a gap, and that their epochs neither decrease nor exceed the
/// sender's.
pub(super) fn is_well_formed(header: Header, previous: LogPosition, entries: &[Entry]) -> bool {
    if previous.index == Index::ZERO && previous.epoch != Epoch::ZERO {
        return false;
    }

    let mut last = previous;
    for entry in entries {
        let is_next = last.index.0.checked_add(1) == Some(entry.position.index.0);
        if !is_next || entry.position.epoch < last.epoch {
            return false;
        }
        last = entry.position;
    }
    last.epoch <= header.epoch
}

impl Backup {
    /// Handles a [`Body::Append`].
    pub(crate) fn on_append(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        message: &Message,
        effects: &mut Vec<Effect>,
    ) {
        debug_assert!(matches!(message.body, Body::Append { .. }), "the message must be an append");
        let Body::Append { previous, ref entries, commit, held, needed_after, heartbeat } = message.body else {
            return;
        };
        if !is_well_formed(message.header, previous, entries) {
            return;
        }
        let is_from_leader = self.accept_leader(local, from);
        if !is_from_leader {
            return;
        }

        // Record the primary's commit index even if the entries are rejected. If this replica becomes primary later,
        // that index tells it how many committed entries it lacks.
        self.leader_commit = self.leader_commit.max(commit);
        self.on_heartbeat(local, now.mono, heartbeat, effects);
        if lacks_acknowledged(local, message.header, previous, commit, heartbeat) {
            local.give_up_data_id(effects);
        }

        let is_accepted = self.accept_entries(local, now, from, previous, entries, effects);
        if !is_accepted {
            return;
        }

        // The log now matches the primary's log up to the last of these entries.
        let through = Index(previous.index.0 + entries.len() as u64);
        debug_assert!(through <= local.log().last().index, "matched entries must be in the log");
        self.matched = self.matched.max(through);

        // `held` and `needed_after` tell this replica which entries its peers still need.
        self.held = self.held.max(held);
        self.needed_after = needed_after;

        if proves_log_complete(local, through, commit, heartbeat) {
            local.confirm_log(effects);
            self.read_lease.accept(local, now.mono, heartbeat);
        }
        self.close_certificate(local, effects);

        self.follow_commit(local, now, effects);
        self.note_staleness_proof(local, now.mono, commit, heartbeat);
        self.acknowledge(local, now, effects);
    }

    /// Handles a [`Body::Commit`]. It counts only after an append of this epoch has checked the log.
    pub(crate) fn on_commit_notice(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        through: Index,
        effects: &mut Vec<Effect>,
    ) {
        if self.leader == Some(from) && self.matched > Index::ZERO {
            self.leader_commit = self.leader_commit.max(through);
            self.follow_commit(local, now, effects);
        }
    }

    /// Processes the heartbeat data that every [`Body::Append`] carries.
    fn on_heartbeat(
        &mut self,
        local: &mut LocalState,
        now: Mono,
        heartbeat: HeartbeatClocks,
        effects: &mut Vec<Effect>,
    ) {
        // A delayed heartbeat would move replicated time backwards.
        let is_newest = self.promises.heartbeat_ack().is_none_or(|newest| newest <= heartbeat.primary_clock);
        if is_newest && let Some(time) = heartbeat.time {
            local.time.set(time, now);
        }

        let has_promised = self.promises.on_heartbeat(local, now, heartbeat);
        if has_promised {
            self.end_campaign(local);
        }

        self.unverified = self.unverified.max(heartbeat.unverified);
        local.note_forced_epoch(heartbeat.forced, effects);
    }

    /// Appends the entries that the log lacks, in place of any conflicting ones. Returns whether it now has all of
    /// them.
    fn accept_entries(
        &mut self,
        local: &mut LocalState,
        now: Now,
        from: NodeId,
        previous: LogPosition,
        entries: &[Entry],
        effects: &mut Vec<Effect>,
    ) -> bool {
        if !local.log().holds(previous) {
            self.send_mismatch(local, now, from, previous, effects);
            return false;
        }
        let missing = local.log().missing_of(entries);
        let Some(first) = missing.first().map(|entry| entry.position) else { return true };

        // The first missing entry either extends the log, or takes the place of an entry of another epoch.
        let has_conflict = first.index <= local.log().last().index;
        if has_conflict {
            if self.must_keep(local, first.index) {
                // Only a member of the in-sync set must keep the conflicting entries. Reread the configuration, because
                // this replica may have been removed from the set without knowing it.
                local.metadata.read_configuration(now, effects);
                return false;
            }
            let is_log_usable = self.remove_conflicting(local, first, effects);
            if !is_log_usable {
                self.send_mismatch(local, now, from, previous, effects);
                return false;
            }
        }

        local.append(missing.to_vec(), effects);
        self.pace.start_sample(local.log().last().index, now.mono);
        true
    }

    /// Tells the primary that this log does not contain the position `refused`. The reply suggests the next position to
    /// try in the search for the last common entry.
    fn send_mismatch(
        &mut self,
        local: &LocalState,
        now: Now,
        to: NodeId,
        refused: LogPosition,
        effects: &mut Vec<Effect>,
    ) {
        // Suggest an entry before the refused one, and skip all entries of later epochs, which cannot match either.
        let highest = if refused.index <= local.log().last().index { refused.index.prev() } else { refused.index };
        let body = Body::Mismatch {
            refused,
            try_next: local.log().last_within(highest, refused.epoch),
            heartbeat_ack: self.promises.heartbeat_ack().unwrap_or_default(),
            awaited_snapshot: self.await_former_snapshot(local, now.mono),
        };
        local.envelope(now).send(to, body, effects);
    }

    /// Takes a staleness proof from a heartbeat that returns a clock reading of this incarnation.
    fn note_staleness_proof(&mut self, local: &LocalState, now: Mono, commit: Index, heartbeat: HeartbeatClocks) {
        let Some(fresh_as_of) = heartbeat.returned_backup_clock else { return };
        let is_own_reading = heartbeat.returned_boot == local.boot() && fresh_as_of <= now;
        let is_state_matched = local.applied() <= self.matched;
        if is_own_reading && is_state_matched {
            self.staleness.prove(fresh_as_of, commit, local.applied());
        }
    }

    pub(crate) fn on_persisted(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.pace.finish_sample(local.disk().persisted(), now.mono, None);
        self.follow_commit(local, now, effects);
    }

    /// Raises the commit index to that of the primary, but not beyond the entries that are durable here and match the
    /// primary's log.
    pub(super) fn follow_commit(&self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        let commit = self.matched_commit().min(local.disk().persisted());
        local.raise_commit(now, commit, effects);
    }

    /// Acknowledges the matched entries and the newest heartbeat. The acknowledgement carries the promise not to take
    /// over. Sends nothing while the disk or the state machine is stuck.
    pub(crate) fn acknowledge(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let Some(leader) = self.leader else { return };
        let Some(heartbeat_ack) = self.promises.heartbeat_ack() else { return };
        if !local.is_healthy(now.mono) {
            return;
        }

        // The message leaves only once the matched entries are durable, so it may call them persisted.
        let matched = self.matched;
        let body = Body::Acknowledge {
            persisted: matched,
            matched,
            applied: local.applied(),
            heartbeat_ack,
            promise: self.promises.stated_length(),
            disk_time: self.pace.last_average(),
            round: self.promises.round(),
            own_clock: now.mono,
            wants_read_lease: self.read_lease.is_wanted(local, now.mono),
            leaving: local.health.is_leaving,
            is_log_confirmed: local.restart.is_log_confirmed(),
            awaited_snapshot: self.await_former_snapshot(local, now.mono),
        };
        local.envelope_after_appends(now).send(leader, body, effects);
    }
}

/// Whether an accepted message proves that the log holds every entry that this replica has ever acknowledged.
fn proves_log_complete(local: &LocalState, through: Index, commit: Index, heartbeat: HeartbeatClocks) -> bool {
    // Without an entry of this epoch, the commit index can be lower than what the previous primary acknowledged.
    let has_all_committed = through >= commit && local.log().epoch_at(through) == Some(local.epoch());

    // An earlier incarnation may have acknowledged more entries after a message to it was sent.
    let is_for_this_incarnation = heartbeat.returned_boot == local.boot();
    has_all_committed && is_for_this_incarnation && through >= heartbeat.acknowledged
}
