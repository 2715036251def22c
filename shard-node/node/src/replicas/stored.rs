//! The data on this node's disk that belongs to no replica.
//!
//! An *orphan* is a group that the node has found at its start, a fork or a spare, until a replica opens its data.

use crate::context::NodeContext;
use bytes::Buf;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::{HardState, LogChange};
use fulcrum_storage::{Durability, GroupStore, KeptRecords, Reader, Space, StorageError, Store};
use fulcrum_types::{DataId, GroupId};
use std::collections::BTreeSet;

/// The groups that may have records on the disk without having a replica.
pub(crate) struct StoredGroups {
    orphans: BTreeSet<GroupId>,
    with_certificates: BTreeSet<GroupId>,
}

impl StoredGroups {
    pub(crate) fn read(store: &Store) -> Result<Self, StorageError> {
        let orphans = groups_on_disk(store, Space::Meta)?;
        let with_certificates = groups_on_disk(store, Space::Certificates)?;
        Ok(Self { orphans, with_certificates })
    }

    pub(crate) fn orphans(&self) -> &BTreeSet<GroupId> {
        &self.orphans
    }

    /// The groups that may have loss certificates from an earlier replica.
    pub(crate) fn with_certificates(&self) -> impl Iterator<Item = GroupId> {
        self.with_certificates.iter().copied()
    }

    pub(crate) fn add_orphan(&mut self, group: GroupId) {
        self.orphans.insert(group);
    }

    pub(crate) fn remove_orphan(&mut self, group: GroupId) {
        self.orphans.remove(&group);
    }

    /// Makes a removed replica an orphan. It loses its data id, so that it never counts as the member that it was.
    pub(crate) fn keep_without_data_id(&mut self, store: &mut Store, group: GroupId) -> Result<(), StorageError> {
        let mut opened = GroupStore::open(store, group)?;
        let state =
            HardState { data: DataId::ZERO, reverted_from: DataId::ZERO, ..opened.hard_state.unwrap_or_default() };
        opened.storage.change(store, &LogChange::HardState(state))?;
        store.require(Durability::Synced);

        self.orphans.insert(group);
        self.with_certificates.insert(group);
        Ok(())
    }

    /// Deletes a group's data, in one batch. The loss certificates stay while the group exists.
    pub(crate) fn delete(&mut self, node: &mut NodeContext, group: GroupId) {
        let exists = node.map.as_ref().is_some_and(|map| may_exist(map, group));
        let kept = if exists { KeptRecords::Certificates } else { KeptRecords::Nothing };
        match kept {
            KeptRecords::Certificates => self.with_certificates.insert(group),
            KeptRecords::Nothing => self.with_certificates.remove(&group),
        };
        GroupStore::remove(&mut node.io.store, group, kept);
    }

    pub(crate) fn delete_certificates_of_dropped_groups(&mut self, node: &mut NodeContext, map: &ClusterMap) {
        // Group ids are assigned in order and never reused. If the map contains a higher id but not this group, the
        // group was dropped.
        let newest = map.groups().keys().next_back().copied().unwrap_or_default();
        for group in self.with_certificates.clone() {
            let is_dropped = group < newest && !may_exist(map, group);
            if is_dropped && !self.orphans.contains(&group) {
                self.delete(node, group);
            }
        }
    }
}

fn may_exist(map: &ClusterMap, group: GroupId) -> bool {
    map.groups().contains_key(&group) || map.may_be_unreadable(group) || map.is_planned(group)
}

/// The groups that have records in a space of the store.
fn groups_on_disk(store: &Store, space: Space) -> Result<BTreeSet<GroupId>, StorageError> {
    let mut found = BTreeSet::new();
    let mut from = 0u64;

    // Each lookup jumps to the next group, so only one record of each group is read.
    while let Some(record) = store.range(space, &from.to_be_bytes(), &[]).next() {
        let group = match record {
            Err(StorageError::Unreadable { group, .. }) => Some(group.0),
            record => record?.0.try_get_u64().ok(),
        };
        let Some(group) = group.filter(|group| *group >= from) else {
            break;
        };

        found.insert(GroupId(group));
        let Some(next) = group.checked_add(1) else { break };
        from = next;
    }
    Ok(found)
}
