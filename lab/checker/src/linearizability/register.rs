//! The sequential specification for the check: a register whose writes have increasing versions.
//!
//! Each write of a key must have a greater version than the previous one. Most responses contain a version. If a
//! write's response does not, its version stays unknown until another response determines it.
//!
//! A write with a known version is *ranked*: its rank is its position among these writes, by version. For example, the
//! ranked writes have the versions 5 and 9, and a write without a response takes effect between them. A read of its
//! value may then return the version 6, 7 or 8, and all other reads of that value must agree.

use crate::history::{Condition, ObservedValue, ValueId};
use fulcrum_types::Index;

/// The state of the register between two operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct State {
    /// The current value.
    pub(super) value: Option<ValueId>,
    /// The version of the current value, if known.
    pub(super) version: Option<Index>,
    /// The greatest version known so far.
    pub(super) max_version: Index,
    /// Number of ranked writes (writes with a known version) that have taken effect.
    pub(super) rank: u32,
}

/// The effect of an operation on the register, according to its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Action {
    /// Observes the register and changes nothing: a read, or a compare-and-set whose condition did not hold.
    Observe {
        /// The state of the key, if the response contained it.
        seen: Option<ObservedValue>,
        /// The condition that did not hold.
        refused: Option<Condition>,
    },
    /// Changes the register.
    Write {
        condition: Option<Condition>,
        value: Option<ValueId>,
        version: Option<Index>,
        /// Position among the key's writes by version. `None` if the version is unknown.
        rank: Option<u32>,
    },
}

/// The result of applying an action to a state.
pub(super) enum Transition {
    /// The action is impossible in this state.
    Illegal,
    /// The state does not change, so the action can take effect immediately.
    Silent,
    /// The register changes, or its unknown version becomes known.
    Moves(State),
}

impl State {
    /// Applies `action` to this state. `ranked` contains the versions of the ranked writes in increasing order.
    pub(super) fn step(self, action: &Action, ranked: &[Index]) -> Transition {
        match *action {
            Action::Observe { seen, refused } => self.observe(seen, refused, ranked),
            Action::Write { condition, value, version, rank } => {
                // Ranked writes must take effect in the order of their versions.
                if rank.is_some_and(|rank| rank != self.rank) {
                    return Transition::Illegal;
                }
                match self.assume(condition, ranked) {
                    Some(state) => state.write(value, version),
                    None => Transition::Illegal,
                }
            }
        }
    }

    /// Applies an operation that has seen the state `seen`, or whose condition `refused` did not hold.
    fn observe(self, seen: Option<ObservedValue>, refused: Option<Condition>, ranked: &[Index]) -> Transition {
        // The observation must match the register. It can determine an unknown version.
        let known = match seen {
            None => Some(self),
            Some(ObservedValue::Absent) if self.value.is_none() => Some(self),
            Some(ObservedValue::Present { value, version: None }) if self.value == Some(value) => Some(self),
            Some(ObservedValue::Present { value, version: Some(version) }) if self.value == Some(value) => {
                self.with_version(version, ranked)
            }
            Some(_) => None,
        };

        match known {
            None => Transition::Illegal,
            Some(state) if refused.is_some_and(|c| state.certainly_meets(c)) => Transition::Illegal,
            Some(state) if state == self => Transition::Silent,
            Some(state) => Transition::Moves(state),
        }
    }

    /// Applies a write. A delete has no `value`, and leaves no current version.
    fn write(self, value: Option<ValueId>, version: Option<Index>) -> Transition {
        if version.is_some_and(|v| v <= self.max_version) {
            return Transition::Illegal;
        }
        Transition::Moves(State {
            value,
            version: if value.is_some() { version } else { None },
            max_version: version.unwrap_or(self.max_version),
            rank: if version.is_some() { self.rank + 1 } else { self.rank },
        })
    }

    /// Returns this state if `condition` can hold in it, otherwise `None`. If the state's version is unknown and
    /// `condition` requires a version, the returned state has that version.
    fn assume(self, condition: Option<Condition>, ranked: &[Index]) -> Option<State> {
        match condition {
            None => Some(self),
            Some(Condition::Absent) => self.value.is_none().then_some(self),
            Some(Condition::Exists) => self.value.is_some().then_some(self),
            Some(Condition::ValueIs(value)) => (self.value == Some(value)).then_some(self),
            Some(Condition::VersionIs(_)) if self.value.is_none() => None,
            Some(Condition::VersionIs(version)) => self.with_version(version, ranked),
        }
    }

    /// Whether `condition` certainly holds, even if the register's version is unknown.
    fn certainly_meets(self, condition: Condition) -> bool {
        match condition {
            Condition::VersionIs(version) => self.value.is_some() && self.version == Some(version),
            other => self.assume(Some(other), &[]).is_some(),
        }
    }

    /// Returns the state with its version set to `version`. Returns `None` if this version is impossible.
    fn with_version(self, version: Index, ranked: &[Index]) -> Option<State> {
        if let Some(known) = self.version {
            return (known == version).then_some(self);
        }

        // The version must lie between the known versions before and after it.
        let in_order = version > self.max_version && ranked.get(self.rank as usize).is_none_or(|next| version < *next);
        in_order.then_some(State { version: Some(version), max_version: version, ..self })
    }
}
