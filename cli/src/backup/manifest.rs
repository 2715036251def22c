//! The manifest of a backup. It describes the backup and lists all its data files.

use fulcrum_api::config::duration;
use fulcrum_cluster::keyspace::{KeyspaceOptions, KeyspaceSpec};
use fulcrum_types::Mode;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_128;

/// File name of the manifest.
pub const MANIFEST: &str = "MANIFEST.json";
/// File name of the manifest's checksum.
pub const MANIFEST_SUM: &str = "MANIFEST.sum";
/// Version of the backup format that this program reads and writes.
pub const FORMAT: u32 = 1;

/// Description of a backup, stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Version of the backup format.
    pub format: u32,
    /// Release of Fulcrum that wrote the backup.
    pub fulcrum: String,
    /// Id of the cluster that was backed up.
    pub cluster_id: String,
    /// Version of the cluster map at the time of the cut.
    pub map_version: u64,
    /// Id of the consistent cut that the backup contains.
    pub cut: String,
    /// When the `create` command started, in milliseconds since the Unix epoch.
    pub begun_at_ms: u64,
    /// When all data had been read, in milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// The keyspaces in the backup.
    pub keyspaces: Vec<KeyspaceEntry>,
}

/// A keyspace in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyspaceEntry {
    /// Name of the keyspace.
    pub name: String,
    /// Id of the keyspace in the source cluster.
    pub id: u64,
    /// Consistency guarantee of the backup for this keyspace, in words.
    pub receipt: String,
    /// Settings of the keyspace.
    pub settings: KeyspaceSettings,
    /// Number of keys. In all totals of the manifest, a key counts once for each of its siblings.
    pub keys: u64,
    /// Total size of keys and values in bytes.
    pub bytes: u64,
    /// Shard groups of the keyspace. A leaderless keyspace has one entry with all its keys, and without a log position.
    pub groups: Vec<GroupEntry>,
}

/// A shard group in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupEntry {
    /// Id of the group.
    pub id: u64,
    /// Epoch of the last log entry that the backup contains.
    pub epoch: u64,
    /// Index of that entry.
    pub index: u64,
    /// Replicated time of that entry, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Number of keys.
    pub keys: u64,
    /// Total size of keys and values in bytes.
    pub bytes: u64,
    /// The highest version of a saved value.
    pub highest_version: u64,
    /// Data files of the group, in key order.
    pub files: Vec<FileEntry>,
}

/// A data file in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// File name within the backup directory.
    pub name: String,
    /// File size in bytes.
    pub size: u64,
    /// Number of keys in the file.
    pub keys: u64,
    /// Checksum of the whole file: 128-bit xxh3 in hexadecimal.
    pub checksum: String,
}

/// Settings of a keyspace, in the same text form as on the command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(
    missing_docs,
    reason = "the fields match the options of `fulcrum keyspace create`, and its help describes them"
)]
pub struct KeyspaceSettings {
    pub mode: String,
    pub replication_factor: u32,
    pub groups: u32,
    pub default_level: String,
    pub fsync: String,
    pub min_in_sync: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_quorum: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_quorum: Option<u32>,
    pub delimiter: Option<String>,
    #[serde(with = "duration")]
    pub idempotency_retention: Duration,
    #[serde(with = "duration")]
    pub tombstone_retention: Duration,
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    #[serde(with = "duration")]
    pub lease: Duration,
    #[serde(with = "duration")]
    pub grace: Duration,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wait_after_restart: bool,
}

impl From<&KeyspaceOptions> for KeyspaceSettings {
    fn from(options: &KeyspaceOptions) -> Self {
        let is_leaderless = !options.mode.is_ordered();
        KeyspaceSettings {
            mode: options.mode.to_string(),
            replication_factor: options.replication_factor,
            groups: options.groups,
            default_level: options.default_level.to_string(),
            fsync: options.fsync.to_string(),
            min_in_sync: options.min_in_sync,
            conflicts: is_leaderless.then(|| options.conflicts.to_string()),
            write_quorum: is_leaderless.then_some(options.write_quorum),
            read_quorum: is_leaderless.then_some(options.read_quorum),
            delimiter: options.delimiter.map(String::from),
            idempotency_retention: options.idempotency_retention,
            tombstone_retention: options.tombstone_retention,
            heartbeat: options.timing.heartbeat,
            lease: options.timing.lease,
            grace: options.timing.grace,
            wait_after_restart: options.wait_after_restart,
        }
    }
}

impl KeyspaceSettings {
    /// Whether the keyspace is leaderless. Its data files can then contain several records with the same key.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.mode == Mode::Leaderless.name()
    }

    /// Returns the specification of a keyspace with these settings. `groups` and `replication_factor` override the
    /// backup's values.
    #[must_use]
    pub fn spec(&self, groups: Option<u32>, replication_factor: Option<u32>) -> KeyspaceSpec {
        let replicas = replication_factor.unwrap_or(self.replication_factor);
        // The saved `min_in_sync` and quorums are valid only for the saved replication factor. With another factor, the
        // defaults apply.
        let is_unchanged = replicas == self.replication_factor;
        KeyspaceSpec {
            mode: Some(self.mode.clone()),
            replication_factor: Some(replicas),
            groups: Some(groups.unwrap_or(self.groups)),
            default_level: Some(self.default_level.clone()),
            fsync: Some(self.fsync.clone()),
            min_in_sync: (is_unchanged && !self.is_leaderless()).then_some(self.min_in_sync),
            conflicts: self.conflicts.clone(),
            write_quorum: self.write_quorum.filter(|_| is_unchanged),
            read_quorum: self.read_quorum.filter(|_| is_unchanged),
            delimiter: self.delimiter.clone(),
            idempotency_retention: Some(self.idempotency_retention),
            tombstone_retention: Some(self.tombstone_retention),
            heartbeat: Some(self.heartbeat),
            lease: Some(self.lease),
            grace: Some(self.grace),
            wait_after_restart: Some(self.wait_after_restart),
        }
    }
}

impl Manifest {
    /// Returns all data files, each with its group and its number within the group. Numbers start at 1.
    pub fn files(&self) -> impl Iterator<Item = (&GroupEntry, u32, &FileEntry)> {
        let groups = self.keyspaces.iter().flat_map(|keyspace| &keyspace.groups);
        groups.flat_map(|group| (1..).zip(&group.files).map(move |(number, file)| (group, number, file)))
    }

    /// Total number of keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keyspaces.iter().map(|keyspace| keyspace.keys).sum()
    }

    /// Total size of keys and values in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.keyspaces.iter().map(|keyspace| keyspace.bytes).sum()
    }
}

/// Returns the checksum of a file's content in the format of the manifest.
#[must_use]
pub fn checksum(content: &[u8]) -> String {
    format!("{:032x}", xxh3_128(content))
}
