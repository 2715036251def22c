//! Position and size of a group's applied state.
//!
//! The state machine writes the record in the same batch as the effects of the applied entry. The storage layer compares
//! its position with the positions of logs and snapshots.

use super::error::StorageError;
use super::keys::{Generation, StateKind, state_key, state_prefix};
use super::reader::Reader;
use super::space::Space;
use super::store::Store;
use fulcrum_types::{DataSize, GroupId, LogPosition, ReplicatedTime, codec};
use serde::{Deserialize, Serialize};

/// The last applied entry, and the size of the state after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Position of the entry. All zero before the first one.
    pub position: LogPosition,
    /// Replicated time of the entry.
    pub time: ReplicatedTime,
    /// Size of the data. It is exact, because each write knows the record that it replaces. Expired values count until
    /// they are removed.
    pub size: DataSize,
    /// Approximate size of the stored outcomes of writes, and of the records of their clients.
    pub retry_bytes: u64,
    /// Approximate size of the records of finished transactions.
    pub transaction_bytes: u64,
}

impl Applied {
    /// Reads the record of a state generation. Returns zeros for an empty state.
    pub fn read(reader: &impl Reader, group: GroupId, generation: Generation) -> Result<Self, StorageError> {
        let key = state_key(group, generation, StateKind::Applied, &[]);
        let Some(record) = reader.get(Space::State, &key)? else {
            return Ok(Self::default());
        };
        codec::decode(&record).map_err(|error| StorageError::Undecodable {
            space: Space::State,
            reason: format!("applied position: {error}"),
        })
    }

    /// Stages the record for a state generation.
    pub fn stage(self, store: &mut Store, group: GroupId, generation: Generation) {
        store.put_encoded(state_prefix(group, generation, StateKind::Applied), &[], |to| codec::put(to, &self));
    }
}
