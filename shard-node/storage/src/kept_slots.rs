//! The slots that a state keeps after a split, and how reads hide the keys of the other slots.
//!
//! [`KeptSlots`] is one record of the state, so it travels with checkpoints, snapshots, pins and forks. A record whose
//! [user key](StateKind::user_key) lies in another slot is *orphaned*. It counts as deleted, even if a table has it.

use super::batch::Batch;
use super::cursor::Hiding;
use super::keys::{GENERATION_END, STATE_PREFIX, StateKind, TreeId};
use super::reader::RecordIter;
use super::space::Space;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{GroupId, KeyRange, Slot, SlotSet, Version, codec};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;

/// The slots whose keys a state keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptSlots {
    /// How the keyspace maps keys to slots.
    pub partitioning: Partitioning,
    /// The slots.
    pub slots: SlotSet,
}

impl KeptSlots {
    /// Decodes a record of the state, if it has the kind [`StateKind::KeptSlots`].
    pub(super) fn from_record(key: &[u8], value: &[u8]) -> Option<Self> {
        if key.len() != STATE_PREFIX || key[GENERATION_END] != StateKind::KeptSlots as u8 {
            return None;
        }
        codec::decode(&bytes::Bytes::copy_from_slice(value)).ok()
    }

    /// Returns the slot of a state record, if it belongs to one.
    pub(super) fn slot_of(&self, key: &[u8]) -> Option<Slot> {
        StateKind::user_key(key).map(|user_key| slot_of(user_key, self.partitioning))
    }

    pub(super) fn is_orphaned(&self, key: &[u8]) -> bool {
        self.slot_of(key).is_some_and(|slot| !self.slots.contains(slot))
    }
}

impl Serialize for KeptSlots {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let delimiter = match self.partitioning {
            Partitioning::HashTag => None,
            Partitioning::Delimiter(delimiter) => Some(delimiter),
        };
        (delimiter, self.slots).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for KeptSlots {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (delimiter, slots) = <(Option<u8>, SlotSet)>::deserialize(deserializer)?;
        Ok(Self { partitioning: delimiter.map_or(Partitioning::HashTag, Partitioning::Delimiter), slots })
    }
}

/// A copy in memory of the [`KeptSlots`] of several states. Hiding a key therefore needs no further read.
#[derive(Clone, Debug, Default)]
pub struct SlotFilters {
    by_state: BTreeMap<TreeId, KeptSlots>,
}

impl SlotFilters {
    pub(super) fn get(&self, state: TreeId) -> Option<KeptSlots> {
        self.by_state.get(&state).copied()
    }

    pub(super) fn insert(&mut self, state: TreeId, kept: KeptSlots) {
        self.by_state.insert(state, kept);
    }

    /// Returns the filters of all generations of a group.
    pub(super) fn of_group(&self, group: GroupId) -> impl Iterator<Item = (TreeId, KeptSlots)> {
        self.by_state.range(TreeId::of_state(group)).map(|(state, kept)| (*state, *kept))
    }

    pub(super) fn copy_of_group(&self, group: GroupId) -> Self {
        Self { by_state: self.of_group(group).collect() }
    }

    /// Follows a put into the state.
    pub(super) fn note_put(&mut self, key: &[u8], value: &[u8]) {
        if let Some(kept) = KeptSlots::from_record(key, value) {
            self.insert(TreeId::of(Space::State, key), kept);
        }
    }

    /// Follows a clear of the state.
    pub(super) fn note_clear(&mut self, range: &KeyRange) {
        let states = TreeId::within(Space::State, &range.start, &range.end);
        self.by_state.extract_if(states, |state, _| range.contains(&state.kept_slots_key())).for_each(drop);
    }

    /// Follows all changes of a batch.
    pub(super) fn note_batch(&mut self, batch: &Batch) {
        for range in batch.clears_within(Space::State, &[], &[]) {
            self.note_clear(range);
        }
        for (space, key, value) in batch.changes() {
            if let (Space::State, Some(value)) = (space, value) {
                self.note_put(&key, value);
            }
        }
    }

    pub(super) fn hides(&self, space: Space, key: &[u8]) -> bool {
        !self.by_state.is_empty()
            && self.by_state.get(&TreeId::of(space, key)).is_some_and(|kept| kept.is_orphaned(key))
    }

    /// Turns the orphaned records of a walk from `start` to `end` into deleted ones.
    pub(super) fn hide<'a>(
        &'a self,
        records: RecordIter<'a>,
        space: Space,
        start: &[u8],
        end: &[u8],
    ) -> RecordIter<'a> {
        if self.by_state.is_empty() || self.by_state.range(TreeId::within(space, start, end)).next().is_none() {
            return records;
        }

        Box::new(Hiding::new(records, move |record| self.hides(space, record.key).then_some(Version(0))))
    }
}
