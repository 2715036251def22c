//! The splits of a keyspace in the cluster map.
//!
//! Placement plans splits for the size or the load of a group, and for a **scale**: an operator's request for more
//! groups. The map holds all state, so both survive the crash of any process.

use fulcrum_types::{GroupId, SplitPlan};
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
}

impl Scaling {
    /// Returns a group, its parent, the parent of that group, and so on. These are all owners that its slots have had.
    pub fn lineage(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        // The limit ends a cycle in a damaged map.
        std::iter::successors(Some(group), |group| self.parents.get(group).copied()).take(self.parents.len() + 1)
    }

    /// Whether a group was the parent or the child of a decided split.
    #[must_use]
    pub fn has_split(&self, group: GroupId) -> bool {
        self.parents.iter().any(|(child, parent)| group == *child || group == *parent)
    }
}
