//! The faulty nodes for which a group may wait, by the limits in the design pages.
//!
//! The waits follow from the injected restarts, torn writes and removals, and from the disks. The status of a replica
//! has no part in them, because a replica that waits by mistake would excuse itself.

use super::LastingFault;
use crate::checks::disks::{Inspection, hard_state};
use crate::environment::network::Endpoint;
use crate::plan::GroupPlan;
use crate::plan::features::Feature;
use crate::world::World;
use fulcrum_types::{GroupId, Index, Member, Mode, NodeId, Receipt};
use std::collections::{BTreeMap, BTreeSet};

/// The injected faults that can still justify a wait.
#[derive(Default)]
pub(crate) struct WaitCauses {
    /// The replicas that have crashed, and have acknowledged no new write since.
    restarts: BTreeMap<(GroupId, NodeId), Restart>,
    /// The replicas that placement has removed.
    removed: BTreeSet<(GroupId, NodeId)>,
}

#[derive(Default)]
struct Restart {
    /// The end of the group's longest log at the crash.
    last: Index,
    has_torn_write: bool,
}

impl WaitCauses {
    /// A replica that has stored a new write has compared its log with that of the primary.
    pub(crate) fn note_write(&mut self, receipt: &Receipt) {
        self.restarts.retain(|(group, node), restart| {
            *group != receipt.group || receipt.index <= restart.last || !receipt.acknowledged_by.contains(node)
        });
    }

    pub(crate) fn note_removal(&mut self, group: GroupId, node: NodeId) {
        self.removed.insert((group, node));
    }

    fn has_torn_write(&self, group: GroupId, node: NodeId) -> bool {
        self.restarts.get(&(group, node)).is_some_and(|restart| restart.has_torn_write)
    }
}

impl World {
    pub(crate) fn note_restart(&mut self, node: NodeId, has_torn_write: bool) {
        if !self.plan.has(Feature::LastingFaults) {
            return;
        }
        for group in self.groups_on(node).into_iter().chain(self.children_planned_on(node)) {
            let ends = self.plan.nodes.iter().filter_map(|peer| Some(self.status(group, *peer)?.last.index));
            let last = ends.max().unwrap_or_default();
            let restart = self.wait_causes.restarts.entry((group, node)).or_default();
            restart.last = last;
            restart.has_torn_write |= has_torn_write;
        }
    }

    /// Returns the faulty nodes without which the group may stop.
    pub(super) fn allowed_waits(&self, plan: &GroupPlan) -> Vec<NodeId> {
        let core = plan.replicas.iter().filter(|node| !self.lasting_faults.contains_key(node));
        match self.plan.mode_of(plan.group) {
            Mode::Async => Vec::new(),
            Mode::Leaderless => self.waits_after_removal(plan),
            // Only an election needs the comparison of logs.
            _ if self.is_served(plan.group) => Vec::new(),
            _ => core.flat_map(|node| self.waits_after_restart(plan.group, *node)).collect(),
        }
    }

    /// A restarted replica waits if the members that it cannot rely on can have committed a write alone.
    fn waits_after_restart(&self, group: GroupId, node: NodeId) -> Vec<NodeId> {
        let is_voting = self.plan.mode_of(group).is_voting();
        let always_waits = !is_voting && self.plan.options.min_in_sync > 1;
        let restart = self.wait_causes.restarts.get(&(group, node));
        if !restart.is_some_and(|restart| always_waits || restart.has_torn_write) {
            return Vec::new();
        }

        let Ok(Some(hard)) = hard_state(&self.hosts[&node].disk, group) else { return Vec::new() };
        let members = hard.configuration.in_sync;
        let is_ahead = |member: &Member| self.is_ahead_of(group, member.node, node);
        let is_missing = |member: &&Member| match self.lasting_faults.get(&member.node) {
            Some(LastingFault::Down | LastingFault::HangingDisk) => true,
            Some(_) => !self.network.connects(Endpoint::Node(node), Endpoint::Node(member.node)) || is_ahead(member),
            None => false,
        };
        let (missing, present): (Vec<&Member>, Vec<&Member>) = members.iter().partition(is_missing);

        // Without a torn write, any one member can run on an old disk.
        let intact = Vec::from_iter(present.into_iter().filter(|member| self.is_intact(group, member)));
        let suspects = intact.iter().filter(|member| self.wait_causes.has_torn_write(group, member.node)).count();
        let unreliable = members.len() - intact.len() + suspects.max(1);
        let quorum = if is_voting { members.len() / 2 + 1 } else { members.len() };
        if unreliable < quorum && !(is_voting && missing.iter().copied().any(is_ahead)) {
            return Vec::new();
        }
        missing.iter().map(|member| member.node).collect()
    }

    /// Whether the disk of `node` has a longer log than that of `other`.
    fn is_ahead_of(&self, group: GroupId, node: NodeId, other: NodeId) -> bool {
        let end = |node: NodeId| {
            let last = Inspection::of(&self.hosts[&node].disk, group, self.plan.limits(group)).ok()?.last();
            Some((last.epoch, last.index))
        };
        end(node) > end(other)
    }

    /// Writes wait if faulty members and removed replicas can form a quorum that does not know of the removal.
    fn waits_after_removal(&self, plan: &GroupPlan) -> Vec<NodeId> {
        let options = &self.plan.map.keyspaces()[&plan.keyspace].options;
        let stored = self.metadata.read(plan.group);
        let faulty = self.lasting_faults.keys().copied();
        let (members, mut removed): (Vec<NodeId>, Vec<NodeId>) = faulty.partition(|node| stored.is_in_sync(*node));
        removed.retain(|node| self.wait_causes.removed.contains(&(plan.group, *node)));

        let can_form_quorum =
            members.len() + removed.len() > (options.replication_factor - options.write_quorum) as usize;
        if options.write_quorum > 1 && !removed.is_empty() && can_form_quorum { members } else { Vec::new() }
    }
}
