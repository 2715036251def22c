//! The keys in which an unfinished restore records its progress.
//!
//! They lie in the restored keyspace, so any machine can continue the restore, and a drop removes them. They have the
//! reserved prefix of the [`locks`](crate::locks), which scans, watches and backups skip. Each holds one
//! decimal number, because a keyspace of counters can store nothing else.

use crate::locks::RESERVED;
use bytes::Bytes;
use fulcrum_types::WriteOp;

/// Length of the longest decimal 64-bit number.
const NUMBER_BYTES: usize = 20;

/// A part of the progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// Identifies the backup, and the keyspace in it.
    Source,
    /// Separates the writes before the restore from later ones: a version, or a time in a leaderless keyspace.
    Start,
    /// Number of records that are done, in the order of the restore.
    Position,
    /// The records after the position, up to this one, may have been written.
    InFlight,
}

impl Field {
    /// All fields.
    pub const ALL: [Self; 4] = [Self::Source, Self::Start, Self::Position, Self::InFlight];

    /// The key that holds the field.
    #[must_use]
    pub fn key(self) -> Bytes {
        reserved_key(&[self as u8])
    }
}

/// Returns a key that holds no data of clients, and belongs to no lock.
#[must_use]
pub fn reserved_key(suffix: &[u8]) -> Bytes {
    [RESERVED, suffix].concat().into()
}

/// Whether a write changes a field, and stores no more than a number.
pub(crate) fn is_update(op: &WriteOp) -> bool {
    let is_short = op.mutation.value().is_none_or(|value| value.len() <= NUMBER_BYTES);
    is_short && Field::ALL.iter().any(|field| field.key() == op.key)
}
