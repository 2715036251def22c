//! Which parts of an object are garbage, and from when on. The module `collect` removes them.
//!
//! A *dot* is the id of one write. The *floor* is the set of writes that every replica is known to have. A tombstone
//! must reach every replica, so it becomes garbage only when the floor covers its dot. Data that a later write *hides*
//! from reads waits for the dot of that write. Expired values wait for a time instead, in the [`Schedule`].

use super::actor::{last_dot_below, last_dot_in_era_of};
use super::contract::{Fault, Table};
use super::object::counter;
use super::object::{Content, Object, Version};
use super::records::{UNLISTED, split_timed, timed_key};
use super::state::DurableState;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot, VersionVector};

/// When an object has something to remove, apart from expired values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Garbage {
    None,
    Now,
    /// When the floor covers this dot.
    After(Dot),
}

impl Garbage {
    /// Decides when garbage collection should next examine the object.
    pub fn of(object: &Object, conflicts: Conflicts, floor: &VersionVector) -> Self {
        // The earliest dot that releases any garbage decides.
        let removable = object.versions.iter().filter_map(|version| removable_after(object, version, conflicts));
        let mut lowest = None;
        for dot in removable.chain(hiding_dot(object, conflicts)) {
            if floor.covers(dot) {
                return Self::Now;
            }
            if lowest.is_none_or(|lowest| dot < lowest) {
                lowest = Some(dot);
            }
        }
        if let Some(dot) = lowest {
            return Self::After(dot);
        }

        // A record without versions stays until the floor has absorbed its context.
        if !object.versions.is_empty() || object.context.is_empty() {
            return Self::None;
        }
        match object.context.actors().next() {
            Some(dot) => Self::After(dot),
            None => Self::After(last_dot_below(object.context.retired_below())),
        }
    }
}

/// The version is garbage once the floor covers this dot.
pub(super) fn removable_after(object: &Object, version: &Version, conflicts: Conflicts) -> Option<Dot> {
    match &version.content {
        Content::Deleted(tombstone) if counter::needs_tombstone(object, tombstone) => None,
        // A crashed or removed replica can have a later total, which includes the deleted one. The tombstone must
        // stay until that total can no longer arrive.
        Content::Deleted(_) if conflicts == Conflicts::Counter => Some(last_dot_in_era_of(version.dot.actor)),
        Content::Unseen | Content::Deleted(_) => Some(version.dot),
        _ => None,
    }
}

/// The write that hides stored data from all reads, if there is one.
pub(super) fn hiding_dot(object: &Object, conflicts: Conflicts) -> Option<Dot> {
    let has_hidden_data = match conflicts {
        Conflicts::Siblings => false,
        Conflicts::LastWriterWins => object.loser_count() > 0,
        Conflicts::Counter => !counter::exists(object) && object.dots().next().is_some(),
    };
    if has_hidden_data { Some(object.winner()?.dot) } else { None }
}

/// The timed tasks in [`Table::Tasks`]. It remembers when the first one is due, so that most ticks read nothing.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    first_due_ms: u64,
}

impl Schedule {
    /// Records that `key` has garbage at a time.
    pub fn add(&mut self, state: &mut DurableState, step: &mut Step<'_>, at_ms: u64, key: &[u8]) {
        state.stage(step, Table::Tasks, &timed_key(at_ms, key), Some(Bytes::new()));
        self.first_due_ms = self.first_due_ms.min(at_ms);
    }

    /// No task is due before this wall clock reading.
    pub fn first_due_ms(&self) -> u64 {
        self.first_due_ms
    }

    /// Removes the records of some tasks, and looks up the first remaining one.
    pub fn remove(
        &mut self,
        state: &mut DurableState,
        step: &mut Step<'_>,
        tasks: &[(Bytes, Bytes)],
    ) -> Result<(), Fault> {
        for (task, _) in tasks {
            state.stage(step, Table::Tasks, task, None);
        }

        // Timed tasks sort before the `UNLISTED` ones. Without a timed task, none is ever due.
        let start = timed_key(self.first_due_ms, &[]);
        let remaining = step.read_forward(Table::Tasks, (&start, &[UNLISTED]), 1, usize::MAX)?;
        self.first_due_ms = match remaining.records.first() {
            Some((task, _)) => split_timed(task)?.0,
            None => u64::MAX,
        };
        Ok(())
    }
}
