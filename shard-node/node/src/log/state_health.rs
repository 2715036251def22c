//! What the log does while the state of its replica is damaged.
//!
//! The log of such a replica stays in memory and on disk from the applied index on. The core therefore keeps voting and
//! acknowledging. A snapshot from the primary then replaces the state, and all other tables of the replica.

use super::ReplicatedLog;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Message};
use fulcrum_types::LogPosition;

/// Whether the service can use its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum StateHealth {
    #[default]
    Intact,
    /// A table is unreadable. The service applies entries, and serves the intact keys.
    Damaged,
    /// The service applies nothing, so that the primary's snapshot is not older than the state that it replaces.
    Paused,
    /// The service cannot continue without the unreadable records. It applies and serves nothing. The text is the error.
    Halted(String),
}

impl ReplicatedLog {
    pub(crate) fn state_health(&self) -> &StateHealth {
        &self.state_health
    }

    /// Records a degree of damage. Only the replacement of the state makes it intact again.
    pub(crate) fn set_state_health(&mut self, health: StateHealth) {
        if self.state_health == StateHealth::Intact {
            self.input(Input::StateDamaged);
        }
        self.state_health = health;
    }

    pub(crate) fn is_halted(&self) -> bool {
        matches!(self.state_health, StateHealth::Halted(_))
    }

    /// Whether the service applies nothing until its state is replaced.
    pub(crate) fn awaits_repair(&self) -> bool {
        matches!(self.state_health, StateHealth::Paused | StateHealth::Halted(_))
    }

    /// Turns an append into a heartbeat that every log matches. The log then stops growing, and the primary keeps its
    /// lease.
    ///
    /// Spares the entries of a primary that has committed nothing in its epoch. It accepts no writes yet, and needs its
    /// first commit to catch up with the state that it must replace.
    pub(crate) fn strip_entries(&self, message: &mut Message) {
        let Body::Append { previous, entries, commit, .. } = &mut message.body else { return };
        let is_taking_over = *commit <= self.history.last() && self.history.epoch_of(*commit) < message.header.epoch;
        if !is_taking_over {
            *previous = LogPosition::default();
            entries.clear();
        }
    }
}
