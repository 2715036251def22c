//! Disks of limited size, which another program fills and frees.
//!
//! **Real code:** the thresholds of the reserve, all rules of the nodes for space, and the obstacles of splits.
//! **Simulated:** the bytes that records and pins take. A disk without free space completes no write.

use super::Fault;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::features::Feature;
use crate::plan::{GroupPlan, Plan, Profile};
use crate::world::{SimulationEvent, World};
use fulcrum_placement::{ClusterState, DiskReport, GroupEntry, NodeEntry, SplitObstacle, StoredReplica};
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

const DISK_BYTES: u64 = 4 << 20;
/// The documented reserve of such a disk.
pub(crate) const RESERVE: u64 = DISK_BYTES / 8;
/// The space that a node's ballast keeps from other programs.
const BALLAST: u64 = RESERVE / 4 * 3;
/// With this much free space, nothing may give way.
pub(crate) const AMPLE: u64 = 4 * RESERVE;
const MEASURE_EVERY: Time = 100 * MS;

/// The other programs, and what they have done to the disks.
pub(crate) struct LimitedDisks {
    programs: BTreeMap<NodeId, OtherProgram>,
    /// When each disk last lacked ample space.
    short_at: BTreeMap<NodeId, Time>,
    pub(crate) rng: Rng,
}

struct OtherProgram {
    taken_bytes: u64,
    /// Whether it also takes the space that the node frees.
    is_greedy: bool,
    until: Time,
}

impl LimitedDisks {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { programs: BTreeMap::new(), short_at: BTreeMap::new(), rng: Feature::LimitedDisks.rng(plan.seed).fork() }
    }

    /// Whether a disk has lacked ample space since this time.
    pub(crate) fn was_short(&self, node: NodeId, since: Time) -> bool {
        self.short_at.get(&node).is_some_and(|at| at + MEASURE_EVERY >= since)
    }

    fn taken_bytes(&self, node: NodeId) -> u64 {
        self.programs.get(&node).map_or(0, |program| program.taken_bytes)
    }
}

impl World {
    /// Lets the other programs work, and sometimes starts one.
    pub(crate) fn tend_disks(&mut self) {
        if !self.plan.has(Feature::LimitedDisks) {
            return;
        }
        self.queue.at(self.now + MEASURE_EVERY, SimulationEvent::TendDisks);
        self.disks.programs.retain(|_, program| program.until > self.now);
        if self.injects_faults && self.plan.profile != Profile::Calm && self.disks.rng.percent(8) {
            self.fill_random_disks();
        }

        for node in self.plan.nodes.clone() {
            self.hosts[&node].disk.advance(Duration::from_nanos(MEASURE_EVERY));
            self.limit_disk(node);
        }
    }

    fn fill_random_disks(&mut self) {
        let rng = &mut self.disks.rng;
        let nodes = if rng.percent(15) { self.plan.nodes.clone() } else { vec![rng.one_of(&self.plan.nodes)] };
        let until = self.now + rng.skewed(200 * MS, 5 * SEC);
        // The node's own writes soon cross the next threshold.
        let free_bytes = rng.one_of(&[0, 0, 0, 1, 2, 3]) * RESERVE + rng.below(8_000);
        for node in nodes {
            self.fill_disk(node, free_bytes, until);
        }
    }

    /// Lets another program take all but `free_bytes` of a disk. If it reaches the ballast, it keeps the disk full.
    pub(crate) fn fill_disk(&mut self, node: NodeId, free_bytes: u64, until: Time) {
        self.record_fault(Fault::DiskFill, || format!("{node} keeps {free_bytes} bytes"));
        let taken_bytes = DISK_BYTES.saturating_sub(self.hosts[&node].disk.usage().total() + free_bytes.max(BALLAST));
        self.disks.programs.insert(node, OtherProgram { taken_bytes, is_greedy: free_bytes < BALLAST, until });
        self.limit_disk(node);
    }

    /// Ends all other programs.
    pub(crate) fn free_disks(&mut self) {
        for node in std::mem::take(&mut self.disks.programs).into_keys() {
            self.limit_disk(node);
        }
    }

    /// Tells a disk its size and the share of the other program. The disk can be new.
    pub(crate) fn limit_disk(&mut self, node: NodeId) {
        if !self.plan.has(Feature::LimitedDisks) {
            return;
        }
        let free_bytes = self.free_bytes(node);
        if let Some(program) = self.disks.programs.get_mut(&node).filter(|program| program.is_greedy) {
            program.taken_bytes += free_bytes.saturating_sub(BALLAST);
        }

        self.hosts[&node].disk.set_volume(DISK_BYTES, self.disks.taken_bytes(node));
        if self.free_bytes(node) < AMPLE {
            self.disks.short_at.insert(node, self.now);
        }
    }

    /// Returns the true free space of a disk, including the ballast.
    pub(crate) fn free_bytes(&self, node: NodeId) -> u64 {
        DISK_BYTES.saturating_sub(self.disks.taken_bytes(node) + self.hosts[&node].disk.usage().total())
    }

    /// Asks placement why a group cannot split. Runs without limited disks also plan the splits that it would avoid.
    pub(crate) fn split_obstacle(&self, group: GroupId) -> Option<SplitObstacle> {
        if !self.plan.has(Feature::LimitedDisks) || self.plan.groups.iter().all(|plan| plan.group != group) {
            return None;
        }

        let mut state = ClusterState::default();
        for plan in &self.plan.groups {
            state.groups.insert(plan.group, self.group_entry(plan));
        }
        for (node, host) in &self.hosts {
            state.nodes.insert(*node, NodeEntry { alive: host.node.is_some(), ..NodeEntry::default() });
            state.measured.disks.extend(self.disk_report(*node).map(|report| (*node, report)));
            for (id, bytes) in host.node.iter().flat_map(|running| running.bookkeeping_bytes()) {
                let contents = state.measured.contents.entry(id).or_default();
                contents.bookkeeping_bytes = contents.bookkeeping_bytes.max(bytes);
            }
        }
        SplitObstacle::find(&state, group)
    }

    fn group_entry(&self, plan: &GroupPlan) -> GroupEntry {
        let keyspace = &self.plan.map.keyspaces()[&plan.keyspace];
        GroupEntry {
            wanted: keyspace.options.replication_factor as usize,
            placed: plan.replicas.clone(),
            configuration: self.metadata.read(plan.group).clone(),
            keyspace: plan.keyspace,
            parent: keyspace.scaling.parents.get(&plan.group).copied(),
            planned_child: keyspace.scaling.plans.get(&plan.group).map(|split| split.child),
            ..GroupEntry::default()
        }
    }

    fn disk_report(&self, node: NodeId) -> Option<DiskReport> {
        let host = &self.hosts[&node];
        let running = host.node.as_ref()?;
        let sizes = running.replica_bytes();
        let replicas = running.group_statuses(host.now(self.now)).map(|status| {
            let replica = StoredReplica {
                bytes: sizes[&status.group],
                is_member: status.core.configuration.is_in_sync(node),
                history: None,
                oldest_cut: status.oldest_cut.map(|index| index.0),
            };
            (status.group, replica)
        });
        Some(DiskReport {
            id: node.to_string(),
            spare_bytes: running.spare_bytes(),
            used_bytes: DISK_BYTES - self.free_bytes(node),
            replicas: replicas.collect(),
        })
    }
}
