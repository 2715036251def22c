//! What the store must contain: ordered maps, and the changes that a crash may undo.
//!
//! The driver writes in numbered *steps*. After a crash, the store must hold the journaled changes up to some step, and
//! the deferred changes up to the same or an earlier step. It must hold each fork wholly or not at all.

use crate::keys::group_of;
use crate::{Generation, KeptSlots, STATE_PREFIX, Space, StateKind, group_range, state_key};
use bytes::Bytes;
use fulcrum_types::{GroupId, KeyRange, codec};
use std::collections::BTreeMap;

pub(super) type Records = BTreeMap<Bytes, Bytes>;
type Spaces = [Records; Space::ALL.len()];

#[derive(Clone)]
pub(super) enum Change {
    Put(Bytes, Bytes),
    Delete(Bytes),
    Clear(KeyRange),
    /// Deletes the keys of all other slots.
    Retain(GroupId, Box<KeptSlots>),
    /// Removes a whole group. It is never deferred.
    Remove(GroupId),
}

impl Change {
    /// Even groups defer their state, like ordered groups. Odd groups journal it, like leaderless groups.
    pub(super) fn is_deferred(&self, space: Space) -> bool {
        let group = match self {
            Self::Put(key, _) | Self::Delete(key) | Self::Clear(KeyRange { start: key, .. }) => group_of(key),
            Self::Retain(group, _) => group.0,
            Self::Remove(_) => return false,
        };
        space == Space::State && group.is_multiple_of(2)
    }

    fn apply(self, records: &mut Records) {
        match self {
            Self::Put(key, _) if kept_slots(records, group_of(&key)).is_some_and(|kept| is_orphaned(&key, &kept)) => {}
            Self::Put(key, value) => drop(records.insert(key, value)),
            Self::Delete(key) => drop(records.remove(&key)),
            Self::Clear(range) => records.retain(|key, _| !range.contains(key)),
            Self::Retain(group, kept) => {
                records.retain(|key, _| group_of(key) != group.0 || !is_orphaned(key, &kept));
                records.insert(kept_slots_key(group), codec::encode(&*kept));
            }
            Self::Remove(group) => Self::Clear(group_range(group)).apply(records),
        }
    }
}

fn kept_slots_key(group: GroupId) -> Bytes {
    state_key(group, Generation(0), StateKind::KeptSlots, &[])
}

pub(super) fn kept_slots(state: &Records, group: u64) -> Option<KeptSlots> {
    state.get(&kept_slots_key(GroupId(group))).map(|value| codec::decode(value).unwrap())
}

fn is_orphaned(key: &[u8], kept: &KeptSlots) -> bool {
    let slot = fulcrum_cluster::slot_of(&key[STATE_PREFIX..], kept.partitioning);
    key[STATE_PREFIX - 1] == StateKind::Value as u8 && !kept.slots.contains(slot)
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
    /// The durable forks, each after this many of the changes in `since_start`.
    forks: BTreeMap<usize, Records>,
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

    /// Returns the state that a fork would give to `child` now.
    pub(super) fn forked_state(&self, parent: u64, child: u64) -> Records {
        let records = self.records(Space::State).iter().filter(|(key, _)| group_of(key) == parent);
        records.map(|(key, value)| ([&child.to_be_bytes(), &key[8..]].concat().into(), value.clone())).collect()
    }

    /// Adds a fork that no crash may undo.
    pub(super) fn add_fork(&mut self, state: Records) {
        self.current[Space::State as usize].extend(state.clone());
        self.forks.entry(self.since_start.len()).or_default().extend(state);
    }

    /// Undoes the changes after `recovered`.
    pub(super) fn restart(&mut self, recovered: Progress) {
        for (position, StagedChange { step, space, change }) in self.since_start.drain(..).enumerate() {
            self.at_start[Space::State as usize].extend(self.forks.remove(&position).unwrap_or_default());
            let last_step = if change.is_deferred(space) { recovered.deferred } else { recovered.journaled };
            if step <= last_step {
                change.apply(&mut self.at_start[space as usize]);
            }
        }
        self.at_start[Space::State as usize].extend(std::mem::take(&mut self.forks).into_values().flatten());
        self.current.clone_from(&self.at_start);
    }
}
