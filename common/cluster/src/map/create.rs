//! Adds keyspaces and groups to the cluster map.
//!
//! The map checks a new keyspace and gives it unused ids. The crate `fulcrum_placement` chooses its [`Layout`].

use super::{ClusterMap, MapError, ShardGroup};
use crate::keyspace::{Keyspace, KeyspaceOptions, MAX_INITIAL_GROUPS, QUOTED_CHARS_MAX, Scaling, validate_name};
use crate::limits::{MAX_CLUSTER_GROUPS, MAX_KEYSPACES};
use crate::slot_table::SlotTable;
use fulcrum_types::{ClusterVersion, GroupConfiguration, GroupId, KeyspaceId, NodeId};
use std::collections::BTreeSet;

/// Where the data of a new keyspace goes.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The group of each slot.
    pub slots: SlotTable,
    /// The nodes of each group, in the order of the groups.
    pub replicas: Vec<Vec<NodeId>>,
}

impl ClusterMap {
    /// Adds a keyspace with the layout that `lay_out` returns for the ids of its groups. A scale adds the groups beyond
    /// [`MAX_INITIAL_GROUPS`]. After an error, the map is unchanged.
    pub fn add_keyspace_with(
        &mut self,
        name: &str,
        mut options: KeyspaceOptions,
        drained: &BTreeSet<NodeId>,
        lay_out: impl FnOnce(&[GroupId]) -> Result<Layout, MapError>,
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
        self.check_nodes_for(&options, None, drained)?;

        let target = (options.groups > MAX_INITIAL_GROUPS).then_some(options.groups);
        options.groups = options.groups.min(MAX_INITIAL_GROUPS);

        let count = u64::from(options.groups);
        let groups = Vec::from_iter((0..count).map(|offset| self.next_group.advanced_by(offset)));
        let Layout { slots, replicas } = lay_out(&groups)?;
        assert_eq!(replicas.len(), groups.len(), "a layout must place every group");

        let keyspace = self.next_keyspace;
        for (group, replicas) in groups.into_iter().zip(replicas) {
            self.groups.insert(group, ShardGroup { keyspace, replicas });
        }
        self.next_group = self.next_group.advanced_by(count);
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
}

/// Counts the distinct machines of some nodes. A node that names no machine has one of its own.
pub fn count_machines<'a>(machines: impl IntoIterator<Item = Option<&'a str>>) -> usize {
    let mut seen = BTreeSet::new();
    machines.into_iter().filter(|machine| machine.is_none_or(|name| seen.insert(name))).count()
}

fn unknown_zone(option: &'static str, zone: &str, known: BTreeSet<&str>) -> MapError {
    let advice = if known.is_empty() {
        format!("start the shard-nodes with --zone, or omit {option}")
    } else {
        format!("use one of {}", Vec::from_iter(known).join(", "))
    };
    MapError::UnknownZone { option, zone: zone.chars().take(QUOTED_CHARS_MAX).collect(), advice }
}
