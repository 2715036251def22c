//! What the cluster map knows about keyspaces and groups that it does not list: they were removed, or they are
//! unreadable.
//!
//! - An **unreadable** keyspace cannot be decoded. Its groups must not count as removed, so that their data stays.
//! - A **drained** group was removed after all participants had learned of its commits. A transaction that still
//!   awaits its decision was therefore not committed. A removal by force allows no such conclusion.
//! - The **names** of dropped keyspaces are kept, so that a new keyspace of the same name reuses no versions.

use super::{ClusterMap, MapError, UnreadableKeyspace};
use fulcrum_types::{GroupId, KeyspaceId, RequestError, Version};
use std::sync::Arc;

/// Maximum number of names of dropped keyspaces in the map. From this number on, every name counts as used.
const DROPPED_NAMES_MAX: usize = 256;
/// Maximum number of ranges of drained groups. A drop can add one for each split, and one metadata value lists them all.
const DRAINED_MAX: usize = 4_096;

impl ClusterMap {
    /// Lists an unreadable keyspace, in place of its last readable version.
    pub fn insert_unreadable(&mut self, id: KeyspaceId, keyspace: UnreadableKeyspace) {
        self.remove_keyspace_by_id(id);
        self.unreadable.insert(id, keyspace);
    }

    /// Drops the unreadable keyspace with this name, unless a readable one has the name. Returns its id and its groups.
    pub fn drop_unreadable(&mut self, name: &str) -> Option<(KeyspaceId, Vec<GroupId>)> {
        if self.keyspace_by_name(name).is_some() {
            return None;
        }

        let (&id, _) = self.unreadable.iter().find(|(_, keyspace)| keyspace.name == name)?;
        let UnreadableKeyspace { name, mut groups, .. } = self.unreadable.remove(&id)?;
        self.note_dropped(name);
        groups.retain(|group| !self.groups.contains_key(group));
        Some((id, groups))
    }

    /// Returns the keyspaces that cannot be decoded.
    pub fn unreadable_keyspaces(&self) -> impl Iterator<Item = &UnreadableKeyspace> {
        self.unreadable.values()
    }

    /// Fails if the keyspace with this name is unreadable. Without a name, fails if any keyspace is.
    pub fn check_readable(&self, name: Option<&str>) -> Result<(), MapError> {
        match self.unreadable.values().find(|keyspace| name.is_none_or(|name| keyspace.name == name)) {
            Some(keyspace) => Err(MapError::Unreadable(Box::new(keyspace.clone()))),
            None => Ok(()),
        }
    }

    /// The error for a request that names a keyspace which [`Self::keyspace_by_name`] does not find.
    #[must_use]
    pub fn missing_keyspace(&self, name: &str) -> RequestError {
        let reason = match self.check_readable(Some(name)) {
            Err(unreadable) => unreadable.to_string(),
            Ok(()) if name.is_empty() => "keyspace is missing; see `fulcrum keyspace list`".into(),
            Ok(()) => return RequestError::UnknownKeyspace { keyspace: name.into() },
        };
        RequestError::Invalid { reason }
    }

    /// Returns whether the map lacks a group that can belong to an unreadable keyspace.
    #[must_use]
    pub fn may_be_unreadable(&self, group: GroupId) -> bool {
        !self.unreadable.is_empty() && !self.groups.contains_key(&group) && !self.is_drained(group)
    }

    /// Returns whether a group existed and was removed. Group ids are never reused.
    #[must_use]
    pub fn is_removed(&self, group: GroupId) -> bool {
        let is_absent = group.number() < self.next_group.number() && !self.groups.contains_key(&group);
        is_absent && !self.may_be_unreadable(group) && !self.is_planned(group)
    }

    /// Returns whether a group was removed cleanly. A removal is clean if all participants had already resolved every
    /// transaction that the group committed. Such a group therefore cannot have committed a transaction that is still
    /// in doubt.
    #[must_use]
    pub fn is_drained(&self, group: GroupId) -> bool {
        // Only the last range that starts at or before the group can contain it.
        let Some((first, length)) = self.drained.range(..=group).next_back() else { return false };
        let offset = group.number().saturating_sub(first.number());
        offset < *length && first.advanced_by(offset) == group
    }

    /// Forgets the ranges of earlier drops until `count` more fit. A forgotten group counts as removed by force, which
    /// is safe.
    pub(super) fn make_room_for_drained(&mut self, count: usize) {
        for _ in DRAINED_MAX..self.drained.len() + count {
            self.drained.pop_first();
        }
    }

    /// Records that a group was removed cleanly. Consecutive groups share one entry: the first id and their number.
    pub fn note_drained(&mut self, group: GroupId) {
        match self.drained.range_mut(..group).next_back() {
            Some((first, length)) if first.advanced_by(*length) == group => *length += 1,
            _ => {
                self.drained.insert(group, 1);
            }
        }
    }

    /// Records the name of a dropped keyspace, so that a new keyspace of that name starts with higher versions.
    pub fn note_dropped(&mut self, name: String) {
        if self.dropped_names.len() < DROPPED_NAMES_MAX {
            self.dropped_names.insert(name);
        }
    }

    /// Whether a dropped keyspace may have had this name, and no keyspace has it now.
    #[must_use]
    pub fn is_dropped(&self, name: &str) -> bool {
        let was_used = self.was_used(name) || self.dropping_keyspaces().any(|keyspace| keyspace.name == name);
        was_used && self.keyspace_by_name(name).is_none()
    }

    fn was_used(&self, name: &str) -> bool {
        self.dropped_names.len() >= DROPPED_NAMES_MAX || self.dropped_names.contains(name)
    }

    /// Lets the versions of a new keyspace start above those of dropped keyspaces with the same name. Clients can still
    /// hold those versions, and their conditions must fail. Coordinators read `now_ms` back from the version base.
    pub fn continue_versions(&mut self, id: KeyspaceId, now_ms: u64) {
        if self.keyspace(id).is_some_and(|keyspace| self.was_used(&keyspace.name))
            && let Some(keyspace) = self.keyspaces.get_mut(&id)
        {
            Arc::make_mut(keyspace).version_base = Version::bound_at(now_ms).0;
        }
    }
}
