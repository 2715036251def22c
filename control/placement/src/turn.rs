//! Decides which replicas to add, remove or release in one step, and which primaries must leave their nodes.
//!
//! [`Placement`](super::Placement) creates one [`Turn`] per step, and keeps all timers itself.
//!
//! A node is **lost** after `rebuild_after` without a lease, and **leaving** if it is lost or draining. A replica on a
//! leaving node is replaced over several steps:
//!
//! 1. [`Turn::rebuild`] adds a **learner** on another node. It catches up, and becomes a **member** of the in-sync set.
//! 2. [`Turn::remove`] removes the old replica, because the group now has more than the `wanted` number.
//! 3. [`Turn::release`] lets the old node delete its data.
//!
//! The same steps replace a **stalled** learner, which makes no progress on a disk that lacks room. They also
//! **move** a group into the zones of its keyspace, one replica at a time.

mod removal;

use crate::choose::{Load, Neighbours, best_node};
use crate::cluster_state::{ClusterState, GroupEntry};
use crate::copies::Copies;
use crate::disks::Disks;
use crate::effect::{Effect, Reason, RebuildBlocked, Shift};
use crate::members::{electable_members, learners, living_members};
use crate::space::Fit;
use crate::stalls::Rebuild;
use fulcrum_types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of replicas that a group may have beyond its replication factor. The limit holds even if more nodes
/// die during a rebuild.
const EXTRA_REPLICAS_MAX: usize = 2;

/// Working state of one placement step: the nodes whose replicas must move, and the decisions made so far.
pub(crate) struct Turn<'a> {
    pub(crate) cluster_state: &'a ClusterState,
    /// Nodes that have had no lease for `rebuild_after`.
    lost: BTreeSet<NodeId>,
    /// Nodes that must give up all their replicas, because they are lost or draining.
    leaving: BTreeSet<NodeId>,
    /// The learners that must be replaced, because their disks lack room.
    pub(crate) stalled: BTreeSet<Rebuild>,
    /// The nodes with active learners, including those of this step. A node receives one replica at a time.
    pub(crate) receiving: BTreeSet<NodeId>,
    /// The copies that count towards the limit of each machine, including those of this step.
    pub(crate) copies: Copies<'a>,
    /// The groups that are about to split, or have just split. Balancing skips them.
    pub(crate) splitting: BTreeSet<GroupId>,
    /// Whether a group that lacks a replica waits for the end of other copies.
    pub(crate) is_repair_waiting: bool,
    /// The disks, including the learners of this step.
    pub(crate) disks: Disks<'a>,
    /// The relocations in progress. The balancer owns them.
    relocations: BTreeMap<GroupId, Shift>,
    /// The load of each node, including the rebuilds that this step has started.
    pub(crate) loads: BTreeMap<NodeId, Load>,
    /// Groups that this step already changes. Further changes to them wait for the next step.
    pub(crate) changed_groups: BTreeSet<GroupId>,
}

impl<'a> Turn<'a> {
    pub(crate) fn new(
        lost: BTreeSet<NodeId>,
        stalled: BTreeSet<Rebuild>,
        relocations: BTreeMap<GroupId, Shift>,
        cluster_state: &'a ClusterState,
        reported: Disks<'a>,
    ) -> Self {
        let nodes = cluster_state.nodes.keys().copied();
        let leaving = nodes.filter(|node| lost.contains(node) || cluster_state.is_draining(*node));

        let mut receiving = BTreeSet::new();
        for (id, group) in &cluster_state.groups {
            let is_active = |node: &NodeId| !stalled.contains(&Rebuild { group: *id, node: *node });
            receiving.extend(learners(cluster_state, group).filter(is_active));
        }

        let mut disks = reported.with_pending_changes(cluster_state);
        for shift in relocations.values() {
            disks.remove_replica(shift.group, shift.from);
        }
        let mut loads = cluster_state.loads();
        disks.describe(&mut loads);

        Self {
            cluster_state,
            stalled,
            receiving,
            copies: Copies::new(cluster_state),
            splitting: BTreeSet::new(),
            is_repair_waiting: false,
            disks,
            leaving: leaving.collect(),
            lost,
            relocations,
            loads,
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

    /// Adds a learner to a group. The later decisions of this step take it into account.
    pub(crate) fn add(&mut self, id: GroupId, node: NodeId, reason: Reason, effects: &mut Vec<Effect>) {
        self.copies.add(id, node);
        self.receiving.insert(node);
        self.disks.add_replica(id, node);
        if let Some(load) = self.loads.get_mut(&node) {
            load.replicas += 1;
        }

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

    /// The dead members of a leaderless group, if they can have the only copies of acknowledged writes. A node without
    /// a lease may be on the other side of a partition, where it still accepts writes.
    fn irreplaceable_dead_members(&self, group: &GroupEntry) -> Vec<NodeId> {
        let Some(quorum) = group.write_quorum else {
            return Vec::new();
        };
        let members = group.configuration.in_sync.iter().map(|member| member.node);
        let (living, dead): (Vec<_>, Vec<_>) = members.partition(|node| self.cluster_state.is_alive(*node));

        // The dead members may have acknowledged writes among themselves, or every live member may have missed a write.
        let dead_form_quorum = dead.len() >= quorum;
        let living_overlap_every_quorum = living.len() + quorum > group.wanted;
        if dead_form_quorum || !living_overlap_every_quorum { dead } else { Vec::new() }
    }

    /// The lost nodes whose leaderless replicas stay until the nodes return or are drained.
    pub(crate) fn blocked_by_only_copies(&self) -> Option<RebuildBlocked> {
        let needed = self.cluster_state.groups.values().flat_map(|group| self.irreplaceable_dead_members(group));
        let is_awaited = |node: &NodeId| self.lost.contains(node) && !self.cluster_state.is_draining(*node);
        let nodes: BTreeSet<NodeId> = needed.filter(is_awaited).collect();
        (!nodes.is_empty()).then_some(RebuildBlocked::OnlyCopies { nodes })
    }

    /// Number of further failures that these voters can tolerate. `None` if they have no live majority.
    fn tolerated_failures(&self, voters: &[NodeId]) -> Option<usize> {
        let alive = voters.iter().filter(|node| self.cluster_state.is_alive(**node)).count();
        alive.checked_sub(voters.len() / 2 + 1)
    }

    /// Adds a replacement replica to each group that has a replica on a draining or long-dead node. Handles the groups
    /// with the fewest live members first. Returns the groups for which no suitable node is left.
    pub(crate) fn rebuild(&mut self, effects: &mut Vec<Effect>) -> Vec<GroupId> {
        let mut without_node = Vec::new();
        for (living, id) in self.groups_to_rebuild() {
            // This also runs at the limit, to report the groups without a node.
            let is_urgent = living < self.cluster_state.groups[&id].wanted;
            let Some(fit) = self.best_possible_fit(id, is_urgent) else {
                without_node.push(id);
                continue;
            };
            if self.copies.may_send(id)
                && let Some(node) = self.choose_learner(id, fit, is_urgent)
            {
                self.add(id, node, Reason::Rebuild, effects);
            } else if is_urgent {
                self.is_repair_waiting = true;
            }
        }
        without_node
    }

    /// Adds a learner to each group that has a replica outside its zones, and no other change of its replicas.
    pub(crate) fn start_moves(&mut self, effects: &mut Vec<Effect>) {
        for (id, group) in &self.cluster_state.groups {
            let is_settled = group.placed.len() == group.wanted && group.configuration.replicas.len() == group.wanted;
            if !is_settled || !self.cluster_state.must_move(group) || self.changed_groups.contains(id) {
                continue;
            }

            // The primary goes first. Its transfer would restart a running copy, and it sends later ones from nearby.
            let awaits_transfer = self.successors_in_zones(group).next().is_some();
            if !awaits_transfer
                && self.has_source(group)
                && self.copies.may_send(*id)
                && let Some(node) = self.choose_learner(*id, Fit::Ample, false)
            {
                self.add(*id, node, Reason::Move, effects);
            }
        }
    }

    /// Whether neither the node nor its machine is too busy for another copy.
    pub(crate) fn may_receive(&self, node: NodeId) -> bool {
        !self.receiving.contains(&node) && self.copies.may_receive(node)
    }

    /// Whether a node could take a replica of the group with this fit, if it were not busy.
    fn is_eligible(&self, id: GroupId, node: NodeId, fit: Fit) -> bool {
        let group = &self.cluster_state.groups[&id];
        let stays = self.cluster_state.is_alive(node) && !self.leaving.contains(&node);
        let is_allowed = !group.involves(node) && !self.cluster_state.is_outside(group, node);
        let measured = &self.cluster_state.measured;
        let bytes = if fit == Fit::Ample { measured.bytes_of(id) } else { measured.least_bytes_on(id, node) };
        stays && is_allowed && self.disks.of(node).fit(bytes) >= fit
    }

    /// Returns how well a new replica of the group can fit, or `None` if no node can take it. A tight fit suffices
    /// only for a group that lacks a replica, and has no active learner.
    fn best_possible_fit(&self, id: GroupId, is_urgent: bool) -> Option<Fit> {
        let group = &self.cluster_state.groups[&id];
        let staying: Vec<NodeId> = self.replicas_in_zones(id, group).collect();
        let neighbours = Neighbours::new(None, &self.loads, &staying);
        let has_node = |fit| {
            self.loads
                .iter()
                .any(|(node, load)| !neighbours.share_machine_with(load) && self.is_eligible(id, *node, fit))
        };

        if has_node(Fit::Ample) {
            return Some(Fit::Ample);
        }
        let may_be_tight = is_urgent && learners(self.cluster_state, group).all(|node| self.is_stalled(id, node));
        (may_be_tight && has_node(Fit::Tight)).then_some(Fit::Tight)
    }

    /// Returns the node for a new replica, or `None` if the group should wait for a node that is busy.
    fn choose_learner(&self, id: GroupId, fit: Fit, is_urgent: bool) -> Option<NodeId> {
        let group = &self.cluster_state.groups[&id];
        let staying: Vec<NodeId> = self.replicas_in_zones(id, group).collect();
        let primary_zone = group.primary_zone.as_deref();
        let ideal = best_node(id, primary_zone, &self.loads, &staying, |node| self.is_eligible(id, node, fit))?;
        let ideal = &self.loads[&ideal];

        // Spreading over zones matters more than speed. If all candidates in the best zone are already receiving a
        // replica, the group waits for one of them. A drain is not urgent, so it also waits for an emptiest node.
        let neighbours = Neighbours::new(primary_zone, &self.loads, &staying);
        best_node(id, primary_zone, &self.loads, &staying, |node| {
            let load = &self.loads[&node];
            let is_in_best_zone = neighbours.crowding(load) == neighbours.crowding(ideal);
            let is_good_enough = is_in_best_zone && (is_urgent || load.is_as_empty_as(ideal));
            is_good_enough && self.may_receive(node) && self.is_eligible(id, node, fit)
        })
    }

    /// Returns the groups that need and can take another replica, with their numbers of live members, fewest first.
    fn groups_to_rebuild(&self) -> Vec<(usize, GroupId)> {
        let mut groups = Vec::new();
        for (id, group) in &self.cluster_state.groups {
            let can_grow = group.configuration.replicas.len() < group.wanted + EXTRA_REPLICAS_MAX;
            if self.needs_replica(*id, group) && can_grow && !self.changed_groups.contains(id) {
                groups.push((living_members(self.cluster_state, group).count(), *id));
            }
        }
        groups.sort_unstable();
        groups
    }

    /// Replicas that stay in the group, including those on nodes that have had no lease for less than `rebuild_after`.
    fn staying_replicas(&self, id: GroupId, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
        let replicas = group.configuration.replicas.iter().copied().filter(move |node| !self.is_stalled(id, *node));
        replicas.filter(|node| !self.leaving.contains(node) || self.is_reached_by_primary(group, *node))
    }

    /// The staying replicas that no move will replace.
    fn replicas_in_zones(&self, id: GroupId, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
        self.staying_replicas(id, group).filter(|node| !self.cluster_state.is_outside(group, *node))
    }

    fn is_stalled(&self, group: GroupId, node: NodeId) -> bool {
        self.stalled.contains(&Rebuild { group, node })
    }

    /// Whether the replica on `node` is still in sync although the node has lost its lease. Being in sync shows that
    /// the primary can still reach the replica, so the replica needs no rebuild. Always false for draining nodes. Also
    /// false where dead replicas stay in the in-sync set: in `raft`, `paxos` and `leaderless`, and below `min_in_sync`.
    fn is_reached_by_primary(&self, group: &GroupEntry, node: NodeId) -> bool {
        let has_minimum = living_members(self.cluster_state, group).count() >= group.min_in_sync;
        let primary_evicts_dead = !group.is_voting() && !group.is_leaderless() && has_minimum;
        primary_evicts_dead && !self.cluster_state.is_draining(node) && group.configuration.is_in_sync(node)
    }

    /// Whether the group needs another replica, and can bring it up to date. Replicas that share a machine count as one.
    fn needs_replica(&self, id: GroupId, group: &GroupEntry) -> bool {
        self.has_source(group) && self.cluster_state.machines(self.staying_replicas(id, group)) < group.wanted
    }

    /// Whether the group has a live primary that can bring a new replica up to date. In `raft` and `paxos`, the primary
    /// also needs a live majority. In a leaderless group, the live members must have all writes.
    ///
    /// Two kinds of groups need the new replica to elect a primary: one that too few replicas could found, and one
    /// whose only live member stays below `min_in_sync`.
    fn has_source(&self, group: &GroupEntry) -> bool {
        let configuration = &group.configuration;
        let members: Vec<NodeId> = configuration.in_sync.iter().map(|member| member.node).collect();

        // A learner copies its data from the primary or, in a leaderless group, from the members.
        let can_commit = !group.is_voting() || self.tolerated_failures(&members).is_some();
        let has_working_primary =
            can_commit && configuration.primary.is_some_and(|primary| self.cluster_state.is_alive(primary));
        let members_have_all_writes =
            group.is_leaderless() && !members.is_empty() && self.irreplaceable_dead_members(group).is_empty();
        let has_live_member = living_members(self.cluster_state, group).next().is_some();
        let could_elect = group.is_unfounded() || (has_live_member && !group.is_voting() && !group.is_leaderless());
        has_working_primary || members_have_all_writes || could_elect
    }

    /// Whether this step changes no group, and no node with replicas is away for less than `rebuild_after`. The return
    /// of such a node would undo a transfer for balance.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_awaited = |node: &NodeId| !self.cluster_state.is_alive(*node) && !self.leaving.contains(node);
        self.changed_groups.is_empty() && !self.loads.iter().any(|(node, load)| load.replicas > 0 && is_awaited(node))
    }

    fn competing_primaries(&self, group: &GroupEntry, node: NodeId) -> usize {
        self.loads.get(&node).map_or(0, |load| load.competing_primaries(group.primary_zone.as_deref()))
    }

    /// The live in-sync members that stay, except `from`. They can take over its work.
    fn other_staying_members(&self, group: &GroupEntry, from: NodeId) -> impl Iterator<Item = NodeId> {
        living_members(self.cluster_state, group).filter(move |node| *node != from && !self.leaving.contains(node))
    }

    /// The members in the group's zones that can take over from a primary outside them. None if it is inside.
    fn successors_in_zones(&self, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
        let is_outside = |node: NodeId| self.cluster_state.is_outside(group, node);
        let must_go = group.configuration.primary.is_some_and(is_outside);
        let members = electable_members(self.cluster_state, group);
        members.filter(move |node| must_go && !is_outside(*node) && !self.leaving.contains(node))
    }

    /// Finds the groups whose primary must move, because its node is draining, is no longer a replica, is outside the
    /// group's zones, or has been replaced by a relocation. Another member must be able to take over.
    pub(crate) fn primaries_that_must_go(&self) -> impl Iterator<Item = Shift> {
        let mut successors = Vec::new();
        self.cluster_state.groups.iter().filter_map(move |(id, group)| {
            // Only a live primary can hand over its role.
            let from = group.configuration.primary.filter(|primary| self.cluster_state.is_alive(*primary))?;
            let is_removed = self.cluster_state.is_draining(from) || !group.configuration.replicas.contains(&from);
            let replaces_primary = |shift: &Shift| shift.from == from && group.configuration.is_in_sync(shift.to);
            let can_enter_zones = self.successors_in_zones(group).next().is_some();
            let must_go = is_removed || can_enter_zones || self.relocations.get(id).is_some_and(replaces_primary);
            if !must_go || self.changed_groups.contains(id) {
                return None;
            }

            // Prefer a reliable successor, then one in the group's zones and its primary zone, and then the node with
            // the fewest primaries.
            let on_probation = &self.cluster_state.measured.on_probation;
            let is_outside = |node: NodeId| {
                (self.cluster_state.is_outside(group, node), !self.cluster_state.is_in_primary_zone(group, node))
            };
            let primaries =
                |node| self.competing_primaries(group, node) + successors.iter().filter(|to| **to == node).count();
            let to = self
                .other_staying_members(group, from)
                .filter(|node| !self.cluster_state.measured.is_full(*node))
                .min_by_key(|node| (on_probation.contains(node), is_outside(*node), primaries(*node), *node))?;
            successors.push(to);
            Some(Shift { group: *id, from, to })
        })
    }

    /// Returns the member that can take the primary role into the group's primary zone.
    pub(crate) fn successor_in_primary_zone(&self, id: GroupId, group: &GroupEntry) -> Option<NodeId> {
        let replaced = self.relocations.get(&id).map(|shift| shift.from);
        let members = electable_members(self.cluster_state, group).filter(|node| Some(*node) != replaced);
        let stays = |node: &NodeId| !self.leaving.contains(node) && self.cluster_state.is_in_primary_zone(group, *node);
        members.filter(stays).min_by_key(|node| (self.competing_primaries(group, *node), *node))
    }
}
