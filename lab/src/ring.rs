//! The data of the page's ring: the group of each slot and of some keys, before and after a group is added.
//!
//! The ring is a preview. It runs the planner of `fulcrum keyspace scale` on a copy of the cluster map.

use fulcrum_cluster::map::ScaleRequest;
use fulcrum_cluster::{ClusterMap, Keyspace, MapError, SlotTable};
use fulcrum_types::{GroupId, SLOTS, Slot};
use serde::Serialize;

/// Number of example keys.
const EXAMPLES: usize = 40;

/// The placement of keys in one keyspace, by consistent hashing and by hashing modulo the number of groups.
#[derive(Debug, Serialize)]
pub(crate) struct Ring {
    /// The groups, including the added ones.
    groups: Vec<GroupId>,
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

/// The group of each slot, before and after the last group was added.
#[derive(Debug, Serialize)]
struct Owners {
    before: Vec<GroupId>,
    after: Vec<GroupId>,
}

impl Ring {
    /// Adds `added` groups to the keyspace `name`, one at a time. Fails if the cluster would reject such a scale.
    pub(crate) fn preview(mut map: ClusterMap, name: &str, key: String, added: u32) -> Result<Self, MapError> {
        let mut before = find(&map, name)?;
        for _ in 0..added {
            before = find(&map, name)?;
            add_group(&mut map, &before)?;
        }
        let after = find(&map, name)?;

        let place = |key: String| PlacedKey { slot: after.slot_of(key.as_bytes()).0, key };
        Ok(Self {
            groups: after.slots.sets().keys().copied().collect(),
            key: place(key),
            examples: (1..=EXAMPLES).map(|number| place(format!("u{number}"))).collect(),
            consistent: Owners { before: owners(&before.slots), after: owners(&after.slots) },
            modulo: Owners { before: owners_by_modulo(&before.slots), after: owners_by_modulo(&after.slots) },
        })
    }
}

fn find(map: &ClusterMap, name: &str) -> Result<Keyspace, MapError> {
    let found = map.keyspace_by_name(name).ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?;
    Ok(Keyspace::clone(found))
}

/// Begins a scale by one group, and completes all its moves at once.
fn add_group(map: &mut ClusterMap, keyspace: &Keyspace) -> Result<(), MapError> {
    let groups = map.active_groups_of(keyspace.id).count() as u32 + 1;
    map.begin_scale(keyspace.id, &ScaleRequest { groups, ..ScaleRequest::default() })?;

    let mut scaled = find(map, &keyspace.name)?;
    for planned in scaled.scaling.scale.take().into_iter().flat_map(|scale| scale.moves) {
        scaled.slots = scaled.slots.assigned(planned.slots, planned.to);
    }
    scaled.scaling.current = None;
    map.insert_keyspace(scaled);
    Ok(())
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
    use fulcrum_types::{Mode, NodeId};

    /// The new groups of the slots that move.
    fn moved(owners: &Owners) -> Vec<GroupId> {
        owners.before.iter().zip(&owners.after).filter(|(old, new)| old != new).map(|(_, new)| *new).collect()
    }

    #[test]
    fn each_added_group_takes_only_its_share_while_modulo_moves_most_slots() {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        map.set_node(NodeId(1), NodeInfo::new("n1"));
        let id = map.add_keyspace("shop", KeyspaceOptions { groups: 3, ..KeyspaceOptions::of(Mode::Raft, 1) }).unwrap();
        let preview = |added| Ring::preview(map.clone(), "shop", "cart/{7}".to_owned(), added).unwrap();

        let mut last = preview(0);
        assert_eq!(Some(last.consistent.after[usize::from(last.key.slot)]), map.group_of(id, b"7"));
        for (added, share, by_modulo) in [(1, 256, 766), (2, 204, 816)] {
            let ring = preview(added);
            assert_eq!(ring.consistent.before, last.consistent.after);
            assert_eq!(moved(&ring.consistent), vec![*ring.groups.last().unwrap(); share]);
            assert_eq!(moved(&ring.modulo).len(), by_modulo);
            last = ring;
        }
    }
}
