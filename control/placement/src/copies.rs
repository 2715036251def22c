//! Limits the number of replicas that each machine sends and receives at a time.
//!
//! The nodes of a machine share its network and often its disk. The cluster has no limit of its own, so more machines
//! recover faster.

use crate::cluster_state::ClusterState;
use crate::members::living_members;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Machine<'a> {
    Named(&'a str),
    /// A node that names no machine has one of its own.
    Unnamed(NodeId),
}

/// The rebuilds and relocations in progress, by machine.
pub(crate) struct Copies<'a> {
    cluster_state: &'a ClusterState,
    sent: BTreeMap<Machine<'a>, usize>,
    received: BTreeMap<Machine<'a>, usize>,
}

impl<'a> Copies<'a> {
    pub(crate) fn new(cluster_state: &'a ClusterState) -> Self {
        Self { cluster_state, sent: BTreeMap::new(), received: BTreeMap::new() }
    }

    /// Counts a copy of a group to a node.
    pub(crate) fn add(&mut self, group: GroupId, to: NodeId) {
        for machine in self.senders(group) {
            *self.sent.entry(machine).or_default() += 1;
        }
        *self.received.entry(self.machine_of(to)).or_default() += 1;
    }

    pub(crate) fn may_send(&self, group: GroupId) -> bool {
        self.senders(group).iter().all(|machine| self.is_below_limit(self.sent.get(machine)))
    }

    pub(crate) fn may_receive(&self, node: NodeId) -> bool {
        self.is_below_limit(self.received.get(&self.machine_of(node)))
    }

    fn is_below_limit(&self, copies: Option<&usize>) -> bool {
        copies.is_none_or(|copies| *copies < self.cluster_state.settings.rebuilds)
    }

    /// The primary sends the copy. Without a live primary, any member can.
    fn senders(&self, group: GroupId) -> Vec<Machine<'a>> {
        let group = &self.cluster_state.groups[&group];
        match group.configuration.primary.filter(|primary| self.cluster_state.is_alive(*primary)) {
            Some(primary) => vec![self.machine_of(primary)],
            None => living_members(self.cluster_state, group).map(|node| self.machine_of(node)).collect(),
        }
    }

    fn machine_of(&self, node: NodeId) -> Machine<'a> {
        let name = self.cluster_state.nodes.get(&node).and_then(|entry| entry.machine.as_deref());
        name.map_or(Machine::Unnamed(node), Machine::Named)
    }
}
