//! Adds keyspaces and groups to the cluster map.
//!
//! A new keyspace gets unused ids, a slot table from the [ring](crate::ring), and replicas from
//! [placement](crate::placement).

use super::{ClusterMap, MapError, ShardGroup};
use crate::keyspace::{Keyspace, KeyspaceOptions, MAX_INITIAL_GROUPS, QUOTED_CHARS_MAX, Scaling, validate_name};
use crate::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES};
use crate::placement::{Disks, Load, Measurements, count_machines, count_replicas, place};
use crate::ring::propose_slots;
use crate::slot_table::SlotTable;
use fulcrum_types::{ClusterVersion, GroupConfiguration, GroupId, KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Nodes that should get no replicas of new groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsuitableNodes {
    /// Nodes that have no lease, or are isolated. They get replicas only if there are too few other nodes.
    pub dead: BTreeSet<NodeId>,
    /// Nodes that are being drained. They get no replicas.
    pub drained: BTreeSet<NodeId>,
    /// The disks. A node with a full one counts like a dead node, and one with a small disk gets fewer replicas.
    pub measured: Measurements,
}

/// What a router learns from the nodes themselves before it adds groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSurvey {
    /// The nodes that have a lease, but no working connections with their peers.
    pub isolated: BTreeSet<NodeId>,
    /// The reports of the nodes that have answered.
    pub measured: Measurements,
}

impl ClusterMap {
    /// Adds a keyspace: allocates unused ids, assigns slots and places replicas. A scale adds the groups beyond
    /// [`MAX_INITIAL_GROUPS`].
    pub fn add_keyspace(&mut self, name: &str, options: KeyspaceOptions) -> Result<KeyspaceId, MapError> {
        self.add_keyspace_beside(name, options, &UnsuitableNodes::default())
    }

    /// Like [`Self::add_keyspace`], but avoids the nodes in `unsuitable`.
    pub fn add_keyspace_beside(
        &mut self,
        name: &str,
        mut options: KeyspaceOptions,
        unsuitable: &UnsuitableNodes,
    ) -> Result<KeyspaceId, MapError> {
        validate_name(name)?;
        options.validate()?;

        // The name must be free. A keyspace that is unreadable or being dropped still occupies its name.
        if self.by_name.contains_key(name) {
            return Err(MapError::Exists(name.to_owned()));
        }
        self.check_readable(Some(name))?;
        if self.dropping_named(name).is_some() {
            return Err(MapError::Dropping(name.to_owned()));
        }
        self.check_room(options.groups as usize)?;
        self.check_nodes_for(&options, None, &unsuitable.drained)?;

        let target = (options.groups > MAX_INITIAL_GROUPS).then_some(options.groups);
        options.groups = options.groups.min(MAX_INITIAL_GROUPS);

        // Placing the groups is the first change of the map.
        let keyspace = self.next_keyspace;
        let groups = self.add_groups(keyspace, options.groups as usize, &options, unsuitable)?;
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
            scaling: Scaling { target, ..Scaling::default() },
            version_base: 0,
            former_nodes: Default::default(),
            initial_cluster_version: (self.cluster_version > ClusterVersion::FIRST).then_some(self.cluster_version),
        });
        Ok(keyspace)
    }

    /// Adds `count` groups with unused ids and places their replicas. After an error, the map is unchanged.
    fn add_groups(
        &mut self,
        keyspace: KeyspaceId,
        count: usize,
        options: &KeyspaceOptions,
        unsuitable: &UnsuitableNodes,
    ) -> Result<Vec<GroupId>, MapError> {
        let replication_factor = options.replication_factor;
        let primary_zone = options.primary_zone.as_deref();
        let groups: Vec<GroupId> = (0..count as u64).map(|offset| self.next_group.advanced_by(offset)).collect();

        // Place all groups before changing the map. Each placement raises the loads that the next one sees.
        let mut loads = self.loads(unsuitable);
        loads.retain(|_, load| options.zones.allows(load.zone.as_deref()));
        let too_few = || MapError::Placement("the nodes are too few for the replicas; nothing was created".to_owned());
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
    /// In a new group, the replica at [`GroupId::first_candidate`] campaigns first. The configuration lists the
    /// preferred primary at that position.
    #[must_use]
    pub fn first_configuration(&self, group: GroupId) -> GroupConfiguration {
        let mut replicas = self.replicas(group).to_vec();
        let first_candidate = group.first_candidate(replicas.len());
        replicas.rotate_right(first_candidate);
        GroupConfiguration {
            replicas,
            mode_change: self.keyspace_of(group).and_then(|keyspace| keyspace.alteration.mode_change),
            ..GroupConfiguration::default()
        }
    }

    /// Returns the nodes that are drained, isolated, short of space, or not among the `live` ones.
    pub fn unsuitable(
        &self,
        live: &BTreeSet<NodeId>,
        drained: &BTreeSet<NodeId>,
        survey: &NodeSurvey,
    ) -> UnsuitableNodes {
        let is_dead = |node: &NodeId| !live.contains(node) || survey.isolated.contains(node);
        UnsuitableNodes {
            dead: self.nodes.keys().copied().filter(is_dead).collect(),
            drained: drained.clone(),
            measured: survey.measured.clone(),
        }
    }

    /// Returns an error if the registered nodes cannot hold a keyspace with these options, even if all were up.
    ///
    /// `before` has the options of an existing keyspace. Only a change is checked then, so that a keyspace whose nodes
    /// are gone can still be altered.
    pub fn check_nodes_for(
        &self,
        options: &KeyspaceOptions,
        before: Option<&KeyspaceOptions>,
        drained: &BTreeSet<NodeId>,
    ) -> Result<(), MapError> {
        let KeyspaceOptions { zones, primary_zone, replication_factor, .. } = options.clone();
        let has_new_list = !zones.is_any() && before.is_none_or(|before| before.zones != zones);
        let has_new_primary_zone = before.is_none_or(|before| before.primary_zone != primary_zone);

        // A misspelt zone would silently leave the replicas in fewer zones than the user expects.
        let known: BTreeSet<&str> = self.nodes.values().filter_map(|info| info.zone.as_deref()).collect();
        if has_new_list && let Some(entry) = zones.unknown_entry(&known) {
            return Err(unknown_zone("zones", entry, known));
        }
        if has_new_primary_zone && let Some(zone) = primary_zone.filter(|zone| !known.contains(zone.as_str())) {
            return Err(unknown_zone("primary_zone", &zone, known));
        }

        let usable = self.nodes.iter().filter(|(id, info)| !drained.contains(id) && zones.allows(info.zone.as_deref()));
        let nodes = count_machines(usable.map(|(_, info)| info.machine.as_deref()));
        let adds_replicas = has_new_list || before.is_none_or(|before| before.replication_factor < replication_factor);
        if adds_replicas && nodes < replication_factor as usize {
            return Err(MapError::TooFewNodes { replication_factor, nodes, zones });
        }
        Ok(())
    }

    /// Returns an error if the map has no room for another keyspace with this many groups.
    fn check_room(&self, groups: usize) -> Result<(), MapError> {
        let advice = "drop keyspaces that are not needed, or create this one with fewer groups (--groups)";
        let full = |what, present, limit| MapError::Full { what, present, limit, advice };

        if self.keyspaces.len() >= MAX_KEYSPACES {
            return Err(full("keyspaces", self.keyspaces.len(), MAX_KEYSPACES));
        }
        if self.groups.len() + groups > MAX_CLUSTER_GROUPS {
            return Err(full("groups in all keyspaces", self.groups.len(), MAX_CLUSTER_GROUPS));
        }
        Ok(())
    }

    /// Returns the load of each node that may receive replicas.
    fn loads(&self, unsuitable: &UnsuitableNodes) -> BTreeMap<NodeId, Load> {
        let mut loads = BTreeMap::new();
        for (id, info) in &self.nodes {
            if unsuitable.drained.contains(id) {
                continue;
            }
            let load = Load {
                zone: info.zone.clone(),
                machine: info.machine.clone(),
                unsuitable: unsuitable.dead.contains(id),
                ..Load::default()
            };
            loads.insert(*id, load);
        }
        Disks::reported(&unsuitable.measured).describe(&mut loads);

        for (id, group) in &self.groups {
            let primary_zone = self.keyspace_of(*id).and_then(|keyspace| keyspace.options.primary_zone.as_deref());
            count_replicas(&mut loads, &group.replicas, primary_zone);
        }
        loads
    }
}

fn unknown_zone(option: &'static str, zone: &str, known: BTreeSet<&str>) -> MapError {
    let advice = if known.is_empty() {
        format!("start the shard-nodes with --zone, or omit {option}")
    } else {
        format!("use one of {}", Vec::from_iter(known).join(", "))
    };
    MapError::UnknownZone { option, zone: zone.chars().take(QUOTED_CHARS_MAX).collect(), advice }
}
