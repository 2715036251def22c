//! Tells the members of a group from its learners.
//!
//! A **member** is a replica in the in-sync set, and a **learner** is one that still catches up.

use crate::cluster_state::{ClusterState, GroupEntry};
use fulcrum_types::NodeId;

/// In-sync replicas on nodes with a valid lease.
pub(crate) fn living_members(cluster_state: &ClusterState, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
    let members = group.configuration.in_sync.iter().map(|member| member.node);
    members.filter(|node| cluster_state.is_alive(*node) && group.configuration.replicas.contains(node))
}

/// The living members that can take the primary role. A member with a full disk would hand it over again, and one on
/// probation would lose it again.
pub(crate) fn electable_members(cluster_state: &ClusterState, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
    let measured = &cluster_state.measured;
    living_members(cluster_state, group)
        .filter(|node| !measured.is_full(*node) && !measured.on_probation.contains(node))
}

/// Replicas that are not in sync, on nodes with a valid lease. A group has none before it is founded, or while all its
/// members are dead. Its replicas then receive no data, and must not hold up other groups.
pub(crate) fn learners(cluster_state: &ClusterState, group: &GroupEntry) -> impl Iterator<Item = NodeId> {
    let configuration = &group.configuration;
    let has_live_member = configuration.in_sync.iter().any(|member| cluster_state.is_alive(member.node));
    let has_source = has_live_member && !group.is_unfounded();
    configuration
        .replicas
        .iter()
        .copied()
        .filter(move |node| has_source && !configuration.is_in_sync(*node) && cluster_state.is_alive(*node))
}
