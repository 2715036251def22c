//! Measures the **overhead** of each node: the used space of its disk beyond the size of its groups.
//!
//! The journal and the ballast do not grow with the disk, and the logs depend on the history of each replica. Small
//! disks with equal shares of data can therefore differ widely in their use.

use crate::cluster_state::ClusterState;
use crate::disks::Disks;
use fulcrum_types::{Mono, NodeId};
use std::collections::{BTreeMap, VecDeque};

/// An overhead counts once it has lasted this many times `rebalance_after`. A node needs time to free the space of a
/// removed replica, and must not give up more replicas meanwhile.
const LASTING_PERIODS: u32 = 8;

/// The lowest recent overhead of each node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overheads {
    /// The measurements that are lower than all later ones, oldest first.
    lows: BTreeMap<NodeId, VecDeque<(Mono, u64)>>,
}

impl Overheads {
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState, disks: &Disks) {
        let reports = &cluster_state.measured.disks;
        let window = cluster_state.settings.rebalance_after * LASTING_PERIODS;
        self.lows.retain(|node, _| reports.contains_key(node));
        for node in reports.keys() {
            let bytes = disks.of(*node).overhead_per_node();
            let lows = self.lows.entry(*node).or_default();
            lows.retain(|(seen_at, low)| *low < bytes && now.since(*seen_at) < window);
            lows.push_back((now, bytes));
        }
    }

    /// The lasting overhead of a node, in bytes.
    pub(crate) fn of(&self, node: NodeId) -> u64 {
        self.lows.get(&node).and_then(VecDeque::front).map_or(0, |(_, bytes)| *bytes)
    }
}
