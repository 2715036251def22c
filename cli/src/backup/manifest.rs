//! The manifest of a backup. It describes the backup and lists all its data files.

use fulcrum_client::{KeyspaceSpec, v1};
use fulcrum_types::Mode;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_128;

/// File name of the manifest.
pub const MANIFEST: &str = "MANIFEST.json";
/// File name of the manifest's checksum.
pub const MANIFEST_SUM: &str = "MANIFEST.sum";
/// Version of the backup format that this program writes.
pub const FORMAT: u32 = 6;

/// Description of a backup, stored as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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
    /// The cut lacks all writes that began after this time, in milliseconds since the Unix epoch.
    pub moment_ms: u64,
    /// The place of the cut in its series. See [`Moment::sequence`].
    #[serde(default)]
    pub sequence: u64,
    /// Set if this full backup belongs to a continuous backup.
    #[serde(rename = "follower")]
    pub continuous: Option<ContinuousEntry>,
    /// When all data had been read, in milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// Whether the backup was made without `--keyspace`.
    pub all_keyspaces: bool,
    /// The cluster instance. A backup of all keyspaces also has the tokens and the placement settings.
    pub metadata: v1::BackupMetadata,
    /// The keyspaces in the backup.
    pub keyspaces: Vec<KeyspaceEntry>,
    /// Those of them that were unavailable. Only a continuous backup goes on without their data.
    #[serde(default)]
    pub older: Vec<OlderKeyspace>,
}

/// A cut that can be restored. Moments sort by their sequence, which depends on no wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Moment {
    /// Exceeds that of every moment which its writer has seen in the series. `--follow` raises it by 1 per millisecond.
    pub sequence: u64,
    /// The cut lacks all writes that began after this time, in milliseconds since the Unix epoch. It is only a label:
    /// after a wrong clock, a later moment can have an earlier time.
    pub time_ms: u64,
    /// A random number. The data files of an increment have it in place of a group.
    pub id: u64,
}

/// A keyspace whose data is older than the moment that lists it: a leaderless one, or an unavailable `async` one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OlderKeyspace {
    /// Id of the keyspace in the source cluster.
    pub id: u64,
    /// Name of the keyspace.
    pub name: String,
    /// The moment of its data. `None` if the chain has none.
    pub moment: Option<Moment>,
}

/// What a continuous backup adds to its full backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContinuousEntry {
    /// The token of the cut, in base64.
    pub token: String,
    /// The planned time between two increments, in milliseconds.
    pub every_ms: u64,
    /// The names of `--keyspace`, including dropped ones.
    pub selection: BTreeSet<String>,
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
    pub settings: v1::KeyspaceSpec,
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

impl KeyspaceEntry {
    /// Whether the keyspace is leaderless. Its data files can then contain several records with the same key.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.settings.mode() == Mode::Leaderless.name()
    }

    /// Says what a recovery to a time cannot promise in the mode of this keyspace.
    #[must_use]
    pub fn caveat(&self) -> Option<String> {
        let mode = self.settings.mode();
        let caveat = match mode.parse().ok()? {
            Mode::Async => "a moment lacks the writes that a failover has lost, and can have some that one lost later",
            Mode::Leaderless => "only its first moment and the full backups save it, key by key after their moment",
            Mode::Sync | Mode::Raft | Mode::Paxos => return None,
        };
        Some(format!("keyspace '{}' is {mode}: {caveat}", self.name))
    }

    /// Returns the specification of a keyspace with these settings. `groups` and `replication_factor` override the
    /// backup's values.
    #[must_use]
    pub fn spec(&self, groups: Option<u32>, replication_factor: Option<u32>) -> KeyspaceSpec {
        let mut spec = KeyspaceSpec::from(self.settings.clone());
        spec.groups = groups.or(spec.groups);
        spec.max_groups = spec.max_groups.map(|saved| saved.max(groups.unwrap_or(0)));

        // The saved `min_in_sync` and quorums are valid only for the saved replication factor. With another factor, the
        // defaults apply.
        if replication_factor.is_some() && replication_factor != spec.replication_factor {
            return KeyspaceSpec {
                replication_factor,
                min_in_sync: None,
                write_quorum: None,
                read_quorum: None,
                ..spec
            };
        }
        spec
    }
}

impl Manifest {
    /// Returns the groups of all keyspaces.
    pub fn groups(&self) -> impl Iterator<Item = &GroupEntry> {
        self.keyspaces.iter().flat_map(|keyspace| &keyspace.groups)
    }

    /// Returns all data files.
    pub fn files(&self) -> impl Iterator<Item = &FileEntry> {
        self.groups().flat_map(|group| &group.files)
    }

    /// Whether both backups are from the same cluster instance, and either of all keyspaces or of the same selection.
    /// No cluster has kept its data across a change of the format, even if it has kept its etcd.
    #[must_use]
    pub fn has_source_of(&self, other: &Self) -> bool {
        self.format == other.format
            && self.cluster_id == other.cluster_id
            && self.metadata.instance == other.metadata.instance
            && self.selection() == other.selection()
    }

    /// Returns the keyspaces that `--keyspace` has selected, or `None` for a backup of all keyspaces.
    fn selection(&self) -> Option<Vec<&str>> {
        if self.all_keyspaces {
            return None;
        }
        if let Some(continuous) = &self.continuous {
            return Some(continuous.selection.iter().map(String::as_str).collect());
        }
        Some(self.keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect())
    }

    /// Total size of the data files in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.files().map(|file| file.size).fold(0, u64::saturating_add)
    }

    /// Total number of keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keyspaces.iter().map(|keyspace| keyspace.keys).fold(0, u64::saturating_add)
    }

    /// Total size of keys and values in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.keyspaces.iter().map(|keyspace| keyspace.bytes).fold(0, u64::saturating_add)
    }
}

/// Returns the checksum of a file's content in the format of the manifest.
#[must_use]
pub fn checksum(content: &[u8]) -> String {
    format!("{:032x}", xxh3_128(content))
}
