//! Summarises a [`ClusterState`] for status and metrics.
//!
//! Placement replaces a replica by a **rebuild**: it adds a learner first, so the group briefly has a surplus replica.

use crate::choose::zone_counts;
use crate::cluster_state::{ClusterState, GroupEntry};
use crate::members::{learners, living_members};
use crate::moves::{MoveStatus, moves};
use crate::shortage::DiskShortage;
use crate::splits::{ScaleStatus, running_scales};
use crate::stalls::Rebuild;
use fulcrum_types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Summary of a [`ClusterState`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assessment {
    /// Groups with fewer live in-sync members than their keyspace requires.
    pub under_replicated: Vec<GroupId>,
    /// Learners that are replacing other replicas.
    pub rebuilds: Vec<Rebuild>,
    /// Groups whose replicas are spread over fewer zones than they could be.
    pub narrow: Vec<GroupId>,
    /// Groups with two or more replicas in one zone, if these are at least half, and the others too few for writes.
    /// An even spread over the keyspace's `zones` does not count.
    pub concentrated: Vec<GroupId>,
    /// Groups with two replicas on one machine, other than a replica and its replacement.
    pub sharing_machine: Vec<GroupId>,
    /// Groups whose primary is not in their primary zone.
    pub outside_primary_zone: Vec<GroupId>,
    /// Number of distinct zones among the nodes.
    pub zones: usize,
    /// The highest replication factor of any keyspace.
    pub wanted: usize,
    /// The draining nodes, each with the number of replicas and primaries that it still has.
    pub draining: BTreeMap<NodeId, Draining>,
    /// Why the cluster needs more disks.
    pub disk_shortage: DiskShortage,
    /// Groups with a planned split.
    pub splitting: Vec<GroupId>,
    /// The scales in progress.
    pub scales: Vec<ScaleStatus>,
    /// The keyspaces that have data outside their zones, or lack nodes or room in them.
    pub moves: Vec<MoveStatus>,
}

/// The number of replicas and primaries that a draining node still has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Draining {
    /// Number of replicas on the node. A removed replica counts until its data is released.
    pub replicas: usize,
    /// Number of groups with their primary on this node.
    pub primaries: usize,
}

/// Summarises a cluster state.
#[must_use]
pub fn assess(cluster_state: &ClusterState) -> Assessment {
    let zones: BTreeSet<&str> = cluster_state.nodes.values().filter_map(|node| node.zone.as_deref()).collect();
    let mut assessment = Assessment {
        zones: zones.len(),
        wanted: cluster_state.groups.values().map(|group| group.wanted).max().unwrap_or(0),
        disk_shortage: DiskShortage::of(cluster_state),
        scales: running_scales(cluster_state),
        ..Assessment::default()
    };
    assessment.moves = moves(cluster_state, &assessment.disk_shortage);
    let drained = cluster_state.nodes.iter().filter(|(_, node)| node.draining);
    assessment.draining = drained.map(|(id, _)| (*id, Draining::default())).collect();

    for (id, group) in &cluster_state.groups {
        if living_members(cluster_state, group).count() < group.wanted {
            assessment.under_replicated.push(*id);
        }
        let rebuilt = rebuilds_of(cluster_state, group).map(|node| Rebuild { group: *id, node });
        assessment.rebuilds.extend(rebuilt);
        assessment.splitting.extend(group.planned_child.map(|_| *id));

        // These faults of the layout matter when a zone or a machine fails.
        let listed_zones = zones.iter().filter(|zone| group.zones.allows(Some(zone))).count();
        if is_narrow(cluster_state, group, listed_zones) {
            assessment.narrow.push(*id);
        }
        if cluster_state.lacks_machines(group) {
            assessment.sharing_machine.push(*id);
        }
        if is_concentrated(cluster_state, group, listed_zones) {
            assessment.concentrated.push(*id);
        }
        if cluster_state.misplaced_primary(group).is_some() {
            assessment.outside_primary_zone.push(*id);
        }

        // Count what the draining nodes still hold of this group.
        for (node, remaining) in &mut assessment.draining {
            if group.involves(*node) {
                remaining.replicas += 1;
            }
            if group.configuration.primary == Some(*node) {
                remaining.primaries += 1;
            }
        }
    }
    assessment
}

/// Returns the learners that are being rebuilt to replace other replicas. A learner counts only while the group has
/// more replicas than its keyspace requires.
pub(crate) fn rebuilds_of(cluster_state: &ClusterState, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
    let has_surplus = group.configuration.replicas.len() > group.wanted;
    learners(cluster_state, group).filter(move |node| has_surplus && !cluster_state.is_draining(*node))
}

/// Whether the replicas are in fewer zones than they could be, if this number of `zones` is open to them.
fn is_narrow(cluster_state: &ClusterState, group: &GroupEntry, zones: usize) -> bool {
    let replicas = &group.configuration.replicas;
    let named: Vec<&str> = replicas.iter().filter_map(|node| cluster_state.zone(*node)).collect();
    let used: BTreeSet<&str> = named.iter().copied().collect();
    // Each node without a zone counts as a zone of its own.
    used.len() + (replicas.len() - named.len()) < zones.min(replicas.len())
}

/// Whether one zone has several replicas and at least half of all, and the others are too few for writes.
///
/// A group with a surplus replica does not count, because a replacement often shares the zone of the old replica.
/// Neither does an even spread over a short list of zones, because the user has chosen it.
fn is_concentrated(cluster_state: &ClusterState, group: &GroupEntry, listed_zones: usize) -> bool {
    let replicas = &group.configuration.replicas;
    let counts = zone_counts(replicas.iter().filter_map(|node| cluster_state.zone(*node)));
    let most = counts.into_values().max().unwrap_or(0);
    let accepted = if group.zones.is_any() { 1 } else { replicas.len().div_ceil(listed_zones.max(1)) };
    let is_fatal = replicas.len() - most < group.write_quorum.unwrap_or(group.min_in_sync);
    replicas.len() <= group.wanted && most > accepted && most * 2 >= replicas.len() && is_fatal
}
