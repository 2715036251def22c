//! Tells how far each keyspace is from its list of `zones`, and why.
//!
//! A **move** replaces the replicas outside the list, and `turn` carries it out. A removed replica stays on the disk of
//! a node that is down. The cluster map therefore remembers the **former nodes** of a keyspace, until they report that
//! they have none of its data.

use crate::cluster_state::{ClusterState, GroupEntry, KeyspaceEntry};
use crate::effect::{Effect, RebuildBlocked};
use crate::members::living_members;
use crate::shortage::DiskShortage;
use fulcrum_cluster::keyspace::ZoneList;
use fulcrum_types::{GroupId, KeyspaceId, NodeId};
use std::collections::BTreeSet;
use thiserror::Error;

/// A keyspace that has data outside its zones, or lacks nodes or room in them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStatus {
    /// The name of the keyspace.
    pub keyspace: String,
    /// Its list.
    pub zones: ZoneList,
    /// The number of replicas that its groups should have together.
    pub replicas: usize,
    /// The number of replicas outside the list.
    pub replicas_outside: usize,
    /// The nodes outside the list that have such a replica, or have not deleted a removed one.
    pub nodes_outside: Vec<NodeId>,
    /// What the zones lack.
    pub shortage: Option<ZoneShortage>,
    /// Another reason for which replicas stay outside.
    pub obstacle: Option<MoveObstacle>,
}

/// Why the zones of a keyspace cannot hold all its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ZoneShortage {
    /// The live nodes that are not draining run on too few machines.
    #[error("each group needs {wanted} machines there that are up and not draining, and finds {usable}")]
    Machines {
        /// The number of these machines.
        usable: usize,
        /// The replication factor.
        wanted: usize,
    },
    /// A group needs a new replica, and no disk has room for it.
    #[error("no disk there has room for a replica of {0}")]
    Room(GroupId),
}

/// Why a move waits, although the zones have nodes and room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum MoveObstacle {
    /// Placement adds no replicas during an outage.
    #[error("at least half of the machines are down")]
    Outage,
    /// The group would lose redundancy or writes.
    #[error("{0} has a replica on {1}, which is down")]
    NodeDown(GroupId, NodeId),
    /// A new replica lacks the cuts from before its copy.
    #[error("a snapshot or a backup archive still reads the replica of {0} on {1}")]
    Pinned(GroupId, NodeId),
}

/// A keyspace with a list of zones.
struct ListedKeyspace<'a> {
    cluster_state: &'a ClusterState,
    id: KeyspaceId,
    keyspace: &'a KeyspaceEntry,
    /// Any of the groups. All have the same zones and replication factor.
    sample: &'a GroupEntry,
    groups: Vec<(GroupId, &'a GroupEntry)>,
}

impl<'a> ListedKeyspace<'a> {
    fn all(cluster_state: &'a ClusterState) -> impl Iterator<Item = Self> {
        cluster_state.groups_by_keyspace().into_iter().filter_map(move |(id, groups)| {
            let (_, sample) = *groups.first().filter(|(_, group)| !group.zones.is_any())?;
            Some(Self { cluster_state, id, keyspace: cluster_state.keyspaces.get(&id)?, sample, groups })
        })
    }

    fn is_outside(&self, node: NodeId) -> bool {
        self.cluster_state.is_outside(self.sample, node)
    }

    /// Whether the node has data of the keyspace. Without a report, the cluster map decides.
    fn has_data_on(&self, node: NodeId) -> bool {
        let has_kept_data = match self.cluster_state.measured.disks.get(&node) {
            Some(disk) => self.groups.iter().any(|(id, _)| disk.replicas.contains_key(id)),
            None => self.keyspace.former_nodes.contains(&node),
        };
        has_kept_data || self.groups.iter().any(|(_, group)| group.involves(node))
    }

    fn shortage(&self, without_room: &BTreeSet<&GroupId>) -> Option<ZoneShortage> {
        let usable = self.cluster_state.machines(self.cluster_state.suitable_nodes_in(&self.sample.zones));
        if usable < self.sample.wanted {
            return Some(ZoneShortage::Machines { usable, wanted: self.sample.wanted });
        }
        self.groups.iter().find(|(id, _)| without_room.contains(id)).map(|(id, _)| ZoneShortage::Room(*id))
    }

    fn obstacle(&self, is_outage: bool) -> Option<MoveObstacle> {
        let cluster_state = self.cluster_state;
        self.groups.iter().filter(|(_, group)| cluster_state.must_move(group)).find_map(|&(id, group)| {
            if is_outage {
                return Some(MoveObstacle::Outage);
            }
            let replicas = group.configuration.replicas.iter().copied();
            // A dead replica outside is simply replaced, unless the others may lack its writes or its vote.
            let has_majority = 2 * living_members(cluster_state, group).count() > group.wanted;
            let is_replaceable = |node| self.is_outside(node) && has_majority && group.write_quorum != Some(1);
            let down = replicas.clone().find(|node| !cluster_state.is_alive(*node) && !is_replaceable(*node));
            let mut pinned = replicas.filter(|node| self.is_outside(*node) && keeps_last_pin(cluster_state, id, *node));
            down.map(|node| MoveObstacle::NodeDown(id, node)).or_else(|| Some(MoveObstacle::Pinned(id, pinned.next()?)))
        })
    }
}

/// Whether the replica on `node` has a cut that no other live member has.
pub(crate) fn keeps_last_pin(cluster_state: &ClusterState, id: GroupId, node: NodeId) -> bool {
    let others = living_members(cluster_state, &cluster_state.groups[&id]).filter(|other| *other != node);
    cluster_state.measured.has_last_pin(id, node, &Vec::from_iter(others))
}

pub(crate) fn moves(cluster_state: &ClusterState, disk_shortage: &DiskShortage) -> Vec<MoveStatus> {
    let is_outage = RebuildBlocked::by_outage(cluster_state).is_some();
    let without_room = disk_shortage.groups_without_room.iter().collect();
    let statuses = ListedKeyspace::all(cluster_state).map(|listed| {
        let placed = listed.groups.iter().flat_map(|(_, group)| &group.placed);
        let nodes = cluster_state.nodes.keys().copied();
        MoveStatus {
            keyspace: listed.keyspace.name.clone(),
            zones: listed.sample.zones.clone(),
            replicas: listed.groups.len() * listed.sample.wanted,
            replicas_outside: placed.filter(|node| listed.is_outside(**node)).count(),
            nodes_outside: nodes.filter(|node| listed.is_outside(*node) && listed.has_data_on(*node)).collect(),
            shortage: listed.shortage(&without_room),
            obstacle: listed.obstacle(is_outage),
        }
    });
    statuses.filter(|status| !status.nodes_outside.is_empty() || status.shortage.is_some()).collect()
}

/// Forgets the former nodes outside each list that have reported none of the keyspace's data.
pub(crate) fn forget_former_nodes(cluster_state: &ClusterState, effects: &mut Vec<Effect>) {
    for listed in ListedKeyspace::all(cluster_state) {
        let former = listed.keyspace.former_nodes.iter().copied();
        let nodes = Vec::from_iter(former.filter(|node| listed.is_outside(*node) && !listed.has_data_on(*node)));
        if !nodes.is_empty() {
            effects.push(Effect::ForgetFormerNodes { keyspace: listed.id, nodes });
        }
    }
}
