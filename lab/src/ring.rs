//! The data of the page's ring: the group of each slot and of some keys, before and after a split.
//!
//! The ring shows either the real split of a scenario, or a preview on a copy of the cluster map.

use fulcrum_cluster::{ClusterMap, Keyspace, MapError, SlotTable};
use fulcrum_keys::text::show_key;
use fulcrum_placement::ring::{ring_position, split_slots};
use fulcrum_types::{Epoch, GroupId, SLOTS, Slot};
use serde::Serialize;

/// Number of example keys.
const EXAMPLES: usize = 40;

/// The placement of keys in one keyspace, by consistent hashing and by hashing modulo the number of groups.
#[derive(Debug, Serialize)]
pub(crate) struct Ring {
    /// The groups, including the added ones.
    groups: Vec<GroupId>,
    /// All slots, in the order of the ring.
    slots: Vec<u16>,
    key: PlacedKey,
    examples: Vec<PlacedKey>,
    consistent: Owners,
    modulo: Owners,
}

#[derive(Debug, Serialize)]
struct PlacedKey {
    key: String,
    slot: u16,
}

/// The group of each slot, before and after the last split.
#[derive(Debug, Serialize)]
struct Owners {
    before: Vec<GroupId>,
    after: Vec<GroupId>,
}

impl Ring {
    /// Splits the largest group of the keyspace `name`, `added` times. Fails if the keyspace does not exist.
    pub(crate) fn preview(mut map: ClusterMap, name: &str, key: &[u8], added: u32) -> Result<Self, MapError> {
        let mut before = find(&map, name)?;
        for _ in 0..added {
            before = find(&map, name)?;
            split_largest_group(&mut map, &before);
        }
        Ok(Self::between(&before, &find(&map, name)?, key))
    }

    /// Compares two states of a keyspace.
    pub(crate) fn between(before: &Keyspace, after: &Keyspace, key: &[u8]) -> Self {
        let mut slots = Vec::from_iter(0..SLOTS);
        slots.sort_by_cached_key(|slot| ring_position(Slot(*slot)));

        let place = |key: &[u8]| PlacedKey { slot: after.slot_of(key).0, key: show_key(key) };
        Self {
            groups: after.slots.sets().keys().copied().collect(),
            slots,
            key: place(key),
            examples: (1..=EXAMPLES).map(|number| place(format!("u{number}").as_bytes())).collect(),
            consistent: Owners { before: owners(&before.slots), after: owners(&after.slots) },
            modulo: Owners { before: owners_by_modulo(&before.slots), after: owners_by_modulo(&after.slots) },
        }
    }

    /// The percentage of the slots that change their group, by consistent hashing and modulo N, as the page rounds it.
    pub(crate) fn moved_percent(&self) -> [f64; 2] {
        [&self.consistent, &self.modulo].map(|Owners { before, after }| {
            let moved = before.iter().zip(after).filter(|(old, new)| old != new).count();
            (100.0 * moved as f64 / f64::from(SLOTS)).round()
        })
    }
}

fn find(map: &ClusterMap, name: &str) -> Result<Keyspace, MapError> {
    let found = map.keyspace_by_name(name).ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?;
    Ok(Keyspace::clone(found))
}

/// Plans and decides a split, unless the map permits none.
fn split_largest_group(map: &mut ClusterMap, keyspace: &Keyspace) {
    if let Some((&parent, owned)) = keyspace.slots.sets().iter().max_by_key(|(_, slots)| slots.len())
        && let Some(child) = map.plan_split(parent, split_slots(owned))
    {
        map.decide_split(parent, child, Epoch(2));
    }
}

fn owners(table: &SlotTable) -> Vec<GroupId> {
    (0..SLOTS).map(|slot| table.group_of(Slot(slot))).collect()
}

/// Gives slot `s` to the group at position `s % N` among the N groups of `table`.
fn owners_by_modulo(table: &SlotTable) -> Vec<GroupId> {
    table.sets().keys().copied().cycle().take(SLOTS.into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{Mode, NodeId};

    /// The old and the new group of each slot that changes its group.
    fn changes(owners: &Owners) -> Vec<(GroupId, GroupId)> {
        owners.before.iter().copied().zip(owners.after.iter().copied()).filter(|(old, new)| old != new).collect()
    }

    #[test]
    fn a_split_reassigns_half_of_one_group_while_modulo_reassigns_most_slots() {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        map.set_node(NodeId(1), NodeInfo::new("n1"));
        let id = map.add_keyspace("shop", KeyspaceOptions { groups: 3, ..KeyspaceOptions::of(Mode::Raft, 1) }).unwrap();
        let preview = |added| Ring::preview(map.clone(), "shop", b"cart/{7}", added).unwrap();

        let mut last = preview(0);
        assert_eq!(Some(last.consistent.after[usize::from(last.key.slot)]), map.group_of(id, b"7"));
        for (added, by_modulo) in [(1, 766), (2, 816)] {
            let ring = preview(added);
            assert_eq!(ring.consistent.before, last.consistent.after);
            assert_eq!(changes(&ring.modulo).len(), by_modulo);

            let changed = changes(&ring.consistent);
            let (parent, _) = changed[0];
            let kept = ring.consistent.after.iter().filter(|group| **group == parent).count();
            assert!(changed.iter().all(|change| *change == (parent, *ring.groups.last().unwrap())));
            assert!(changed.len().abs_diff(kept) <= 1);
            last = ring;
        }
    }
}
