//! State of a metadata store as of one revision, and its binary encoding.
//!
//! The encoding starts with a format byte. It is used in the file of the embedded store (`store_file`) and in copies of
//! the metadata (`rollback/copy.rs`).

use super::format::millis;
use super::{KeyValue, LeaseId, Revision};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::{Decoder, Malformed, get_list, get_option, put_bytes, put_list, put_option, put_varint};
use std::time::Duration;

const FORMAT: u8 = 2;

/// All keys and leases of a store as of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MetadataSnapshot {
    pub(super) revision: Revision,
    /// Id that the next new lease receives.
    pub(super) next_lease: LeaseId,
    /// Each lease with its full duration.
    pub(super) leases: Vec<(LeaseId, Duration)>,
    pub(super) entries: Vec<KeyValue>,
}

impl MetadataSnapshot {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut buffer = BytesMut::new();
        buffer.put_u8(FORMAT);
        put_varint(&mut buffer, self.revision.0);
        put_varint(&mut buffer, self.next_lease.0);
        put_list(&mut buffer, &self.leases, |buffer, (lease, ttl)| {
            put_varint(buffer, lease.0);
            put_varint(buffer, millis(*ttl));
        });
        put_list(&mut buffer, &self.entries, |buffer, entry| {
            put_bytes(buffer, entry.key.as_bytes());
            put_bytes(buffer, &entry.value);
            put_varint(buffer, entry.mod_revision.0);
            put_option(buffer, entry.lease, |buffer, lease| put_varint(buffer, lease.0));
        });
        buffer.into()
    }

    /// Decodes a snapshot. Returns `None` unless the bytes are exactly one valid snapshot.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(Bytes::copy_from_slice(bytes.strip_prefix(&[FORMAT])?));
        let snapshot = Self::get(&mut decoder).ok()?;
        decoder.is_empty().then_some(snapshot)
    }

    fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        Ok(Self {
            revision: Revision(decoder.varint()?),
            next_lease: LeaseId(decoder.varint()?),
            leases: get_list(decoder, |d| Ok((LeaseId(d.varint()?), Duration::from_millis(d.varint()?))))?,
            entries: get_list(decoder, |d| {
                Ok(KeyValue {
                    key: String::from_utf8(d.bytes()?.into()).map_err(|_| Malformed::Text)?,
                    // Copy the value, because a slice would keep the whole snapshot in memory.
                    value: Bytes::copy_from_slice(&d.bytes()?),
                    mod_revision: Revision(d.varint()?),
                    lease: get_option(d, |d| d.varint().map(LeaseId))?,
                })
            })?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> MetadataSnapshot {
        let entry = |key: &str, lease| KeyValue {
            key: key.to_owned(),
            value: Bytes::from_static(b"\x00\xff"),
            mod_revision: Revision(3),
            lease,
        };
        MetadataSnapshot {
            revision: Revision(7),
            next_lease: LeaseId(3),
            leases: vec![(LeaseId(2), Duration::from_secs(5))],
            entries: vec![entry("/a", Some(LeaseId(2))), entry("/b", None)],
        }
    }

    #[test]
    fn decoding_returns_the_encoded_snapshot() {
        assert_eq!(MetadataSnapshot::decode(&sample().encode()), Some(sample()));
    }

    #[test]
    fn other_bytes_are_rejected_without_a_panic() {
        let whole = sample().encode();
        for at in 0..whole.len() {
            assert_eq!(MetadataSnapshot::decode(&whole[..at]), None, "{at} bytes");
            // The changed bytes may still be a valid snapshot, so check only that decoding does not panic.
            let mut changed = whole.clone();
            changed[at] = 0xff;
            let _ = MetadataSnapshot::decode(&changed);
        }
        let mut longer = whole.clone();
        longer.push(0);
        assert_eq!(MetadataSnapshot::decode(&longer), None);
    }
}
