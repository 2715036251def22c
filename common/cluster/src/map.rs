//! The cluster map, which all processes use for routing. Each version is a complete, consistent snapshot.
//!
//! The map lists the keyspaces, the group of each slot, and the nodes of each group. Primaries are not in the map but
//! in the groups' configurations, which change much more often. This module changes a copy of the map without I/O.
//! `fulcrum_metadata::ClusterStore` commits the changed copy to the metadata store.
//!
//! The store holds the map in parts: one **head** with the nodes and the next ids, and one part per keyspace. A drop
//! has two steps. [`ClusterMap::begin_drop`] hides the keyspace, and [`ClusterMap::finish_drop`] removes its groups.

mod create;
mod error;
mod removed;
mod scaling;

pub use create::{Layout, count_machines};
pub use error::{MapError, UnreadableKeyspace};

use crate::keyspace::{Keyspace, OptionsError, validate_name};
use crate::limits::{MAX_LOCATION_BYTES, MAX_NODES};
use fulcrum_types::{ClusterVersion, GroupId, KeyspaceId, MapVersion, NodeId, Participant, Release};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The id of a cluster. Data directories contain it, so that no other cluster opens them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(#[serde(deserialize_with = "valid_name")] String);

fn valid_name<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    fulcrum_types::codec::checked(from, |name: &String| validate_name(name).is_ok())
}

impl ClusterId {
    /// Creates an id from a name. The name must follow the rules for keyspace names.
    pub fn new(name: impl Into<String>) -> Result<Self, OptionsError> {
        let name = name.into();
        validate_name(&name)?;
        Ok(Self(name))
    }

    /// Creates an id from a number, usually a random one.
    #[must_use]
    pub fn of_number(number: u64) -> Self {
        Self(format!("{number:016x}"))
    }

    /// Returns the id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The address and the location of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeInfo {
    /// `host:port` of its service.
    pub address: String,
    /// The failure zone. Replicas of a group are placed in different zones if possible.
    pub zone: Option<String>,
    /// The machine. Replicas of a group are placed on different machines. `None` counts as a machine of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}

impl NodeInfo {
    /// A node without a zone and a machine.
    #[must_use]
    pub fn new(address: impl Into<String>) -> Self {
        Self { address: address.into(), zone: None, machine: None }
    }
}

/// A shard group: its keyspace and its nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardGroup {
    /// The keyspace that the group belongs to.
    pub keyspace: KeyspaceId,
    /// The nodes with a replica. The first node in the list usually becomes the group's initial primary.
    pub replicas: Vec<NodeId>,
}

/// The cluster map. It serializes only its **head**: the fields that belong to no keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterMap {
    /// Increases with every change.
    #[serde(skip)]
    version: MapVersion,
    /// The name of the cluster.
    cluster_id: ClusterId,
    /// The active cluster version. It never decreases.
    pub cluster_version: ClusterVersion,
    /// The registered shard-nodes.
    nodes: BTreeMap<NodeId, NodeInfo>,
    /// The keyspaces, including those that are being dropped.
    #[serde(skip)]
    keyspaces: BTreeMap<KeyspaceId, Arc<Keyspace>>,
    /// The groups of all keyspaces.
    #[serde(skip)]
    pub groups: BTreeMap<GroupId, ShardGroup>,
    /// The id of the next keyspace. Ids are never reused.
    next_keyspace: KeyspaceId,
    /// The id of the next group. Ids are never reused.
    next_group: GroupId,
    /// The groups that were removed cleanly. A removal is clean if all participants had already resolved every
    /// transaction that the group committed. Each map entry is a range of groups with consecutive numbers and one
    /// suffix: the first id and the number of groups.
    drained: BTreeMap<GroupId, u64>,
    /// The keyspaces that are missing from `keyspaces` because they cannot be decoded.
    #[serde(skip)]
    unreadable: BTreeMap<KeyspaceId, UnreadableKeyspace>,
    /// The names of dropped keyspaces.
    dropped_names: BTreeSet<String>,
    /// An index of the keyspaces that are not being dropped.
    #[serde(skip)]
    by_name: BTreeMap<String, KeyspaceId>,
}

impl ClusterMap {
    /// Creates an empty map, in the oldest cluster version of this release.
    #[must_use]
    pub fn new(cluster_id: ClusterId) -> Self {
        Self {
            version: MapVersion::ZERO,
            cluster_id,
            cluster_version: Release::current().oldest,
            nodes: BTreeMap::new(),
            keyspaces: BTreeMap::new(),
            groups: BTreeMap::new(),
            next_keyspace: KeyspaceId(1),
            next_group: GroupId(1),
            drained: BTreeMap::new(),
            unreadable: BTreeMap::new(),
            dropped_names: BTreeSet::new(),
            by_name: BTreeMap::new(),
        }
    }

    /// Returns the version. It is 0 until the map is first written to the metadata store.
    #[must_use]
    pub fn version(&self) -> MapVersion {
        self.version
    }

    /// Returns the map with another version. Only the store and tests use this.
    #[must_use]
    pub fn with_version(mut self, version: MapVersion) -> Self {
        self.version = version;
        self
    }

    /// Takes the version and the head of another map, and keeps the keyspaces.
    pub fn replace_head(&mut self, mut head: Self) {
        head.keyspaces = std::mem::take(&mut self.keyspaces);
        head.groups = std::mem::take(&mut self.groups);
        head.unreadable = std::mem::take(&mut self.unreadable);
        head.by_name = std::mem::take(&mut self.by_name);
        *self = head;
    }

    /// Returns the keyspaces that were added, changed or removed since the map `before`.
    #[must_use]
    pub fn changed_keyspaces(&self, before: &Self) -> BTreeSet<KeyspaceId> {
        let dropped = before.unreadable.keys().filter(|id| !self.unreadable.contains_key(id));
        let mut changed: BTreeSet<KeyspaceId> = dropped.copied().collect();

        // Comparing in both directions finds additions as well as removals.
        for (map, other) in [(before, self), (self, before)] {
            for (id, keyspace) in &map.keyspaces {
                if other.keyspaces.get(id) != Some(keyspace) {
                    changed.insert(*id);
                }
            }
            for (id, group) in &map.groups {
                if other.groups.get(id) != Some(group) {
                    changed.insert(group.keyspace);
                }
            }
        }
        changed
    }

    /// Returns the id of the cluster.
    #[must_use]
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// Returns all registered nodes that were not removed, alive or not.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeInfo> {
        &self.nodes
    }

    /// Returns all keyspaces.
    #[must_use]
    pub fn keyspaces(&self) -> &BTreeMap<KeyspaceId, Arc<Keyspace>> {
        &self.keyspaces
    }

    /// Returns all groups.
    #[must_use]
    pub fn groups(&self) -> &BTreeMap<GroupId, ShardGroup> {
        &self.groups
    }

    /// Returns the keyspace with this id.
    #[must_use]
    pub fn keyspace(&self, id: KeyspaceId) -> Option<&Arc<Keyspace>> {
        self.keyspaces.get(&id)
    }

    /// Returns the keyspace with this name. A dropped keyspace is not found.
    #[must_use]
    pub fn keyspace_by_name(&self, name: &str) -> Option<&Arc<Keyspace>> {
        self.keyspaces.get(self.by_name.get(name)?)
    }

    /// Returns the group of a key.
    #[must_use]
    pub fn group_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<GroupId> {
        Some(self.keyspace(keyspace)?.group_of(key))
    }

    /// Returns the dropped keyspaces that still have groups.
    pub fn dropping_keyspaces(&self) -> impl Iterator<Item = &Arc<Keyspace>> {
        self.keyspaces.values().filter(|keyspace| keyspace.dropping)
    }

    /// Returns the keyspace that a group belongs to.
    #[must_use]
    pub fn keyspace_of(&self, group: GroupId) -> Option<&Arc<Keyspace>> {
        self.keyspace(self.groups.get(&group)?.keyspace)
    }

    /// Returns the nodes that hold a replica of a group. The result is empty if there is no such group.
    #[must_use]
    pub fn replicas(&self, group: GroupId) -> &[NodeId] {
        self.groups.get(&group).map_or(&[], |group| &group.replicas)
    }

    /// Returns the address of a node.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node).map(|info| info.address.as_str())
    }

    /// Returns the zone of a node, if it has one.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node)?.zone.as_deref()
    }

    /// Returns the groups of a keyspace, in order.
    pub fn groups_of(&self, keyspace: KeyspaceId) -> impl Iterator<Item = GroupId> {
        self.groups.iter().filter(move |(_, group)| group.keyspace == keyspace).map(|(id, _)| *id)
    }

    /// Returns the groups that [can hold transactions](Keyspace::may_hold_transactions).
    pub fn transactional_groups(&self) -> impl Iterator<Item = Participant> {
        let keyspaces = self.keyspaces.values().filter(|found| found.may_hold_transactions());
        keyspaces.flat_map(|keyspace| self.participants_of(keyspace.id))
    }

    /// Returns the groups of a keyspace in order, each paired with the keyspace's id.
    pub fn participants_of(&self, keyspace: KeyspaceId) -> impl Iterator<Item = Participant> {
        self.groups_of(keyspace).map(move |group| Participant { keyspace, group })
    }

    /// Returns the groups that have a replica on `node`, in order.
    pub fn groups_on(&self, node: NodeId) -> impl Iterator<Item = GroupId> {
        self.groups.iter().filter(move |(_, group)| group.replicas.contains(&node)).map(|(id, _)| *id)
    }

    /// Whether the node is in the `zones` of the group's keyspace, so that it may get a replica.
    #[must_use]
    pub fn allows_replica(&self, group: GroupId, node: NodeId) -> bool {
        self.keyspace_of(group).is_some_and(|keyspace| keyspace.options.zones.allows(self.zone(node)))
    }

    /// Adds a node or changes its location. Returns whether the map has changed. A new zone aborts the node's splits,
    /// whose children could otherwise arise outside their `zones`.
    pub fn set_node(&mut self, id: NodeId, info: NodeInfo) -> bool {
        if self.zone(id) != info.zone.as_deref() {
            Vec::from_iter(self.groups_on(id)).into_iter().for_each(|group| self.abort_split_of(group));
        }
        self.nodes.insert(id, info.clone()) != Some(info)
    }

    /// Returns an error if the node's address, zone or machine is too long, or if the node is new and the map is full.
    pub fn check_node(&self, id: NodeId, info: &NodeInfo) -> Result<(), MapError> {
        if info.zone.iter().chain(&info.machine).chain([&info.address]).any(|text| text.len() > MAX_LOCATION_BYTES) {
            let reason = format!("a node's address, zone and machine can have at most {MAX_LOCATION_BYTES} bytes each");
            return Err(MapError::Unstorable(reason));
        }

        if self.nodes.len() < MAX_NODES || self.nodes.contains_key(&id) {
            return Ok(());
        }
        Err(MapError::Full {
            what: "nodes",
            present: self.nodes.len(),
            limit: MAX_NODES,
            advice: "remove decommissioned nodes with `fulcrum node remove`",
        })
    }

    /// Removes a node. Returns whether it existed.
    pub fn remove_node(&mut self, id: NodeId) -> bool {
        self.nodes.remove(&id).is_some()
    }

    /// Sets the nodes that hold a group. Returns `false` if there is no such group. A change aborts its split.
    pub fn set_replicas(&mut self, group: GroupId, replicas: Vec<NodeId>) -> bool {
        let Some(found) = self.groups.get_mut(&group) else {
            return false;
        };
        if found.replicas == replicas {
            return true;
        }

        let mut former = std::mem::replace(&mut found.replicas, replicas);
        former.retain(|node| !found.replicas.contains(node));
        if let Some(keyspace) = self.keyspaces.get_mut(&found.keyspace) {
            Arc::make_mut(keyspace).former_nodes.extend(former);
        }
        self.abort_split_of(group);
        true
    }

    /// Records that these nodes have deleted their data of a keyspace.
    pub fn forget_former_nodes(&mut self, id: KeyspaceId, nodes: &[NodeId]) {
        if let Some(keyspace) = self.keyspaces.get_mut(&id) {
            Arc::make_mut(keyspace).former_nodes.retain(|node| !nodes.contains(node));
        }
    }

    /// Prevents a metadata store that was restored from a snapshot from reusing ids.
    ///
    /// Makes the ids of the next keyspace and groups depend on `random`. Groups keep their consecutive numbers.
    pub fn randomize_ids(&mut self, random: u32) {
        self.next_keyspace = KeyspaceId(self.next_keyspace.0 + u64::from(random));
        self.randomize_group_ids(random);
    }

    /// Like [`Self::randomize_ids`], but only for groups.
    pub fn randomize_group_ids(&mut self, random: u32) {
        self.next_group = self.next_group.with_suffix(random.into());
    }

    /// Returns the id of the group that has `given` as its id or number.
    #[must_use]
    pub fn group_named(&self, given: GroupId) -> Option<GroupId> {
        self.groups.keys().copied().find(|group| group.is_named_by(given))
    }

    /// Returns the keyspace with this name that is being dropped.
    fn dropping_named(&self, name: &str) -> Option<KeyspaceId> {
        let found = self.dropping_keyspaces().find(|keyspace| keyspace.name == name);
        found.map(|keyspace| keyspace.id)
    }

    /// Hides a keyspace from clients before its groups are removed. A keyspace that is already hidden stays unchanged.
    /// The name stays reserved until [`Self::finish_drop`], so that a repeated drop cannot remove a new keyspace with
    /// the same name.
    pub fn begin_drop(&mut self, name: &str) -> Result<KeyspaceId, MapError> {
        let id = match self.dropping_named(name) {
            Some(id) => id,
            None => self.by_name.remove(name).ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?,
        };
        if let Some(keyspace) = self.keyspaces.get_mut(&id) {
            let keyspace = Arc::make_mut(keyspace);
            keyspace.dropping = true;
            keyspace.scaling.target = None;
            keyspace.scaling.plans.clear();
        }
        Ok(id)
    }

    /// Removes a keyspace and its groups. Returns the groups. `drained` is true if all participants have resolved the
    /// transactions that the groups committed.
    pub fn finish_drop(&mut self, id: KeyspaceId, drained: bool) -> Vec<GroupId> {
        let groups: Vec<GroupId> = self.groups_of(id).collect();
        if let Some(name) = self.keyspace(id).map(|keyspace| keyspace.name.clone()) {
            self.note_dropped(name);
        }
        self.remove_keyspace_by_id(id);
        if drained {
            self.make_room_for_drained(groups.len());
            groups.iter().for_each(|group| self.note_drained(*group));
        }
        groups
    }

    /// Removes a keyspace and its groups immediately, without regard to their transactions.
    pub fn remove_keyspace(&mut self, name: &str) -> Result<(KeyspaceId, Vec<GroupId>), MapError> {
        let id = self.begin_drop(name)?;
        let drained = false;
        Ok((id, self.finish_drop(id, drained)))
    }

    /// Removes a keyspace and its groups, if it exists.
    pub fn remove_keyspace_by_id(&mut self, id: KeyspaceId) {
        self.unreadable.remove(&id);
        if self.keyspaces.remove(&id).is_none() {
            return;
        }

        // Remove the entry of `by_name` by id, because the name may already belong to a newer keyspace. Map changes are
        // applied one by one, so the newer keyspace can be inserted before this one is removed.
        self.by_name.retain(|_, named| *named != id);
        self.groups.retain(|_, group| group.keyspace != id);
    }

    /// Inserts a keyspace and its groups as they were decoded from the store, without validation or placement.
    pub fn insert_with_groups(&mut self, keyspace: Keyspace, groups: BTreeMap<GroupId, ShardGroup>) {
        self.groups.extend(groups);
        self.insert_keyspace(keyspace);
    }

    /// Inserts a keyspace as it is, without validation or placement.
    pub fn insert_keyspace(&mut self, keyspace: Keyspace) {
        if !keyspace.dropping {
            self.by_name.insert(keyspace.name.clone(), keyspace.id);
        }
        self.keyspaces.insert(keyspace.id, Arc::new(keyspace));
    }
}

#[cfg(test)]
mod tests;
