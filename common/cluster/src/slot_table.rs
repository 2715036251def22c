//! The table that assigns each slot of a keyspace to a group. Every request is routed by it.
//!
//! A table never changes, so all copies of a cluster map share it. A split creates a new table.

use fulcrum_types::{GroupId, SLOTS, Slot, SlotSet};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

/// The group of each slot of a keyspace.
#[derive(Clone, Eq)]
pub struct SlotTable {
    groups: Arc<[GroupId]>,
    /// The slots of each group, computed on first use. Every scan needs them.
    sets: Arc<OnceLock<BTreeMap<GroupId, SlotSet>>>,
}

impl PartialEq for SlotTable {
    fn eq(&self, other: &Self) -> bool {
        self.groups == other.groups
    }
}

impl SlotTable {
    fn new_unchecked(groups: Vec<GroupId>) -> Self {
        Self { groups: groups.into(), sets: Arc::default() }
    }

    /// Creates a table from the groups of all slots, in order. Returns `None` unless there is exactly one group per
    /// slot.
    #[must_use]
    pub fn new(groups: Vec<GroupId>) -> Option<Self> {
        (groups.len() == usize::from(SLOTS)).then(|| Self::new_unchecked(groups))
    }

    /// Creates a table from ranges `(first slot, number of slots, group)`. Returns `None` unless they cover every slot
    /// exactly once, in order.
    #[must_use]
    pub fn from_ranges(ranges: &[(u16, u16, GroupId)]) -> Option<Self> {
        let mut groups = Vec::with_capacity(usize::from(SLOTS));
        for (first, count, group) in ranges {
            if usize::from(*first) != groups.len() || *count > SLOTS {
                return None;
            }
            groups.extend(std::iter::repeat_n(*group, usize::from(*count)));
        }
        Self::new(groups)
    }

    /// Returns the table as the smallest possible number of ranges.
    #[must_use]
    pub fn ranges(&self) -> Vec<(u16, u16, GroupId)> {
        let mut ranges: Vec<(u16, u16, GroupId)> = Vec::new();
        for (slot, group) in (0..SLOTS).zip(self.groups.iter()) {
            match ranges.last_mut() {
                Some((_, count, last)) if last == group => *count += 1,
                _ => ranges.push((slot, 1, *group)),
            }
        }
        ranges
    }

    /// Returns the group of a slot.
    ///
    /// # Panics
    /// If the slot is not below [`SLOTS`]. `slot_of` never returns such a slot.
    #[must_use]
    pub fn group_of(&self, slot: Slot) -> GroupId {
        self.groups[usize::from(slot.0)]
    }

    /// Returns the slots of a group, in order.
    pub fn slots_of(&self, group: GroupId) -> impl Iterator<Item = Slot> {
        (0..SLOTS).map(Slot).filter(move |slot| self.group_of(*slot) == group)
    }

    /// Returns the slots of a group as a set.
    #[must_use]
    pub fn set_of(&self, group: GroupId) -> SlotSet {
        self.sets().get(&group).copied().unwrap_or_default()
    }

    /// Returns the slots of each group that has any.
    #[must_use]
    pub fn sets(&self) -> &BTreeMap<GroupId, SlotSet> {
        self.sets.get_or_init(|| {
            let mut sets = BTreeMap::<_, SlotSet>::new();
            for slot in (0..SLOTS).map(Slot) {
                sets.entry(self.group_of(slot)).or_default().insert(slot);
            }
            sets
        })
    }

    /// Returns a table in which `group` owns `slots`.
    #[must_use]
    pub fn assigned(&self, slots: SlotSet, group: GroupId) -> Self {
        let mut groups = self.groups.to_vec();
        for slot in slots.iter() {
            groups[usize::from(slot.0)] = group;
        }
        Self::new_unchecked(groups)
    }
}

/// Lists the groups, and then the position of each slot's group in that list. Positions are shorter than ids.
impl Serialize for SlotTable {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let groups = Vec::from_iter(self.groups.iter().collect::<BTreeSet<_>>());
        let positions: Vec<usize> =
            self.groups.iter().map(|group| groups.partition_point(|other| *other < group)).collect();
        (groups, positions).serialize(to)
    }
}

impl<'de> Deserialize<'de> for SlotTable {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (groups, positions) = <(Vec<GroupId>, Vec<usize>)>::deserialize(from)?;
        let slots: Option<Vec<GroupId>> = positions.into_iter().map(|position| groups.get(position).copied()).collect();
        slots.and_then(Self::new).ok_or_else(|| serde::de::Error::custom("the slot table is incomplete"))
    }
}

impl fmt::Debug for SlotTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotTable({} ranges)", self.ranges().len())
    }
}
