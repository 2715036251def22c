//! Increments: the changes between two cuts.
//!
//! An increment consists of data files, and a description that is written last. Its name has its own moment and that of
//! its *parent*, and the size of its data files. A listing thus shows a whole chain, and whether a file is missing.
//! Names have a random part, so two continuous backups never write the same file.
//!
//! An *idle* increment has no changes, and is never a parent. The next idle one replaces it.

use super::manifest::{FileEntry, KeyspaceEntry, Manifest, Moment, OlderKeyspace, checksum};
use super::storage::{Entry, Listing};
use super::{KeyValueRecord, file};
use bytes::{Buf, Bytes};
use fulcrum_client::v1;
use serde::{Deserialize, Serialize};
use std::fmt;
use xxhash_rust::xxh3::xxh3_64;

// The first byte of the value in the record of a change.
const PUT: u8 = 1;
const DELETE: u8 = 2;
const RENEW: u8 = 3;

impl Moment {
    /// The moment of a full backup.
    #[must_use]
    pub fn of(manifest: &Manifest) -> Self {
        Self { sequence: manifest.sequence, time_ms: manifest.moment_ms, id: xxh3_64(manifest.cut.as_bytes()) }
    }

    fn parse(text: &str) -> Option<Self> {
        let (time_ms, rest) = text.split_once('-')?;
        let (sequence, id) = rest.split_once('-')?;
        Some(Self { sequence: sequence.parse().ok()?, time_ms: time_ms.parse().ok()?, id: id.parse().ok()? })
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.time_ms, self.sequence, self.id)
    }
}

/// The file name of an increment's description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncrementName {
    /// The changes lead to this moment.
    pub moment: Moment,
    /// They begin at this earlier one.
    pub parent: Moment,
    /// The total size of the data files, in bytes.
    pub data_bytes: u64,
    /// Whether nothing has changed since the time of the parent.
    pub is_idle: bool,
}

impl IncrementName {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (moments, extension) = text.split_once('.')?;
        let (moment, rest) = moments.split_once('_')?;
        let (parent, data_bytes) = rest.split_once('_')?;
        let name = Self {
            moment: Moment::parse(moment)?,
            parent: Moment::parse(parent)?,
            data_bytes: data_bytes.parse().ok()?,
            is_idle: extension == "idle",
        };
        (name.parent < name.moment && name.to_string() == text).then_some(name)
    }

    /// The earliest moment with the same state.
    #[must_use]
    pub fn last_change(self) -> Moment {
        if self.is_idle { self.parent } else { self.moment }
    }
}

impl fmt::Display for IncrementName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extension = if self.is_idle { "idle" } else { "changes" };
        write!(f, "{}_{}_{}.{extension}", self.moment, self.parent, self.data_bytes)
    }
}

/// The total size of the data files that the increment of a moment has in a listing.
pub(super) fn listed_data_bytes(listing: &Listing, moment: Moment) -> u64 {
    let sizes = (1..).map_while(|number| match listing.get(&file::name(moment.id, number)) {
        Some(Entry::File(size)) => Some(*size),
        _ => None,
    });
    sizes.fold(0, u64::saturating_add)
}

/// The description of an increment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Increment {
    /// The cut of its full backup.
    pub backup: String,
    /// The token of its own cut, in base64. The groups of an `older` keyspace keep their earlier positions.
    pub token: String,
    /// The changes. Those of each key are in order.
    pub files: Vec<FileEntry>,
    /// The highest version of a value in them.
    pub highest_version: u64,
    /// The ids of the keyspaces that begin here. The files have a put for each of their values.
    pub copied: Vec<u64>,
    /// All keyspaces whose changes it lacks. Their records in its files are incomplete, and do not count.
    #[serde(default)]
    pub older: Vec<OlderKeyspace>,
    /// All keyspaces without their groups, if one was created, altered or dropped.
    pub keyspaces: Option<Vec<KeyspaceEntry>>,
    /// The tokens and the placement settings, if they have changed.
    pub metadata: Option<v1::BackupMetadata>,
}

impl Increment {
    /// Whether nothing has changed since a moment with these `older` keyspaces.
    #[must_use]
    pub fn is_idle(&self, older: &[OlderKeyspace]) -> bool {
        let has_same_data = self.files.is_empty() && self.copied.is_empty() && self.older == older;
        has_same_data && self.keyspaces.is_none() && self.metadata.is_none()
    }

    /// The total size of the data files, in bytes.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Returns a line of JSON, and a line with its checksum. That also covers the name.
    #[must_use]
    pub fn encode(&self, name: IncrementName) -> Bytes {
        let json = serde_json::to_string(self).expect("a description has no map with other keys than texts");
        format!("{json}\n{}", checksum_line(name, &json)).into()
    }
}

/// Returns the line of JSON in the description with this file name, if it matches its checksum.
pub(super) fn checked_json<'a>(name: &str, content: &'a [u8]) -> Option<&'a str> {
    let (json, last_line) = str::from_utf8(content).ok()?.split_once('\n')?;
    (last_line == checksum_line(name, json)).then_some(json)
}

fn checksum_line(name: impl fmt::Display, json: &str) -> String {
    checksum(format!("{name}{json}").as_bytes()) + "\n"
}

/// What has happened to a key. Expiry times are in milliseconds since the Unix epoch, or 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// It has got this value and expiry time.
    Put(Bytes, u64),
    /// It was deleted, or has expired.
    Delete,
    /// Its value has got this expiry time.
    Renew(u64),
}

impl KeyChange {
    /// Adds the effect of a later change.
    pub(super) fn apply(&mut self, later: Self) {
        match (self, later) {
            (Self::Put(_, expires_at_ms), Self::Renew(renewed_ms)) => *expires_at_ms = renewed_ms,
            (Self::Delete, Self::Renew(_)) => {}
            (earlier, later) => *earlier = later,
        }
    }

    /// Returns the record for an increment, whose key begins with the id of the keyspace.
    #[must_use]
    pub fn in_keyspace(&self, keyspace: u64, key: &[u8]) -> KeyValueRecord {
        self.record([&keyspace.to_be_bytes(), key].concat().into())
    }

    pub(super) fn record(&self, key: Bytes) -> KeyValueRecord {
        let (kind, value, expires_at_ms): (_, &[u8], _) = match self {
            Self::Put(value, expires_at_ms) => (PUT, value, *expires_at_ms),
            Self::Delete => (DELETE, &[], 0),
            Self::Renew(expires_at_ms) => (RENEW, &[], *expires_at_ms),
        };
        KeyValueRecord { key, value: [&[kind], value].concat().into(), expires_at_ms }
    }

    pub(super) fn of(record: &KeyValueRecord) -> Option<Self> {
        match *record.value.first()? {
            PUT => Some(Self::Put(record.value.slice(1..), record.expires_at_ms)),
            DELETE => Some(Self::Delete),
            RENEW => Some(Self::Renew(record.expires_at_ms)),
            _ => None,
        }
    }
}

/// A decoded record of an increment.
pub(super) struct StoredChange {
    pub(super) keyspace: u64,
    pub(super) key: Bytes,
    pub(super) change: KeyChange,
}

impl StoredChange {
    pub(super) fn of(mut record: KeyValueRecord) -> Option<Self> {
        Some(Self { change: KeyChange::of(&record)?, keyspace: record.key.try_get_u64().ok()?, key: record.key })
    }
}
