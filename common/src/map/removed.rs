//! What the cluster map knows about keyspaces and groups that it does not list.

use super::ClusterMap;
use fulcrum_types::{GroupId, KeyspaceId, Version};
use std::sync::Arc;

/// Maximum number of names of dropped keyspaces in the map. From this number on, every name counts as used.
const DROPPED_NAMES_MAX: usize = 256;

impl ClusterMap {
    /// Returns whether a group existed and was removed. Group ids are never reused.
    #[must_use]
    pub fn is_removed(&self, group: GroupId) -> bool {
        group < self.next_group && !self.groups.contains_key(&group)
    }

    /// Returns whether a group was removed cleanly. A removal is clean if all participants had already resolved every
    /// transaction that the group committed. Such a group therefore cannot have committed a transaction that is still
    /// in doubt.
    #[must_use]
    pub fn is_drained(&self, group: GroupId) -> bool {
        let run = self.drained.range(..=group).next_back();
        run.is_some_and(|(first, length)| group.0 - first.0 < *length)
    }

    pub(super) fn note_drained(&mut self, group: GroupId) {
        match self.drained.range_mut(..group).next_back() {
            Some((first, length)) if first.0 + *length == group.0 => *length += 1,
            _ => {
                self.drained.insert(group, 1);
            }
        }
    }

    pub(super) fn note_dropped(&mut self, name: String) {
        if self.dropped_names.len() < DROPPED_NAMES_MAX {
            self.dropped_names.insert(name);
        }
    }

    /// Lets the versions of a new keyspace start above those of dropped keyspaces with the same name. Clients can still
    /// hold those versions, and their conditions must fail.
    pub(crate) fn continue_versions(&mut self, id: KeyspaceId, now_ms: u64) {
        let names = &self.dropped_names;
        if let Some(keyspace) = self.keyspaces.get_mut(&id)
            && (names.len() >= DROPPED_NAMES_MAX || names.contains(&keyspace.name))
        {
            Arc::make_mut(keyspace).version_base = Version::bound_at(now_ms).0;
        }
    }
}
