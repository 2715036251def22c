//! Plans, decides and aborts splits in the cluster map. [`Scaling`](crate::keyspace::Scaling) holds their state.
//!
//! A decision and an abort both remove the plan, so only one of them succeeds. Each replica of the parent must have
//! forked before the decision. A change of these replicas or of their mode therefore aborts the split.

use super::{ClusterMap, MapError};
use crate::keyspace::{Keyspace, KeyspaceOptions};
use crate::limits::MAX_CLUSTER_GROUPS;
use fulcrum_types::{Epoch, GroupId, KeyspaceId, SlotSet, SplitPlan};
use std::sync::Arc;

impl ClusterMap {
    /// Plans to give `slots` of `parent` to a new group, and returns the id of that group. Returns `None` if a half
    /// would have no slot, if a limit of groups is reached, or if the group or its keyspace is already changing. A
    /// group with a replica outside its `zones` counts as changing, because the child would get one there too.
    pub fn plan_split(&mut self, parent: GroupId, slots: SlotSet) -> Option<GroupId> {
        let child = self.next_group;
        let keyspace = self.keyspace_of(parent)?;
        let has_room = self.groups.len() + self.split_plans().count() < MAX_CLUSTER_GROUPS
            && keyspace.planned_groups() < keyspace.options.max_groups;
        let owned = keyspace.slots.set_of(parent);
        let has_two_halves = !slots.is_empty() && slots != owned && slots.is_subset(&owned);
        let is_changing = keyspace.alteration.becoming.is_some() || keyspace.scaling.plans.contains_key(&parent);
        let is_moving = self.replicas(parent).iter().any(|node| !self.allows_replica(parent, *node));
        if !has_room || !has_two_halves || is_changing || is_moving {
            return None;
        }

        self.keyspace_mut(keyspace.id)?.scaling.plans.insert(parent, SplitPlan { child, slots });
        self.next_group = child.advanced_by(1);
        Some(child)
    }

    /// Returns the planned splits of all keyspaces, with their parents.
    pub fn split_plans(&self) -> impl Iterator<Item = (GroupId, &SplitPlan)> {
        let plans = self.keyspaces.values().flat_map(|keyspace| &keyspace.scaling.plans);
        plans.map(|(parent, plan)| (*parent, plan))
    }

    /// Whether a planned split can still create this group.
    #[must_use]
    pub fn is_planned(&self, group: GroupId) -> bool {
        self.split_plans().any(|(_, plan)| plan.child == group)
    }

    /// Adds the child of a planned split on the nodes of its parent, and assigns its slots. The same transaction must
    /// store the child's configuration, which has `first_epoch`. Returns whether the split was still planned.
    pub fn decide_split(&mut self, parent: GroupId, child: GroupId, first_epoch: Epoch) -> bool {
        let Some(placed) = self.groups.get(&parent).cloned() else { return false };
        let Some((keyspace, plan)) = self.take_plan(parent, child) else { return false };
        keyspace.slots = keyspace.slots.assigned(plan.slots, child);
        keyspace.options.groups += 1;
        keyspace.scaling.parents.insert(child, parent);
        keyspace.scaling.seal_epochs.insert(child, first_epoch.prev());
        keyspace.scaling.target.take_if(|target| *target <= keyspace.options.groups);
        self.groups.insert(child, placed);
        true
    }

    /// Removes the plan of a split. Returns whether the split was still planned.
    pub fn abort_split(&mut self, parent: GroupId, child: GroupId) -> bool {
        self.take_plan(parent, child).is_some()
    }

    /// Aborts the split of a group, if one is planned.
    pub(super) fn abort_split_of(&mut self, parent: GroupId) {
        if let Some(plan) = self.keyspace_of(parent).and_then(|keyspace| keyspace.scaling.plans.get(&parent)) {
            self.abort_split(parent, plan.child);
        }
    }

    fn take_plan(&mut self, parent: GroupId, child: GroupId) -> Option<(&mut Keyspace, SplitPlan)> {
        let keyspace = self.keyspace_of(parent)?;
        let plan = *keyspace.scaling.plans.get(&parent).filter(|plan| plan.child == child)?;
        let keyspace = self.keyspace_mut(keyspace.id)?;
        keyspace.scaling.plans.remove(&parent);
        Some((keyspace, plan))
    }

    /// Requests splits until a keyspace has this many groups. The present number cancels a scale. Returns whether the
    /// map has changed.
    ///
    /// # Errors
    /// The keyspace cannot have this many groups. The map is then unchanged.
    pub fn begin_scale(&mut self, id: KeyspaceId, groups: u32) -> Result<bool, MapError> {
        let present = self.groups.len();
        let keyspace = self.keyspace_mut(id).ok_or_else(|| MapError::NoSuchKeyspace(id.to_string()))?;
        KeyspaceOptions { groups, ..keyspace.options.clone() }.validate()?;
        let Some(added) = groups.checked_sub(keyspace.options.groups) else {
            return Err(MapError::FewerGroups { keyspace: keyspace.name.clone(), groups: keyspace.options.groups });
        };
        if present + added as usize > MAX_CLUSTER_GROUPS {
            let advice = "drop keyspaces that are not needed, or request fewer groups";
            return Err(MapError::Full { what: "groups in all keyspaces", present, limit: MAX_CLUSTER_GROUPS, advice });
        }

        let target = (added > 0).then_some(groups);
        if keyspace.scaling.target == target {
            return Ok(false);
        }
        keyspace.scaling.target = target;
        if keyspace.planned_groups() > groups {
            keyspace.scaling.plans.clear();
        }
        Ok(true)
    }

    /// Returns a keyspace to change it, unless it was dropped.
    fn keyspace_mut(&mut self, id: KeyspaceId) -> Option<&mut Keyspace> {
        let found = self.keyspaces.get_mut(&id).filter(|keyspace| !keyspace.dropping);
        found.map(Arc::make_mut)
    }
}

impl Keyspace {
    /// The number of groups after all planned splits.
    #[must_use]
    pub fn planned_groups(&self) -> u32 {
        self.options.groups + self.scaling.plans.len() as u32
    }
}
