//! Decides which replicas to add, remove or release in one step, and which primaries must leave their nodes.
//!
//! [`Placement`](super::Placement) creates one [`Turn`] per step, and keeps all timers itself.

use crate::placement::assessment::{learners, living_members};
use crate::placement::balance::Shift;
use crate::placement::choose::{Load, best_node, crowding, shares_machine, zone_counts};
use crate::placement::cluster_state::{ClusterState, GroupEntry};
use crate::placement::effect::{Effect, Reason, RebuildBlocked};
use fulcrum_types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of replicas that a group may have beyond its replication factor. The limit holds even if more nodes
/// die during a rebuild.
const EXTRA_REPLICAS_MAX: usize = 2;

/// Orders the removable replicas of a group. The fields are compared in this order, and the highest rank goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    is_leaving: bool,
    is_dead: bool,
    is_learner: bool,
    /// False for the only replica in the group's primary zone.
    keeps_primary_zone: bool,
    replicas_in_zone: usize,
    replicas_on_node: usize,
    node: NodeId,
}

/// Working state of one placement step: the nodes whose replicas must move, and the decisions made so far.
pub(crate) struct Turn<'a> {
    pub(crate) cluster_state: &'a ClusterState,
    /// Nodes that have had no lease for `rebuild_after`.
    lost: BTreeSet<NodeId>,
    /// Nodes that must give up all their replicas, because they are lost or draining.
    leaving: BTreeSet<NodeId>,
    relocations: BTreeMap<GroupId, Shift>,
    loads: BTreeMap<NodeId, Load>,
    /// Groups that this step already changes. Further changes to them wait for the next step.
    pub(crate) changed_groups: BTreeSet<GroupId>,
}

impl<'a> Turn<'a> {
    pub(crate) fn new(
        lost: BTreeSet<NodeId>,
        relocations: BTreeMap<GroupId, Shift>,
        cluster_state: &'a ClusterState,
    ) -> Self {
        let nodes = cluster_state.nodes.keys().copied();
        let leaving = nodes.filter(|node| lost.contains(node) || cluster_state.is_draining(*node));
        Self {
            cluster_state,
            leaving: leaving.collect(),
            lost,
            relocations,
            loads: cluster_state.loads(),
            changed_groups: BTreeSet::new(),
        }
    }

    /// Requests new lists of nodes for a group.
    fn place(
        &mut self,
        id: GroupId,
        placed: Vec<NodeId>,
        replicas: Vec<NodeId>,
        reason: Reason,
        effects: &mut Vec<Effect>,
    ) {
        self.changed_groups.insert(id);
        effects.push(Effect::Place {
            group: id,
            expected: self.cluster_state.groups[&id].configuration.store_version(),
            placed,
            replicas,
            reason,
        });
    }

    /// Adds a learner to a group.
    pub(crate) fn add(&mut self, id: GroupId, node: NodeId, reason: Reason, effects: &mut Vec<Effect>) {
        let group = &self.cluster_state.groups[&id];
        let with_learner = |nodes: &[NodeId]| nodes.iter().copied().chain([node]).collect();
        self.place(id, with_learner(&group.placed), with_learner(&group.configuration.replicas), reason, effects);
    }

    /// Lets nodes delete a group's data once they are neither replicas of the group nor in its in-sync set.
    pub(crate) fn release(&mut self, effects: &mut Vec<Effect>) {
        for (id, group) in &self.cluster_state.groups {
            let configuration = &group.configuration;
            let kept = |node: &NodeId| configuration.replicas.contains(node) || configuration.is_in_sync(*node);
            let placed: Vec<NodeId> = group.placed.iter().copied().filter(kept).collect();
            if placed.len() < group.placed.len() {
                self.place(*id, placed, configuration.replicas.clone(), Reason::Release, effects);
            }
        }
    }

    /// Removes replicas that are not needed, at most one per group and step.
    pub(crate) fn remove(&mut self, effects: &mut Vec<Effect>) {
        for (id, group) in &self.cluster_state.groups {
            if self.changed_groups.contains(id) {
                continue;
            }
            let abandoned = self.abandoned_member(group);
            let removable = abandoned.or_else(|| self.surplus_replica(*id, group));
            let Some(node) = removable.or_else(|| self.blocking_replica(group)) else {
                continue;
            };

            let configuration = &group.configuration;
            let replicas: Vec<NodeId> = configuration.replicas.iter().copied().filter(|other| *other != node).collect();

            // With W = 1, a leaderless member can have the only copy of a write. It hands over, and then removes itself.
            let is_evicted = abandoned.is_some() || group.write_quorum.is_some_and(|quorum| quorum > 1);
            let mut placed = group.placed.clone();
            if is_evicted || !configuration.is_in_sync(node) {
                placed.retain(|other| *other != node);
            }
            self.place(*id, placed, replicas, Reason::Remove, effects);
        }
    }

    /// Finds a replica that can be removed. A replica qualifies if it [is replaced](Self::is_replaced) or
    /// [a duplicate](Self::is_duplicate), or if at least `wanted` other replicas are in sync on live nodes that are not
    /// draining. During a relocation, only the replica that it replaces qualifies. [Needed members](Self::needed_dead)
    /// never qualify.
    fn surplus_replica(&self, id: GroupId, group: &GroupEntry) -> Option<NodeId> {
        let configuration = &group.configuration;
        if configuration.replicas.len() <= group.wanted || (configuration.primary.is_none() && !group.is_leaderless()) {
            return None;
        }

        let needed = self.needed_dead(group);
        let relocated = self.relocations.get(&id).map(|shift| shift.from);
        let candidates =
            configuration.replicas.iter().copied().filter(|node| relocated.is_none_or(|from| from == *node)).filter(
                |node| Some(*node) != configuration.primary && !needed.contains(node) && self.is_spare(group, *node),
            );

        let zones = zone_counts(configuration.replicas.iter().filter_map(|node| self.cluster_state.zone(*node)));
        candidates.max_by_key(|&node| {
            let replicas_in_zone = self.cluster_state.zone(node).map_or(0, |zone| zones[zone]);
            RemovalRank {
                is_leaving: self.leaving.contains(&node),
                is_dead: !self.cluster_state.is_alive(node),
                is_learner: !configuration.is_in_sync(node),
                keeps_primary_zone: replicas_in_zone > 1 || !self.cluster_state.is_in_primary_zone(group, node),
                replicas_in_zone,
                replicas_on_node: self.loads.get(&node).map_or(0, |load| load.replicas),
                node,
            }
        })
    }

    /// Whether the group can do without its replica on `node`.
    fn is_spare(&self, group: &GroupEntry, node: NodeId) -> bool {
        let others: Vec<NodeId> = self.successors(group, node).collect();
        self.are_enough(group, &others, node) || self.is_replaced(group, node) || self.is_duplicate(group, node)
    }

    /// Whether the member on `node` shares its machine with a member that stays, and no learner can complete the group.
    /// Both members count towards `min_in_sync`, so they must not wait for a dead replica. Quorums need no such rule,
    /// because they grow with the members.
    fn is_duplicate(&self, group: &GroupEntry, node: NodeId) -> bool {
        if group.is_voting() || group.is_leaderless() || learners(self.cluster_state, group).next().is_some() {
            return false;
        }
        let others: Vec<NodeId> = self.successors(group, node).collect();
        group.configuration.is_in_sync(node) && shares_machine(&self.loads, &others, node)
    }

    /// Whether the replicas on `nodes` suffice without the one on `removed`, by their number and by their machines.
    fn are_enough(&self, group: &GroupEntry, nodes: &[NodeId], removed: NodeId) -> bool {
        let machines = |nodes: &[NodeId]| self.cluster_state.machines(nodes.iter().copied());
        let are_apart = machines(nodes) >= machines(&group.configuration.replicas).min(group.wanted);
        nodes.len() >= group.wanted && (are_apart || shares_machine(&self.loads, nodes, removed))
    }

    /// Whether placement can remove the voter on `node` even though other voters are dead. `node` must be draining, or
    /// must have had no lease for `rebuild_after`. At least `wanted` voters must remain, and they must tolerate as many
    /// further failures as before the removal. Placement does not wait for the other dead voters to be replaced,
    /// because the group would only keep an even number of voters for longer.
    fn is_replaced(&self, group: &GroupEntry, node: NodeId) -> bool {
        let configuration = &group.configuration;
        if !group.is_voting() || !self.leaving.contains(&node) || !configuration.is_in_sync(node) {
            return false;
        }

        let mut voters: Vec<NodeId> = configuration.in_sync.iter().map(|member| member.node).collect();
        voters.retain(|voter| configuration.replicas.contains(voter));
        let usual_tolerance = group.wanted.saturating_sub(1) / 2;
        let required_tolerance = self.tolerated_failures(&voters).unwrap_or(0).min(usual_tolerance);
        voters.retain(|voter| *voter != node);
        self.are_enough(group, &voters, node)
            && self.tolerated_failures(&voters).is_some_and(|left| left >= required_tolerance)
    }

    /// The dead members of a leaderless group, if they can have the only copies of acknowledged writes. A node without
    /// a lease may be on the other side of a partition, where it still accepts writes.
    fn needed_dead(&self, group: &GroupEntry) -> Vec<NodeId> {
        let Some(quorum) = group.write_quorum else {
            return Vec::new();
        };
        let members = group.configuration.in_sync.iter().map(|member| member.node);
        let (living, dead): (Vec<_>, Vec<_>) = members.partition(|node| self.cluster_state.is_alive(*node));
        if dead.len() >= quorum || living.len() + quorum <= group.wanted { dead } else { Vec::new() }
    }

    /// Finds a member of a leaderless group whose node is lost, and which an operator has given up by a drain. It goes
    /// before its replacement joins, because the learners may be waiting for its data.
    fn abandoned_member(&self, group: &GroupEntry) -> Option<NodeId> {
        if !group.is_leaderless() || living_members(self.cluster_state, group).next().is_none() {
            return None;
        }
        let mut members = group.configuration.in_sync.iter().map(|member| member.node);
        members.find(|node| self.lost.contains(node) && self.cluster_state.is_draining(*node))
    }

    /// Finds a lost replica outside the in-sync set, in a group that is too large to get the replacement that it needs.
    fn blocking_replica(&self, group: &GroupEntry) -> Option<NodeId> {
        let configuration = &group.configuration;
        if configuration.replicas.len() < group.wanted + EXTRA_REPLICAS_MAX || !self.needs_replica(group) {
            return None;
        }
        let mut replicas = configuration.replicas.iter().copied();
        replicas.find(|node| self.lost.contains(node) && !configuration.is_in_sync(*node))
    }

    /// The lost nodes whose leaderless replicas stay until the nodes return or are drained.
    pub(crate) fn only_copies(&self) -> Option<RebuildBlocked> {
        let needed = self.cluster_state.groups.values().flat_map(|group| self.needed_dead(group));
        let is_awaited = |node: &NodeId| self.lost.contains(node) && !self.cluster_state.is_draining(*node);
        let nodes: BTreeSet<NodeId> = needed.filter(is_awaited).collect();
        (!nodes.is_empty()).then_some(RebuildBlocked::OnlyCopies { nodes })
    }

    /// Number of further failures that these voters can tolerate. `None` if they have no live majority.
    fn tolerated_failures(&self, voters: &[NodeId]) -> Option<usize> {
        let alive = voters.iter().filter(|node| self.cluster_state.is_alive(**node)).count();
        alive.checked_sub(voters.len() / 2 + 1)
    }

    /// Detects a large outage. Operators end the block by starting new nodes, or by draining the dead ones.
    pub(crate) fn too_many_gone(&self) -> Option<RebuildBlocked> {
        let holds_replicas = |node: &NodeId| self.loads.get(node).is_some_and(|load| load.replicas > 0);
        let nodes = self.cluster_state.nodes.iter();
        let counted =
            nodes.filter(|(id, node)| node.alive || (!node.draining && holds_replicas(id))).map(|(id, _)| *id);

        let of = self.cluster_state.machines(counted.clone());
        let alive = self.cluster_state.machines(counted.filter(|node| self.cluster_state.is_alive(*node)));
        let gone = of - alive;
        (gone > 0 && gone >= alive).then_some(RebuildBlocked::TooManyGone { gone, of })
    }

    /// Adds a replacement replica to each group that has a replica on a draining or long-dead node. Starts at most
    /// `room` rebuilds, and handles the groups with the fewest live members first. Returns the groups for which no
    /// suitable node is left.
    pub(crate) fn rebuild(&mut self, mut room: usize, effects: &mut Vec<Effect>) -> Vec<GroupId> {
        let cluster_state = self.cluster_state;
        let mut receiving: BTreeSet<NodeId> =
            cluster_state.groups.values().flat_map(|group| learners(cluster_state, group)).collect();

        let mut no_room = Vec::new();
        for (living, id) in self.groups_to_rebuild() {
            let group = &cluster_state.groups[&id];
            let staying: Vec<NodeId> = self.staying(group).collect();
            let primary_zone = group.primary_zone.as_deref();
            let is_eligible =
                |node: NodeId| cluster_state.is_alive(node) && !self.leaving.contains(&node) && !group.involves(node);
            let Some(ideal) = best_node(id, primary_zone, &self.loads, &staying, is_eligible) else {
                no_room.push(id);
                continue;
            };
            if room == 0 {
                continue;
            }

            // Spreading over zones matters more than speed. If all candidates in the best zone are already receiving a
            // replica, the group waits for one of them. A drain is not urgent, so it also waits for an emptiest node.
            let is_urgent = living < group.wanted;
            let least_crowding = crowding(primary_zone, &self.loads, &staying, ideal);
            let can_start = |node| {
                let is_in_best_zone = crowding(primary_zone, &self.loads, &staying, node) == least_crowding;
                let is_emptiest = self.loads[&node].replicas == self.loads[&ideal].replicas;
                is_eligible(node) && !receiving.contains(&node) && is_in_best_zone && (is_urgent || is_emptiest)
            };
            let Some(node) = best_node(id, primary_zone, &self.loads, &staying, can_start) else {
                continue;
            };

            room -= 1;
            receiving.insert(node);
            if let Some(load) = self.loads.get_mut(&node) {
                load.replicas += 1;
            }
            self.add(id, node, Reason::Rebuild, effects);
        }
        no_room
    }

    /// Returns the groups that need and can take another replica, with their numbers of live members, fewest first.
    fn groups_to_rebuild(&self) -> Vec<(usize, GroupId)> {
        let mut groups = Vec::new();
        for (id, group) in &self.cluster_state.groups {
            let can_grow = group.configuration.replicas.len() < group.wanted + EXTRA_REPLICAS_MAX;
            if self.needs_replica(group) && can_grow && !self.changed_groups.contains(id) {
                groups.push((living_members(self.cluster_state, group).count(), *id));
            }
        }
        groups.sort_unstable();
        groups
    }

    /// Replicas that stay in the group, including those on nodes that have had no lease for less than `rebuild_after`.
    fn staying(&self, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
        let replicas = group.configuration.replicas.iter().copied();
        replicas.filter(|node| !self.leaving.contains(node) || self.is_vouched_for(group, *node))
    }

    /// Whether the replica on `node` is still in sync although the node has lost its lease. Being in sync shows that
    /// the primary can still reach the replica, so the replica needs no rebuild. Always false for draining nodes. Also
    /// false in `raft`, `paxos` and `leaderless`, where dead replicas stay in the in-sync set.
    fn is_vouched_for(&self, group: &GroupEntry, node: NodeId) -> bool {
        let evicts = !group.is_voting() && !group.is_leaderless();
        evicts && !self.cluster_state.is_draining(node) && group.configuration.is_in_sync(node)
    }

    /// Whether the group needs another replica and has a live primary that can bring the new replica up to date. In
    /// `raft` and `paxos`, the primary also needs a live majority. In a leaderless group, the live members must have
    /// all writes.
    fn needs_replica(&self, group: &GroupEntry) -> bool {
        let configuration = &group.configuration;
        let voters: Vec<NodeId> = configuration.in_sync.iter().map(|member| member.node).collect();
        let can_commit = !group.is_voting() || self.tolerated_failures(&voters).is_some();
        let has_working_primary =
            can_commit && configuration.primary.is_some_and(|primary| self.cluster_state.is_alive(primary));
        let has_source =
            has_working_primary || (group.is_leaderless() && !voters.is_empty() && self.needed_dead(group).is_empty());
        has_source && self.cluster_state.machines(self.staying(group)) < group.wanted
    }

    /// Whether no group is under-replicated and this step changes no group.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_complete = |group: &GroupEntry| {
            living_members(self.cluster_state, group).count() >= group.wanted.min(group.configuration.replicas.len())
        };
        self.changed_groups.is_empty() && self.cluster_state.groups.values().all(is_complete)
    }

    fn primaries_on(&self, node: NodeId) -> usize {
        self.loads.get(&node).map_or(0, |load| load.primaries)
    }

    /// The live in-sync members that stay, except `from`. They can take over its work.
    fn successors(&self, group: &GroupEntry, from: NodeId) -> impl Iterator<Item = NodeId> {
        living_members(self.cluster_state, group).filter(move |node| *node != from && !self.leaving.contains(node))
    }

    /// Finds a group whose primary must move, because the primary's node is draining, is no longer a replica, or has
    /// been replaced by a relocation. Another member must be able to take over.
    pub(crate) fn primary_that_must_go(&self) -> Option<Shift> {
        self.cluster_state.groups.iter().find_map(|(id, group)| {
            let from = group.configuration.primary.filter(|primary| self.cluster_state.is_alive(*primary))?;
            let stays = !self.cluster_state.is_draining(from) && group.configuration.replicas.contains(&from);
            let replaced = |shift: &Shift| shift.from == from && group.configuration.is_in_sync(shift.to);
            if (stays && !self.relocations.get(id).is_some_and(replaced)) || self.changed_groups.contains(id) {
                return None;
            }

            let is_outside = |node: NodeId| !self.cluster_state.is_in_primary_zone(group, node);
            let to =
                self.successors(group, from).min_by_key(|node| (is_outside(*node), self.primaries_on(*node), *node))?;
            Some(Shift { group: *id, from, to })
        })
    }

    /// Returns the member that can take the primary role into the group's primary zone.
    pub(crate) fn successor_in_primary_zone(&self, id: GroupId, group: &GroupEntry) -> Option<NodeId> {
        let replaced = self.relocations.get(&id).map(|shift| shift.from);
        let members = living_members(self.cluster_state, group).filter(|node| Some(*node) != replaced);
        let stays = |node: &NodeId| !self.leaving.contains(node) && self.cluster_state.is_in_primary_zone(group, *node);
        members.filter(stays).min_by_key(|node| (self.primaries_on(*node), *node))
    }
}
