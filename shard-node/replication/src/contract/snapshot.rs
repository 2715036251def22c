//! The parts of a snapshot transfer. Inputs, effects and messages all carry them.

use bytes::Bytes;
use fulcrum_types::{Epoch, Index, LogPosition, ReplicatedTime};
use serde::{Deserialize, Serialize};

/// Identifies a snapshot transfer. The core chooses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransferId(pub u64);

/// Position, time and history of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// Position of the last entry in the snapshot.
    pub position: LogPosition,
    /// Replicated time of that entry.
    pub time: ReplicatedTime,
    /// First index of each epoch up to `position`. The core fills this in when it sends the last chunk. A receiver
    /// needs it to compare its own log with the snapshot (rule "session history").
    pub epoch_starts: Vec<(Epoch, Index)>,
}

/// A chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Position in the transfer, starting at 0.
    pub number: u64,
    /// Encoded state. The core does not decode it.
    pub data: Bytes,
    /// Set only on the last chunk. Describes the whole snapshot.
    pub last: Option<SnapshotMeta>,
    /// Set only on the first chunk of a large snapshot. That chunk has no records.
    pub offer: Option<Box<SnapshotOffer>>,
}

/// Announces a snapshot. The receiver's runner drops the chunk until its disk has room.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotOffer {
    /// The estimated size on the receiver's disk, in bytes.
    pub bytes: u64,
    /// The same as in the last chunk.
    pub meta: SnapshotMeta,
    /// Whether the primary commits without the receiver now. The core sets this whenever it repeats the chunk.
    pub is_dispensable: bool,
}
