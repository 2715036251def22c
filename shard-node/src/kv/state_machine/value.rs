//! The record of a key: a value, or a tombstone. The tombstone preserves the version of a deleted key, so that versions
//! never repeat.

use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_common::record::{Decoder, Malformed, put_varint};
use fulcrum_types::{ReplicatedTime, Version, Versioned};

const VALUE: u8 = 1;
const EXPIRING: u8 = 2;
const TOMBSTONE: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ValueRecord {
    /// Version of the last write.
    pub(super) version: Version,
    pub(super) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// A value. An `expires_at_ms` of 0 means that it never expires.
    Value { value: Bytes, expires_at_ms: u64 },
    /// The key was deleted or has expired. The group keeps the record until `until_ms`, which is 0 in an intent.
    Tombstone { until_ms: u64 },
}

impl ValueRecord {
    /// Returns the value, unless the key is deleted or the value has expired by `at`.
    pub(super) fn visible(self, at: ReplicatedTime) -> Option<Versioned> {
        match self.content {
            Content::Value { value, expires_at_ms } if expires_at_ms == 0 || expires_at_ms > at.0 => Some(Versioned {
                value,
                version: self.version,
                expires_at_ms,
            }),
            _ => None,
        }
    }

    /// Returns the version of the value if it has expired by `at`.
    pub(super) fn expired(&self, at: ReplicatedTime) -> Option<Version> {
        match self.content {
            Content::Value { expires_at_ms, .. } if expires_at_ms != 0 && expires_at_ms <= at.0 => Some(self.version),
            _ => None,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        match &self.content {
            Content::Value { value, expires_at_ms } => {
                let mut buffer = BytesMut::with_capacity(value.len() + 21);
                buffer.put_u8(if *expires_at_ms == 0 { VALUE } else { EXPIRING });
                put_varint(&mut buffer, self.version.0);
                if *expires_at_ms != 0 {
                    put_varint(&mut buffer, *expires_at_ms);
                }
                buffer.put_slice(value);
                buffer.freeze()
            }
            Content::Tombstone { until_ms } => {
                let mut buffer = BytesMut::with_capacity(21);
                buffer.put_u8(TOMBSTONE);
                put_varint(&mut buffer, self.version.0);
                put_varint(&mut buffer, *until_ms);
                buffer.freeze()
            }
        }
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut decoder = Decoder::new(bytes);
        let tag = decoder.u8()?;
        let version = Version(decoder.varint()?);
        let content = match tag {
            VALUE => Content::Value {
                value: decoder.rest(),
                expires_at_ms: 0,
            },
            EXPIRING => {
                let expires_at_ms = decoder.varint()?;
                Content::Value {
                    value: decoder.rest(),
                    expires_at_ms,
                }
            }
            TOMBSTONE => Content::Tombstone {
                until_ms: decoder.varint()?,
            },
            other => return Err(Malformed::Tag(other)),
        };
        decoder.finish()?;
        Ok(ValueRecord { version, content })
    }
}
