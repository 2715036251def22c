//! Stored form of the cluster map: one head, and one part for each keyspace.
//!
//! etcd limits a request to 1.5 MiB, so the map does not fit into one value. The head (`<prefix>map`) contains the
//! nodes and the next free ids. A part (`<prefix>map/keyspaces/<id>`) contains one keyspace with its slots and groups.
//!
//! Every change writes the changed parts and then the head, in one transaction. The head therefore serializes all
//! changes, and its revision is the version of the map. A watcher has the complete map whenever it receives a head.
//!
//! Format 1 stored the whole map in the head. [`ClusterStore`](super::ClusterStore) can read such a map and splits it
//! before the first change. Parts are valid only with a head of format 2, so an interrupted split has no effect.

use super::cluster_store::StoreError;
use super::format::{ModeChangeV1, corrupt, encode, millis, parse, probe, reason_of};
use super::stored_scaling::ScalingV1;
use super::{KeyValue, Op};
use bytes::Bytes;
use fulcrum_cluster::keyspace::{Alteration, Keyspace, KeyspaceOptions, Scaling, Timing, validate_name};
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo, ShardGroup, SlotTable, UnreadableKeyspace};
use fulcrum_types::{Conflicts, GroupId, KeyspaceId, MapVersion, NodeId, SLOTS, Slot};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const HEAD_FORMAT: u32 = 2;
/// Format 2 adds `scaling`. A keyspace that was never scaled keeps format 1, so that older releases can still read it.
const PART_FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeadV2 {
    format: u32,
    cluster_id: String,
    nodes: BTreeMap<u64, NodeV1>,
    next_keyspace: u64,
    next_group: u64,
    /// The groups that were removed after all their committed transactions had been resolved. Stored as ranges of
    /// consecutive ids: `(first group, length)`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    drained: Vec<(u64, u64)>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    dropped_names: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeV1 {
    address: String,
    zone: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PartV1 {
    format: u32,
    name: String,
    options: OptionsV1,
    groups: BTreeMap<u64, PartGroupV1>,
    /// For each slot, the position of its group in `groups`.
    slots: Vec<u16>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    dropping: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    becoming: Option<OptionsV1>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial_mode: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mode_change: Option<ModeChangeV1>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scaling: Option<ScalingV1>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version_base: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PartGroupV1 {
    replicas: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OptionsV1 {
    mode: String,
    replication_factor: u32,
    groups: u32,
    default_level: String,
    fsync: String,
    min_in_sync: u32,
    delimiter: Option<char>,
    idempotency_retention_ms: u64,
    tombstone_retention_ms: u64,
    heartbeat_ms: u64,
    lease_ms: u64,
    grace_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    wait_after_restart: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leaderless: Option<LeaderlessV1>,
}

/// Only `leaderless` keyspaces store these options, so that older releases can still read all other keyspaces.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LeaderlessV1 {
    conflicts: String,
    write_quorum: u32,
    read_quorum: u32,
}

/// Format 1: the whole map in one value. This release reads it but never writes it.
#[derive(Deserialize)]
struct WholeV1 {
    cluster_id: String,
    nodes: BTreeMap<u64, NodeV1>,
    keyspaces: BTreeMap<u64, WholeKeyspaceV1>,
    groups: BTreeMap<u64, WholeGroupV1>,
    next_keyspace: u64,
    next_group: u64,
}

#[derive(Deserialize)]
struct WholeGroupV1 {
    keyspace: u64,
    replicas: Vec<u64>,
}

#[derive(Deserialize)]
struct WholeKeyspaceV1 {
    name: String,
    #[serde(flatten)]
    options: OptionsV1,
    /// The slot table, as ranges of `(first slot, number of slots, group)`.
    slots: Vec<(u16, u16, u64)>,
}

/// Names of the keys that store the map.
#[derive(Clone, Debug)]
pub(super) struct MapKeys {
    head: String,
    parts: String,
}

impl MapKeys {
    pub(super) fn new(prefix: &str) -> Self {
        Self { head: format!("{prefix}map"), parts: format!("{prefix}map/keyspaces/") }
    }

    /// The key of the head, which is also the prefix of all keys of the map.
    pub(super) fn head(&self) -> &str {
        &self.head
    }

    pub(super) fn part(&self, keyspace: KeyspaceId) -> String {
        format!("{}{}", self.parts, keyspace.0)
    }

    fn keyspace_of(&self, key: &str) -> Option<KeyspaceId> {
        key.strip_prefix(&self.parts)?.parse().ok().map(KeyspaceId)
    }
}

/// Assembles the map from its keys and follows their changes. Parses only the parts that have changed.
#[derive(Debug)]
pub(super) struct MapReader {
    keys: MapKeys,
    /// The stored bytes of each keyspace's part. The reader detects changes by comparing these bytes, because a store
    /// restored from a snapshot reuses revisions.
    parts: BTreeMap<KeyspaceId, Bytes>,
    /// The assembled map. Its nodes and next ids come from the head, and its keyspaces and groups from all readable
    /// parts.
    map: ClusterMap,
    head: Head,
}

#[derive(Debug)]
enum Head {
    Missing,
    Unreadable(StoreError),
    /// A head in format 1, which contains the whole map. All parts are ignored.
    Whole(Box<ClusterMap>),
    Split,
}

impl MapReader {
    pub(super) fn new(keys: MapKeys, cluster: ClusterId) -> Self {
        Self { keys, parts: BTreeMap::new(), map: ClusterMap::new(cluster), head: Head::Missing }
    }

    /// Loads the map from a listing that contains all its keys. Ignores other keys.
    pub(super) fn replace(&mut self, listed: &[KeyValue]) {
        self.head = Head::Missing;
        let present: BTreeSet<KeyspaceId> = listed.iter().filter_map(|kv| self.keys.keyspace_of(&kv.key)).collect();
        let gone: Vec<KeyspaceId> = self.parts.keys().filter(|id| !present.contains(id)).copied().collect();
        gone.into_iter().for_each(|id| self.remove(id));
        listed.iter().for_each(|found| self.put(found));
    }

    /// Applies a new value of a key. Ignores keys outside the map.
    pub(super) fn put(&mut self, found: &KeyValue) {
        if found.key == self.keys.head {
            self.head = self.read_head(found).unwrap_or_else(Head::Unreadable);
            return;
        }
        let Some(id) = self.keys.keyspace_of(&found.key) else {
            return;
        };
        if self.parts.get(&id) == Some(&found.value) {
            return;
        }
        self.remove(id);
        self.parts.insert(id, found.value.clone());
        match part_from(&found.key, &found.value, id) {
            Ok((keyspace, groups)) => self.map.insert_with_groups(keyspace, groups),
            Err(error) => {
                let keyspace = salvage(found, id, error);
                let (name, reason) = (&keyspace.name, &keyspace.reason);
                tracing::error!(keyspace = name, reason, "a keyspace is unreadable; repair its key, or drop it");
                self.map.insert_unreadable(id, keyspace);
            }
        }
    }

    /// Applies the deletion of a key.
    pub(super) fn delete(&mut self, key: &str) {
        if key == self.keys.head {
            self.head = Head::Missing;
        } else if let Some(id) = self.keys.keyspace_of(key) {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: KeyspaceId) {
        self.parts.remove(&id);
        self.map.remove_by_id(id);
    }

    fn read_head(&mut self, found: &KeyValue) -> Result<Head, StoreError> {
        let key = &found.key;
        let version = MapVersion(found.mod_revision.0);
        if probe(key, &found.value, HEAD_FORMAT)? < HEAD_FORMAT {
            return whole_from(found, version).map(|map| Head::Whole(Box::new(map)));
        }
        let stored: HeadV2 = parse(key, &found.value)?;
        self.map.cluster_id = ClusterId::new(stored.cluster_id).map_err(|error| corrupt(key, error))?;
        self.map.version = version;
        self.map.nodes = nodes_from(stored.nodes);
        self.map.next_keyspace = KeyspaceId(stored.next_keyspace);
        self.map.next_group = GroupId(stored.next_group);
        self.map.dropped_names = stored.dropped_names;
        let drained = stored.drained.into_iter();
        self.map.drained = drained.map(|(first, length)| (GroupId(first), length)).collect();
        Ok(Head::Split)
    }

    /// Whether the map has format 1 and must be split before a change.
    pub(super) fn is_whole(&self) -> bool {
        matches!(self.head, Head::Whole(_))
    }

    /// Ids of all stored parts, including unreadable ones.
    pub(super) fn parts(&self) -> impl Iterator<Item = KeyspaceId> {
        self.parts.keys().copied()
    }

    /// Returns the current map. Call this only after all changes of a transaction were applied.
    pub(super) fn map(&self) -> Result<ClusterMap, StoreError> {
        match &self.head {
            Head::Missing => Err(corrupt(&self.keys.head, "the cluster map is missing")),
            Head::Unreadable(error) => Err(error.clone()),
            Head::Whole(map) => Ok(ClusterMap::clone(map)),
            Head::Split => Ok(self.map.clone()),
        }
    }
}

/// Returns the operations that change the stored map from `before` to `after`: the changed parts, then the head.
pub(super) fn changes(keys: &MapKeys, before: &ClusterMap, after: &ClusterMap) -> Result<Vec<Op>, StoreError> {
    let mut ops = Vec::new();
    for id in changed_keyspaces(before, after) {
        ops.push(match after.keyspace(id) {
            Some(keyspace) => put_part(keys, after, keyspace)?,
            None => Op::Delete { key: keys.part(id) },
        });
    }
    ops.push(put_head(keys, after)?);
    Ok(ops)
}

fn changed_keyspaces(before: &ClusterMap, after: &ClusterMap) -> BTreeSet<KeyspaceId> {
    let dropped = before.unreadable.keys().filter(|id| !after.unreadable.contains_key(id));
    let mut changed: BTreeSet<KeyspaceId> = dropped.copied().collect();
    for (one, other) in [(before, after), (after, before)] {
        let keyspaces = one.keyspaces.iter();
        changed.extend(keyspaces.filter(|(id, k)| other.keyspaces.get(id) != Some(k)).map(|(id, _)| *id));
        let groups = one.groups.iter();
        changed.extend(groups.filter(|(id, g)| other.groups.get(id) != Some(g)).map(|(_, g)| g.keyspace));
    }
    changed
}

pub(super) fn put_head(keys: &MapKeys, map: &ClusterMap) -> Result<Op, StoreError> {
    let nodes = map.nodes.iter().map(|(id, node)| {
        let stored = NodeV1 { address: node.address.clone(), zone: node.zone.clone() };
        (id.0, stored)
    });
    let head = HeadV2 {
        format: HEAD_FORMAT,
        cluster_id: map.cluster_id.as_str().to_owned(),
        nodes: nodes.collect(),
        next_keyspace: map.next_keyspace.0,
        next_group: map.next_group.0,
        drained: map.drained.iter().map(|(first, length)| (first.0, *length)).collect(),
        dropped_names: map.dropped_names.clone(),
    };
    let value = encode(&keys.head, &head, |bytes| parse::<HeadV2>(&keys.head, bytes))?;
    Ok(Op::put(keys.head.clone(), value))
}

pub(super) fn put_part(keys: &MapKeys, map: &ClusterMap, keyspace: &Keyspace) -> Result<Op, StoreError> {
    let key = keys.part(keyspace.id);
    let value = encode_part(&key, map, keyspace)?;
    Ok(Op::put(key, value))
}

fn encode_part(key: &str, map: &ClusterMap, keyspace: &Keyspace) -> Result<Bytes, StoreError> {
    let ids: Vec<GroupId> = map.groups_of(keyspace.id).collect();
    let slots = (0..SLOTS).map(|slot| {
        let group = keyspace.slots.group_of(Slot(slot));
        let position = ids.binary_search(&group).ok();
        let position = position.and_then(|position| u16::try_from(position).ok());
        position
            .ok_or_else(|| corrupt(key, format!("slot {slot} maps to {group}, which is not a group of this keyspace")))
    });
    let slots = slots.collect::<Result<_, _>>()?;
    let groups = ids.iter().map(|id| {
        let replicas = map.replicas(*id).iter().map(|node| node.0).collect();
        (id.0, PartGroupV1 { replicas })
    });
    let was_scaled = keyspace.scaling != Scaling::default();
    let part = PartV1 {
        format: if was_scaled { PART_FORMAT } else { 1 },
        name: keyspace.name.clone(),
        options: options_v1(&keyspace.options),
        groups: groups.collect(),
        slots,
        dropping: keyspace.dropping,
        becoming: keyspace.alteration.becoming.as_ref().map(options_v1),
        initial_mode: keyspace.alteration.initial_mode.map(|mode| mode.to_string()),
        mode_change: keyspace.alteration.mode_change.map(ModeChangeV1::of),
        scaling: was_scaled.then(|| ScalingV1::of(&keyspace.scaling)),
        version_base: Some(keyspace.version_base).filter(|base| *base > 0),
    };
    encode(key, &part, |bytes| part_from(key, bytes, keyspace.id))
}

/// Reads what an unreadable part still reveals.
fn salvage(found: &KeyValue, id: KeyspaceId, error: StoreError) -> UnreadableKeyspace {
    let part: serde_json::Value = serde_json::from_slice(&found.value).unwrap_or_default();
    let name = part["name"].as_str().filter(|name| validate_name(name).is_ok());
    let groups = part["groups"].as_object().into_iter().flat_map(|groups| groups.keys());
    UnreadableKeyspace {
        name: name.map_or_else(|| format!("unreadable-{}", id.0), str::to_owned),
        reason: format!("cannot decode metadata key {} ({})", found.key, reason_of(error)),
        groups: groups.filter_map(|group| group.parse().ok().map(GroupId)).collect(),
    }
}

fn part_from(key: &str, value: &[u8], id: KeyspaceId) -> Result<(Keyspace, BTreeMap<GroupId, ShardGroup>), StoreError> {
    probe(key, value, PART_FORMAT)?;
    let stored: PartV1 = parse(key, value)?;
    let ids: Vec<GroupId> = stored.groups.keys().copied().map(GroupId).collect();
    let slots: Option<Vec<GroupId>> = stored.slots.iter().map(|at| ids.get(usize::from(*at)).copied()).collect();
    let slots = slots
        .and_then(SlotTable::new)
        .ok_or_else(|| corrupt(key, format!("the slot table of keyspace '{}' is incomplete", stored.name)))?;
    let initial_mode = stored.initial_mode.map(|mode| mode.parse()).transpose();
    let keyspace = Keyspace {
        id,
        name: stored.name,
        options: options_from(key, stored.options)?,
        slots,
        dropping: stored.dropping,
        alteration: Alteration {
            becoming: stored.becoming.map(|options| options_from(key, options)).transpose()?,
            initial_mode: initial_mode.map_err(|error| corrupt(key, error))?,
            mode_change: stored.mode_change.map(|change| change.decode(key)).transpose()?,
        },
        scaling: stored.scaling.map(ScalingV1::decode).unwrap_or_default(),
        version_base: stored.version_base.unwrap_or(0),
    };
    let groups = stored.groups.into_iter().map(|(group, stored)| {
        let replicas = stored.replicas.into_iter().map(NodeId).collect();
        (GroupId(group), ShardGroup { keyspace: id, replicas })
    });
    Ok((keyspace, groups.collect()))
}

fn whole_from(found: &KeyValue, version: MapVersion) -> Result<ClusterMap, StoreError> {
    let key = &found.key;
    let stored: WholeV1 = parse(key, &found.value)?;
    let cluster_id = ClusterId::new(stored.cluster_id).map_err(|error| corrupt(key, error))?;
    let mut map = ClusterMap::new(cluster_id).with_version(version);
    map.nodes = nodes_from(stored.nodes);
    map.next_keyspace = KeyspaceId(stored.next_keyspace);
    map.next_group = GroupId(stored.next_group);
    for (id, group) in stored.groups {
        let keyspace = KeyspaceId(group.keyspace);
        let replicas = group.replicas.into_iter().map(NodeId).collect();
        map.groups.insert(GroupId(id), ShardGroup { keyspace, replicas });
    }
    for (id, stored) in stored.keyspaces {
        let ranges = stored.slots.into_iter();
        let ranges: Vec<_> = ranges.map(|(first, count, group)| (first, count, GroupId(group))).collect();
        let slots = SlotTable::from_ranges(&ranges)
            .ok_or_else(|| corrupt(key, format!("the slot table of keyspace '{}' is incomplete", stored.name)))?;
        map.insert_keyspace(Keyspace {
            id: KeyspaceId(id),
            name: stored.name,
            options: options_from(key, stored.options)?,
            slots,
            dropping: false,
            alteration: Default::default(),
            scaling: Default::default(),
            version_base: 0,
        });
    }
    Ok(map)
}

fn nodes_from(stored: BTreeMap<u64, NodeV1>) -> BTreeMap<NodeId, NodeInfo> {
    let nodes = stored.into_iter().map(|(id, node)| {
        let info = NodeInfo { address: node.address, zone: node.zone };
        (NodeId(id), info)
    });
    nodes.collect()
}

fn options_v1(options: &KeyspaceOptions) -> OptionsV1 {
    OptionsV1 {
        mode: options.mode.to_string(),
        replication_factor: options.replication_factor,
        groups: options.groups,
        default_level: options.default_level.to_string(),
        fsync: options.fsync.to_string(),
        min_in_sync: options.min_in_sync,
        delimiter: options.delimiter,
        idempotency_retention_ms: millis(options.idempotency_retention),
        tombstone_retention_ms: millis(options.tombstone_retention),
        heartbeat_ms: millis(options.timing.heartbeat),
        lease_ms: millis(options.timing.lease),
        grace_ms: millis(options.timing.grace),
        wait_after_restart: options.wait_after_restart,
        leaderless: (!options.mode.is_ordered()).then(|| LeaderlessV1 {
            conflicts: options.conflicts.to_string(),
            write_quorum: options.write_quorum,
            read_quorum: options.read_quorum,
        }),
    }
}

fn options_from(key: &str, stored: OptionsV1) -> Result<KeyspaceOptions, StoreError> {
    let unknown = |error: String| corrupt(key, error);
    let (conflicts, write_quorum, read_quorum) = match stored.leaderless {
        Some(own) => (own.conflicts.parse().map_err(unknown)?, own.write_quorum, own.read_quorum),
        None => (Conflicts::default(), 0, 0),
    };
    let options = KeyspaceOptions {
        conflicts,
        write_quorum,
        read_quorum,
        mode: stored.mode.parse().map_err(unknown)?,
        replication_factor: stored.replication_factor,
        groups: stored.groups,
        default_level: stored.default_level.parse().map_err(unknown)?,
        fsync: stored.fsync.parse().map_err(unknown)?,
        min_in_sync: stored.min_in_sync,
        delimiter: stored.delimiter,
        wait_after_restart: stored.wait_after_restart,
        idempotency_retention: Duration::from_millis(stored.idempotency_retention_ms),
        tombstone_retention: Duration::from_millis(stored.tombstone_retention_ms),
        timing: Timing {
            heartbeat: Duration::from_millis(stored.heartbeat_ms),
            lease: Duration::from_millis(stored.lease_ms),
            grace: Duration::from_millis(stored.grace_ms),
        },
    };
    options.validate().map_err(|error| corrupt(key, error))?;
    Ok(options)
}
