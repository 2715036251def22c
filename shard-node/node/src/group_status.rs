//! What a replica reports about itself, for status, metrics and checks.

use bytes::Bytes;
use fulcrum_replication::{Status, leaderless};
use fulcrum_types::{
    ClusterVersion, DataId, DataSize, Epoch, GroupId, Index, KeyspaceId, Mode, NodeId, Slot, Traffic, VersionVector,
};
use std::time::Duration;

/// The status of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// The group's keyspace.
    pub keyspace: KeyspaceId,
    /// The keyspace's name.
    pub name: String,
    /// The keyspace's mode.
    pub mode: Mode,
    /// A write is accepted only if at least this many replicas are in sync.
    pub min_in_sync: u32,
    /// In `raft` and `paxos`: the unresponsive voters, if this replica cannot reach a majority. Otherwise empty.
    pub missing_voters: Vec<NodeId>,
    /// At a primary: the members that answer, including itself. A dead voter of `raft` or `paxos` stays a member.
    pub live_members: usize,
    /// Whether a serving primary has recently proved the freshness of this replica.
    pub hears_primary: bool,
    /// Status of the protocol core.
    pub core: Status,
    /// How much data the replica holds, as of the last entry applied.
    pub size: DataSize,
    /// The part of `size` in the largest slot.
    pub largest_slot: DataSize,
    /// Whether the replica's tables still hold keys that a split has given to another group.
    pub has_orphaned_keys: bool,
    /// For how long a split has sealed slots of this replica. A child is sealed until its first entry.
    pub sealed_for: Option<Duration>,
    /// The oldest cut that the replica keeps on its disk, for a snapshot or a backup.
    pub oldest_cut: Option<Index>,
    /// The changes from which watches can resume.
    pub history: HistoryStatus,
    /// The requests that the replica has served recently.
    pub traffic: Traffic,
    /// The hottest key of each busy slot.
    pub hot_keys: Vec<HotKey>,
    /// The group's transactions.
    pub transactions: TransactionsStatus,
    /// The cluster version as of the last entry applied. `None` for a leaderless replica.
    pub cluster_version: Option<ClusterVersion>,
    /// Status of the core of a leaderless replica. `core` then summarises it.
    pub leaderless: Option<leaderless::Status>,
}

/// The change history of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryStatus {
    /// Whether the replica keeps more log than replication needs, for an option, a watch or a snapshot.
    pub is_kept: bool,
    /// The replica has all entries after this index.
    pub kept_after: Index,
    /// Size of the entries that exist only on disk.
    pub bytes: u64,
    /// Age of the entry after `kept_after`.
    pub age: Option<Duration>,
    /// The lag at which a watch has used half of the history, by age or by size. `None` if no lag uses that much yet.
    pub safe_lag: Option<Duration>,
    /// Whether the replica copies older entries, or still asks its peers for them.
    pub is_backfilling: bool,
    /// Whether a lack of disk space has shortened the history within the last minute.
    pub lacks_space: bool,
}

/// Transaction statistics of a replica. All fields except `locked_keys` are known only on the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionsStatus {
    /// Transactions that are prepared here and have no known decision yet.
    pub in_doubt: usize,
    /// Age of the oldest in-doubt transaction, measured from when this primary started to track it.
    pub oldest: Duration,
    /// Transactions that were committed here and that some participants may not have resolved.
    pub unresolved: usize,
    /// Number of locked keys.
    pub locked_keys: usize,
    /// Number of requests that wait for locks.
    pub waiting: usize,
}

/// A replica's status with the shape of its log, or with its clock and some values. The lab draws it.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    /// The status.
    pub status: GroupStatus,
    /// The first index of each epoch in the log. Empty for a leaderless replica.
    pub epoch_starts: Vec<(Epoch, Index)>,
    /// The actor of a leaderless replica.
    pub actor: DataId,
    /// The writes that a leaderless replica has seen without a gap.
    pub clock: VersionVector,
    /// The values that a leaderless replica has for the requested keys.
    pub values: Vec<(Bytes, Vec<leaderless::VisibleValue>)>,
}

/// The key with the most requests in a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotKey {
    /// The slot.
    pub slot: Slot,
    /// The key, or its beginning.
    pub key: Bytes,
    /// Whether the key is longer than `key`.
    pub is_truncated: bool,
    /// Estimated requests per second.
    pub requests: u64,
}
