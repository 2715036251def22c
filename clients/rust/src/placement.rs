//! Placement status and settings, and node maintenance, for operators.

use crate::admin::Admin;
use crate::error::Error;
use fulcrum_api::wire::v1;
use fulcrum_types::{GroupId, NodeId};
use std::time::Duration;

/// Placement status: which groups are under-replicated, and what the cluster is doing about it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementStatus {
    /// The node that currently makes placement decisions for the cluster, if there is one.
    pub acting: Option<NodeId>,
    /// Groups that have fewer live in-sync replicas than their keyspace's replication factor.
    pub under_replicated: Vec<GroupId>,
    /// Replacement replicas that are being built: the group and the receiving node.
    pub rebuilds: Vec<(GroupId, NodeId)>,
    /// Groups that could be spread over more zones than they are now.
    pub narrow: Vec<GroupId>,
    /// Number of different zones among the nodes.
    pub zones: u32,
    /// Highest replication factor of all keyspaces.
    pub wanted: u32,
    /// Nodes that are being drained.
    pub draining: Vec<DrainingNode>,
}

/// A node that is being drained, and what it still holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainingNode {
    /// The node.
    pub node: NodeId,
    /// Number of remaining replicas.
    pub replicas: u32,
    /// Number of groups that it still leads.
    pub primaries: u32,
}

/// Placement timeouts and limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementSettings {
    /// When a node has had no lease for this long, the cluster rebuilds its replicas on other nodes.
    pub rebuild_after: Duration,
    /// Maximum number of concurrent rebuilds in the cluster. Each node receives at most one at a time.
    pub rebuilds: u32,
    /// Minimum time between two transfers of a primary for load balancing. Zero disables all balancing.
    pub rebalance_interval: Duration,
    /// For this long after a failover, balancing pauses.
    pub failover_cooldown: Duration,
    /// How long a healthy cluster must be unbalanced before it relocates replicas. Zero disables relocations.
    pub rebalance_after: Duration,
}

/// Changes to [`PlacementSettings`]. `None` keeps the current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlacementChange {
    /// See [`PlacementSettings::rebuild_after`].
    pub rebuild_after: Option<Duration>,
    /// See [`PlacementSettings::rebuilds`].
    pub rebuilds: Option<u32>,
    /// See [`PlacementSettings::rebalance_interval`].
    pub rebalance_interval: Option<Duration>,
    /// See [`PlacementSettings::failover_cooldown`].
    pub failover_cooldown: Option<Duration>,
    /// See [`PlacementSettings::rebalance_after`].
    pub rebalance_after: Option<Duration>,
}

impl Admin {
    /// Drains a node: moves its primaries and replicas to other nodes, a few at a time. [`Admin::status`] shows the
    /// progress.
    ///
    /// # Errors
    /// The node does not exist, or there are too few other nodes for its replicas.
    pub async fn drain_node(&self, node: NodeId) -> Result<(), Error> {
        self.set_drained(node, false).await
    }

    /// Cancels a drain. Replicas that have already moved stay where they are.
    ///
    /// # Errors
    /// The node does not exist.
    pub async fn abort_drain(&self, node: NodeId) -> Result<(), Error> {
        self.set_drained(node, true).await
    }

    /// Removes a node from the cluster map. The node must be stopped and must hold no replicas.
    ///
    /// # Errors
    /// The node does not exist, is alive or still holds replicas. Nothing was changed.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Error> {
        self.call(v1::RemoveNodeRequest { node: node.0 }).await.map(drop)
    }

    async fn set_drained(&self, node: NodeId, abort: bool) -> Result<(), Error> {
        let request = v1::DrainNodeRequest { node: node.0, abort };
        self.call(request).await.map(drop)
    }

    /// Changes the given settings, if any, and returns the settings in force.
    ///
    /// # Errors
    /// A value is invalid, or the metadata store cannot be reached.
    pub async fn placement(&self, change: PlacementChange) -> Result<PlacementSettings, Error> {
        let ms = |time: Option<Duration>| time.map(|t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
        let request = v1::PlacementRequest {
            rebuild_after_ms: ms(change.rebuild_after),
            rebuilds: change.rebuilds,
            rebalance_interval_ms: ms(change.rebalance_interval),
            failover_cooldown_ms: ms(change.failover_cooldown),
            rebalance_after_ms: ms(change.rebalance_after),
        };
        let answer = self.call(request).await?;
        Ok(PlacementSettings {
            rebuild_after: Duration::from_millis(answer.rebuild_after_ms),
            rebuilds: answer.rebuilds,
            rebalance_interval: Duration::from_millis(answer.rebalance_interval_ms),
            failover_cooldown: Duration::from_millis(answer.failover_cooldown_ms),
            rebalance_after: Duration::from_millis(answer.rebalance_after_ms),
        })
    }
}

pub(crate) fn status(wire: v1::status_response::Placement) -> PlacementStatus {
    let groups = |ids: Vec<u64>| ids.into_iter().map(GroupId).collect();
    let rebuilds = wire.rebuilds.into_iter().map(|r| (GroupId(r.group), NodeId(r.node)));
    let draining = wire.draining.into_iter().map(|left| DrainingNode {
        node: NodeId(left.node),
        replicas: left.replicas,
        primaries: left.primaries,
    });
    PlacementStatus {
        acting: (wire.acting != 0).then_some(NodeId(wire.acting)),
        under_replicated: groups(wire.under_replicated),
        rebuilds: rebuilds.collect(),
        narrow: groups(wire.narrow),
        zones: wire.zones,
        wanted: wire.wanted,
        draining: draining.collect(),
    }
}
