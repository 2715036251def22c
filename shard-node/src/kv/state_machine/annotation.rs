//! Annotations of log entries: effects that the command of an entry does not show.
//!
//! A watch reads the log, not the state. It cannot evaluate a write's condition, because the state may have changed
//! since the write. The state machine therefore records writes without effect, retries, expired values and the results
//! of increments next to the entry. Most entries need no annotation and cost nothing.

use super::value::ValueRecord;
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::slot_move::{get_ownership_change, put_ownership_change};
use fulcrum_cluster::record::{Decoder, Malformed, get_option, put_bytes, put_option, put_varint};
use fulcrum_types::{OwnershipChange, Version};

/// The annotation of one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EntryAnnotation {
    /// The command had no effect, because it was a retry or was rejected.
    pub(super) nothing: bool,
    /// Indexes, within the entry, of the writes that had no effect: the condition failed, there was nothing to
    /// delete, or an increment was impossible.
    pub(super) unchanged: Vec<u32>,
    /// Increments that took effect, in order: the index of the write within the entry, and the key's new record.
    pub(super) incremented: Vec<(u32, ValueRecord)>,
    /// Writes that replaced an expired value: the index of the write within the entry, and the version of the expired
    /// value.
    pub(super) upon_expired: Vec<(u32, Version)>,
    /// Expired values that were removed after the writes: their keys and versions.
    pub(super) expired: Vec<(Bytes, Version)>,
    /// Writes of the transactions that this entry committed. The entry's command does not include these writes.
    pub(super) became: Vec<Became>,
    /// The slots that the entry released or adopted.
    pub(super) ownership: Option<Box<OwnershipChange>>,
    /// Whether the entry changed the owned slots without a release or an adoption.
    pub(super) slots_reset: bool,
}

/// The effect of a committed transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Became {
    pub(super) key: Bytes,
    /// Version of the expired value that was replaced, if there was one.
    pub(super) upon_expired: Option<Version>,
    /// The new record. `None` if there was nothing to delete.
    pub(super) record: Option<ValueRecord>,
}

/// Tags of the encoded fields.
mod tag {
    pub(super) const NOTHING: u8 = 1;
    pub(super) const UNCHANGED: u8 = 2;
    pub(super) const UPON_EXPIRED: u8 = 3;
    pub(super) const EXPIRED: u8 = 4;
    pub(super) const BECAME: u8 = 5;
    pub(super) const OWNERSHIP: u8 = 6;
    pub(super) const SLOTS_RESET: u8 = 7;
    pub(super) const INCREMENTED: u8 = 8;
}

impl EntryAnnotation {
    pub(super) fn is_empty(&self) -> bool {
        !self.nothing
            && self.unchanged.is_empty()
            && self.incremented.is_empty()
            && self.upon_expired.is_empty()
            && self.expired.is_empty()
            && self.became.is_empty()
            && self.ownership.is_none()
            && !self.slots_reset
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut buffer = BytesMut::new();
        if self.nothing {
            buffer.put_u8(tag::NOTHING);
        }
        for op in &self.unchanged {
            buffer.put_u8(tag::UNCHANGED);
            put_varint(&mut buffer, u64::from(*op));
        }
        for (op, record) in &self.incremented {
            buffer.put_u8(tag::INCREMENTED);
            put_varint(&mut buffer, u64::from(*op));
            put_bytes(&mut buffer, &record.encode());
        }
        for (op, version) in &self.upon_expired {
            buffer.put_u8(tag::UPON_EXPIRED);
            put_varint(&mut buffer, u64::from(*op));
            put_varint(&mut buffer, version.0);
        }
        for (key, version) in &self.expired {
            buffer.put_u8(tag::EXPIRED);
            put_bytes(&mut buffer, key);
            put_varint(&mut buffer, version.0);
        }
        for became in &self.became {
            buffer.put_u8(tag::BECAME);
            put_bytes(&mut buffer, &became.key);
            put_option(&mut buffer, became.upon_expired, |buffer, version| {
                put_varint(buffer, version.0);
            });
            put_option(&mut buffer, became.record.as_ref(), |buffer, record| {
                put_bytes(buffer, &record.encode());
            });
        }
        if let Some(change) = &self.ownership {
            buffer.put_u8(tag::OWNERSHIP);
            put_ownership_change(&mut buffer, change);
        }
        if self.slots_reset {
            buffer.put_u8(tag::SLOTS_RESET);
        }
        buffer.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut decoder = Decoder::new(bytes);
        let mut annotation = EntryAnnotation::default();
        while decoder.remaining() > 0 {
            match decoder.u8()? {
                tag::NOTHING => annotation.nothing = true,
                tag::UNCHANGED => annotation.unchanged.push(number(&mut decoder)?),
                tag::INCREMENTED => {
                    let op = number(&mut decoder)?;
                    let record = ValueRecord::decode(decoder.bytes()?)?;
                    annotation.incremented.push((op, record));
                }
                tag::UPON_EXPIRED => {
                    let op = number(&mut decoder)?;
                    annotation.upon_expired.push((op, Version(decoder.varint()?)));
                }
                tag::EXPIRED => {
                    let key = decoder.bytes()?;
                    annotation.expired.push((key, Version(decoder.varint()?)));
                }
                tag::BECAME => annotation.became.push(Became {
                    key: decoder.bytes()?,
                    upon_expired: get_option(&mut decoder, |decoder| decoder.varint().map(Version))?,
                    record: get_option(&mut decoder, |decoder| ValueRecord::decode(decoder.bytes()?))?,
                }),
                tag::OWNERSHIP => annotation.ownership = Some(Box::new(get_ownership_change(&mut decoder)?)),
                tag::SLOTS_RESET => annotation.slots_reset = true,
                other => return Err(Malformed::Tag(other)),
            }
        }
        Ok(annotation)
    }
}

fn number(decoder: &mut Decoder) -> Result<u32, Malformed> {
    u32::try_from(decoder.varint()?).map_err(|_| Malformed::Number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::state_machine::value::Content;
    use fastrand::Rng;

    fn sample() -> EntryAnnotation {
        EntryAnnotation {
            nothing: true,
            slots_reset: true,
            ownership: Some(Box::new(OwnershipChange::Adopted {
                slots: fulcrum_types::SlotSet::ALL,
                from: 4.into(),
                sealed_at: Default::default(),
            })),
            unchanged: vec![0, 1023],
            incremented: vec![(
                2,
                ValueRecord {
                    version: Version(9),
                    content: Content::Value { value: Bytes::from_static(b"-1"), expires_at_ms: 5 },
                },
            )],
            upon_expired: vec![(3, Version(u64::MAX))],
            expired: vec![(Bytes::from_static(b"k"), Version(7)), (Bytes::new(), Version(0))],
            became: vec![
                Became {
                    key: Bytes::from_static(b"k"),
                    upon_expired: Some(Version(8)),
                    record: Some(ValueRecord { version: Version(9), content: Content::Tombstone { until_ms: 0 } }),
                },
                Became { key: Bytes::new(), upon_expired: None, record: None },
            ],
        }
    }

    #[test]
    fn annotations_round_trip() {
        for annotation in [sample(), EntryAnnotation::default()] {
            assert_eq!(EntryAnnotation::decode(annotation.encode()), Ok(annotation));
        }
    }

    #[test]
    fn damaged_annotations_are_rejected_without_a_panic() {
        let whole = sample().encode();
        let mut random = Rng::with_seed(3);
        for _ in 0..20_000 {
            let mut damaged = whole.to_vec();
            let at = random.usize(..damaged.len());
            damaged[at] = random.u8(..);
            damaged.truncate(random.usize(..=damaged.len()));
            let _ = EntryAnnotation::decode(Bytes::from(damaged));
        }
        assert!(EntryAnnotation::decode(Bytes::from_static(&[9])).is_err());
    }
}
