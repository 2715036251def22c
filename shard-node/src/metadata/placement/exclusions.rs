//! Makes placement treat the [isolated](fulcrum_routing::isolated_nodes) nodes like nodes without a lease.
//!
//! A new node is excluded until it has passed a check. A node that has passed is excluded after two failed checks in a
//! row, so that one slow response does not cancel its relocations.

use fulcrum_placement::ClusterState;
use fulcrum_types::{Mono, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The address of each node that has a lease.
pub(super) type Addresses = BTreeMap<NodeId, String>;

/// The results of the last checks.
#[derive(Default)]
pub(super) struct Exclusions {
    checked_at: Option<Mono>,
    /// The nodes of the last check.
    checked: Addresses,
    /// The nodes that have passed the last check.
    passed: BTreeSet<NodeId>,
    /// The nodes that have failed the last check, but had passed the one before it.
    suspected: BTreeSet<NodeId>,
}

impl Exclusions {
    /// Whether the nodes need a check: after `interval`, after a change of the nodes, or to confirm a failure.
    pub(super) fn is_due(&self, now: Mono, interval: Duration, live: &Addresses) -> bool {
        let is_old = self.checked_at.is_none_or(|checked_at| now.since(checked_at) >= interval);
        is_old || *live != self.checked || !self.suspected.is_empty()
    }

    /// Records a check of the `live` nodes.
    pub(super) fn record(&mut self, now: Mono, live: Addresses, has_passed: impl Fn(&NodeId) -> bool) {
        let (passed, mut failed): (BTreeSet<_>, BTreeSet<_>) = live.keys().copied().partition(has_passed);
        failed.retain(|node| self.passed.contains(node) && self.checked.get(node) == live.get(node));
        *self = Self { checked_at: Some(now), checked: live, passed, suspected: failed };
    }

    /// Whether a failed check of this node would change its state to excluded.
    pub(super) fn is_news(&self, node: NodeId) -> bool {
        self.suspected.contains(&node) || !self.checked.contains_key(&node)
    }

    fn excludes(&self, node: NodeId) -> bool {
        !self.passed.contains(&node) && !self.suspected.contains(&node)
    }

    /// Whether `own` may run placement. It may not if it is isolated, or if the nodes that seem isolated to it hold
    /// most replicas. For example, several new nodes can share an outdated secret.
    pub(super) fn may_lead(&self, own: NodeId, cluster_state: &ClusterState) -> bool {
        let groups = cluster_state.groups.values();
        let replicas = groups.flat_map(|group| &group.placed).filter(|node| self.checked.contains_key(node));
        let excluded = replicas.clone().filter(|node| self.excludes(**node)).count();
        let is_isolated = self.checked.contains_key(&own) && self.excludes(own);
        !is_isolated && 2 * excluded <= replicas.count()
    }

    /// Marks the excluded nodes as dead.
    pub(super) fn apply(&self, cluster_state: &mut ClusterState) {
        for (node, entry) in &mut cluster_state.nodes {
            entry.alive &= !self.excludes(*node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_placement::GroupEntry;
    use fulcrum_types::GroupId;

    const NOW: Mono = Mono(0);
    const INTERVAL: Duration = Duration::from_secs(5);

    fn nodes(count: u64) -> Addresses {
        (1..=count).map(|node| (NodeId(node), node.to_string())).collect()
    }

    #[test]
    fn a_new_node_is_excluded_at_once_and_a_known_one_after_two_failures() {
        let mut exclusions = Exclusions::default();
        exclusions.record(NOW, nodes(3), |_| true);
        assert!(!exclusions.is_due(NOW, INTERVAL, &nodes(3)));
        assert!(exclusions.is_due(NOW, INTERVAL, &nodes(4)) && exclusions.excludes(NodeId(4)));

        exclusions.record(NOW, nodes(4), |node| node.0 < 3);
        assert!(!exclusions.excludes(NodeId(3)) && exclusions.excludes(NodeId(4)));
        assert!(exclusions.is_due(NOW, INTERVAL, &nodes(4)));
        exclusions.record(NOW, nodes(4), |node| node.0 < 3);
        assert!(exclusions.excludes(NodeId(3)));

        assert!(exclusions.is_due(NOW + INTERVAL, INTERVAL, &nodes(4)));
        exclusions.record(NOW + INTERVAL, nodes(4), |_| true);
        assert!(!exclusions.excludes(NodeId(3)) && !exclusions.excludes(NodeId(4)));
    }

    #[test]
    fn only_a_node_on_the_side_of_the_replicas_may_lead() {
        let group = GroupEntry { placed: [1, 2, 3].map(NodeId).into(), ..GroupEntry::default() };
        let cluster_state = ClusterState { groups: [(GroupId(1), group)].into(), ..ClusterState::default() };
        let may_lead = |own, passing: &[u64]| {
            let mut exclusions = Exclusions::default();
            exclusions.record(NOW, nodes(7), |node| passing.contains(&node.0));
            exclusions.may_lead(NodeId(own), &cluster_state)
        };
        assert!(may_lead(1, &[1, 2]));
        assert!(!may_lead(3, &[1, 2]));
        assert!(!may_lead(4, &[4, 5, 6, 7]));
    }
}
