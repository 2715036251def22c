//! The results of a step of placement.

use crate::cluster_state::ClusterState;
use fulcrum_cluster::limits::MAX_CLUSTER_GROUPS;
use fulcrum_types::{ConfigVersion, GroupId, KeyspaceId, NodeId, SlotSet};
use std::collections::BTreeSet;
use thiserror::Error;

/// A change that the caller must carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Changes the cluster map and the group's configuration in one compare-and-swap.
    Place {
        /// The group.
        group: GroupId,
        /// [Store version](fulcrum_types::GroupConfiguration::store_version) of the configuration on which the decision
        /// is based.
        expected: ConfigVersion,
        /// Nodes that keep the group's data. This list is written to the cluster map.
        placed: Vec<NodeId>,
        /// Nodes that have a replica of the group. This list is written to the group's configuration. In a leaderless
        /// group, all other nodes leave the in-sync set.
        replicas: Vec<NodeId>,
        /// Reason for the change.
        reason: Reason,
    },
    /// Asks the primary to transfer its role.
    HandOver {
        /// The group.
        group: GroupId,
        /// The current primary.
        from: NodeId,
        /// The successor, a member of the in-sync set.
        to: NodeId,
    },
    /// Plans splits, in one change of the cluster map.
    PlanSplits(Vec<SplitProposal>),
    /// Aborts a split that the replicas have not ended.
    AbortSplit {
        /// The group that should have split.
        parent: GroupId,
        /// The planned group.
        child: GroupId,
    },
    /// Records that nodes outside the zones of a keyspace have deleted its data.
    ForgetFormerNodes {
        /// The keyspace.
        keyspace: KeyspaceId,
        /// The nodes.
        nodes: Vec<NodeId>,
    },
}

/// A replica or a primary role that changes its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shift {
    pub(crate) group: GroupId,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

/// Why a group cannot split now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SplitObstacle {
    /// The options of the keyspace are changing.
    #[error("the options of the keyspace are changing")]
    Altering,
    /// The cluster map has no room for another group.
    #[error("the cluster has reached its limit of {MAX_CLUSTER_GROUPS} groups")]
    MapFull,
    /// A node of the group has no lease, or is isolated.
    #[error("{0} has a replica on {1}, which is down")]
    NodeDown(GroupId, NodeId),
    /// A node of the group has no space for a fork.
    #[error("{0} has a replica on {1}, whose disk is full")]
    DiskFull(GroupId, NodeId),
    /// A replica is outside the in-sync set.
    #[error("the replica of {0} on {1} is not in sync")]
    NotInSync(GroupId, NodeId),
    /// A rebuild, a drain, a move or a relocation is in progress or due.
    #[error("{0} must first complete a change of its replicas")]
    ChangingReplicas(GroupId),
    /// A disk has too little space for another copy of the group's bookkeeping.
    #[error("{1} has no room to copy the records of retries and transactions of {0}; add space, or let them expire")]
    NoRoomForRecords(GroupId, NodeId),
    /// Recent splits have already copied much bookkeeping of the keyspace.
    #[error("the records of retries and transactions that {0} has from its last split must first expire")]
    InheritedRecords(GroupId),
}

/// A split that the cluster map should plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitProposal {
    /// The group that splits.
    pub parent: GroupId,
    /// The slots of the child.
    pub slots: SlotSet,
    /// Why the group splits.
    pub reason: SplitReason,
}

/// Why a group splits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SplitReason {
    /// The group is too large.
    Size,
    /// The group has had too much load for a minute.
    Load,
    /// An operator has requested more groups.
    Scale,
}

/// Why the replicas of a group change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// Adds a replica, because another one is lost or leaving.
    Rebuild,
    /// Adds a replica that will replace one outside the zones of its keyspace.
    Move,
    /// Adds a replica that will replace one on a fuller node or in a more crowded zone.
    Rebalance,
    /// Removes a replica that the group no longer needs.
    Remove,
    /// Lets a node delete data of a replica that no longer belongs to the group.
    Release,
}

impl Reason {
    /// The reason's name in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Why placement cannot start rebuilds for under-replicated groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildBlocked {
    /// At least half of the machines count as down, because none of their nodes has a lease at the metadata store.
    /// This indicates a larger outage, not the loss of individual nodes.
    TooManyGone {
        /// Number of machines that are down, hold replicas and are not draining.
        gone: usize,
        /// That number plus the number of machines with a live node.
        of: usize,
    },
    /// No suitable live node is available for a new replica of these groups.
    NoRoom {
        /// The groups.
        groups: Vec<GroupId>,
    },
    /// Nodes that are down can have the only copies of acknowledged writes of leaderless groups.
    OnlyCopies {
        /// The nodes.
        nodes: BTreeSet<NodeId>,
    },
}

impl RebuildBlocked {
    /// Blocks rebuilds and moves while at least half of the machines are down. Operators end the block by starting new
    /// nodes, or by draining the dead ones.
    pub(crate) fn by_outage(cluster_state: &ClusterState) -> Option<Self> {
        let replicas = cluster_state.groups.values().flat_map(|group| &group.configuration.replicas);
        let holders: BTreeSet<&NodeId> = replicas.filter(|node| !cluster_state.is_alive(**node)).collect();

        // Count the live nodes, and the dead nodes that still hold replicas and that no operator has drained.
        let nodes = cluster_state.nodes.iter();
        let counted =
            nodes.filter(|(id, node)| node.alive || (!node.draining && holders.contains(id))).map(|(id, _)| *id);

        let total = cluster_state.machines(counted.clone());
        let alive = cluster_state.machines(counted.filter(|node| cluster_state.is_alive(*node)));
        let gone = total - alive;
        (gone > 0 && gone >= alive).then_some(Self::TooManyGone { gone, of: total })
    }
}
