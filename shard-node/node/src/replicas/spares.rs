//! Old copies of groups that the cluster map places on other nodes.
//!
//! A late fork of a child on other nodes is a *spare*. It stays until that child serves. Meanwhile the node announces
//! it to the child's replicas, which then refuse a forced start without keys. A forced start that names this
//! node makes the spare a replica.
//!
//! A replica that was relocated before the node started can be a last copy too. The node announces such a *returned*
//! replica like a spare. If the node removes it before its group has answered, it loses its data id and becomes one.

use crate::context::{NodeContext, quorum_read};
use crate::event::Output;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{GroupId, Mono, NodeId, Participant};
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which a node announces a spare, and asks whether its group serves.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// An announcement counts for this long.
const ANNOUNCEMENT_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Spare,
    Returned,
}

/// The spares and returned replicas that this node has or knows of.
#[derive(Default)]
pub(crate) struct Spares {
    /// The copies on this node, with the time of the next probe.
    local: BTreeMap<(Kind, GroupId), Mono>,
    /// The last announcement of a spare on another node.
    announced: BTreeMap<GroupId, (NodeId, Mono)>,
}

impl Spares {
    /// The groups with a spare or a returned replica on this node.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.local.keys().map(|(_, group)| *group)
    }

    /// Whether a group has a spare here. A returned replica does not count.
    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.local.contains_key(&(Kind::Spare, group))
    }

    pub(crate) fn add(&mut self, group: GroupId) {
        debug_assert!(!self.local.contains_key(&(Kind::Returned, group)), "{group} still has a returned replica");
        self.local.insert((Kind::Spare, group), Mono::default());
    }

    /// Returns whether the group had a spare.
    pub(crate) fn remove(&mut self, group: GroupId) -> bool {
        self.local.remove(&(Kind::Spare, group)).is_some()
    }

    pub(crate) fn add_returned(&mut self, group: GroupId) {
        debug_assert!(!self.contains(group), "{group} already has a spare");
        self.local.insert((Kind::Returned, group), Mono::default());
    }

    /// Returns whether the group had a returned replica.
    pub(crate) fn remove_returned(&mut self, group: GroupId) -> bool {
        self.local.remove(&(Kind::Returned, group)).is_some()
    }

    /// Forgets the returned replicas whose groups `map` has removed, or places on the node `own`.
    pub(crate) fn follow_map(&mut self, map: &ClusterMap, own: NodeId) {
        let is_elsewhere = |group| !map.is_removed(group) && !map.replicas(group).contains(&own);
        self.local.retain(|(kind, group), _| *kind == Kind::Spare || is_elsewhere(*group));
    }

    pub(crate) fn note_announcement(&mut self, now: Mono, from: NodeId, group: GroupId) {
        self.announced.insert(group, (from, now));
    }

    pub(crate) fn elsewhere(&self) -> impl Iterator<Item = (GroupId, NodeId)> {
        self.announced.iter().map(|(group, (node, _))| (*group, *node))
    }

    /// Forgets old announcements, and sends the probes that are due.
    pub(crate) fn tick(&mut self, node: &mut NodeContext, now: Mono, map: &ClusterMap) {
        self.announced.retain(|_, (_, received)| now.since(*received) <= ANNOUNCEMENT_FOR);
        for (&(_, group), next_probe) in &mut self.local {
            if now >= *next_probe
                && let Some(keyspace) = map.keyspace_of(group)
            {
                *next_probe = now + PROBE_EVERY;
                probe(node, map, keyspace, group);
            }
        }
    }
}

/// Announces a spare to the replicas of its group, and asks whether that group serves.
fn probe(node: &mut NodeContext, map: &ClusterMap, keyspace: &Keyspace, group: GroupId) {
    for &replica in map.replicas(group) {
        node.notify_peer(replica, group, Body::Spare);
    }
    if let Some(operation) = quorum_read(keyspace, group) {
        let call = node.calls.open(group);
        let to = Participant::new(keyspace.id, group);
        node.emit(Output::Call { call, to, operation, deadline: PROBE_EVERY });
    }
}
