//! Relocates replicas of ordered groups in the steps of placement: add a learner, transfer the role of the old replica,
//! remove that replica, and release its data.
//!
//! Like a drain or a rebuild, a relocation waits neither for a split nor for the removal of orphaned keys.

use super::SplitEvent;
use super::stages::Stage;
use crate::checks::disks::hard_state;
use crate::environment::rng::Rng;
use crate::environment::time::MS;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_node::event::Event;
use fulcrum_types::{Epoch, GroupId, NodeId};
use std::collections::BTreeMap;

/// The running and the finished relocations.
pub(super) struct Relocations {
    /// The replica that each group is giving up.
    leaving: BTreeMap<GroupId, NodeId>,
    /// The replicas that each group has given up.
    removed: BTreeMap<GroupId, Vec<NodeId>>,
    rng: Rng,
}

impl Relocations {
    pub(super) fn new(seed: u64) -> Self {
        Self { leaving: BTreeMap::new(), removed: BTreeMap::new(), rng: Feature::Relocation.rng(seed).fork() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.leaving.is_empty()
    }
}

impl World {
    pub(super) fn is_relocating(&self, group: GroupId) -> bool {
        self.splits.relocations.leaving.contains_key(&group)
    }

    /// Returns the nodes from which a replica of an ordered group was relocated.
    pub(crate) fn former_replicas(&self, group: GroupId) -> &[NodeId] {
        self.splits.relocations.removed.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a removed `async` primary has yet to record its lost writes on disk.
    pub(super) fn awaits_loss_report(&self) -> bool {
        let must_report = |group: GroupId, node: &NodeId| {
            let state = hard_state(&self.hosts[node].disk, group).ok().flatten();
            !self.plan.map.replicas(group).contains(node) && state.is_some_and(|state| state.led > Epoch::ZERO)
        };
        self.splits.relocations.removed.iter().any(|(group, nodes)| {
            self.plan.mode_of(*group).may_lose_writes() && nodes.iter().any(|node| must_report(*group, node))
        })
    }

    /// Starts the turns of placement, and lets most disks keep their orphaned keys.
    pub(super) fn prepare_relocations(&mut self) {
        if !self.plan.has(Feature::Relocation) {
            return;
        }
        for host in self.hosts.values() {
            if self.splits.relocations.rng.percent(75) && !self.plan.has(Feature::LimitedDisks) {
                host.disk.keep_orphaned_keys();
            }
        }
        self.schedule_relocations();
    }

    fn schedule_relocations(&mut self) {
        let at = self.now + self.splits.relocations.rng.range(MS, 60 * MS);
        self.schedule_split_event(at, SplitEvent::ContinueRelocations);
    }

    /// Sometimes relocates the parent or the child just after a stage of their split.
    pub(super) fn aim_relocation(&mut self, child: GroupId, stage: Stage) {
        let parent = self.splits.planned[&child].parent;
        let rng = &mut self.splits.relocations.rng;
        let (percent, group) = match stage {
            Stage::Decided | Stage::Started | Stage::Led => (30, rng.one_of(&[parent, child, child])),
            _ => (5, parent),
        };
        if self.plan.has(Feature::Relocation) && rng.percent(percent) {
            let at = self.now + rng.skewed(0, 20 * MS);
            self.schedule_split_event(at, SplitEvent::Relocate(group));
        }
    }

    pub(super) fn continue_relocations(&mut self) {
        self.schedule_relocations();
        if self.metadata.is_down(self.now) {
            return;
        }
        for (group, old) in self.splits.relocations.leaving.clone() {
            self.continue_relocation(group, old);
        }

        let rng = &mut self.splits.relocations.rng;
        let group = self.plan.groups[rng.index(self.plan.groups.len())].group;
        if self.injects_faults && rng.percent(2) {
            self.begin_relocation(group);
        }
    }

    /// Adds a learner to a group that has begun.
    pub(super) fn begin_relocation(&mut self, group: GroupId) {
        let stored = self.metadata.read(group);
        let is_possible = !self.metadata.is_down(self.now) && stored.primary.is_some();
        if !self.has_load || !is_possible || self.is_relocating(group) {
            return;
        }

        let mut spare = self.plan.nodes.clone();
        spare.retain(|node| !stored.replicas.contains(node));
        let relocations = &mut self.splits.relocations;
        let Some(new) = relocations.rng.pick(&spare) else { return };
        relocations.leaving.insert(group, relocations.rng.one_of(&stored.replicas));

        if self.plan.map.split_plans().any(|(parent, _)| parent == group) {
            self.record.count(Situation::RelocationDuringSplit);
        }
        self.change_replicas(group, |configuration| configuration.replicas.push(new));
    }

    fn continue_relocation(&mut self, group: GroupId, old: NodeId) {
        let stored = self.metadata.read(group);
        let is_removed = !stored.replicas.contains(&old);
        if is_removed && !stored.is_in_sync(old) {
            return self.release_replica(group, old);
        }

        let is_running = |node: NodeId| self.hosts[&node].node.is_some();
        let mut staying = stored.replicas.iter().filter(|node| **node != old);
        if !staying.all(|node| stored.is_in_sync(*node) && is_running(*node)) {
            return;
        }
        // A failover can also promote a removed replica that is still a member.
        if stored.primary == Some(old) {
            if is_running(old) {
                self.deliver(old, Event::HandOver { group, to: None });
            }
            return;
        }
        let is_backfilling = |node: &NodeId| *node != old && self.kept_after(group, *node).is_none();
        if is_removed || (self.plan.has(Feature::History) && stored.replicas.iter().any(is_backfilling)) {
            return;
        }

        if stored.primary.is_some_and(|primary| self.has_orphaned_keys(group, primary)) {
            self.record.count(Situation::RelocatedWithOrphanedKeys);
        }
        self.splits.relocations.removed.entry(group).or_default().push(old);
        self.change_replicas(group, |configuration| configuration.replicas.retain(|node| *node != old));
    }

    /// Lets the node of a removed replica delete its data.
    fn release_replica(&mut self, group: GroupId, old: NodeId) {
        if self.plan.map.replicas(group).contains(&old) {
            self.change_replicas(group, |_| {});
        }

        self.splits.relocations.leaving.remove(&group);
        self.record.count(Situation::ReplicaReplaced);
        if self.splits.planned.contains_key(&group) {
            self.record.count(Situation::ChildRelocated);
        }
    }

    fn has_orphaned_keys(&self, group: GroupId, node: NodeId) -> bool {
        let host = &self.hosts[&node];
        let mut statuses = host.node.iter().flat_map(|running| running.group_statuses(host.now(self.now)));
        statuses.any(|status| status.group == group && status.has_orphaned_keys)
    }
}
