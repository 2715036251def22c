//! What the store must contain: ordered maps, and the changes that a crash may undo.
//!
//! The driver writes in numbered *steps*. After a crash, the store must hold the journaled changes up to some step, and
//! the deferred changes up to the same or an earlier step.

use crate::Space;
use crate::changes::group_of;
use bytes::Bytes;
use fulcrum_types::KeyRange;
use std::collections::BTreeMap;

pub(super) type Records = BTreeMap<Bytes, Bytes>;
type Spaces = [Records; Space::ALL.len()];

#[derive(Clone)]
pub(super) enum Change {
    Put(Bytes, Bytes),
    Delete(Bytes),
    Clear(KeyRange),
}

impl Change {
    /// Even groups defer their state, like ordered groups. Odd groups journal it, like leaderless groups.
    pub(super) fn is_deferred(&self, space: Space) -> bool {
        let (Self::Put(key, _) | Self::Delete(key) | Self::Clear(KeyRange { start: key, .. })) = self;
        space == Space::State && group_of(key).is_multiple_of(2)
    }

    fn apply(self, records: &mut Records) {
        match self {
            Self::Put(key, value) => drop(records.insert(key, value)),
            Self::Delete(key) => drop(records.remove(&key)),
            Self::Clear(range) => records.retain(|key, _| !range.contains(key)),
        }
    }
}

/// The last step of each kind of change that a store holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub(super) journaled: u64,
    pub(super) deferred: u64,
}

struct StagedChange {
    step: u64,
    space: Space,
    change: Change,
}

#[derive(Default)]
pub(super) struct Model {
    current: Spaces,
    at_start: Spaces,
    since_start: Vec<StagedChange>,
}

impl Model {
    pub(super) fn records(&self, space: Space) -> &Records {
        &self.current[space as usize]
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.current.iter().flatten().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    pub(super) fn stage(&mut self, step: u64, space: Space, change: Change) {
        change.clone().apply(&mut self.current[space as usize]);
        self.since_start.push(StagedChange { step, space, change });
    }

    /// Undoes the changes after `recovered`.
    pub(super) fn restart(&mut self, recovered: Progress) {
        for StagedChange { step, space, change } in self.since_start.drain(..) {
            let last_step = if change.is_deferred(space) { recovered.deferred } else { recovered.journaled };
            if step <= last_step {
                change.apply(&mut self.at_start[space as usize]);
            }
        }
        self.current.clone_from(&self.at_start);
    }
}
