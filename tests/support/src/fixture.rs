//! The fixture of a release: what its programs have stored, and what they have told their clients.
//!
//! `cargo xtask release add` writes these types, and the tests of later releases read them. A fixture never changes, so
//! a new field needs a default. `tests/releases/README.md` lists the files.

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The name of the cluster of processes.
pub const CLUSTER: &str = "fixture";
/// The number of its nodes. Node N is in the zone `zN`.
pub const NODES: u64 = 4;
/// The time from the kill to the moment at which the answers about the cluster hold.
pub const DOWNTIME_MS: u64 = 5 * 60 * 1000;

/// Returns the path of the fixture of a release.
pub fn archive(version: &str) -> PathBuf {
    Path::new(crate::ROOT).join("tests/releases").join(version).join("fixture.tar.gz")
}

/// Reads a JSON file.
///
/// # Errors
/// The file is missing, or has another type.
pub fn read_json<T: DeserializeOwned>(file: &Path) -> Result<T> {
    let bytes = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    serde_json::from_slice(&bytes).with_context(|| format!("cannot parse {}", file.display()))
}

/// An entry of the list of releases, without its commit.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct Formats {
    /// The number of the release.
    pub version: String,
    /// The oldest cluster version that it supports.
    pub oldest_cluster_version: u64,
    /// The newest one.
    pub newest_cluster_version: u64,
    /// The format of a data directory.
    pub data_directory: u64,
    /// The format of the values in etcd.
    pub metadata: u64,
    /// The format of a backup.
    pub backup: u64,
}

impl Formats {
    /// Reads the numbers that the programs have written into an unpacked fixture.
    ///
    /// # Errors
    /// A file lacks its number.
    pub fn of(fixture: &Path) -> Result<Self> {
        let dump: MetadataDump = read_json(&fixture.join("metadata.json"))?;
        let registration = dump.entries.iter().find(|entry| entry.key.ends_with("/nodes/1"));
        let registration: Value = serde_json::from_str(&registration.context("n1 is not registered")?.value)?;
        let release = &registration["value"]["release"];

        let identity = fs::read_to_string(fixture.join("cluster/node-1/identity")).context("n1 has no identity")?;
        let data_directory = identity.lines().find_map(|line| line.strip_prefix("format "));
        let backup = fs::read_dir(fixture.join("backups"))?.next().context("the fixture has no backup")??;
        let manifest: Value = read_json(&backup.path().join("MANIFEST.json"))?;
        Ok(Self {
            version: release["name"].as_str().context("the registration of n1 names no release")?.to_owned(),
            oldest_cluster_version: u64::deserialize(&release["oldest"])?,
            newest_cluster_version: u64::deserialize(&release["newest"])?,
            data_directory: data_directory.context("the identity of n1 names no format")?.parse()?,
            metadata: u64::deserialize(&registration["format"])?,
            backup: u64::deserialize(&manifest["format"])?,
        })
    }
}

/// The file `metadata.json`: the content of etcd after the kill.
#[derive(Serialize, Deserialize)]
pub struct MetadataDump {
    /// The revision of etcd.
    pub revision: u64,
    /// All keys.
    pub entries: Vec<MetadataEntry>,
}

/// A key of etcd.
#[derive(Serialize, Deserialize)]
pub struct MetadataEntry {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: String,
    /// The revision of its last change.
    pub revision: u64,
    /// Whether it ends with the lease of a killed process.
    pub has_lease: bool,
}

/// The file `answers.json`. The lock is in the keyspace `locks`. All other names and tokens refer to `sync`.
#[derive(Serialize, Deserialize)]
pub struct Answers {
    /// The wall clock time of the cluster's kill.
    pub killed_at_ms: u64,
    /// What the cluster holds.
    pub cluster: Contents,
    /// What the folder of `fulcrum dev` holds.
    pub dev: Contents,
    /// What the newest moment of the backups holds.
    pub backup: Contents,
    /// The id of the transaction that all groups have prepared, and that no process has decided.
    pub undecided_transaction: String,
    /// The fencing token of the lock `leader`, whose holder is `recorder`.
    pub lock_token: u64,
    /// The put of `first` to the key `repeated`, which a later put has replaced.
    pub repeated_write: AcknowledgedWrite,
    /// An access token with only the right `sync:read`.
    pub reader_token: String,
    /// Access tokens that are revoked or have expired.
    pub invalid_tokens: Vec<String>,
    /// The token of a session that has made only that put.
    pub session_token: String,
    /// The token of a watch of the prefix `watched/`.
    pub watch_token: String,
    /// The keys and values of the changes after that token, in order. A delete has no value.
    pub watched_changes: Vec<(String, Option<String>)>,
    /// The token of a scan of the prefix `tables/`, in hexadecimal.
    pub scan_token: String,
    /// The last key that this scan has returned.
    pub last_scanned_key: String,
}

/// The idempotency key and the receipt of a write.
#[derive(Serialize, Deserialize)]
pub struct AcknowledgedWrite {
    /// The client id.
    pub client: u64,
    /// The client's number for the write.
    pub sequence: u64,
    /// The issue time of the client id.
    pub issued_at_ms: u64,
    /// The version that the write has given its key.
    pub version: u64,
    /// The group of the key.
    pub group: u64,
    /// The index of the write in the log of that group.
    pub index: u64,
}

/// Keyspaces, by name.
pub type Contents = BTreeMap<String, Keyspace>;

/// What a keyspace holds.
#[derive(Clone, Serialize, Deserialize)]
pub struct Keyspace {
    /// Its mode.
    pub mode: String,
    /// The number of its groups.
    pub groups: usize,
    /// Every key that a client has tried to write.
    pub rows: BTreeMap<String, Row>,
}

/// What a key holds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Row {
    /// The value or the sorted siblings. A deleted or expired key has none.
    pub values: Vec<String>,
    /// The version, if the client has learned it.
    pub version: Option<u64>,
    /// The expiry, or 0.
    pub expires_at_ms: u64,
    /// Whether the key may also be absent, because the kill may have lost its only write.
    pub is_optional: bool,
}
