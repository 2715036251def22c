//! Whether the node is ready, for `/readyz`.
//!
//! A ready node has caught up in every group that the cluster map places on it. A rolling restart that waits until all
//! nodes are ready therefore never takes down two replicas of a group at once. Readiness depends only on this node's
//! replicas. A peer's failure makes this node unready only while a group that the peer led has no new primary.
//!
//! The node uses only what it has learned since its start. It does not ask the metadata store, so it stays ready while
//! the store is down.

use super::Node;
use crate::replicas::HostedReplica;
use crate::unready::Unready;
use fulcrum_types::{MapVersion, Now};

impl Node {
    /// Whether the node is ready, or the first reason why not.
    pub fn readiness(&self, now: Now, disk_healthy: bool) -> Result<(), Unready> {
        if let Some(reason) = self.replicas.fatal() {
            return Err(Unready::Stopping { reason: reason.to_owned() });
        }

        // The node must know the cluster, and the cluster must know the node.
        let node = self.context.settings.node;
        let Some(map) = &self.context.map else {
            return Err(Unready::NoMap);
        };
        if map.version() == MapVersion::ZERO || !map.nodes().contains_key(&node) {
            return Err(Unready::Unregistered(node));
        }

        // Its disk and all its replicas must work.
        if !disk_healthy {
            return Err(Unready::UnhealthyDisk);
        }
        if let Some((group, reason)) = self.replicas.stopped().first_key_value() {
            return Err(Unready::Stopped { group: *group, reason: reason.clone() });
        }

        // Ignore retained replicas. The cluster map places their groups elsewhere, so clients do not use them.
        // Quiescent replicas are ready, because they are in sync and in contact with their peers.
        for (group, replica) in self.replicas.running() {
            if !self.hosting.is_retained(*group) && !self.replicas.quiescence().contains(*group) {
                replica.readiness(node, now)?;
            }
            if replica.keyspace().options.has_history()
                && replica.ordered().is_some_and(|service| service.expects_history(now.mono))
                && self.disk_budget.has_room_for_backfills()
            {
                return Err(Unready::CopyingHistory(*group));
            }
        }
        Ok(())
    }

    /// Whether every group of this node has served since the start, with its data on another node. Files that a salvage
    /// has set aside then hold nothing that a group needs.
    #[must_use]
    pub fn is_served_with_peers(&self) -> bool {
        let is_served = |replica: &HostedReplica| match replica {
            HostedReplica::Ordered(service) => service.log().is_served_with_peers(),
            HostedReplica::Leaderless(service) => service.is_served_with_peers(),
        };
        let knows_all_groups = !self.replicas.running().is_empty()
            && self.replicas.stopped().is_empty()
            && self.hosting.stored().orphans().is_empty();
        knows_all_groups && self.replicas.running().values().all(is_served)
    }
}
