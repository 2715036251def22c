//! Finds the lack of space that no relocation can resolve. The cluster then needs more or larger disks.

use crate::choose::{Load, Neighbours};
use crate::cluster_state::{ClusterState, GroupEntry};
use crate::disks::Disks;
use crate::members::learners;
use crate::space::Fit;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// Why a cluster needs more disks. Both lists are empty if it does not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskShortage {
    /// The nodes whose disks stay above 80 %, even if the other disks take what zones, machines and space allow.
    pub overfull_nodes: Vec<NodeId>,
    /// The groups that must replace a replica, and find nodes for it, but none with room.
    pub groups_without_room: Vec<GroupId>,
}

impl DiskShortage {
    /// Whether the cluster has enough disks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.overfull_nodes.is_empty() && self.groups_without_room.is_empty()
    }

    pub(crate) fn of(cluster_state: &ClusterState) -> Self {
        let disks = Disks::reported(&cluster_state.measured).with_pending_changes(cluster_state);
        let mut trial = Trial { cluster_state, loads: cluster_state.loads(), disks };
        let groups = cluster_state.groups.iter().filter(|(id, group)| trial.lacks_room_for_repair(**id, group));
        let groups_without_room = groups.map(|(id, _)| *id).collect();

        trial.relieve_overfull_disks();
        let is_overfull = |node: &NodeId| trial.loads[node].replicas > 0 && trial.disks.of(*node).is_overfull();
        let overfull_nodes = trial.suitable_nodes().filter(is_overfull).collect();
        Self { overfull_nodes, groups_without_room }
    }
}

/// A cluster in which replicas move only by calculation.
struct Trial<'a> {
    cluster_state: &'a ClusterState,
    loads: BTreeMap<NodeId, Load>,
    disks: Disks<'a>,
}

impl Trial<'_> {
    fn suitable_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.loads.iter().filter(|(_, load)| !load.unsuitable).map(|(node, _)| *node)
    }

    fn is_suitable_for(&self, group: &GroupEntry, node: NodeId) -> bool {
        self.loads.get(&node).is_some_and(|load| !load.unsuitable && group.zones.allows(load.zone.as_deref()))
    }

    fn lacks_room_for_repair(&self, id: GroupId, group: &GroupEntry) -> bool {
        let stuck: Vec<NodeId> = learners(self.cluster_state, group)
            .filter(|node| self.disks.fit_of_learner(id, *node) == Fit::None)
            .collect();
        let mut staying = group.configuration.replicas.clone();
        staying.retain(|node| self.is_suitable_for(group, *node) && !stuck.contains(node));
        if staying.len() >= group.wanted {
            return false;
        }

        let neighbours = Neighbours::new(None, &self.loads, &staying);
        let bytes = self.cluster_state.measured.bytes_of(id);
        let is_candidate = |node: &NodeId| !group.involves(*node) && !neighbours.share_machine_with(&self.loads[node]);
        let mut candidates = self.cluster_state.suitable_nodes_in(&group.zones).filter(is_candidate).peekable();
        let has_node = candidates.peek().is_some() || !stuck.is_empty();
        has_node && candidates.all(|node| self.disks.of(node).fit(bytes) < Fit::Ample)
    }

    /// Moves replicas off each overfull disk, until it is no longer overfull or no other disk takes one.
    fn relieve_overfull_disks(&mut self) {
        let mut targets: Vec<NodeId> =
            self.suitable_nodes().filter(|node| self.disks.of(*node).stays_below_limit(0)).collect();
        for (id, group) in &self.cluster_state.groups {
            let mut replicas = group.configuration.replicas.clone();
            for from in &group.configuration.replicas {
                if !self.disks.of(*from).is_overfull() {
                    continue;
                }

                // A group with a surplus replica already has the replacement.
                let mut others: Vec<NodeId> = replicas.iter().copied().filter(|node| node != from).collect();
                if others.len() < group.wanted {
                    let Some(position) = self.find_target(*id, *from, &others, &targets) else { continue };
                    self.disks.add_replica(*id, targets[position]);
                    others.push(targets[position]);
                    // The next search begins after this target, so that the targets fill evenly.
                    targets.rotate_left(position + 1);
                }
                self.disks.remove_replica(*id, *from);
                replicas = others;
            }
        }
    }

    /// Returns the position of the first of `targets` that can replace `from` beside the `others`.
    fn find_target(&self, id: GroupId, from: NodeId, others: &[NodeId], targets: &[NodeId]) -> Option<usize> {
        let bytes = self.cluster_state.measured.relocated_bytes(id, from);
        let group = &self.cluster_state.groups[&id];
        let neighbours = Neighbours::new(group.primary_zone.as_deref(), &self.loads, others);
        let crowding_max = neighbours.crowding(self.loads.get(&from)?);

        targets.iter().position(|node| {
            let load = &self.loads[node];
            let is_apart = !others.contains(node) && !neighbours.share_machine_with(load);
            let is_in_good_zone = neighbours.crowding(load) <= crowding_max && self.is_suitable_for(group, *node);
            is_apart && is_in_good_zone && self.disks.of(*node).stays_below_limit(bytes)
        })
    }
}
