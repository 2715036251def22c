//! Position and size of the applied state. Both are written in the same storage batch as the effects of the applied
//! entry.

use super::value::{Content, ValueRecord};
use crate::storage::{Generation, Reader, Space, StateKind, StorageError, Store, read_applied, state_key, state_range};
use bytes::BytesMut;
use fulcrum_common::record::log::put_position;
use fulcrum_common::record::{Decoder, Malformed, put_varint};
use fulcrum_types::{DataSize, GroupId, LogPosition, ReplicatedTime};

/// Returns the contribution of a record to the data size. A tombstone adds nothing.
pub(super) fn size_of(key: &[u8], record: Option<&ValueRecord>) -> DataSize {
    match record.map(|record| &record.content) {
        Some(Content::Value { value, .. }) => DataSize {
            keys: 1,
            bytes: (key.len() + value.len()) as u64,
        },
        Some(Content::Tombstone { .. }) | None => DataSize::default(),
    }
}

/// Computes the data size by reading all values. Needed for states written by releases that did not store it.
pub(super) fn count(reader: &impl Reader, group: GroupId, generation: Generation) -> Result<DataSize, StorageError> {
    let (start, end) = state_range(group, generation, StateKind::Value);
    let sizes = reader.range(Space::State, &start, &end).map(|record| {
        let (key, value) = record?;
        let value = ValueRecord::decode(value).map_err(|e| super::damaged("value", e))?;
        Ok(size_of(&key[start.len()..], Some(&value)))
    });
    sizes.sum()
}

/// The last applied entry, and the size of the state after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Position of the entry. All zero before the first one.
    pub position: LogPosition,
    /// Replicated time of the entry.
    pub time: ReplicatedTime,
    /// Size of the data. It is exact, because each write knows the record that it replaces. Expired values count until
    /// they are removed.
    pub size: DataSize,
}

impl Applied {
    /// Reads the `Applied` record of a state generation. Returns zeros for an empty state.
    pub fn read(reader: &impl Reader, group: GroupId, generation: Generation) -> Result<Self, StorageError> {
        let Some((last, rest)) = read_applied(reader, group, generation)? else {
            return Ok(Applied::default());
        };
        let size = match decode_size(rest).map_err(|e| super::damaged("data size", e))? {
            Some(size) => size,
            None => count(reader, group, generation)?,
        };
        Ok(Applied {
            position: last.position,
            time: last.time,
            size,
        })
    }

    pub(super) fn stage(self, store: &mut Store, group: GroupId, generation: Generation) {
        let mut record = BytesMut::with_capacity(40);
        put_position(&mut record, self.position);
        put_varint(&mut record, self.time.0);
        put_varint(&mut record, self.size.keys);
        put_varint(&mut record, self.size.bytes);
        store.put(
            Space::State,
            state_key(group, generation, StateKind::Applied, &[]),
            record.freeze(),
        );
    }
}

/// Decodes the data size. Returns `None` for records written by older releases, which did not store it.
fn decode_size(mut decoder: Decoder) -> Result<Option<DataSize>, Malformed> {
    if decoder.is_empty() {
        return Ok(None);
    }
    let size = DataSize {
        keys: decoder.varint()?,
        bytes: decoder.varint()?,
    };
    decoder.finish()?;
    Ok(Some(size))
}
