//! Chooses the replica for the next attempt of a request.

use super::Attempts;
use crate::distance::{nearest, rotate};
use crate::view::ClusterView;
use fulcrum_types::NodeId;

impl Attempts {
    /// Returns the replica to ask next, if one is left in this round.
    pub(super) fn choose(&self, view: &impl ClusterView) -> Option<NodeId> {
        if self.only_node.is_some() {
            return self.only_node;
        }
        if let Some(hint) = self.round.hint
            && self.may_ask(hint)
        {
            return Some(hint);
        }
        if view.map().is_leaderless(self.group) {
            return self.choose_leaderless_replica(view);
        }

        let preferred = if self.kind.needs_primary() { self.primary_to_ask(view) } else { self.choose_reader(view) };
        if preferred.is_some() {
            return preferred;
        }

        // A silent replica would keep the request from a primary that can soon serve it.
        let skips_silent = self.kind.needs_primary()
            && self.history.lost_attempts > 0
            && self.replica_wait.pauses == 0
            && self.responsive_primary(view).is_some();
        let mut replicas = rotate(view.map().replicas(self.group).iter().copied(), self.rotation);
        replicas.find(|node| self.may_ask(*node) && (!skips_silent || view.is_responsive(*node)))
    }

    /// Chooses a replica of a `leaderless` group.
    fn choose_leaderless_replica(&self, view: &impl ClusterView) -> Option<NodeId> {
        let replicas = view.map().replicas(self.group);
        let trusts_none = !replicas.iter().any(|node| self.is_trusted(*node));

        // Requests do not rotate among equally near replicas, so that one replica has the writes of a session.
        let rotation = 0;
        nearest(view, replicas, rotation, |node| self.may_ask(*node) && (trusts_none || self.is_trusted(*node)))
    }

    /// Chooses a replica of an ordered group for a read that any replica may serve.
    fn choose_reader(&self, view: &impl ClusterView) -> Option<NodeId> {
        let replicas = view.map().replicas(self.group);
        let is_usable = |node: &NodeId| self.may_ask(*node) && self.is_trusted(*node);
        let nearest = nearest(view, replicas, self.rotation, is_usable);

        // The primary can prove every level, so it takes over from a replica that has failed.
        let has_failed =
            !self.round.failed_nodes.is_empty() || nearest.is_some_and(|node| self.stale_replicas.contains(&node));
        match self.primary_to_ask(view) {
            Some(primary) if has_failed && self.is_trusted(primary) => Some(primary),
            _ => nearest,
        }
    }

    pub(super) fn responsive_primary(&self, view: &impl ClusterView) -> Option<NodeId> {
        view.primary(self.group).map(|primary| primary.node).filter(|node| view.is_responsive(*node))
    }

    fn primary_to_ask(&self, view: &impl ClusterView) -> Option<NodeId> {
        view.primary(self.group).map(|primary| primary.node).filter(|node| self.may_ask(*node))
    }

    /// Whether the node has not failed in this round.
    pub(super) fn may_ask(&self, node: NodeId) -> bool {
        !self.round.failed_nodes.contains(&node)
    }

    fn is_trusted(&self, node: NodeId) -> bool {
        !self.suspects.contains(&node)
    }
}
