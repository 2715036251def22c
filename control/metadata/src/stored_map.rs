//! Stored form of the cluster map: one head, and one part for each keyspace.
//!
//! etcd limits a request to 1.5 MiB, so the map does not fit into one value. The head (`<prefix>map`) contains the
//! nodes and the next free ids. A part (`<prefix>map/keyspaces/<id>`) contains one keyspace with its slots and groups.
//!
//! Every change writes the changed parts and then the head, in one transaction. The head therefore serializes all
//! changes, and its revision is the version of the map. A watcher has the complete map whenever it receives a head.
//!
//! A head with a cluster version outside the range of this release is an error, so no process can act on such a map.

use super::format::{corrupt, decode, encode, reason_of};
use super::store_error::StoreError;
use super::{KeyValue, Op};
use bytes::Bytes;
use fulcrum_cluster::keyspace::{Keyspace, validate_name};
use fulcrum_cluster::map::{ClusterId, ClusterMap, ShardGroup, UnreadableKeyspace};
use fulcrum_types::{ClusterVersion, GroupId, KeyspaceId, MapVersion, NodeId, Release};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

/// A keyspace, and the replicas of each of its groups.
///
/// `remote = "Self"` derives inherent functions instead of the traits. The implementations below call them, and add
/// validation.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub(super) struct Part {
    keyspace: Keyspace,
    groups: BTreeMap<GroupId, Vec<NodeId>>,
}

impl Serialize for Part {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, to)
    }
}

/// Rejects invalid options, and slots that belong to no group of the keyspace.
impl<'de> Deserialize<'de> for Part {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let Self { keyspace, groups } = Self::deserialize(from)?;
        keyspace.options.validate().map_err(D::Error::custom)?;
        keyspace.target().validate().map_err(D::Error::custom)?;

        if let Some((slot, _, group)) = keyspace.slots.ranges().iter().find(|(.., group)| !groups.contains_key(group)) {
            return Err(D::Error::custom(format!(
                "slot {slot} maps to {group}, which is not a group of this keyspace"
            )));
        }
        Ok(Self { keyspace, groups })
    }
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

    fn missing_head(&self) -> StoreError {
        corrupt(&self.head, "the cluster map is missing")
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
    /// Why the head is missing or unreadable, if it is.
    head_status: Result<(), StoreError>,
}

impl MapReader {
    pub(super) fn new(keys: MapKeys, cluster: ClusterId) -> Self {
        Self { head_status: Err(keys.missing_head()), keys, parts: BTreeMap::new(), map: ClusterMap::new(cluster) }
    }

    /// Loads the map from a listing that contains all its keys. Ignores other keys.
    pub(super) fn replace(&mut self, listed: &[KeyValue]) {
        self.head_status = Err(self.keys.missing_head());
        let present: BTreeSet<KeyspaceId> = listed.iter().filter_map(|kv| self.keys.keyspace_of(&kv.key)).collect();
        let gone: Vec<KeyspaceId> = self.parts.keys().filter(|id| !present.contains(id)).copied().collect();
        for id in gone {
            self.remove(id);
        }

        for entry in listed {
            self.put(entry);
        }
    }

    /// Applies a new value of a key. Ignores keys outside the map.
    pub(super) fn put(&mut self, found: &KeyValue) {
        if found.key == self.keys.head {
            self.read_head(found);
        } else if let Some(id) = self.keys.keyspace_of(&found.key) {
            self.read_part(id, found);
        }
    }

    fn read_head(&mut self, found: &KeyValue) {
        match decode_head(found) {
            Ok(head) => {
                self.map.replace_head(head.with_version(MapVersion(found.mod_revision.0)));
                self.head_status = Ok(());
            }
            Err(error) => self.head_status = Err(error),
        }
    }

    /// Replaces a keyspace if its part has changed. An unreadable part affects only its own keyspace.
    fn read_part(&mut self, id: KeyspaceId, found: &KeyValue) {
        if self.parts.get(&id) == Some(&found.value) {
            return;
        }

        self.remove(id);
        self.parts.insert(id, found.value.clone());
        match decode(&found.key, &found.value) {
            Ok(Part { keyspace, groups }) => {
                let groups = groups.into_iter().map(|(group, replicas)| (group, ShardGroup { keyspace: id, replicas }));
                self.map.insert_with_groups(Keyspace { id, ..keyspace }, groups.collect());
            }
            Err(error) => {
                let keyspace = salvage(found, id, error);
                let UnreadableKeyspace { name, reason, .. } = &keyspace;
                tracing::error!(keyspace = name, reason, "a keyspace is unreadable; repair its key, or drop it");
                self.map.insert_unreadable(id, keyspace);
            }
        }
    }

    /// Applies the deletion of a key.
    pub(super) fn delete(&mut self, key: &str) {
        if key == self.keys.head {
            self.head_status = Err(self.keys.missing_head());
        } else if let Some(id) = self.keys.keyspace_of(key) {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: KeyspaceId) {
        self.parts.remove(&id);
        self.map.remove_keyspace_by_id(id);
    }

    /// Returns the current map. Call this only after all changes of a transaction were applied.
    pub(super) fn map(&self) -> Result<ClusterMap, StoreError> {
        self.head_status.clone().map(|()| self.map.clone())
    }
}

/// Decodes the head. Checks its cluster version first, because that version may have changed all other fields.
fn decode_head(found: &KeyValue) -> Result<ClusterMap, StoreError> {
    #[derive(Deserialize)]
    struct Envelope {
        value: Head,
    }
    #[derive(Deserialize)]
    struct Head {
        cluster_version: ClusterVersion,
    }

    // A head that this step cannot parse gets its error from `decode`.
    if let Ok(Envelope { value }) = serde_json::from_slice(&found.value) {
        Release::current().check(value.cluster_version)?;
    }
    decode(&found.key, &found.value)
}

/// Returns the operations that change the stored map from `before` to `after`: the changed parts, then the head.
pub(super) fn changes(keys: &MapKeys, before: &ClusterMap, after: &ClusterMap) -> Result<Vec<Op>, StoreError> {
    let mut ops = Vec::new();
    for id in after.changed_keyspaces(before) {
        ops.push(match after.keyspace(id) {
            Some(keyspace) => put_part(keys, after, keyspace)?,
            None => Op::Delete { key: keys.part(id) },
        });
    }
    ops.push(put_head(keys, after)?);
    Ok(ops)
}

/// Returns the operation that stores the head of `map`.
pub(super) fn put_head(keys: &MapKeys, map: &ClusterMap) -> Result<Op, StoreError> {
    Ok(Op::put(&keys.head, encode(&keys.head, map)?))
}

/// Returns the operation that stores one keyspace with the replicas of its groups.
pub(super) fn put_part(keys: &MapKeys, map: &ClusterMap, keyspace: &Keyspace) -> Result<Op, StoreError> {
    let key = keys.part(keyspace.id);
    let groups = map.groups_of(keyspace.id).map(|group| (group, map.replicas(group).to_vec())).collect();
    Ok(Op::put(&key, encode(&key, &Part { keyspace: keyspace.clone(), groups })?))
}

/// Reads what an unreadable part still reveals.
fn salvage(found: &KeyValue, id: KeyspaceId, error: StoreError) -> UnreadableKeyspace {
    let part: serde_json::Value = serde_json::from_slice(&found.value).unwrap_or_default();
    let name = part["value"]["keyspace"]["name"].as_str().filter(|name| validate_name(name).is_ok());
    let groups = part["value"]["groups"].as_object().into_iter().flat_map(|groups| groups.keys());
    UnreadableKeyspace {
        name: name.map_or_else(|| format!("unreadable-{}", id.0), str::to_owned),
        reason: format!("cannot decode metadata key {} ({})", found.key, reason_of(error)),
        groups: groups.filter_map(|group| group.parse().ok().map(GroupId)).collect(),
    }
}
