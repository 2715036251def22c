//! What the choice of a replica needs to know about the cluster.

use fulcrum_cluster::ClusterMap;
use fulcrum_types::{Epoch, GroupId, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The last known primary of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Primary {
    /// The node of the primary.
    pub node: NodeId,
    /// The epoch in which it became primary.
    pub epoch: Epoch,
}

/// The cluster as one process sees it.
pub trait ClusterView {
    /// Returns the cluster map.
    fn map(&self) -> &ClusterMap;

    /// Returns the last known primary of the group.
    fn primary(&self, group: GroupId) -> Option<Primary>;

    /// Returns the round-trip time from this process to a node, once it is measured.
    fn round_trip(&self, node: NodeId) -> Option<Duration>;

    /// Returns the shortest round-trip time ever measured to a node, once the measurements span several seconds.
    fn best_round_trip(&self, node: NodeId) -> Option<Duration> {
        self.round_trip(node)
    }

    /// Returns whether this process has a zone, and the node is not in it.
    fn is_outside_zone(&self, node: NodeId) -> bool;

    /// Returns whether the node is known to respond. A view without probes knows that of no node.
    fn is_responsive(&self, _node: NodeId) -> bool {
        false
    }

    /// Returns whether the node has reported a full disk, or keeps falling silent.
    fn is_avoided(&self, node: NodeId) -> bool;
}

/// A view without measurements, in which all nodes are equally near. The simulation uses it.
#[derive(Clone, Debug)]
pub struct StaticView {
    /// The cluster map.
    pub map: Arc<ClusterMap>,
    primaries: BTreeMap<GroupId, Primary>,
}

impl StaticView {
    /// Creates a view with these known primaries.
    #[must_use]
    pub fn new(map: Arc<ClusterMap>, primaries: impl IntoIterator<Item = (GroupId, Primary)>) -> Self {
        Self { map, primaries: primaries.into_iter().collect() }
    }
}

impl ClusterView for StaticView {
    fn map(&self) -> &ClusterMap {
        &self.map
    }

    fn primary(&self, group: GroupId) -> Option<Primary> {
        self.primaries.get(&group).copied()
    }

    fn round_trip(&self, _: NodeId) -> Option<Duration> {
        None
    }

    fn is_outside_zone(&self, _: NodeId) -> bool {
        false
    }

    fn is_avoided(&self, _: NodeId) -> bool {
        false
    }
}
