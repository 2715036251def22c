//! State of the whole cluster at one revision of the metadata store: the input of placement.
//!
//! A group has three lists of nodes. They are equal in a healthy group, and differ while a replica is replaced:
//!
//! | list | meaning |
//! | --- | --- |
//! | `placed` | The nodes that keep the group's data. |
//! | `configuration.replicas` | The nodes that should take part in replication. |
//! | `configuration.in_sync` | The replicas that have caught up. |

use crate::choose::Load;
use fulcrum_cluster::keyspace::ZoneList;
use fulcrum_cluster::map::count_machines;
use fulcrum_types::codec::millis;
use fulcrum_types::{GroupConfiguration, GroupId, InvalidInput, KeyspaceId, NodeId, Rate, SlotSet, Traffic};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Upper limit of [`PlacementTimeouts::rebuilds`].
const REBUILDS_MAX: usize = 10_000;
/// Upper limit of each time in [`PlacementTimeouts`]: 3,650 days.
const TIMEOUT_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Placement asks the nodes for their disks, sizes and loads at least this often.
pub const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Placement asks the nodes at least this many times within `rebalance_after`.
const SURVEYS_PER_PERIOD: u32 = 6;

/// Nodes, groups and settings at one revision of the metadata store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// All nodes of the cluster map. Also contains nodes that appear only in a group's configuration, and marks them as
    /// dead.
    pub nodes: BTreeMap<NodeId, NodeEntry>,
    /// The keyspaces, except those that are being dropped.
    pub keyspaces: BTreeMap<KeyspaceId, KeyspaceEntry>,
    /// All groups.
    pub groups: BTreeMap<GroupId, GroupEntry>,
    /// Placement timeouts and limits.
    pub settings: PlacementTimeouts,
    /// What the nodes last reported. The metadata store does not hold it.
    pub measured: Measurements,
}

/// Sizes, loads and free disk space, as the nodes report them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measurements {
    /// Size and load of the groups. A missing group counts as empty and idle.
    pub groups: BTreeMap<GroupId, Usage>,
    /// What the members of each group hold and serve. A missing group splits only for a scale.
    pub contents: BTreeMap<GroupId, Contents>,
    /// The disk of each node. A missing node counts as unlimited.
    pub disks: BTreeMap<NodeId, DiskReport>,
    /// The nodes that are on probation in any group.
    pub on_probation: BTreeSet<NodeId>,
}

/// What a node reports about its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// Equal for the nodes that share a file system.
    pub id: String,
    /// The free space above the node's reserve. 0 while the disk is full.
    pub spare_bytes: u64,
    /// The used space of the file system, including the files of other programs. 0 if it is unknown.
    pub used_bytes: u64,
    /// The replicas of this node.
    pub replicas: BTreeMap<GroupId, StoredReplica>,
}

impl DiskReport {
    /// The size of all replicas of this node.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.replicas.values().map(|replica| replica.bytes).fold(0, u64::saturating_add)
    }
}

/// A replica on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredReplica {
    /// Size of its state on the disk, with garbage, and of its change history.
    pub bytes: u64,
    /// Whether it was in sync at the time of the report. Otherwise it will grow to the size of its group.
    pub is_member: bool,
    /// `None` unless it keeps a change history.
    pub history: Option<StoredHistory>,
    /// The log index of the oldest cut that it keeps for a snapshot or a backup.
    pub oldest_cut: Option<u64>,
}

/// The change history of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredHistory {
    /// Its part of the replica's size.
    pub bytes: u64,
    /// The replica has all log entries after this index.
    pub kept_after: u64,
    /// Whether the replica would copy older entries from a peer.
    pub is_backfilling: bool,
}

impl StoredReplica {
    fn history_bytes(&self) -> u64 {
        self.history.map_or(0, |history| history.bytes)
    }

    /// Whether this replica may still need the change history of `source`.
    pub(crate) fn awaits_history_of(&self, source: &Self) -> bool {
        let Some(offered) = source.history else { return false };
        !self.is_member || self.history.is_none_or(|own| own.is_backfilling && own.kept_after > offered.kept_after)
    }
}

/// Size and load of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Estimated size of a new copy on its disk.
    pub bytes: u64,
    /// The requests that all replicas serve together.
    pub rate: Rate,
}

/// The measurements of a group that concern splits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The number of slots at the time of the report. It reveals a report from before a split.
    pub slots: usize,
    /// Size of the keys and values with their overhead, without compression and garbage.
    pub bytes: u64,
    /// The part of `bytes` in the largest slot.
    pub largest_slot_bytes: u64,
    /// Size of the records that a split stores twice, at the member with the most. `bytes` does not include them.
    pub bookkeeping_bytes: u64,
    /// The requests that the members serve together.
    pub traffic: Traffic,
    /// Whether a member is still dropping the keys that a split has given to another group.
    pub has_orphaned_keys: bool,
}

impl Measurements {
    /// Whether the node has reported a full disk.
    pub(crate) fn is_full(&self, node: NodeId) -> bool {
        self.disks.get(&node).is_some_and(|disk| disk.spare_bytes == 0)
    }

    /// The space that a replica of the group needs.
    pub(crate) fn bytes_of(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |usage| usage.bytes)
    }

    /// Like [`Self::bytes_of`], if the change histories of the group and of `node` give way.
    pub(crate) fn least_bytes_on(&self, group: GroupId, node: NodeId) -> u64 {
        let own = self.disks.keys().map(|holder| self.replica(group, *holder).history_bytes()).max().unwrap_or(0);
        let others = self.disks.get(&node).into_iter().flat_map(|disk| disk.replicas.values());
        others.map(StoredReplica::history_bytes).chain([own]).fold(self.bytes_of(group), u64::saturating_sub)
    }

    /// The space that a relocated replica needs in the long run. It collects as much garbage as on its old node.
    pub(crate) fn relocated_bytes(&self, group: GroupId, from: NodeId) -> u64 {
        self.bytes_of(group).max(self.replica(group, from).bytes)
    }

    /// Whether the replica on `node` keeps a cut that all `others` lack. A copy of the replica would lack it too.
    pub(crate) fn has_last_pin(&self, group: GroupId, node: NodeId, others: &[NodeId]) -> bool {
        let Some(own) = self.replica(group, node).oldest_cut else { return false };
        others.iter().all(|other| self.replica(group, *other).oldest_cut.is_none_or(|oldest| oldest > own))
    }

    /// What a node has stored of a group. The default if it has reported nothing.
    pub(crate) fn replica(&self, group: GroupId, node: NodeId) -> StoredReplica {
        self.disks.get(&node).and_then(|disk| disk.replicas.get(&group)).copied().unwrap_or_default()
    }
}

/// A node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeEntry {
    /// Failure zone, if the node names one.
    pub zone: Option<String>,
    /// The machine, if the node names one.
    pub machine: Option<String>,
    /// Whether the node's lease in the metadata store is valid. The caller clears it for an isolated node.
    pub alive: bool,
    /// Whether an operator is draining the node.
    pub draining: bool,
}

/// A keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceEntry {
    /// The name that clients use.
    pub name: String,
    /// The present number of groups.
    pub groups: usize,
    /// Groups do not split beyond this number.
    pub max_groups: usize,
    /// The number of groups that the scale in progress requests.
    pub target_groups: Option<usize>,
    /// Whether its options are changing. Splits wait for that.
    pub is_altering: bool,
    /// How long its groups keep the outcomes of writes and commits.
    pub idempotency_retention: Duration,
    /// The nodes that have given up a replica, and may not have deleted it.
    pub former_nodes: BTreeSet<NodeId>,
}

/// A group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupEntry {
    /// Number of replicas that the keyspace requires.
    pub wanted: usize,
    /// The keyspace's `min_in_sync`. A primary keeps dead members rather than fall below it.
    pub min_in_sync: usize,
    /// Nodes that host the group according to the cluster map. These nodes keep its data.
    pub placed: Vec<NodeId>,
    /// The current configuration of the group.
    pub configuration: GroupConfiguration,
    /// The keyspace that the group belongs to.
    pub keyspace: KeyspaceId,
    /// The slots that the cluster map assigns to the group.
    pub slots: SlotSet,
    /// The group whose split has created this one.
    pub parent: Option<GroupId>,
    /// The child of the group's planned split.
    pub planned_child: Option<GroupId>,
    /// The write quorum of a `leaderless` group. `None` in all other modes.
    pub write_quorum: Option<usize>,
    /// The zone in which the keyspace wants its primaries.
    pub primary_zone: Option<String>,
    /// The zones in which the group may get replicas.
    pub zones: ZoneList,
}

/// Placement timeouts and limits. They apply to the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacementTimeouts {
    /// How long a node may lack a lease before placement rebuilds its replicas on other nodes.
    #[serde(with = "millis")]
    pub rebuild_after: Duration,
    /// Maximum number of replicas that a machine sends at a time, and that it receives. A node receives at most one.
    pub rebuilds: usize,
    /// The time in which balancing may transfer one primary per 16 groups. Zero disables all balancing.
    #[serde(with = "millis")]
    pub rebalance_interval: Duration,
    /// How long placement suspends balancing after a failover of any group.
    #[serde(with = "millis")]
    pub failover_cooldown: Duration,
    /// How long a healthy cluster must be unbalanced before placement relocates replicas. A size or load must also last
    /// this long to count. With zero, replicas stay on their nodes and primaries are balanced by their number.
    #[serde(with = "millis")]
    pub rebalance_after: Duration,
    /// No group splits for a size below this.
    pub split_min_bytes: u64,
    /// A group above this size splits, however large its keyspace is.
    pub split_max_bytes: u64,
    /// No group splits for a load below this many requests per second.
    pub split_load: u64,
}

impl Default for PlacementTimeouts {
    fn default() -> Self {
        Self {
            rebuild_after: Duration::from_secs(300),
            rebuilds: 2,
            rebalance_interval: Duration::from_secs(10),
            failover_cooldown: Duration::from_secs(30),
            rebalance_after: Duration::from_secs(60),
            split_min_bytes: 64 << 20,
            split_max_bytes: 4 << 30,
            split_load: 5_000,
        }
    }
}

impl PlacementTimeouts {
    /// Whether placement relocates replicas to balance the nodes.
    #[must_use]
    pub fn relocates(&self) -> bool {
        !self.rebalance_interval.is_zero() && !self.rebalance_after.is_zero()
    }

    /// How often the caller must renew the [`Measurements`].
    #[must_use]
    pub fn survey_interval(&self) -> Duration {
        if !self.relocates() {
            return SURVEY_INTERVAL_MAX;
        }
        SURVEY_INTERVAL_MAX.min(self.rebalance_after / SURVEYS_PER_PERIOD)
    }

    /// Checks that the values are usable.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting and suggests a valid value.
    pub fn validate(&self) -> Result<(), InvalidInput> {
        // Lower limits. The other times may be 0.
        if self.rebuild_after < Duration::from_secs(1) {
            return Err(InvalidInput::new(
                "rebuild_after: below 1s, a node's replicas would be rebuilt whenever it restarts; use 1s or more",
            ));
        }

        if self.rebuilds == 0 {
            return Err(InvalidInput::new("rebuilds: with 0, lost replicas are never replaced; use 1 or more"));
        }

        for (setting, value) in [("split_min_bytes", self.split_min_bytes), ("split_load", self.split_load)] {
            if value == 0 {
                return Err(InvalidInput(format!(
                    "{setting}: use 1 or more; the keyspace option max_groups prevents splits"
                )));
            }
        }

        // Upper limits.
        if self.split_min_bytes > self.split_max_bytes {
            return Err(InvalidInput(format!(
                "split_min_bytes: use at most split_max_bytes, which is {}",
                self.split_max_bytes
            )));
        }
        if self.rebuilds > REBUILDS_MAX {
            return Err(InvalidInput::new("rebuilds: use at most 10000"));
        }

        for (setting, time) in [
            ("rebuild_after", self.rebuild_after),
            ("rebalance_interval", self.rebalance_interval),
            ("failover_cooldown", self.failover_cooldown),
            ("rebalance_after", self.rebalance_after),
        ] {
            if time > TIMEOUT_MAX {
                return Err(InvalidInput(format!("{setting}: use at most 3650 days")));
            }
        }
        Ok(())
    }
}

impl GroupEntry {
    /// Whether the node already has a replica of the group, or data of a removed one. Such a node cannot receive a new
    /// replica.
    #[must_use]
    pub fn involves(&self, node: NodeId) -> bool {
        self.configuration.replicas.contains(&node)
            || self.placed.contains(&node)
            || self.configuration.is_in_sync(node)
    }

    /// Whether the group has no primary. Its replicas join the in-sync set themselves, and leave it with `placed`.
    /// A dead replica therefore stays in the set.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.write_quorum.is_some()
    }

    /// Whether the group still waits for its first primary.
    pub(crate) fn is_unfounded(&self) -> bool {
        self.configuration.primary.is_none() && !self.is_leaderless()
    }

    /// Whether the group changes its in-sync set by votes (`raft`, `paxos`). The set then lists the voters, and a dead
    /// voter stays in it until its node leaves `replicas`.
    pub(crate) fn is_voting(&self) -> bool {
        self.configuration.is_voting()
    }
}

impl ClusterState {
    /// Whether the node is known and its lease is valid.
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|entry| entry.alive)
    }

    /// Whether the node is known and an operator is draining it.
    #[must_use]
    pub fn is_draining(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|entry| entry.draining)
    }

    /// The node's zone, if it names one.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node)?.zone.as_deref()
    }

    /// Number of machines on which these nodes run.
    pub fn machines(&self, nodes: impl IntoIterator<Item = NodeId>) -> usize {
        count_machines(nodes.into_iter().map(|node| self.nodes.get(&node)?.machine.as_deref()))
    }

    /// Whether the replicas of the group are on too few machines. A replacement beside the old replica does not count.
    pub(crate) fn lacks_machines(&self, group: &GroupEntry) -> bool {
        let replicas = &group.configuration.replicas;
        self.machines(replicas.iter().copied()) < group.wanted.min(replicas.len())
    }

    /// Whether the node is outside the zones that the group's keyspace lists.
    #[must_use]
    pub fn is_outside(&self, group: &GroupEntry, node: NodeId) -> bool {
        !group.zones.is_any() && !group.zones.allows(self.zone(node))
    }

    /// Whether the group must move, because it has a replica outside its zones.
    pub(crate) fn must_move(&self, group: &GroupEntry) -> bool {
        group.configuration.replicas.iter().any(|node| self.is_outside(group, *node))
    }

    /// The live nodes in these zones that are not draining.
    pub fn suitable_nodes_in(&self, zones: &ZoneList) -> impl Iterator<Item = NodeId> + Clone {
        let suitable = self.nodes.iter().filter(|(_, node)| node.alive && !node.draining);
        suitable.filter(|(_, node)| zones.allows(node.zone.as_deref())).map(|(id, _)| *id)
    }

    /// The groups of each keyspace.
    pub(crate) fn groups_by_keyspace(&self) -> BTreeMap<KeyspaceId, Vec<(GroupId, &GroupEntry)>> {
        let mut by_keyspace: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (id, group) in &self.groups {
            by_keyspace.entry(group.keyspace).or_default().push((*id, group));
        }
        by_keyspace
    }

    /// Whether the group has a primary zone, and the node is in it.
    pub(crate) fn is_in_primary_zone(&self, group: &GroupEntry, node: NodeId) -> bool {
        group.primary_zone.is_some() && self.zone(node) == group.primary_zone.as_deref()
    }

    /// Returns the group's primary if it is outside the group's primary zone.
    pub(crate) fn misplaced_primary(&self, group: &GroupEntry) -> Option<NodeId> {
        let primary = group.configuration.primary;
        primary.filter(|node| group.primary_zone.is_some() && !self.is_in_primary_zone(group, *node))
    }

    /// Number of replicas and primaries on each node.
    #[must_use]
    pub fn loads(&self) -> BTreeMap<NodeId, Load> {
        let empty_load = |entry: &NodeEntry| Load {
            zone: entry.zone.clone(),
            machine: entry.machine.clone(),
            unsuitable: !entry.alive || entry.draining,
            ..Load::default()
        };
        let mut loads: BTreeMap<NodeId, Load> = self.nodes.iter().map(|(id, entry)| (*id, empty_load(entry))).collect();

        for group in self.groups.values() {
            for node in &group.configuration.replicas {
                if let Some(load) = loads.get_mut(node) {
                    load.replicas += 1;
                    if group.configuration.primary == Some(*node) {
                        load.add_primary(group.primary_zone.as_deref());
                    }
                }
            }
        }
        loads
    }
}
