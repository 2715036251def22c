//! Tells from the probes whether a group is **stopped**: no node that this process reaches accepts its writes.
//!
//! Each node names the groups that it leads with enough replicas. One rule thus covers every cause, in every mode. The
//! probes take the path of the requests, which can be a relay.
//!
//! The result is only a hint, and can be one round of probes old. Two rules keep a wrong hint from blocking a caller:
//!
//! - Each finding of a stopped group has its nodes probed again, so the hint is corrected after one round trip.
//! - A node counts as the primary of all its groups before its first probe, and while it answers only requests.

use crate::RoutingView;
use crate::node_table::NodeHealth;
use fulcrum_types::GroupId;
use parking_lot::RwLock;
use std::sync::Arc;
use tokio::sync::Notify;

/// The groups whose writes one node accepts.
#[derive(Debug, Default)]
pub(crate) struct WritableGroups {
    /// Sorted. `None` if they are unknown.
    groups: RwLock<Option<Vec<u64>>>,
    /// Asks the prober for a newer list.
    pub(crate) refresh: Notify,
}

impl WritableGroups {
    /// Takes the list in the response to a probe.
    pub(crate) fn record(&self, mut groups: Vec<u64>) {
        groups.sort_unstable();
        *self.groups.write() = Some(groups);
    }

    /// Records a probe without a response. Under overload, a node can still have answered requests meanwhile.
    pub(crate) fn record_failure(&self, is_silent: bool) {
        *self.groups.write() = is_silent.then(Vec::new);
    }
}

impl NodeHealth {
    /// Whether the node accepts the writes of a group. `None` if that is unknown.
    fn accepts_writes(&self, group: GroupId) -> Option<bool> {
        if self.is_suspected() {
            return Some(false);
        }
        self.writable.groups.read().as_ref().map(|groups| groups.binary_search(&group.0).is_ok())
    }
}

impl RoutingView {
    /// Returns whether a group is stopped, and most of its replicas are silent. No failover will then end that soon.
    #[must_use]
    pub fn is_down(&self, group: GroupId) -> bool {
        let replicas = self.map.replicas(group);
        let silent = replicas.iter().filter_map(|node| self.nodes.get(*node)).filter(|node| node.is_suspected());
        2 * silent.count() > replicas.len() && self.is_stopped(group)
    }

    /// Returns whether an ordered group is known to be stopped, and then has its nodes probed again.
    #[must_use]
    pub fn is_stopped(&self, group: GroupId) -> bool {
        let replicas = self.map.replicas(group);
        let rows = || replicas.iter().filter_map(|node| self.nodes.get(*node));
        let may_lead = |node: &Arc<NodeHealth>| node.accepts_writes(group) != Some(false);
        // A primary can be missing from the replicas in an old map.
        let leads = |node: &Arc<NodeHealth>| node.accepts_writes(group) == Some(true);
        if replicas.is_empty() || rows().any(may_lead) || self.nodes.all().any(leads) {
            return false;
        }

        rows().for_each(|node| node.writable.refresh.notify_one());
        true
    }
}
