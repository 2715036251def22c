//! The splits of a keyspace in the cluster map.
//!
//! Placement plans splits for the size or the load of a group, and for a **scale**: an operator's request for more
//! groups. The map holds all state, so both survive the crash of any process.

use fulcrum_types::{Epoch, GroupId, LogPosition, SplitPlan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The splits of a keyspace that are requested, planned and decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scaling {
    /// The number of groups that the scale in progress requests.
    pub target: Option<u32>,
    /// The planned splits, by parent.
    pub plans: BTreeMap<GroupId, SplitPlan>,
    /// The parent of each group that a split has created.
    pub parents: BTreeMap<GroupId, GroupId>,
    /// For each of these groups, the epoch in which its parent has sealed. Both share all earlier epochs.
    pub seal_epochs: BTreeMap<GroupId, Epoch>,
}

impl Scaling {
    /// Returns a group, its parent, the parent of that group, and so on. These are all owners that its slots have had.
    pub fn lineage(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        // The limit ends a cycle in a damaged map.
        std::iter::successors(Some(group), |group| self.parents.get(group).copied()).take(self.parents.len() + 1)
    }

    /// Returns the position that the history of `group` must contain for a session with these `positions`.
    ///
    /// Until the session has a position in the group, that of the nearest ancestor counts, if its epoch ended before
    /// the seal. Any later position of the ancestor is either part of the fork, or concerns only other slots.
    #[must_use]
    pub fn session_position(&self, group: GroupId, positions: &BTreeMap<GroupId, LogPosition>) -> Option<LogPosition> {
        let (nearest, seen) = self.lineage(group).find_map(|owner| Some((owner, *positions.get(&owner)?)))?;
        (nearest == group || nearest == self.owner_of_epoch(group, seen.epoch)).then_some(seen)
    }

    /// Returns the group or the ancestor in which an epoch of the history of `group` has ended, or still lasts.
    #[must_use]
    pub fn owner_of_epoch(&self, group: GroupId, epoch: Epoch) -> GroupId {
        let existed = |owner: &GroupId| self.seal_epochs.get(owner).is_none_or(|sealed| *sealed <= epoch);
        self.lineage(group).find(existed).unwrap_or(group)
    }

    /// Whether a group was the parent or the child of a decided split.
    #[must_use]
    pub fn has_split(&self, group: GroupId) -> bool {
        self.parents.iter().any(|(child, parent)| group == *child || group == *parent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_inherits_only_session_positions_of_epochs_that_ended_before_the_seal() {
        let [parent, child, grandchild] = [1, 2, 3].map(GroupId);
        let scaling = Scaling {
            parents: [(child, parent), (grandchild, child)].into(),
            seal_epochs: [(child, Epoch(3)), (grandchild, Epoch(6))].into(),
            ..Scaling::default()
        };
        let epoch_at = |group, epochs: &[(GroupId, u64)]| {
            let positions = epochs.iter().map(|(group, epoch)| (*group, LogPosition::new(*epoch, 9))).collect();
            scaling.session_position(group, &positions).map(|seen| seen.epoch.0)
        };

        for descendant in [child, grandchild] {
            assert_eq!(epoch_at(descendant, &[(parent, 2)]), Some(2));
            assert_eq!(epoch_at(descendant, &[(parent, 3)]), None);
            assert_eq!(epoch_at(descendant, &[(parent, 4)]), None);
            assert_eq!(epoch_at(descendant, &[(parent, 2), (child, 5)]), Some(5));
        }
        assert_eq!(epoch_at(grandchild, &[(parent, 2), (child, 6)]), None);
        assert_eq!(epoch_at(parent, &[(child, 4)]), None);
    }
}
