//! The space on the disks of a cluster, with the replicas that are arriving and leaving.
//!
//! The **capacity** of a disk is the size of its replicas plus its [spare space](crate::space). It thus excludes the
//! reserve and the files of other programs. The **used share** is the part of the capacity that replicas take. Nodes on
//! one disk count together, and a node without a report has unlimited room.

use crate::choose::Load;
use crate::cluster_state::{ClusterState, Measurements};
use crate::space::Fit;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// Above this used share, a disk is **overfull**, and replicas leave it.
const OVERFULL_SHARE: f64 = 0.8;
/// A relocation keeps its destination this far below an overfull disk, so that no replica moves back and forth.
const SHARE_MARGIN: f64 = 0.05;
/// A disk is **large** if it can hold this many times the mean data of a node, and at least [`LARGE_BYTES_MIN`].
pub(crate) const LARGE_FACTOR: u64 = 20;
const LARGE_BYTES_MIN: u64 = 1 << 30;
/// Limit for the overhead of a node. More is mostly garbage or the files of other programs, which lower the capacity.
const OVERHEAD_BYTES_MAX: u64 = 512 << 20;

/// One file system. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    nodes: u64,
    stored: u64,
    /// The part of `stored` that new copies of the replicas would take.
    live: u64,
    /// All files together.
    used: u64,
    spare: u64,
    /// What its replicas have not received yet.
    arriving: u64,
    /// The replicas that are being replaced or deleted. They give no room until they are gone.
    leaving: u64,
}

impl Disk {
    const UNLIMITED: Self = Self { nodes: 0, stored: 0, live: 0, used: 0, spare: u64::MAX, arriving: 0, leaving: 0 };

    fn capacity(&self) -> u64 {
        self.stored.saturating_add(self.spare)
    }

    fn share_with(&self, added_bytes: u64) -> f64 {
        let bytes = self.stored.saturating_sub(self.leaving).saturating_add(added_bytes);
        if self.capacity() == 0 { 1.0 } else { bytes as f64 / self.capacity() as f64 }
    }

    fn share_after_copy(&self, bytes: u64) -> f64 {
        self.share_with(self.arriving.saturating_add(bytes))
    }

    pub(crate) fn is_overfull(&self) -> bool {
        self.share_with(0) > OVERFULL_SHARE
    }

    pub(crate) fn is_over_half_full(&self) -> bool {
        self.share_with(0) > 0.5
    }

    /// Each node's part of the used space beyond the size of the groups.
    pub(crate) fn overhead_per_node(&self) -> u64 {
        (self.used.saturating_sub(self.live) / self.nodes.max(1)).min(OVERHEAD_BYTES_MAX)
    }

    /// Each node's part of the capacity, if the overhead counts as stored.
    pub(crate) fn gross_capacity_per_node(&self) -> u64 {
        let nodes = self.nodes.max(1);
        let other_files = (self.used.saturating_sub(self.stored) / nodes).min(OVERHEAD_BYTES_MAX);
        (self.capacity() / nodes).saturating_add(other_files)
    }

    /// How well another replica of this size fits.
    pub(crate) fn fit(&self, bytes: u64) -> Fit {
        Fit::of(self.arriving.saturating_add(bytes), self.spare)
    }

    /// Whether another replica of this size keeps the disk clearly below the limit for overfull ones.
    pub(crate) fn stays_below_limit(&self, bytes: u64) -> bool {
        self.share_after_copy(bytes) <= OVERFULL_SHARE - SHARE_MARGIN
    }

    /// Whether `source` is overfull, and clearly fuller than this disk would be with a replica of this size.
    pub(crate) fn relieves(&self, source: &Self, bytes: u64) -> bool {
        source.is_overfull() && self.share_after_copy(bytes) <= source.share_with(0) - SHARE_MARGIN
    }
}

/// The disks of all nodes that have reported one.
#[derive(Clone, Debug)]
pub(crate) struct Disks<'a> {
    measured: &'a Measurements,
    by_id: BTreeMap<&'a str, Disk>,
}

impl<'a> Disks<'a> {
    /// The disks as the nodes have reported them.
    pub(crate) fn reported(measured: &'a Measurements) -> Self {
        let mut by_id = BTreeMap::new();
        for report in measured.disks.values() {
            let disk = by_id.entry(report.id.as_str()).or_insert(Disk::UNLIMITED);
            disk.nodes += 1;
            disk.stored = disk.stored.saturating_add(report.stored_bytes());
            disk.spare = disk.spare.min(report.spare_bytes);
            disk.used = disk.used.max(report.used_bytes);
            let live = report.replicas.iter().map(|(id, replica)| replica.bytes.min(measured.bytes_of(*id)));
            disk.live = live.fold(disk.live, u64::saturating_add);
        }
        Self { measured, by_id }
    }

    /// Adds the changes of replicas that the reports do not show yet.
    pub(crate) fn with_pending_changes(mut self, cluster_state: &ClusterState) -> Self {
        for (id, group) in &cluster_state.groups {
            for node in &group.configuration.replicas {
                self.add_replica(*id, *node);
            }
        }

        for (node, report) in &cluster_state.measured.disks {
            for id in report.replicas.keys() {
                if cluster_state.groups.get(id).is_some_and(|group| !group.configuration.replicas.contains(node)) {
                    self.remove_replica(*id, *node);
                }
            }
        }
        self
    }

    pub(crate) fn of(&self, node: NodeId) -> Disk {
        self.measured.disks.get(&node).map_or(Disk::UNLIMITED, |report| self.by_id[report.id.as_str()])
    }

    fn of_mut(&mut self, node: NodeId) -> Option<&mut Disk> {
        self.by_id.get_mut(self.measured.disks.get(&node)?.id.as_str())
    }

    /// Reserves space for what the node lacks of a group. A copy that cannot fit takes none: the node refuses it.
    pub(crate) fn add_replica(&mut self, group: GroupId, node: NodeId) {
        let replica = self.measured.replica(group, node);
        let is_complete = replica.is_member && replica.history.is_none_or(|history| !history.is_backfilling);
        if is_complete || self.fit_of_learner(group, node) == Fit::None {
            return;
        }
        let missing_bytes = self.measured.bytes_of(group).saturating_sub(replica.bytes);
        if let Some(disk) = self.of_mut(node) {
            disk.arriving = disk.arriving.saturating_add(missing_bytes);
        }
    }

    /// Records that the node will delete its replica of a group.
    pub(crate) fn remove_replica(&mut self, group: GroupId, node: NodeId) {
        let bytes = self.measured.replica(group, node).bytes;
        if let Some(disk) = self.of_mut(node) {
            disk.leaving = disk.leaving.saturating_add(bytes);
        }
    }

    /// How well a whole copy of the group fits on the node, in place of what the node has of it.
    pub(crate) fn fit_of_learner(&self, group: GroupId, node: NodeId) -> Fit {
        let spare_bytes = self.of(node).spare.saturating_add(self.measured.replica(group, node).bytes);
        Fit::of(self.measured.bytes_of(group), spare_bytes)
    }

    /// Returns each node's part of the capacity of its disk, in bytes.
    fn capacities(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.measured.disks.keys().map(|node| {
            let disk = self.of(*node);
            (*node, disk.capacity() / disk.nodes)
        })
    }

    /// Adds the disks to the loads of their nodes.
    pub(crate) fn describe(&self, loads: &mut BTreeMap<NodeId, Load>) {
        let stored_bytes = self.by_id.values().map(|disk| disk.stored).fold(0, u64::saturating_add);
        let counted = counted_capacities(loads.keys().copied(), &self.capacities().collect(), stored_bytes);
        for (node, load) in loads {
            let disk = self.of(*node);
            load.capacity_bytes = counted[node];
            load.is_overfull = disk.is_overfull();
            load.unsuitable |= disk.fit(0) == Fit::None;
        }
    }
}

/// Returns the capacities in proportion to which `nodes` get replicas, if all of them hold `stored_bytes` together.
///
/// All large disks count as equal, so that the sizes of nearly empty disks do not concentrate the load. A node with an
/// unknown capacity counts like the largest one.
pub(crate) fn counted_capacities(
    nodes: impl Iterator<Item = NodeId>,
    capacities: &BTreeMap<NodeId, u64>,
    stored_bytes: u64,
) -> BTreeMap<NodeId, u64> {
    let mean_bytes = stored_bytes / capacities.len().max(1) as u64;
    let large_bytes = mean_bytes.saturating_mul(LARGE_FACTOR).max(LARGE_BYTES_MIN);
    let largest = capacities.values().max().unwrap_or(&large_bytes);
    nodes.map(|node| (node, (*capacities.get(&node).unwrap_or(largest)).clamp(1, large_bytes))).collect()
}
