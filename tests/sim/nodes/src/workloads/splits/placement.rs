//! Plans splits as placement does, and decides or aborts them as the metadata store does.

use super::SplitEvent;
use super::stages::Stage;
use crate::checks::disks::hard_state;
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC};
use crate::plan::GroupPlan;
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_cluster::ClusterMap;
use fulcrum_storage::{Space, group_range};
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, NodeId};
use std::collections::BTreeSet;

/// A split that some version of the map has planned.
#[derive(Debug)]
pub(super) struct PlannedSplit {
    pub(super) parent: GroupId,
    pub(super) reached: BTreeSet<Stage>,
    /// The replica that has lost data while the split was planned.
    wiped: Option<NodeId>,
}

impl World {
    /// Plans one or two splits. After the faults, it only replaces the aborted ones.
    pub(super) fn take_placement_turn(&mut self) {
        let Some(plan) = &self.plan.splits else { return };
        let pause = self.splits.rng.range(MS, if self.injects_faults { plan.place_every } else { 100 * MS });
        let limit = if self.injects_faults { plan.groups_max } else { self.splits.wanted_groups };
        self.schedule_split_event(self.now + pause, SplitEvent::Place);

        // A split needs all replicas, so placement waits for the end of lasting faults.
        for _ in 0..self.splits.rng.one_of(&[1, 1, 2]) {
            if self.planned_groups() < limit && self.lasting_faults.is_empty() {
                self.plan_random_split();
            }
        }
    }

    fn planned_groups(&self) -> usize {
        self.plan.groups.len() + self.plan.map.split_plans().count()
    }

    pub(crate) fn plan_random_split(&mut self) {
        let index = self.splits.rng.index(self.plan.groups.len());
        self.plan_split(self.plan.groups[index].group);
    }

    /// Plans to give a random half of a group's slots to a child.
    pub(crate) fn plan_split(&mut self, parent: GroupId) {
        if self.metadata.is_down(self.now) || self.is_replacing(parent) || self.is_relocating(parent) {
            return;
        }
        if self.split_obstacle(parent).is_some() {
            return;
        }
        let mut map = ClusterMap::clone(&self.plan.map);
        let Some(keyspace) = map.keyspace_of(parent) else { return };
        let slots = keyspace.slots.slots_of(parent).filter(|_| self.splits.rng.percent(50)).collect();
        let Some(child) = map.plan_split(parent, slots) else { return };
        if map.split_plans().count() > 1 {
            self.record.count(Situation::ConcurrentSplits);
        }

        self.store_map(map, || format!("placement plans {child} as a child of {parent}"));
        self.splits.planned.insert(child, PlannedSplit { parent, reached: BTreeSet::new(), wiped: None });
        self.splits.wanted_groups = self.planned_groups().max(self.splits.wanted_groups);
        self.reach_stage(child, Stage::Planned);
    }

    /// Sends a node's request to the store. It can be lost, late or repeated. The node needs no response.
    pub(crate) fn send_split_end(&mut self, node: NodeId, child: GroupId, configuration: Option<GroupConfiguration>) {
        let delivery = self.store_delivery(Endpoint::Node(node), self.store_connection(node));
        let delivery = self.metadata.time_out_swap(delivery);
        self.record.event(self.now, &[node.0, child.0], || {
            format!("{node} asks to end the split of {child} with {configuration:?}: {delivery:?}")
        });
        let Some(at) = delivery.arrives_at else { return self.record.count(Situation::SplitRequestLost) };

        if self.injects_faults && self.splits.rng.percent(20) {
            let again_at = at + self.splits.rng.skewed(MS, SEC);
            self.schedule_split_event(again_at, SplitEvent::End(child, configuration.clone()));
        }
        self.schedule_split_event(at, SplitEvent::End(child, configuration));
    }

    pub(super) fn abort_split(&mut self, child: GroupId) {
        let mut map = ClusterMap::clone(&self.plan.map);
        let split = &self.splits.planned[&child];
        if !map.abort_split(split.parent, child) {
            return;
        }

        let has_fork = split.reached.contains(&Stage::Forked);
        self.record.count(if has_fork { Situation::SplitAbortedAfterFork } else { Situation::SplitAbortedBeforeFork });
        self.store_map(map, || format!("the split of {child} is aborted"));
        self.reach_stage(child, Stage::Aborted);
    }

    /// Stores the map with the child and its configuration in one revision, if the split is still planned.
    pub(super) fn decide_split(&mut self, child: GroupId, configuration: GroupConfiguration) {
        let mut map = ClusterMap::clone(&self.plan.map);
        let PlannedSplit { parent, wiped, .. } = self.splits.planned[&child];
        let Some(keyspace) = map.keyspace_of(parent).map(|keyspace| keyspace.id) else { return };
        if !map.decide_split(parent, child, configuration.epoch) {
            return self.record.count(Situation::DecisionTooLate);
        }
        self.record.count(Situation::SplitDecided);
        if self.splits.planned.contains_key(&parent) {
            self.record.count(Situation::ChildSplit);
        }
        if !self.former_replicas(parent).is_empty() {
            self.record.count(Situation::SplitAfterRelocation);
        }

        let replicas = map.replicas(child).to_vec();
        self.store_map(map, || format!("{child} splits from {parent}"));
        let configuration = configuration.stored_in(ConfigVersion(self.plan.map.version().0));
        self.metadata.create(child, configuration.clone());
        self.announce_to(replicas.clone(), child, &configuration);
        self.plan.groups.push(GroupPlan { keyspace, group: child, replicas, keys: Vec::new() });

        let lost = configuration.in_sync.iter().copied().find(|member| Some(member.node) == wiped);
        if let Some(member) = lost {
            self.host_mut(member.node).reverted.insert(member.data);
        }
        self.split_ledger(parent, child, lost);
        let verdict = self.check_forks(child, wiped);
        self.require("splits (durable forks)", verdict);
        self.reach_stage(child, Stage::Decided);
    }

    /// Checks that each replica is a member of a new child, and has its fork on disk.
    fn check_forks(&self, child: GroupId, wiped: Option<NodeId>) -> Result<(), String> {
        let has_fork = |node: NodeId| Some(node) == wiped || self.has_fork(node, child);
        let is_member = |node: NodeId| self.metadata.read(child).is_in_sync(node) && has_fork(node);
        let missing = self.plan.map.replicas(child).iter().find(|node| !is_member(**node));
        missing.map_or(Ok(()), |node| Err(format!("{child} begins without a fork on {node}")))
    }

    pub(super) fn has_fork(&self, node: NodeId, child: GroupId) -> bool {
        matches!(hard_state(&self.hosts[&node].disk, child), Ok(Some(_)))
    }

    pub(super) fn has_aborted_fork(&self) -> bool {
        let aborted = self.splits.planned.keys().filter(|child| self.plan.map.is_removed(**child));
        aborted.map(|child| group_range(*child)).any(|range| {
            let spaces = self.hosts.values().flat_map(|host| Space::ALL.map(|space| host.disk.dump(space)));
            spaces.flatten().any(|(key, _)| range.contains(&key))
        })
    }

    /// Returns the children that the map plans on a node.
    pub(crate) fn children_planned_on(&self, node: NodeId) -> Vec<GroupId> {
        let plans = self.plan.map.split_plans().filter(|(parent, _)| self.plan.map.replicas(*parent).contains(&node));
        plans.map(|(_, plan)| plan.child).collect()
    }

    /// Whether the planned children tolerate that a node loses data. Nothing repairs a fork before the decision.
    pub(crate) fn may_lose_forks(&self, node: NodeId) -> bool {
        let children = self.children_planned_on(node);
        children.iter().all(|child| self.splits.planned[child].wiped.is_none_or(|wiped| wiped == node))
    }

    pub(crate) fn note_lost_forks(&mut self, node: NodeId) {
        for child in self.children_planned_on(node) {
            self.splits.planned.entry(child).and_modify(|split| split.wiped = Some(node));
        }
    }
}
