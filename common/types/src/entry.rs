//! Entries of a group's log.

use crate::ids::{Epoch, Index};
use crate::time::ReplicatedTime;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Approximate size of an entry without its payload.
const ENTRY_HEADER_BYTES: usize = 32;

/// Epoch and index of a log entry. Two logs that contain the same position also agree on every entry before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// Epoch in which the primary ordered the entry.
    pub epoch: Epoch,
    /// Index of the entry in the log.
    pub index: Index,
}

impl LogPosition {
    /// The position with this epoch and index.
    #[must_use]
    pub fn new(epoch: impl Into<Epoch>, index: impl Into<Index>) -> Self {
        Self { epoch: epoch.into(), index: index.into() }
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.epoch)
    }
}

/// Content of a log entry: a state machine command or a no-op. It is opaque to the protocol cores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// No command. A new primary appends a no-op as its first entry.
    Noop,
    /// An encoded command.
    Command(#[serde(deserialize_with = "crate::codec::shared")] Bytes),
}

impl Payload {
    /// Approximate size in a message or in the log, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Payload::Noop => 0,
            Payload::Command(command) => command.len(),
        }
    }

    /// Whether the payload is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Epoch and index of the entry.
    pub position: LogPosition,
    /// The primary's replicated time when it ordered the entry. Never lower than in the entry before.
    pub time: ReplicatedTime,
    /// Command for the state machine.
    pub payload: Payload,
}

impl Entry {
    /// Approximate size in a message or in the log, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.payload.len() + ENTRY_HEADER_BYTES
    }
}
