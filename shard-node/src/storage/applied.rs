//! The record of the last log entry applied to a group's state.
//!
//! The storage layer compares this record's log position with the positions of logs and snapshots. The state machine
//! writes the record and appends the data size to it.

use super::backend::{Reader, Space};
use super::error::StorageError;
use super::keys::{Generation, StateKind, state_key};
use fulcrum_cluster::record::log::get_position;
use fulcrum_cluster::record::{Decoder, Malformed};
use fulcrum_types::{GroupId, LogPosition, ReplicatedTime};

/// The last entry that a state has applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastApplied {
    pub(crate) position: LogPosition,
    pub(crate) time: ReplicatedTime,
}

impl LastApplied {
    /// Reads the record from a state. Returns zeros if no entry was applied.
    pub(super) fn read(reader: &impl Reader, group: GroupId, generation: Generation) -> Result<Self, StorageError> {
        let record = read_applied(reader, group, generation)?;
        Ok(record.map(|(last, _)| last).unwrap_or_default())
    }

    fn decode(decoder: &mut Decoder) -> Result<Self, Malformed> {
        let position = get_position(decoder)?;
        let time = ReplicatedTime(decoder.varint()?);
        Ok(Self { position, time })
    }
}

/// Reads a state's `LastApplied` record. The returned decoder holds the remaining bytes, which the state machine
/// appended.
pub(crate) fn read_applied(
    reader: &impl Reader,
    group: GroupId,
    generation: Generation,
) -> Result<Option<(LastApplied, Decoder)>, StorageError> {
    let key = state_key(group, generation, StateKind::Applied, &[]);
    let Some(record) = reader.get(Space::State, &key)? else {
        return Ok(None);
    };
    let mut decoder = Decoder::new(record);
    match LastApplied::decode(&mut decoder) {
        Ok(last) => Ok(Some((last, decoder))),
        Err(malformed) => {
            Err(StorageError::Damaged { space: Space::State, reason: format!("applied position: {malformed}") })
        }
    }
}
