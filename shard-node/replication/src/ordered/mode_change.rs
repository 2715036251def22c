//! Changes the replication mode of a group while it serves.
//!
//! The cluster map requests a change ([`crate::Options::mode_change`]). The primary carries it out with one new
//! configuration. The mode of a replica is always that of the newest configuration that it knows.
//!
//! | from, to | how |
//! | --- | --- |
//! | `async` to `sync` | commits wait for all members; once they hold all committed entries, a compare-and-swap |
//! | `sync` to `async` | a compare-and-swap |
//! | `sync` to `raft` or `paxos` | a compare-and-swap; all members hold all committed entries, so each majority does |
//! | between `raft` and `paxos` | like a change of the voters (`voting::voters`) |
//! | `raft` or `paxos` to `sync` | all voters stop voting, then a compare-and-swap (`voting::to_sync`) |
//!
//! `docs/design/mode-changes.md` states the rules of mode changes.

use super::body::Body;
use super::core::OrderedReplica;
use crate::contract::{Effect, Message};
use fulcrum_types::{ConfigVersion, GroupConfiguration, Index, Mode, ModeChange, Mono, NodeId, Now};

impl OrderedReplica {
    pub(super) fn mode(&self) -> Mode {
        self.mode_of(&self.hard.configuration)
    }

    pub(super) fn mode_of(&self, configuration: &GroupConfiguration) -> Mode {
        configuration.mode(self.options.mode)
    }

    pub(super) fn mode_change_number(&self) -> u64 {
        ModeChange::number_of(self.hard.configuration.mode_change)
    }

    /// The requested mode change. None if the group has already carried it out or cannot carry it out (rule
    /// "change number").
    pub(super) fn pending_mode_change(&self) -> Option<ModeChange> {
        let mut change = self.options.mode_change?;
        if self.is_voting() && change.to == Mode::Async {
            // A request for `async` always follows one for `sync`, which this group has missed.
            change = ModeChange { number: change.number.saturating_sub(1), to: Mode::Sync };
        }
        (change.number > self.mode_change_number() && self.mode().can_change_to(change.to)).then_some(change)
    }

    /// Proposes the requested change of a group in `sync` or `async`, if that is safe now (rule "caught-up members").
    /// No other change of the configuration may be unsettled.
    pub(super) fn propose_mode_change(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let Some(change) = self.pending_mode_change() else {
            return;
        };
        let held = self.reached(self.disk.persisted(), Index::ZERO, |peer| peer.persisted);
        // A request for the mode that the group already has cancels an earlier request. Such a cancellation must
        // succeed even while replicas are missing.
        let cancels = change.to == self.mode();
        if !cancels && (!self.are_all_replicas_close(now.mono) || held < self.commit) {
            return;
        }
        let mut next = self.hard.configuration.clone();
        next.mode_change = Some(change);
        if change.to.is_voting() {
            // The group may have been in `raft` or `paxos` earlier in this epoch.
            next.version = ConfigVersion::first_of(next.epoch).max(next.version.next());
        }
        if self.is_async() && !cancels {
            next.left_async_in = next.epoch;
        }
        self.compare_and_swap(now, next, effects);
    }

    /// Whether all replicas are in the in-sync set, are responsive, and lack at most a few entries.
    pub(super) fn are_all_replicas_close(&self, now: Mono) -> bool {
        let Some(primary) = self.primary.as_ref().filter(|p| p.ready) else {
            return false;
        };
        let (c, last) = (&self.hard.configuration, self.log.last().index);
        primary.peers.values().all(|peer| {
            c.in_sync.iter().any(|member| peer.is(*member)) && peer.is_near(now, last, c.version, &self.options)
        })
    }

    /// Whether a primary in `async` must commit as in `sync` for now (rules "caught-up members", "unsettled change" and
    /// "protected entries").
    pub(super) fn must_wait_for_members(&self, now: Mono) -> bool {
        let is_requested = self.pending_mode_change().is_some_and(|change| change.to == Mode::Sync);
        let is_proposed = self.changes.proposals().any(|c| self.mode_of(c) == Mode::Sync);
        let barrier = self.primary.as_ref().map_or(Index::ZERO, |p| p.barrier);
        let has_protected = self.primary.as_ref().is_some_and(|p| p.has_protected);
        let protects = (has_protected || self.hard.configuration.mode_change.is_some())
            && self.commit < barrier
            && !self.reached(true, false, |peer| peer.persisted >= barrier);
        (is_requested && self.are_all_replicas_close(now)) || is_proposed || protects
    }

    /// Applies rule "protected entries" if `next` changes the group from `sync` to `async`.
    pub(super) fn protect_entries_of_old_mode(&mut self, next: &GroupConfiguration) {
        if !self.is_async() && self.mode_of(next) == Mode::Async {
            self.protect_log();
        }
    }

    /// Sets `barrier` to the last log index. Commits in `async` then wait until all members of the in-sync set hold the
    /// log up to that index (rule "protected entries").
    pub(super) fn protect_log(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.barrier = self.log.last().index;
            primary.has_protected = true;
        }
    }

    /// Exchanges configurations if the sender or this replica has missed a mode change (rule "missed change"). Returns
    /// whether this replica may process the message.
    ///
    /// A replica that is still in the old mode would misread the message. For example, a `sync` backup that lacks a
    /// committed entry concludes that its disk has reverted. In the other modes, it is normal for a backup to lack
    /// committed entries.
    pub(super) fn agree_on_mode(&self, now: Now, from: NodeId, message: &Message, effects: &mut Vec<Effect>) -> bool {
        if message.header.mode_change == self.mode_change_number() {
            return true;
        }
        let is_behind = message.header.version > self.hard.configuration.version;
        if !is_behind && self.hard.configuration.has_left_votes() && message.header.epoch > self.hard.epoch {
            // The sender's epoch comes from a failed election (rule "failed epochs").
            self.send_configuration(now, from, effects);
            return false;
        }
        match (is_behind, &message.body) {
            (true, Body::Stale { .. }) => true,
            // The replica that is behind sends its old configuration, and the other one answers with the new one.
            (true, _) | (false, Body::Stale { .. }) => {
                self.send_configuration(now, from, effects);
                !is_behind
            }
            (false, _) => true,
        }
    }
}
