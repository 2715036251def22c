//! The cluster map, which all processes use for routing. Each version is a complete, consistent snapshot.
//!
//! The map lists the keyspaces, the group of each slot, and the nodes of each group. Primaries are not in the map but
//! in the groups' configurations, which change much more often. This module changes a copy of the map without I/O.
//! `fulcrum_metadata::ClusterStore` commits the changed copy to the metadata store.

mod plan;
mod removed;
mod scaling;

pub use removed::UnreadableKeyspace;
pub use scaling::ScaleRequest;

use crate::keyspace::{Keyspace, KeyspaceOptions, OptionsError, validate_name};
use crate::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES, MAX_LOCATION_BYTES, MAX_NODES};
use crate::placement::{Load, count_machines, place};
use crate::ring::propose_slots;
use crate::slot_table::SlotTable;
use fulcrum_types::{
    ClusterVersion, GroupConfiguration, GroupId, KeyspaceId, MapVersion, NodeId, Participant, Release,
};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use thiserror::Error;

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

/// Why a change of the map was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MapError {
    /// The options are out of range or contradict each other.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A keyspace with this name exists.
    #[error("a keyspace '{0}' already exists; nothing was created; choose another name or drop it first")]
    Exists(String),
    /// A keyspace with this name is being dropped.
    #[error(
        "keyspace '{0}' is being dropped; nothing was created; the name is free once `fulcrum keyspace list` no \
         longer shows it, or after `fulcrum keyspace drop {0} --yes --force`"
    )]
    Dropping(String),
    /// There is no keyspace with this name.
    #[error("no keyspace '{0}'; see `fulcrum keyspace list`")]
    NoSuchKeyspace(String),
    /// There is no node with this id.
    #[error("{0} is not in the cluster map; see `fulcrum status`")]
    NoSuchNode(NodeId),
    /// A running node cannot be removed.
    #[error(
        "{0} was not removed because it is running; run `fulcrum node drain {0}`, stop its process, then remove it"
    )]
    NodeAlive(NodeId),
    /// A node that holds replicas cannot be removed.
    #[error(
        "{node} was not removed because it still holds replicas (number of groups: {groups}); run \
         `fulcrum node drain {node}`, then remove it"
    )]
    NodeInUse {
        /// The node.
        node: NodeId,
        /// The number of groups that have the node as a replica, in the cluster map or in their configuration.
        groups: usize,
    },
    /// The placement settings are invalid.
    #[error("{0}")]
    Placement(String),
    /// A value is too large for the metadata store, or could not be read back.
    #[error("{0}; nothing was changed")]
    Unstorable(String),
    /// Some processes prevent a newer cluster version.
    #[error("cluster version {version} was not activated: {reasons}; see `fulcrum status`")]
    Upgrade {
        /// The newest version that any process supports.
        version: ClusterVersion,
        /// Names the processes.
        reasons: String,
    },
    /// The request concerns a keyspace that this process cannot decode.
    #[error(transparent)]
    Unreadable(Box<UnreadableKeyspace>),
    /// The cluster map is full.
    #[error("too many {what}: the cluster has {present} and the limit is {limit}; nothing was created; {advice}")]
    Full {
        /// The kind of item that exceeds the limit, for example `nodes`.
        what: &'static str,
        /// The present number of items.
        present: usize,
        /// The maximum number of items.
        limit: usize,
        /// How to make room.
        advice: &'static str,
    },
    /// There are fewer nodes than replicas.
    #[error(
        "replication_factor = {replication_factor} needs that many nodes on different machines, but only {nodes} are \
         registered and not drained; nothing was changed; start more nodes or use fewer replicas"
    )]
    TooFewNodes {
        /// The requested number of replicas.
        replication_factor: u32,
        /// The number of machines with registered nodes that are not drained.
        nodes: usize,
    },
    /// No node is in the `primary_zone` of a keyspace.
    #[error("primary_zone: no node is in zone '{zone}'; nothing was changed; {advice}")]
    UnknownZone {
        /// The requested zone.
        zone: String,
        /// Names the zones that exist.
        advice: String,
    },
    /// Too few nodes are running for the new groups of a scale.
    #[error(
        "each new group needs {replication_factor} nodes on different machines, but only {nodes} are running and not \
         drained; nothing was changed; start more nodes (see `fulcrum status`)"
    )]
    TooFewLiveNodes {
        /// The number of replicas per group.
        replication_factor: u32,
        /// The number of machines with nodes that have a lease and are not drained.
        nodes: usize,
    },
    /// A scale is in progress.
    #[error(
        "keyspace '{keyspace}' is being scaled to {groups} groups; nothing was changed; wait until the scale ends \
         (see `fulcrum move list`), or run `fulcrum keyspace scale {keyspace} --cancel`"
    )]
    Scaling {
        /// The name of the keyspace.
        keyspace: String,
        /// The number of groups after the scale.
        groups: u32,
    },
    /// The last move of a cancelled scale has not finished yet.
    #[error(
        "the scale of keyspace '{0}' is being cancelled; nothing was changed; wait until its last move ends (see \
         `fulcrum move list`)"
    )]
    CancellingScale(String),
    /// An option change is in progress.
    #[error(
        "the options of keyspace '{0}' are being changed; nothing was changed by this request; wait until \
         `fulcrum keyspace list` no longer shows the change"
    )]
    Altering(String),
}

/// Nodes that should get no replicas of new groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unfit {
    /// Nodes without a lease. They get replicas only if there are too few other nodes.
    pub dead: BTreeSet<NodeId>,
    /// Nodes that are being drained. They get no replicas.
    pub drained: BTreeSet<NodeId>,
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
        use std::mem::take;
        (head.keyspaces, head.groups) = (take(&mut self.keyspaces), take(&mut self.groups));
        (head.unreadable, head.by_name) = (take(&mut self.unreadable), take(&mut self.by_name));
        *self = head;
    }

    /// Returns the keyspaces that were added, changed or removed since the map `before`.
    #[must_use]
    pub fn changed_keyspaces(&self, before: &Self) -> BTreeSet<KeyspaceId> {
        let dropped = before.unreadable.keys().filter(|id| !self.unreadable.contains_key(id));
        let mut changed: BTreeSet<KeyspaceId> = dropped.copied().collect();
        for (one, other) in [(before, self), (self, before)] {
            let keyspaces = one.keyspaces.iter();
            changed.extend(keyspaces.filter(|(id, k)| other.keyspaces.get(id) != Some(k)).map(|(id, _)| *id));
            let groups = one.groups.iter();
            changed.extend(groups.filter(|(id, g)| other.groups.get(id) != Some(g)).map(|(_, g)| g.keyspace));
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
        self.groups.get(&group).map_or(&[], |g| &g.replicas)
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

    /// Returns the number of machines that have a node outside `excluded`.
    #[must_use]
    pub fn machines_without(&self, excluded: &BTreeSet<NodeId>) -> usize {
        let nodes = self.nodes.iter().filter(|(id, _)| !excluded.contains(id));
        count_machines(nodes.map(|(_, info)| info.machine.as_deref()))
    }

    /// Returns an error if the options have a primary zone that no registered node is in.
    pub fn check_primary_zone(&self, options: &KeyspaceOptions) -> Result<(), MapError> {
        let zones: BTreeSet<&str> = self.nodes.values().filter_map(|info| info.zone.as_deref()).collect();
        let Some(zone) = options.primary_zone.as_deref().filter(|zone| !zones.contains(zone)) else {
            return Ok(());
        };
        let advice = if zones.is_empty() {
            "start the shard-nodes with --zone, or omit primary_zone".to_owned()
        } else {
            format!("use one of {}", Vec::from_iter(zones).join(", "))
        };
        Err(MapError::UnknownZone { zone: zone.chars().take(80).collect(), advice })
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

    /// Adds a node or changes its location. Returns whether the map has changed.
    pub fn set_node(&mut self, id: NodeId, info: NodeInfo) -> bool {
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

    /// Sets the nodes that hold a group. Returns `false` if there is no such group.
    pub fn set_replicas(&mut self, group: GroupId, replicas: Vec<NodeId>) -> bool {
        let Some(found) = self.groups.get_mut(&group) else {
            return false;
        };
        let (keyspace, has_changed) = (found.keyspace, found.replicas != replicas);
        found.replicas = replicas;
        if has_changed {
            self.restart_move_of(keyspace, group);
        }
        true
    }

    /// Makes the ids of the next keyspace and groups depend on `random`. Groups keep their consecutive numbers.
    pub fn randomize_ids(&mut self, random: u32) {
        self.next_keyspace = KeyspaceId(self.next_keyspace.0 + u64::from(random));
        self.next_group = self.next_group.with_suffix(random.into());
    }

    /// Returns the id of the group that has `given` as its id or number.
    #[must_use]
    pub fn group_named(&self, given: GroupId) -> Option<GroupId> {
        self.groups.keys().copied().find(|group| group.is_named_by(given))
    }

    /// Adds a keyspace: allocates unused ids, assigns slots and places replicas.
    pub fn add_keyspace(&mut self, name: &str, options: KeyspaceOptions) -> Result<KeyspaceId, MapError> {
        self.add_keyspace_beside(name, options, &Unfit::default())
    }

    /// Like [`Self::add_keyspace`], but avoids the nodes in `unfit`.
    pub fn add_keyspace_beside(
        &mut self,
        name: &str,
        options: KeyspaceOptions,
        unfit: &Unfit,
    ) -> Result<KeyspaceId, MapError> {
        validate_name(name)?;
        options.validate()?;
        if self.by_name.contains_key(name) {
            return Err(MapError::Exists(name.to_owned()));
        }
        self.check_readable(Some(name))?;
        if self.dropping_named(name).is_some() {
            return Err(MapError::Dropping(name.to_owned()));
        }
        self.check_room(options.groups as usize)?;
        self.check_primary_zone(&options)?;
        let keyspace = self.next_keyspace;
        let groups = self.add_groups(keyspace, options.groups as usize, &options, unfit)?;
        let slots = propose_slots(&groups).and_then(SlotTable::new);
        let slots = slots.ok_or_else(|| MapError::Placement("a keyspace needs at least one group".to_owned()))?;
        self.next_keyspace = keyspace.next();
        self.insert_keyspace(Keyspace {
            id: keyspace,
            name: name.to_owned(),
            options,
            slots,
            dropping: false,
            alteration: Default::default(),
            scaling: Default::default(),
            version_base: 0,
        });
        Ok(keyspace)
    }

    /// Adds `count` groups with unused ids and places their replicas. After an error, the map is unchanged.
    fn add_groups(
        &mut self,
        keyspace: KeyspaceId,
        count: usize,
        options: &KeyspaceOptions,
        unfit: &Unfit,
    ) -> Result<Vec<GroupId>, MapError> {
        let (replication_factor, primary_zone) = (options.replication_factor, options.primary_zone.as_deref());
        let groups: Vec<GroupId> = (0..count as u64).map(|at| self.next_group.advanced_by(at)).collect();
        let mut loads = self.loads(unfit);
        let nodes = self.machines_without(&unfit.drained);
        let too_few = || MapError::TooFewNodes { replication_factor, nodes };
        let mut placed = Vec::with_capacity(count);
        for group in &groups {
            let replicas = place(*group, replication_factor as usize, primary_zone, &mut loads).ok_or_else(too_few)?;
            placed.push((*group, ShardGroup { keyspace, replicas }));
        }
        self.next_group = self.next_group.advanced_by(count as u64);
        self.groups.extend(placed);
        Ok(groups)
    }

    /// Returns the configuration with which a new group starts. It includes the keyspace's last mode change.
    ///
    /// In a new group, the replica at position `(group id - 1) % replicas` campaigns first. The configuration lists the
    /// preferred primary at that position.
    #[must_use]
    pub fn first_configuration(&self, group: GroupId) -> GroupConfiguration {
        let mut replicas = self.replicas(group).to_vec();
        let places = u64::try_from(replicas.len()).unwrap_or(1).max(1);
        replicas.rotate_right(usize::try_from(group.prev().0 % places).unwrap_or(0));
        GroupConfiguration {
            replicas,
            mode_change: (self.keyspace_of(group)).and_then(|found| found.alteration.mode_change),
            ..GroupConfiguration::default()
        }
    }

    /// Returns the nodes that are drained or not among the `live` ones.
    pub fn unfit(&self, live: &BTreeSet<NodeId>, drained: &BTreeSet<NodeId>) -> Unfit {
        Unfit {
            dead: self.nodes.keys().copied().filter(|node| !live.contains(node)).collect(),
            drained: drained.clone(),
        }
    }

    /// Returns an error if the map has no room for another keyspace with this many groups.
    fn check_room(&self, groups: usize) -> Result<(), MapError> {
        let advice = "drop keyspaces that are not needed, or create this one with fewer groups (--groups)";
        let counts = [
            ("keyspaces", self.keyspaces.len(), 1, MAX_KEYSPACES),
            ("groups in all keyspaces", self.groups.len(), groups, MAX_CLUSTER_GROUPS),
        ];
        match counts.into_iter().find(|(_, present, more, limit)| present + more > *limit) {
            None => Ok(()),
            Some((what, present, _, limit)) => Err(MapError::Full { what, present, limit, advice }),
        }
    }

    fn dropping_named(&self, name: &str) -> Option<KeyspaceId> {
        let found = self.dropping_keyspaces().find(|keyspace| keyspace.name == name);
        found.map(|keyspace| keyspace.id)
    }

    /// Hides a keyspace from clients before its groups are removed. A keyspace that is already hidden stays unchanged.
    /// The name stays reserved until [`Self::finish_drop`], so that a repeated drop cannot remove a new keyspace with
    /// the same name.
    pub fn begin_drop(&mut self, name: &str) -> Result<KeyspaceId, MapError> {
        let id = self.dropping_named(name).or_else(|| self.by_name.remove(name));
        let id = id.ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?;
        if let Some(keyspace) = self.keyspaces.get_mut(&id) {
            Arc::make_mut(keyspace).dropping = true;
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
        self.remove_by_id(id);
        if drained {
            groups.iter().for_each(|group| self.note_drained(*group));
        }
        groups
    }

    /// Removes a keyspace and its groups immediately, without regard to their transactions.
    pub fn remove_keyspace(&mut self, name: &str) -> Result<(KeyspaceId, Vec<GroupId>), MapError> {
        let id = self.begin_drop(name)?;
        Ok((id, self.finish_drop(id, false)))
    }

    /// Removes a keyspace and its groups, if it exists.
    pub fn remove_by_id(&mut self, id: KeyspaceId) {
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

    fn loads(&self, unfit: &Unfit) -> BTreeMap<NodeId, Load> {
        let mut loads: BTreeMap<NodeId, Load> = self
            .nodes
            .iter()
            .filter(|(id, _)| !unfit.drained.contains(id))
            .map(|(id, info)| {
                (
                    *id,
                    Load {
                        zone: info.zone.clone(),
                        machine: info.machine.clone(),
                        unfit: unfit.dead.contains(id),
                        ..Load::default()
                    },
                )
            })
            .collect();
        for (_, group) in self.groups.iter().filter(|(id, _)| !self.is_retired(**id)) {
            for (at, node) in group.replicas.iter().enumerate() {
                if let Some(load) = loads.get_mut(node) {
                    load.replicas += 1;
                    load.firsts += usize::from(at == 0);
                }
            }
        }
        loads
    }
}

#[cfg(test)]
mod tests;
