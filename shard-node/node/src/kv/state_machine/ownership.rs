//! The slots that a group owns, and the seal of a split, as replicated state.
//!
//! **Guarantees.** A group changes no key of a slot that it does not serve. It serves the slots that it owns and has
//! not sealed. It never gains slots.
//!
//! A group that has never applied a step of a split stores no slots, and the map alone determines what it serves.

use super::limits::Limits;
use super::moment::Moment;
use super::place::Place;
use super::{VersionBases, read_decoded};
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{GroupId, MapVersion, ReplicatedTime, Slot, SlotSet, Split, SplitStep, Version, codec};
use serde::{Deserialize, Serialize};

/// The stored form of [`Ownership`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct OwnershipRecord {
    pub(super) owned: Option<SlotSet>,
    /// The newest cluster map of any step.
    pub(super) map_version: MapVersion,
    pub(super) seal: Option<Split>,
    /// Slots that get no new locks until this time, because a seal waits for them.
    pub(super) draining: Option<(SlotSet, ReplicatedTime)>,
    bases: VersionBases,
}

/// The slots of a group.
pub(crate) struct Ownership {
    place: Place,
    partitioning: Partitioning,
    ancestors: Vec<GroupId>,
    pub(super) record: OwnershipRecord,
}

pub(super) fn is_planned(seal: &Split, step: &SplitStep) -> bool {
    step.plan.is_some_and(|plan| plan.child == seal.child)
}

impl Ownership {
    /// Reads the record from the current state or from a pinned snapshot.
    pub(super) fn load(reader: &impl Reader, place: Place, limits: &Limits) -> Result<Self, StorageError> {
        let stored = read_decoded(reader, &place.key(StateKind::Slots, &[]), "slots")?;
        let mut record: OwnershipRecord = stored.unwrap_or_default();
        record.bases.start_at(limits.version_base);
        Ok(Self { place, partitioning: limits.partitioning, ancestors: limits.ancestors.clone(), record })
    }

    pub(super) fn stage(&self, store: &mut Store) {
        store.put(Space::State, self.place.key(StateKind::Slots, &[]), codec::encode(&self.record));
    }

    pub(super) fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// The slot of a key.
    pub(crate) fn slot_of(&self, key: &[u8]) -> Slot {
        slot_of(key, self.partitioning)
    }

    /// The slots that the group owns, including sealed ones. `None` before the first step of a split.
    pub(crate) fn owned_slots(&self) -> Option<SlotSet> {
        self.record.owned
    }

    /// The slots that the group owns and has not sealed. `None` before the first step of a split.
    pub(crate) fn served_slots(&self) -> Option<SlotSet> {
        let sealed = self.seal().map(|seal| seal.slots).unwrap_or_default();
        self.record.owned.map(|owned| owned - sealed)
    }

    pub(crate) fn seal(&self) -> Option<&Split> {
        self.record.seal.as_ref()
    }

    /// Whether the state has applied any step of a split.
    pub(crate) fn has_split(&self) -> bool {
        self.record.owned.is_some()
    }

    /// Whether this is the state of a child before its first entry. A late fork can have the seal for an ancestor.
    pub(crate) fn is_fork(&self) -> bool {
        self.seal().is_some_and(|seal| seal.child == self.place.group || self.ancestors.contains(&seal.child))
    }

    /// Whether the map of a step is new enough to count, and has ended the split of the seal, if there is one.
    pub(crate) fn is_behind(&self, step: &SplitStep) -> bool {
        step.map_version >= self.record.map_version && self.seal().is_none_or(|seal| !is_planned(seal, step))
    }

    /// Whether the state allows the group to serve `slot`. The caller must also check the cluster map.
    pub(crate) fn serves(&self, slot: Slot) -> bool {
        let is_sealed = self.seal().is_some_and(|seal| seal.slots.contains(slot));
        self.record.owned.as_ref().is_none_or(|owned| owned.contains(slot)) && !is_sealed
    }

    /// Like [`Ownership::serves`], for the slots of these keys.
    pub(crate) fn serves_keys<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes>) -> bool {
        !self.has_split() || keys.all(|key| self.serves(self.slot_of(key)))
    }

    /// Like [`Ownership::serves`], for all these slots.
    pub(crate) fn serves_slots(&self, slots: &SlotSet) -> bool {
        self.served_slots().is_none_or(|served| slots.is_subset(&served))
    }

    /// The slots for whose locks a seal waits. New locks would postpone it forever.
    pub(super) fn draining_slots(&self, now: ReplicatedTime) -> Option<&SlotSet> {
        let (slots, until) = self.record.draining.as_ref()?;
        (now <= *until).then_some(slots)
    }

    /// The version bases, which turn the index of an applied entry into its version.
    pub(crate) fn version_bases(&self) -> &VersionBases {
        &self.record.bases
    }

    /// Raises the versions of all later entries above `floor`, which a restore has chosen.
    pub(super) fn raise_versions_for_restore(&mut self, store: &mut Store, moment: Moment, floor: Version) {
        let has_risen = self.record.bases.raise_above(moment.index.next(), floor, moment.time);
        if has_risen {
            self.stage(store);
        }
    }
}
