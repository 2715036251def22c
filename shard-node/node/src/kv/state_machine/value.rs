//! The record of a key: a value, or a tombstone. The tombstone preserves the version of a deleted key, so that versions
//! never repeat.
//!
//! The bytes of a large value have a record of their own, and the key's record holds its [`Summary`]. Writes, renewals,
//! expiries and walks over the keys need only summaries. Otherwise a batch of 1,024 would read up to 1 GiB in one step.
//!
//! A stored record begins with a tag:
//!
//! | tag | followed by |
//! | --- | --- |
//! | [`VALUE`] | version, value |
//! | [`EXPIRING`] | version, expiry time, value |
//! | [`TOMBSTONE`] | version, time of removal |
//! | [`LARGE`] | version, length of the value, expiry time |

use super::place::Place;
use super::undecodable;
use bytes::{Buf, Bytes};
use fulcrum_storage::{Reader, Space, StateKind, StorageError};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{DataSize, ReplicatedTime, Version, VersionedValue};
use serde::{Deserialize, Serialize};

// The first byte of a stored record.
const VALUE: u8 = 1;
const EXPIRING: u8 = 2;
const TOMBSTONE: u8 = 3;
const LARGE: u8 = 4;

/// The expiry time of a value that never expires.
pub(super) const NO_EXPIRY: u64 = 0;

/// Maximum size of the tag, the version and the time at the start of a record.
const HEADER_BYTES_MAX: usize = 21;

/// A value of at least this size is large. All replicas must use the same number.
pub(super) const LARGE_VALUE_BYTES: usize = 16 * 1024;

/// The whole record of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ValueRecord {
    /// Version of the last write.
    pub(super) version: Version,
    pub(super) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    /// A value. An `expires_at_ms` of 0 means that it never expires.
    Value { value: Bytes, expires_at_ms: u64 },
    /// The key was deleted or has expired. The group keeps the record until `until_ms`, which is 0 in an intent.
    Tombstone { until_ms: u64 },
}

impl ValueRecord {
    /// Returns the value, unless the key is deleted or the value has expired by `now`.
    pub(super) fn visible(self, now: ReplicatedTime) -> Option<VersionedValue> {
        match self.content {
            Content::Value { value, expires_at_ms } if expires_at_ms == NO_EXPIRY || expires_at_ms > now.0 => {
                Some(VersionedValue { value, version: self.version, expires_at_ms })
            }
            _ => None,
        }
    }

    /// When the value expires (0 means never), or until when the group keeps the tombstone.
    pub(super) fn due_ms(&self) -> u64 {
        let (Content::Value { expires_at_ms: due_ms, .. } | Content::Tombstone { until_ms: due_ms }) = self.content;
        due_ms
    }

    /// The value, even if it has expired.
    pub(super) fn value(&self) -> Option<&Bytes> {
        match &self.content {
            Content::Value { value, .. } => Some(value),
            Content::Tombstone { .. } => None,
        }
    }

    /// Returns the summary without any value.
    pub(super) fn header(&self) -> Summary {
        let length = self.value().map(Bytes::len);
        Summary { version: Some(self.version), length, due_ms: self.due_ms(), small_value: None }
    }

    /// Encodes the stored record. It ends with the value, so that reads need not copy the value.
    pub(super) fn encode(&self) -> Bytes {
        let value = self.value().map(|value| &value[..]);
        let mut buffer = Vec::with_capacity(value.map_or(0, <[u8]>::len) + HEADER_BYTES_MAX);
        put_record(&mut buffer, self.version, self.due_ms(), value);
        buffer.into()
    }

    pub(super) fn decode(mut rest: Bytes) -> Result<Self, Malformed> {
        let (tag, version): (u8, Version) = codec::take(&mut rest)?;
        let content = match tag {
            VALUE => Content::Value { expires_at_ms: NO_EXPIRY, value: rest },
            EXPIRING => Content::Value { expires_at_ms: codec::take(&mut rest)?, value: rest },
            TOMBSTONE => Content::Tombstone { until_ms: codec::decode(&rest)? },
            _ => return Err(Malformed::Invalid),
        };
        Ok(ValueRecord { version, content })
    }
}

/// Appends an encoded [`ValueRecord`]. Without a value, it is a tombstone.
fn put_record(buffer: &mut Vec<u8>, version: Version, due_ms: u64, value: Option<&[u8]>) {
    match value {
        Some(_) if due_ms == NO_EXPIRY => codec::put(buffer, &(VALUE, version)),
        Some(_) => codec::put(buffer, &(EXPIRING, version, due_ms)),
        None => codec::put(buffer, &(TOMBSTONE, version, due_ms)),
    }
    buffer.extend_from_slice(value.unwrap_or_default());
}

/// The record of a key without its large value.
///
/// | the key has | `version` | `length` | `small_value` |
/// | --- | --- | --- | --- |
/// | no record (the default) | `None` | `None` | `None` |
/// | a tombstone | `Some` | `None` | `None` |
/// | a large value | `Some` | `Some` | `None` |
/// | a small value | `Some` | `Some` | `Some` |
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    /// Version of the last write.
    pub(super) version: Option<Version>,
    /// Size of the value, even if it has expired. `None` for a tombstone.
    pub(super) length: Option<usize>,
    /// When the value expires (0 means never), or until when the group keeps the tombstone.
    pub(super) due_ms: u64,
    /// The value, unless it is large. A *header* is a summary that omits a small value too.
    pub(super) small_value: Option<Bytes>,
}

impl Summary {
    /// Whether the record is a tombstone that the group no longer needs at `now`.
    pub(super) fn is_due_tombstone(&self, now: ReplicatedTime) -> bool {
        self.version.is_some() && self.length.is_none() && self.due_ms <= now.0
    }

    /// Decodes a record of the kind `Value`.
    pub(super) fn decode(mut stored: Bytes) -> Result<Self, StorageError> {
        let header = Self::decode_header(&stored)?;
        match header.length {
            Some(length) if !header.is_large() => stored.advance(stored.len() - length),
            _ => return Ok(header),
        }
        Ok(Self { small_value: Some(stored), ..header })
    }

    /// Like [`Summary::decode`], but omits the value.
    pub(super) fn decode_header(stored: &[u8]) -> Result<Self, StorageError> {
        let (version, length, due_ms) = header_fields(stored).map_err(|e| undecodable("value", e))?;
        Ok(Self { version: Some(version), length, due_ms, small_value: None })
    }

    /// Appends a record of the kind `Value`. It contains `value` unless that is large.
    pub(super) fn encode(&self, value: Option<&[u8]>, buffer: &mut Vec<u8>) {
        debug_assert!(self.is_large() || value.map(<[u8]>::len) == self.length, "a small record needs its value");
        let version = self.version.unwrap_or_default();
        match self.length {
            Some(length) if self.is_large() => codec::put(buffer, &(LARGE, version, length, self.due_ms)),
            _ => put_record(buffer, version, self.due_ms, value),
        }
    }

    /// Returns the whole record, given its value. `None` gives a tombstone.
    fn record(&self, value: Option<Bytes>) -> ValueRecord {
        let content = match value {
            Some(value) => Content::Value { value, expires_at_ms: self.due_ms },
            None => Content::Tombstone { until_ms: self.due_ms },
        };
        ValueRecord { version: self.version.unwrap_or_default(), content }
    }

    pub(super) fn is_large(&self) -> bool {
        self.length.is_some_and(|length| length >= LARGE_VALUE_BYTES)
    }

    /// Returns the version of the value, unless the key is deleted or the value has expired by `now`.
    pub(super) fn live_version(&self, now: ReplicatedTime) -> Option<Version> {
        if self.length.is_some() && !self.is_due(now) { self.version } else { None }
    }

    /// Returns the version of the value if it has expired by `now`.
    pub(super) fn expired_version(&self, now: ReplicatedTime) -> Option<Version> {
        if self.length.is_some() && self.is_due(now) { self.version } else { None }
    }

    fn is_due(&self, now: ReplicatedTime) -> bool {
        self.due_ms != NO_EXPIRY && self.due_ms <= now.0
    }

    /// Returns the contribution of the record to the data size. A tombstone adds nothing.
    pub(super) fn size(&self, key: &[u8]) -> DataSize {
        match self.length {
            Some(length) => DataSize { keys: 1, bytes: (key.len() + length) as u64 },
            None => DataSize::default(),
        }
    }
}

/// Returns the version, the length of the value and the due time of a record of the kind `Value`.
fn header_fields(stored: &[u8]) -> Result<(Version, Option<usize>, u64), Malformed> {
    let (tag, rest) = stored.split_first().ok_or(Malformed::TooShort)?;
    match *tag {
        VALUE => codec::decode_prefix(rest).map(|(version, length)| (version, Some(length), NO_EXPIRY)),
        EXPIRING => codec::decode_prefix(rest).map(|((version, due_ms), length)| (version, Some(length), due_ms)),
        TOMBSTONE => codec::decode(rest).map(|(version, until_ms)| (version, None, until_ms)),
        LARGE => match codec::decode::<(Version, usize, u64)>(rest)? {
            (version, length @ LARGE_VALUE_BYTES.., due_ms) => Ok((version, Some(length), due_ms)),
            _ => Err(Malformed::Invalid),
        },
        _ => Err(Malformed::Invalid),
    }
}

impl Place {
    /// Decodes a record of the kind `Value`. Reads the value if it is large.
    pub(super) fn record(self, reader: &impl Reader, key: &[u8], stored: Bytes) -> Result<ValueRecord, StorageError> {
        if stored.first() != Some(&LARGE) {
            return ValueRecord::decode(stored).map_err(|e| undecodable("value", e));
        }

        let summary = Summary::decode(stored)?;
        Ok(summary.record(Some(self.large_value(reader, key, &summary)?)))
    }

    /// Reads the large value that `summary` describes.
    pub(super) fn large_value(
        self,
        reader: &impl Reader,
        key: &[u8],
        summary: &Summary,
    ) -> Result<Bytes, StorageError> {
        match reader.get(Space::State, &self.key(StateKind::LargeValue, key)) {
            // The read will be repeated when the block is in memory, and this result is discarded. Continue with zeros
            // of the right length, so that the other values of a page are loaded in parallel.
            Err(StorageError::NotInMemory) => Ok(vec![0; summary.length.unwrap_or(0)].into()),
            found => found?.ok_or_else(|| undecodable("large value", "the record is missing")),
        }
    }
}
