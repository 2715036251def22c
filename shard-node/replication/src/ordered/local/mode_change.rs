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
//! | between `raft` and `paxos` | like a change of the voters (`primary::voters`) |
//! | `raft` or `paxos` to `sync` | all voters stop voting, then a compare-and-swap (`primary::to_sync`) |
//!
//! `internals/mode-changes.md` states the rules of mode changes.

use super::LocalState;
use fulcrum_types::{Epoch, GroupConfiguration, Mode, ModeChange};

impl LocalState {
    pub(crate) fn mode(&self) -> Mode {
        self.mode_of(&self.hard.configuration)
    }

    pub(crate) fn mode_of(&self, configuration: &GroupConfiguration) -> Mode {
        configuration.mode(self.options.mode)
    }

    /// Whether the group elects its primary and changes its members by votes.
    pub(crate) fn is_voting(&self) -> bool {
        self.mode().is_voting()
    }

    pub(crate) fn is_async(&self) -> bool {
        self.mode() == Mode::Async
    }

    /// Whether the group is in `async`, or was in `async` at any time since the end of `epoch`.
    pub(crate) fn may_have_lost(&self, epoch: Epoch) -> bool {
        self.hard.configuration.may_have_lost(epoch, self.options.mode)
    }

    pub(crate) fn mode_change_number(&self) -> u64 {
        ModeChange::number_of(self.hard.configuration.mode_change)
    }

    /// Takes the options that an operator has changed. See [`crate::Input::Alter`].
    pub(crate) fn alter(&mut self, min_in_sync: usize, mode_change: Option<ModeChange>, wait_after_restart: bool) {
        self.options.min_in_sync = min_in_sync;
        self.options.mode_change = mode_change;
        self.options.wait_after_restart = wait_after_restart;
    }

    /// The requested mode change. None if the group has already carried it out or cannot carry it out (rule
    /// "change number").
    pub(crate) fn pending_mode_change(&self) -> Option<ModeChange> {
        let mut change = self.options.mode_change?;
        if self.is_voting() && change.to == Mode::Async {
            // A request for `async` always follows one for `sync`, which this group has missed.
            change = ModeChange { number: change.number.saturating_sub(1), to: Mode::Sync };
        }

        let is_new = change.number > self.mode_change_number();
        if is_new && self.mode().can_change_to(change.to) { Some(change) } else { None }
    }
}
