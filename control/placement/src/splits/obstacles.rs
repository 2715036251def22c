//! Tells why a group cannot split now. Placement and the status of a scale use the same test.

use super::bookkeeping::CopiedBookkeeping;
use super::rules::KeyspaceGroups;
use crate::cluster_state::ClusterState;
use crate::effect::{SplitObstacle, SplitReason};
use fulcrum_cluster::limits::MAX_CLUSTER_GROUPS;
use fulcrum_types::GroupId;

impl SplitObstacle {
    /// Returns the first obstacle of a group, which `cluster_state` must contain. All earlier splits count as recent.
    #[must_use]
    pub fn find(cluster_state: &ClusterState, id: GroupId) -> Option<Self> {
        Self::of(cluster_state, id).or_else(|| all_copied_bookkeeping(cluster_state).obstacle(id, SplitReason::Scale))
    }

    pub(super) fn of(cluster_state: &ClusterState, id: GroupId) -> Option<Self> {
        let group = &cluster_state.groups[&id];
        if cluster_state.keyspaces.get(&group.keyspace).is_some_and(|keyspace| keyspace.is_altering) {
            return Some(Self::Altering);
        }
        if cluster_state.groups.len() >= MAX_CLUSTER_GROUPS {
            return Some(Self::MapFull);
        }

        let configuration = &group.configuration;
        for &node in &configuration.replicas {
            if !cluster_state.is_alive(node) {
                return Some(Self::NodeDown(id, node));
            }
            if cluster_state.measured.is_full(node) {
                return Some(Self::DiskFull(id, node));
            }
            if !configuration.is_in_sync(node) {
                return Some(Self::NotInSync(id, node));
            }
        }

        let counts = [group.placed.len(), configuration.replicas.len(), configuration.in_sync.len()];
        let is_draining = group.placed.iter().any(|node| cluster_state.is_draining(*node));
        (counts != [group.wanted; 3] || is_draining || cluster_state.must_move(group))
            .then_some(Self::ChangingReplicas(id))
    }
}

/// A scale in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScaleStatus {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The present number of groups.
    pub groups: usize,
    /// The requested number of groups.
    pub target_groups: usize,
    /// Why a necessary split cannot start.
    pub waiting: Option<SplitObstacle>,
}

/// Only the placement leader knows when a group has split. Here, all splits count as recent.
fn all_copied_bookkeeping(cluster_state: &ClusterState) -> CopiedBookkeeping<'_> {
    let halves = cluster_state.groups.iter().filter_map(|(id, group)| Some([group.parent?, *id]));
    CopiedBookkeeping::new(cluster_state, halves.flatten().collect())
}

pub(crate) fn running_scales(cluster_state: &ClusterState) -> Vec<ScaleStatus> {
    let copied = all_copied_bookkeeping(cluster_state);
    let status = |groups: KeyspaceGroups| {
        let wanted = groups.to_scale();
        let certain = wanted.iter().find_map(|id| SplitObstacle::of(cluster_state, *id));
        Some(ScaleStatus {
            target_groups: groups.keyspace.target_groups?,
            keyspace: groups.keyspace.name.clone(),
            groups: groups.keyspace.groups,
            waiting: certain.or_else(|| wanted.iter().find_map(|id| copied.obstacle(*id, SplitReason::Scale))),
        })
    };
    KeyspaceGroups::all(cluster_state).filter_map(status).collect()
}
