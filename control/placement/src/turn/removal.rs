//! Decides which replica a group gives up in a step of placement.
//!
//! A **member** is a replica in the in-sync set, and a **learner** is one that still catches up. A node is **lost**
//! after `rebuild_after` without a lease, and **leaving** if it is lost or draining. `wanted` is the replication
//! factor. The first of these cases that applies selects the replica:
//!
//! 1. **Abandoned:** a member of a leaderless group is on a lost node, which an operator is draining.
//! 2. **Surplus:** the group has more than `wanted` replicas, and can spare one. This is how a rebuild normally ends.
//!    A live member first passes its change history on. A group that moves gives up a replica outside its zones.
//! 3. **Blocking:** a lost or stalled learner, or a leaving member, takes up the place that a new replica needs.

use super::{EXTRA_REPLICAS_MAX, Turn};
use crate::choose::{shares_machine, zone_counts};
use crate::cluster_state::GroupEntry;
use crate::effect::{Effect, Reason};
use crate::members::{learners, living_members};
use crate::moves::keeps_last_pin;
use fulcrum_types::{GroupId, NodeId};

/// Orders the removable replicas of a group. The fields are compared in this order, and the highest rank goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    is_leaving: bool,
    is_dead: bool,
    is_learner: bool,
    /// False for the only replica in the group's primary zone.
    keeps_primary_zone: bool,
    replicas_in_zone: usize,
    is_overfull: bool,
    replicas_on_node: usize,
    node: NodeId,
}

impl Turn<'_> {
    /// Removes replicas that are not needed, at most one per group and step.
    pub(crate) fn remove(&mut self, effects: &mut Vec<Effect>) {
        for (id, group) in &self.cluster_state.groups {
            if self.changed_groups.contains(id) {
                continue;
            }
            let abandoned = self.abandoned_member(group);
            let removable = abandoned.or_else(|| {
                self.surplus_replica(*id, group).filter(|node| !self.is_source_of_history(*id, group, *node))
            });
            let Some(node) = removable.or_else(|| self.blocking_replica(*id, group)) else {
                continue;
            };

            let configuration = &group.configuration;
            let replicas: Vec<NodeId> = configuration.replicas.iter().copied().filter(|other| *other != node).collect();

            // A member normally keeps its data until it has left the in-sync set. A leaderless member leaves at once,
            // unless a write quorum of 1 lets it have the only copy of a write. It then hands over its writes first.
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
    /// draining. During a relocation, only the replica that it replaces qualifies. Dead members that
    /// [may have the only copies](Self::irreplaceable_dead_members) never qualify.
    fn surplus_replica(&self, id: GroupId, group: &GroupEntry) -> Option<NodeId> {
        let configuration = &group.configuration;
        if configuration.replicas.len() <= group.wanted || group.is_unfounded() {
            return None;
        }

        // Find the candidates. The primary is never one, because it must first transfer its role.
        let needed = self.irreplaceable_dead_members(group);
        let relocated = self.relocations.get(&id).map(|shift| shift.from);
        let is_removable = |node: &NodeId| {
            let must_stay =
                Some(*node) == configuration.primary || needed.contains(node) || self.stays_in_move(id, group, *node);
            relocated.is_none_or(|from| from == *node) && !must_stay && self.is_spare(group, *node)
        };
        let candidates = configuration.replicas.iter().copied().filter(is_removable);

        // Choose the candidate that the group misses least.
        let zones = zone_counts(configuration.replicas.iter().filter_map(|node| self.cluster_state.zone(*node)));
        candidates.max_by_key(|&node| {
            let replicas_in_zone = self.cluster_state.zone(node).map_or(0, |zone| zones[zone]);
            RemovalRank {
                is_leaving: self.leaving.contains(&node),
                is_dead: !self.cluster_state.is_alive(node),
                is_learner: !configuration.is_in_sync(node),
                keeps_primary_zone: replicas_in_zone > 1 || !self.cluster_state.is_in_primary_zone(group, node),
                replicas_in_zone,
                is_overfull: self.disks.of(node).is_overfull(),
                replicas_on_node: self.loads.get(&node).map_or(0, |load| load.replicas),
                node,
            }
        })
    }

    /// Whether a group that moves must keep its replica on `node`. One in the group's zones stays if the others there
    /// are too few, even while it is only a learner. One outside stays while it has the last pin of a cut.
    ///
    /// This follows from the cluster state alone, so that a move continues when another node takes over placement.
    fn stays_in_move(&self, id: GroupId, group: &GroupEntry, node: NodeId) -> bool {
        let cluster_state = self.cluster_state;
        if !cluster_state.must_move(group) {
            return false;
        }
        if cluster_state.is_outside(group, node) {
            let may_wait = !self.leaving.contains(&node) && !self.disks.of(node).is_overfull();
            return may_wait && keeps_last_pin(cluster_state, id, node);
        }

        let machines = cluster_state.machines(self.replicas_in_zones(id, group));
        let others = self.replicas_in_zones(id, group).filter(|other| *other != node);
        cluster_state.machines(others) < machines.min(group.wanted)
    }

    /// Whether a member that stays has yet to copy change history that the live member on `node` has.
    fn is_source_of_history(&self, id: GroupId, group: &GroupEntry, node: NodeId) -> bool {
        let replica = |node| self.cluster_state.measured.replica(id, node);
        living_members(self.cluster_state, group).any(|member| member == node)
            && self.other_staying_members(group, node).any(|other| replica(other).awaits_history_of(&replica(node)))
    }

    /// Whether the group can do without its replica on `node`.
    fn is_spare(&self, group: &GroupEntry, node: NodeId) -> bool {
        let others: Vec<NodeId> = self.other_staying_members(group, node).collect();
        self.suffice_without(group, &others, node) || self.is_replaced(group, node) || self.is_duplicate(group, node)
    }

    /// Whether the member on `node` shares its machine with a member that stays, and no learner can complete the group.
    /// Both count towards `min_in_sync`, so a write could be acknowledged on one machine. One of them therefore goes
    /// even while another replica is dead. Modes with quorums need no such rule, because quorums grow with the members.
    fn is_duplicate(&self, group: &GroupEntry, node: NodeId) -> bool {
        if group.is_voting() || group.is_leaderless() || learners(self.cluster_state, group).next().is_some() {
            return false;
        }
        let others: Vec<NodeId> = self.other_staying_members(group, node).collect();
        group.configuration.is_in_sync(node) && shares_machine(&self.loads, &others, node)
    }

    /// Whether the replicas on `nodes` suffice without the one on `removed`, by their number and by their machines.
    fn suffice_without(&self, group: &GroupEntry, nodes: &[NodeId], removed: NodeId) -> bool {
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

        // Compare the tolerance with and without the voter. Extra voters do not raise the requirement.
        let mut voters: Vec<NodeId> = configuration.in_sync.iter().map(|member| member.node).collect();
        voters.retain(|voter| configuration.replicas.contains(voter));
        let usual_tolerance = group.wanted.saturating_sub(1) / 2;
        let required_tolerance = self.tolerated_failures(&voters).unwrap_or(0).min(usual_tolerance);
        voters.retain(|voter| *voter != node);
        self.suffice_without(group, &voters, node)
            && self.tolerated_failures(&voters).is_some_and(|left| left >= required_tolerance)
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

    /// Finds a lost or stalled learner, or else a leaving member, in a group that is too large to get a replacement.
    fn blocking_replica(&self, id: GroupId, group: &GroupEntry) -> Option<NodeId> {
        let configuration = &group.configuration;
        if configuration.replicas.len() < group.wanted + EXTRA_REPLICAS_MAX || !self.needs_replica(id, group) {
            return None;
        }
        let mut replicas = configuration.replicas.iter().copied();
        replicas
            .find(|node| (self.lost.contains(node) || self.is_stalled(id, *node)) && !configuration.is_in_sync(*node))
            .or_else(|| self.blocking_member(group))
    }

    /// Finds a leaving member without which enough live members remain, even if some of those are draining. A voter
    /// goes earlier, when it [is replaced](Self::is_replaced).
    fn blocking_member(&self, group: &GroupEntry) -> Option<NodeId> {
        let configuration = &group.configuration;
        if group.is_voting() || !self.irreplaceable_dead_members(group).is_empty() {
            return None;
        }

        let may_go = |node: &NodeId| {
            let others: Vec<NodeId> = living_members(self.cluster_state, group).filter(|other| other != node).collect();
            let is_backup = configuration.is_in_sync(*node) && configuration.primary != Some(*node);
            is_backup && self.leaving.contains(node) && self.suffice_without(group, &others, *node)
        };
        configuration.replicas.iter().copied().filter(may_go).min_by_key(|node| self.cluster_state.is_alive(*node))
    }
}
