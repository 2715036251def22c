//! Metadata for placement: the cluster state as of one revision, the placement leader, drained nodes, reserved
//! stops and placement timeouts.
//!
//! Keys, in addition to those in `cluster_store`:
//! - `placement/leader`: the node that acts as placement leader. Attached to that node's lease.
//! - `placement/settings`: the placement timeouts.
//! - `placement/drained/<node>`: exists while the node is drained.
//! - `placement/stops/<node>`: the node may stop at any moment. Attached to a lease that limits the reservation.
//! - `placement/stops/version`: every reservation writes this key, so that concurrent ones conflict.
//!
//! A group's replicas are stored in two places. The map lists the nodes that keep the group's data, and the
//! configuration lists the members of the group. One transaction changes both. It fails if the map, the configuration
//! or the placement leader has changed since they were read.

use super::cluster_store::{ClusterStore, NodeLease};
use super::format::{configuration_from, decode, encode};
use super::rollback::retire_canary;
use super::store_error::StoreError;
use super::stored_map::{MapReader, changes};
use super::{Compare, KeyValue, Op, Revision, TxnOutcome};
use bytes::Bytes;
use fulcrum_cluster::map::{ClusterMap, MapError};
use fulcrum_placement::{ClusterState, GroupEntry, KeyspaceEntry, NodeEntry, PlacementTimeouts};
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, KeyspaceId, MapVersion, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The placement leader: the only node that changes the placement of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The node.
    pub node: NodeId,
    /// The revision of the leader's key. It differs for each new leader, so transactions compare it.
    revision: Revision,
}

/// Input of placement decisions, as of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementView {
    /// State of all nodes and groups.
    pub cluster_state: ClusterState,
    /// The placement leader. `None` if no node leads placement.
    pub leader: Option<Leader>,
}

/// A change of a group's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The group.
    pub group: GroupId,
    /// [Store version](GroupConfiguration::store_version) of the configuration on which the change is based.
    pub expected: ConfigVersion,
    /// New list of nodes that keep the group's data, for the cluster map.
    pub placed: Vec<NodeId>,
    /// New list of replicas for the group's configuration.
    pub replicas: Vec<NodeId>,
}

/// The nodes that have permission to stop, and have not restarted since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopReservations {
    /// The nodes. They may be down already.
    pub nodes: BTreeSet<NodeId>,
    /// The revision of the newest reservation.
    pub version: Revision,
}

impl ClusterStore {
    fn leader_key(&self) -> String {
        format!("{}placement/leader", self.prefix)
    }

    fn settings_key(&self) -> String {
        format!("{}placement/settings", self.prefix)
    }

    fn drained_prefix(&self) -> String {
        format!("{}placement/drained/", self.prefix)
    }

    fn stops_prefix(&self) -> String {
        format!("{}placement/stops/", self.prefix)
    }

    fn stops_version_key(&self) -> String {
        format!("{}version", self.stops_prefix())
    }

    /// Returns the placement leader, if there is one.
    pub async fn placement_leader(&self) -> Result<Option<Leader>, StoreError> {
        let found = self.metadata.get(&self.leader_key()).await?;
        Ok(found.as_ref().and_then(decode_leader))
    }

    /// Reads the state of all nodes and groups, and the placement leader, as of one revision.
    pub async fn placement_view(&self) -> Result<PlacementView, StoreError> {
        let listing = self.metadata.list(&self.prefix).await?;
        let settings_key = self.settings_key();
        let leader_key = self.leader_key();
        let nodes_prefix = format!("{}nodes/", self.prefix);
        let drained_prefix = self.drained_prefix();

        // Sort the keys of the listing by their kind.
        let mut view = PlacementView::default();
        let mut alive = BTreeSet::new();
        let mut drained = BTreeSet::new();
        let mut configurations = BTreeMap::new();
        for kv in &listing.entries {
            if kv.key == settings_key {
                view.cluster_state.settings = decode(&kv.key, &kv.value)?;
            } else if kv.key == leader_key {
                view.leader = decode_leader(kv);
            } else if let Some(group) = self.group_of_key(&kv.key) {
                // Placement leaves a group with an unreadable configuration alone. The watcher logs the error.
                if let Ok(configuration) = configuration_from(kv) {
                    configurations.insert(group, configuration);
                }
            } else if let Some(node) = node_of_key(kv, &nodes_prefix) {
                alive.insert(node);
            } else if let Some(node) = node_of_key(kv, &drained_prefix) {
                drained.insert(node);
            }
        }

        let map = self.read_listed(&listing, MapReader::map)?;
        fill_cluster_state(&mut view.cluster_state, &map, configurations, &alive, &drained);
        add_keyspaces(&mut view.cluster_state, &map);
        Ok(view)
    }

    /// Makes a node the placement leader if there is none. It leads until its lease ends. The next [`PlacementView`]
    /// shows whether it won.
    pub async fn lead_placement(&self, node: NodeId, lease: NodeLease) -> Result<(), StoreError> {
        let key = self.leader_key();
        let absent = Compare::new(key.clone(), Revision::ABSENT);
        let put = Op::Put { key, value: Bytes::from(node.0.to_string()), lease: Some(lease.lease) };
        self.metadata.txn(vec![absent], vec![put]).await?;
        Ok(())
    }

    /// Gives up the lead of placement, unless another node has it by now.
    pub async fn resign_placement(&self, leader: Leader) -> Result<(), StoreError> {
        let key = self.leader_key();
        self.metadata.txn(vec![Compare::new(key.clone(), leader.revision)], vec![Op::Delete { key }]).await?;
        Ok(())
    }

    /// Changes a group's replicas in the map and in its configuration, in one transaction. Returns false if the map or
    /// the configuration has changed, or if `leader` no longer leads placement. The caller must then read a new view.
    pub async fn replace_replicas(&self, leader: Leader, change: &Replacement) -> Result<bool, StoreError> {
        let Some(current) = self.configuration(change.group).await? else {
            return Ok(false);
        };
        let map = self.load_map().await?;
        if current.store_version() != change.expected {
            return Ok(false);
        }

        // The keyspace's zones, or the zone of a node, may have changed since the decision.
        let mut added = change.replicas.iter().filter(|node| !current.replicas.contains(node));
        if added.any(|node| !map.allows_replica(change.group, *node)) {
            return Ok(false);
        }

        // Change the map and the configuration in memory.
        let mut changed = ClusterMap::clone(&map);
        let is_placed = changed.set_replicas(change.group, change.placed.clone());
        if !is_placed {
            return Ok(false);
        }

        let key = self.configuration_key(change.group);
        let mut configuration = GroupConfiguration { replicas: change.replicas.clone(), ..current };
        // A leaderless group has no primary that could remove the member. A member that keeps its data removes itself.
        if map.is_leaderless(change.group) {
            configuration.in_sync.retain(|member| change.placed.contains(&member.node));
        }

        // Write both, unless one of them or the leader has changed.
        let mut ops = changes(&self.map_keys, &map, &changed)?;
        ops.push(Op::put(key.clone(), encode(&key, &configuration)?));
        let compare = vec![
            self.map_unchanged(map.version()),
            Compare::new(key, Revision(change.expected.0)),
            Compare::new(self.leader_key(), leader.revision),
        ];
        let outcome = self.metadata.txn(compare, ops).await?;
        Ok(matches!(outcome, TxnOutcome::Succeeded { .. }))
    }

    /// Records that these nodes have deleted their data of a keyspace, unless the map changes meanwhile.
    pub async fn forget_former_nodes(
        &self,
        leader: Leader,
        id: KeyspaceId,
        nodes: &[NodeId],
    ) -> Result<(), StoreError> {
        let before = self.load_map().await?;
        let mut map = ClusterMap::clone(&before);
        map.forget_former_nodes(id, nodes);
        self.replace_map_as(leader, &before, &map).await.map(drop)
    }

    /// Stores `map`, unless the stored map differs from `before`, or `leader` no longer leads. Returns whether it did.
    pub(super) async fn replace_map_as(
        &self,
        leader: Leader,
        before: &ClusterMap,
        map: &ClusterMap,
    ) -> Result<bool, StoreError> {
        let compare = vec![self.map_unchanged(before.version()), Compare::new(self.leader_key(), leader.revision)];
        let outcome = self.metadata.txn(compare, changes(&self.map_keys, before, map)?).await?;
        Ok(matches!(outcome, TxnOutcome::Succeeded { .. }))
    }

    /// Returns the placement timeouts.
    pub async fn placement_settings(&self) -> Result<PlacementTimeouts, StoreError> {
        let key = self.settings_key();
        match self.metadata.get(&key).await? {
            Some(found) => decode(&key, &found.value),
            None => Ok(PlacementTimeouts::default()),
        }
    }

    /// Replaces the placement timeouts. If two calls run concurrently, the last write wins.
    pub async fn set_placement_settings(&self, settings: &PlacementTimeouts) -> Result<(), StoreError> {
        settings.validate().map_err(|error| MapError::Placement(error.into()))?;
        let key = self.settings_key();
        let value = encode(&key, settings)?;
        self.metadata.txn(Vec::new(), vec![Op::put(key, value)]).await?;
        Ok(())
    }

    /// Starts or cancels the drain of a node.
    pub async fn set_drained(&self, node: NodeId, drained: bool) -> Result<(), StoreError> {
        if !self.load_map().await?.nodes().contains_key(&node) {
            return Err(MapError::NoSuchNode(node).into());
        }
        let key = format!("{}{}", self.drained_prefix(), node.0);
        let op = if drained { Op::put(key, Bytes::from_static(b"{}")) } else { Op::Delete { key } };
        self.metadata.txn(Vec::new(), vec![op]).await?;
        Ok(())
    }

    /// Returns the reserved stops.
    pub async fn stop_reservations(&self) -> Result<StopReservations, StoreError> {
        let prefix = self.stops_prefix();
        let version_key = self.stops_version_key();
        let stops = self.metadata.list(&prefix).await?.entries;
        let nodes = stops.iter().filter_map(|stop| node_of_key(stop, &prefix)).collect();
        let version = stops.iter().find(|entry| entry.key == version_key);
        Ok(StopReservations { nodes, version: version.map_or(Revision::ABSENT, |version| version.mod_revision) })
    }

    /// Ends the reservation of a node that has restarted. The node's lease cannot decide that, because a running node
    /// can lose it and register again.
    pub async fn end_stop_reservation(&self, node: NodeId) -> Result<(), StoreError> {
        let key = format!("{}{}", self.stops_prefix(), node.0);
        if let Some(found) = self.metadata.get(&key).await? {
            let unchanged = Compare::new(key.clone(), found.mod_revision);
            self.metadata.txn(vec![unchanged], vec![Op::Delete { key }]).await?;
        }
        Ok(())
    }

    /// Reserves the stop of `nodes` for at most `duration`. Returns false, and reserves nothing, if another reservation
    /// was made since the caller has read `version`.
    pub async fn reserve_stop(
        &self,
        nodes: &BTreeSet<NodeId>,
        duration: Duration,
        version: Revision,
    ) -> Result<bool, StoreError> {
        let prefix = self.stops_prefix();
        let lease = Some(self.metadata.grant_lease(duration).await?);
        let put = |node: &NodeId| Op::Put { key: format!("{prefix}{}", node.0), value: "{}".into(), lease };
        let mut ops: Vec<Op> = nodes.iter().map(put).collect();
        ops.push(Op::put(self.stops_version_key(), "{}"));

        let unchanged = Compare::new(self.stops_version_key(), version);
        let outcome = self.metadata.txn(vec![unchanged], ops).await?;
        Ok(matches!(outcome, TxnOutcome::Succeeded { .. }))
    }

    /// Removes a stopped node without replicas from the cluster map, and deletes its drain mark. Returns the new map.
    /// If the node starts again, it registers as a new node.
    ///
    /// # Errors
    /// The node is not in the map, is alive, or still belongs to groups. Nothing was changed.
    pub async fn remove_node(&self, node: NodeId) -> Result<Arc<ClusterMap>, StoreError> {
        let map = self.load_map().await?;
        let cluster_state = self.placement_view().await?.cluster_state;
        if !map.nodes().contains_key(&node) {
            return Err(MapError::NoSuchNode(node).into());
        }
        if cluster_state.is_alive(node) {
            return Err(MapError::NodeAlive(node).into());
        }

        // The map and the configurations each name the replicas of a group. Neither may name the node.
        let involving_node = cluster_state.groups.values().filter(|group| group.involves(node)).count();
        let groups = involving_node.max(map.groups_on(node).count());
        // The node may hold replicas of an unreadable keyspace.
        map.check_readable(None)?;
        if groups > 0 {
            return Err(MapError::NodeInUse { node, groups }.into());
        }

        let mut changed = ClusterMap::clone(&map);
        changed.remove_node(node);
        // The transaction checks again that the node is stopped and has no replicas. A new replica would change the
        // map's version, and a started node would have a lease.
        let no_lease = Compare::new(self.node_key(node), Revision::ABSENT);
        let mut ops = changes(&self.map_keys, &map, &changed)?;
        ops.push(Op::Delete { key: format!("{}{}", self.drained_prefix(), node.0) });
        ops.extend(retire_canary(&*self.metadata, &self.prefix, node).await?);

        let unchanged = vec![self.map_unchanged(map.version()), no_lease];
        match self.metadata.txn(unchanged, ops).await? {
            TxnOutcome::Succeeded { revision } => Ok(Arc::new(changed.with_version(MapVersion(revision.0)))),
            TxnOutcome::Failed { .. } => Err(StoreError::Unavailable(
                "the change was not applied because of a concurrent update to the cluster map; retry".to_owned(),
            )),
        }
    }

    /// Returns the nodes with a valid lease, and the drained nodes.
    pub(super) async fn live_and_drained(&self) -> Result<(BTreeSet<NodeId>, BTreeSet<NodeId>), StoreError> {
        let prefix = self.drained_prefix();
        let drained = self.metadata.list(&prefix).await?;
        let drained = drained.entries.iter().filter_map(|kv| node_of_key(kv, &prefix));
        Ok((self.live_nodes().await?, drained.collect()))
    }
}

/// Parses a key of the form `<prefix><node id>`.
fn node_of_key(kv: &KeyValue, prefix: &str) -> Option<NodeId> {
    kv.key.strip_prefix(prefix)?.parse().ok().map(NodeId)
}

fn decode_leader(kv: &KeyValue) -> Option<Leader> {
    let node = std::str::from_utf8(&kv.value).ok()?.parse().ok().map(NodeId)?;
    Some(Leader { node, revision: kv.mod_revision })
}

fn add_keyspaces(cluster_state: &mut ClusterState, map: &ClusterMap) {
    for keyspace in map.keyspaces().values().filter(|keyspace| !keyspace.dropping) {
        let entry = KeyspaceEntry {
            name: keyspace.name.clone(),
            groups: keyspace.options.groups as usize,
            max_groups: keyspace.options.max_groups as usize,
            target_groups: keyspace.scaling.target.map(|groups| groups as usize),
            idempotency_retention: keyspace.options.idempotency_retention,
            former_nodes: keyspace.former_nodes.clone(),
            is_altering: keyspace.alteration.becoming.is_some(),
        };
        cluster_state.keyspaces.insert(keyspace.id, entry);
    }
}

/// Adds the nodes of the map to `cluster_state`, and the groups that have a configuration.
fn fill_cluster_state(
    cluster_state: &mut ClusterState,
    map: &ClusterMap,
    mut configurations: BTreeMap<GroupId, GroupConfiguration>,
    alive: &BTreeSet<NodeId>,
    drained: &BTreeSet<NodeId>,
) {
    for (id, info) in map.nodes() {
        let entry = NodeEntry {
            zone: info.zone.clone(),
            machine: info.machine.clone(),
            alive: alive.contains(id),
            draining: drained.contains(id),
        };
        cluster_state.nodes.insert(*id, entry);
    }

    for (id, group) in map.groups() {
        let Some(keyspace) = map.keyspace_of(*id) else { continue };
        let Some(configuration) = configurations.remove(id) else { continue };

        // A group can name a node that the map lacks, usually because the node was removed. Add an entry for the node,
        // so that placement replaces its replicas.
        for node in group.replicas.iter().chain(&configuration.replicas) {
            cluster_state.nodes.entry(*node).or_insert_with(|| NodeEntry {
                zone: None,
                machine: None,
                alive: alive.contains(node),
                draining: drained.contains(node),
            });
        }

        let entry = GroupEntry {
            wanted: keyspace.target().replication_factor as usize,
            min_in_sync: keyspace.options.min_in_sync as usize,
            placed: group.replicas.clone(),
            configuration,
            keyspace: keyspace.id,
            slots: keyspace.slots.set_of(*id),
            parent: keyspace.scaling.parents.get(id).copied(),
            planned_child: keyspace.scaling.plans.get(id).map(|plan| plan.child),
            write_quorum: keyspace.is_leaderless().then_some(keyspace.options.write_quorum as usize),
            primary_zone: keyspace.options.primary_zone.clone(),
            zones: keyspace.options.zones.clone(),
        };
        cluster_state.groups.insert(*id, entry);
    }
}
