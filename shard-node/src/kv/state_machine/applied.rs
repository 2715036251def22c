//! Position and size of the applied state. Both are written in the same storage batch as the effects of the applied
//! entry.

use crate::storage::{Generation, Reader, Space, StateKind, StorageError, Store, read_applied, state_key};
use bytes::BytesMut;
use fulcrum_cluster::record::log::put_position;
use fulcrum_cluster::record::{Decoder, Malformed, put_varint};
use fulcrum_types::{DataSize, GroupId, LogPosition, ReplicatedTime};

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
        let size = decode_size(rest).map_err(|e| super::damaged("data size", e))?;
        Ok(Applied { position: last.position, time: last.time, size })
    }

    pub(super) fn stage(self, store: &mut Store, group: GroupId, generation: Generation) {
        let mut record = BytesMut::with_capacity(40);
        put_position(&mut record, self.position);
        put_varint(&mut record, self.time.0);
        put_varint(&mut record, self.size.keys);
        put_varint(&mut record, self.size.bytes);
        store.put(Space::State, state_key(group, generation, StateKind::Applied, &[]), record.freeze());
    }
}

fn decode_size(mut decoder: Decoder) -> Result<DataSize, Malformed> {
    let size = DataSize { keys: decoder.varint()?, bytes: decoder.varint()? };
    decoder.finish()?;
    Ok(size)
}
