//! Carries out the splits that the cluster map plans for the groups of this node.
//!
//! **Guarantees.** The node asks for a decision only if every replica of the parent has a durable fork of the same
//! position. The child thus begins with all its members, and needs neither an election nor a snapshot.
//!
//! **Protocol.** Each replica reports its stage to the others. One of them *leads*: the primary, or the first
//! replica of a leaderless group.
//!
//! 1. A replica is ready when it has caught up, and its store can fork quickly.
//! 2. When all are ready, the leader reads from the metadata store, because only that store can end a seal.
//! 3. The leader seals the child's slots, and each replica forks. Leaderless replicas first exchange writes.
//! 4. When all have forked, the leader asks the store to decide the split.
//!
//! The services execute the steps at their replicas (`kv/splits.rs`, `leaderless/splits.rs`). [`late_forks`] repeats
//! the forks that an old disk has missed.
//!
//! **Faults.** This state is only in memory. A replica asks the store to abort the split if it has restarted or is
//! about to stop, or if a stage takes too long. Placement then plans another one.

mod early_messages;
mod late_forks;
mod running;

pub(crate) use late_forks::{LateForker, LateForks, check_late_fork};

use crate::context::NodeContext;
use crate::replicas::{HostedReplica, Replicas, StoredGroups};
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::Message;
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, Mono, NodeId, Now};
use running::RunningSplit;
use std::collections::BTreeMap;
use std::time::Duration;

/// The splits that the node's cluster map plans for its replicas.
#[derive(Default)]
pub(crate) struct Splits {
    by_parent: BTreeMap<GroupId, RunningSplit>,
    /// An earlier incarnation can have taken part in the splits of the first map.
    has_seen_map: bool,
    /// When a tick first found each replica sealed. A seal can be older than this incarnation.
    sealed_since: BTreeMap<GroupId, Mono>,
}

impl Splits {
    /// Begins the splits that `map` plans, and forgets those that it has ended.
    pub(crate) fn follow_map(
        &mut self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        stored: &mut StoredGroups,
        now: Mono,
        map: &ClusterMap,
    ) {
        for (_, split) in self.by_parent.extract_if(.., |_, split| !map.is_planned(split.child())) {
            split.end(node, now, map);
        }

        for (parent, plan) in map.split_plans() {
            if self.by_parent.contains_key(&parent) || !map.replicas(parent).contains(&node.settings.node) {
                continue;
            }

            let mut split = RunningSplit::new(parent, *plan, map.replicas(parent), now);
            let is_on_disk = stored.orphans().contains(&plan.child);
            // The fork stays until a map places it here or has aborted the split.
            stored.add_orphan(plan.child);
            if !self.has_seen_map || is_on_disk {
                split.abandon(node, "this node has restarted".into());
            } else {
                let hard_state = replicas.opener_mut().hard_state_of_fork(configuration_of_fork(map, parent));
                node.forks.expect(plan.child, hard_state);
            }
            self.by_parent.insert(parent, split);
        }
        self.has_seen_map = true;
    }

    /// Takes the next step of each split. Clients wait for sealed slots, so every iteration does that.
    pub(crate) fn advance(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        for (parent, split) in &mut self.by_parent {
            if replicas.is_leaving() && !split.is_abandoned() {
                split.abandon(node, "this node is stopping".into());
            }
            if !split.is_abandoned() {
                replicas.with_active(node, now, *parent, |replica, node| split.advance(node, now, replica));
            }
            split.end_iteration(node, now.mono);
        }
    }

    /// Whether the node `own` has reported a fork for a split that its map has not ended.
    pub(crate) fn has_undecided_fork(&self, own: NodeId) -> bool {
        self.by_parent.values().any(|split| split.fork_of(own).is_some())
    }

    /// Notes which replicas are sealed. These are never quiescent.
    pub(crate) fn tick(&mut self, replicas: &Replicas, now: Mono) {
        let is_sealed = |group: &GroupId| replicas.get(*group).is_some_and(HostedReplica::is_sealed);
        self.sealed_since.retain(|group, _| is_sealed(group));
        for group in replicas.quiescence().active_groups().filter(is_sealed) {
            self.sealed_since.entry(group).or_insert(now);
        }
    }

    /// The age of a replica's seal.
    pub(crate) fn sealed_for(&self, group: GroupId, now: Mono) -> Duration {
        self.sealed_since.get(&group).map_or(Duration::ZERO, |since| now.since(*since))
    }

    /// Handles a peer's encoded report of its stage.
    pub(crate) fn note_report(&mut self, now: Mono, from: NodeId, parent: GroupId, bytes: &[u8]) {
        if let Some(split) = self.by_parent.get_mut(&parent) {
            split.note_report(now, from, bytes);
        }
    }

    /// Records that the metadata store has returned a group's configuration.
    pub(crate) fn note_store_response(&mut self, now: Mono, parent: GroupId) {
        if let Some(split) = self.by_parent.get_mut(&parent) {
            split.note_store_response(now);
        }
    }

    /// Keeps a message for a group without a replica, if that group is the child of a running split.
    pub(crate) fn hold_early_message(&mut self, from: NodeId, group: GroupId, message: Message) {
        if let Some(split) = self.by_parent.values_mut().find(|split| split.child() == group) {
            split.early_messages().push(from, message);
        }
    }

    /// Takes the held messages to the children that now run, each with its sender and its group.
    pub(crate) fn take_early_messages(&mut self, replicas: &Replicas) -> Vec<(NodeId, GroupId, Message)> {
        let mut messages = Vec::new();
        for split in self.by_parent.values_mut().filter(|split| replicas.is_running(split.child())) {
            let child = split.child();
            messages.extend(split.early_messages().take().into_iter().map(|(from, message)| (from, child, message)));
        }
        messages
    }

    /// Lets the leaderless children that a new map has opened serve at once, if the node `own` has forked them.
    pub(crate) fn serve_leaderless_forks(&self, replicas: &mut Replicas, own: NodeId) {
        for (parent, split) in &self.by_parent {
            if split.fork_of(own).is_some()
                && let Some(times) = replicas.leaderless(*parent).map(|parent| parent.peer_times())
                && let Some(HostedReplica::Leaderless(child)) = replicas.get_mut(split.child())
            {
                child.serve_fork(times);
            }
        }
    }
}

/// The configuration has the version of `map`, so that an older map cannot delete the fork after a restart.
fn configuration_of_fork(map: &ClusterMap, parent: GroupId) -> GroupConfiguration {
    GroupConfiguration {
        version: ConfigVersion(map.version().0),
        replicas: map.replicas(parent).to_vec(),
        mode_change: map.keyspace_of(parent).and_then(|keyspace| keyspace.alteration.mode_change),
        ..GroupConfiguration::default()
    }
}
