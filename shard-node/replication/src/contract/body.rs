//! Messages between the replicas of a group. [The module above](super) shows which role sends each of them.
//!
//! The order of the variants and of their fields is part of the encoding.

use super::{NodeHeartbeat, ProbationCause, Room, SnapshotChunk, TransferId};
use fulcrum_types::{
    BootId, DataId, Entry, Epoch, GroupConfiguration, GroupId, Index, LogPosition, MapVersion, Mono, NodeId,
    ReplicatedTime,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Names a split whose slots a leaderless replica has stopped serving. The seal of a later split is greater.
/// The default names no split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seal {
    /// A cluster map that has the plan.
    pub map_version: MapVersion,
    /// The group that the split creates.
    pub child: GroupId,
    /// The newest child whose keys any replica is known to have dropped.
    pub dropped: GroupId,
}

/// Clock readings and other heartbeat data. Every [`Body::Append`] carries it, with or without entries. Leases and
/// staleness bounds depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatClocks {
    /// The primary's monotonic clock when it sent the message.
    pub primary_clock: Mono,
    /// The newest confirming round when the primary sent the message. A round counts only answers to messages that were
    /// sent after it began.
    pub round: u64,
    /// The newest reading of the recipient's clock that the primary has seen. Set only if the primary's lease was valid
    /// when it sent the message.
    pub returned_backup_clock: Option<Mono>,
    /// The recipient's incarnation that sent `returned_backup_clock`. The reading proves nothing to another incarnation
    /// (rule "stale acknowledgements").
    pub returned_boot: BootId,
    /// The recipient has a read lease for this long after `returned_backup_clock`. Zero: no lease.
    #[serde(with = "fulcrum_types::codec::millis")]
    pub read_lease: Duration,
    /// The group's replicated time when the primary sent the message, if the primary knows it. The backup sets its own
    /// replicated time to this value (rule "replicated time").
    pub time: Option<ReplicatedTime>,
    /// The round-trip time from the primary to its farthest member. The length of the backup's promise follows it.
    /// A primary that delays its heartbeats adds twice that delay (rule "starved nodes").
    #[serde(with = "fulcrum_types::codec::millis")]
    pub round_trip: Duration,
    /// Set if the primary cannot get a lease. Such a heartbeat does not ask the backup to promise not to take over. It
    /// also releases the backup from the promises that it made for earlier heartbeats.
    pub unleased: bool,
    /// Highest index that the recipient has acknowledged as durable in this epoch, in any incarnation. If the
    /// recipient's log is shorter, its disk has reverted to an older copy.
    pub acknowledged: Index,
    /// The data id under which the recipient acknowledged that index.
    pub acknowledged_data: DataId,
    /// The newest epoch that began by a forced start. 0: none.
    pub forced: Epoch,
    /// [`GroupConfiguration::unverified`] at the primary. The recipient needs it before it truncates its log, and may
    /// not have the primary's configuration yet.
    pub unverified: Epoch,
}

/// Extent of a replica's log. Replicas compare their extents before one of them campaigns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogExtent {
    /// Position of the last log entry.
    pub last: LogPosition,
    /// Last entry in the log that the replica knows to be committed.
    pub committed: LogPosition,
    /// Highest commit index that the replica has received from the primary of this epoch. It can be beyond the end of
    /// the replica's log.
    pub leader_commit: Index,
    /// The data id that this replica gave up because its disk had reverted to an older copy. 0: none.
    pub reverted_from: DataId,
    /// Whether the replica has dropped an unreadable tail, so that it may lack entries that it has acknowledged.
    pub has_dropped_tail: bool,
    /// Whether a primary or an election has confirmed the log since the replica's start.
    pub is_confirmed: bool,
    /// Whether the replica takes no part in elections, because it waits for other members after a restart.
    pub waits: bool,
    /// In a [`Body::CanvassReply`]: the incarnation that sent the canvass. An answer to an earlier incarnation can be
    /// older than entries which that incarnation acknowledged.
    pub asked_by: BootId,
}

/// A range of a group's state whose checksums the replicas compare. Its records determine where it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRange {
    /// Each replica reads the state that it has after this entry.
    pub index: Index,
    /// The first key in the store, without the group and the generation.
    pub start: bytes::Bytes,
    /// The range ends after this many records.
    pub records: u64,
    /// The range also ends after this many bytes of keys and values.
    pub bytes: u64,
}

/// A replica's checksum of a [`ScrubRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeChecksum {
    /// The last applied entry of the state that was read. Only checksums of the same position can be compared.
    pub position: LogPosition,
    /// XXH3 of the records.
    pub hash: u64,
}

/// The disk space that the state of a replica takes, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSize {
    /// The estimated part of the live keys and values.
    pub data_bytes: u64,
    /// The whole state, with its garbage.
    pub stored_bytes: u64,
}

/// Contents of the messages between replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Primary to all replicas: new entries and the commit index. Without entries, the message is a heartbeat.
    Append {
        /// Position of the entry before the first one in `entries`.
        previous: LogPosition,
        /// Consecutive entries.
        entries: Vec<Entry>,
        /// The primary's commit index when it sent the message.
        commit: Index,
        /// Highest index that every member of the in-sync set has on disk. No replica compacts its log beyond it. If a
        /// later primary lacks entries, another replica can then still list them in a loss certificate.
        held: Index,
        /// Learners and absent peers need the entries after this index. A backup keeps them in case it becomes primary.
        needed_after: Index,
        /// Heartbeat data.
        heartbeat: HeartbeatClocks,
    },
    /// Backup to primary: acknowledges entries and a heartbeat.
    Acknowledge {
        /// Highest index that is durable on the backup and matches the primary's log of this epoch.
        persisted: Index,
        /// Highest index up to which the backup's log matches the primary's log of this epoch.
        matched: Index,
        /// Last applied index.
        applied: Index,
        /// Newest reading of the primary's clock that the backup has received in this epoch.
        heartbeat_ack: Mono,
        /// How long after it received `heartbeat_ack` the backup promises not to take over. Zero: no promise.
        #[serde(with = "fulcrum_types::codec::millis")]
        promise: Duration,
        /// How long the backup's disk has recently needed to persist an entry.
        #[serde(with = "fulcrum_types::codec::millis")]
        disk_time: Duration,
        /// Newest confirming round that the backup has received in this epoch.
        round: u64,
        /// The backup's own clock when it sent the message.
        own_clock: Mono,
        /// Whether the backup requests a read lease.
        wants_read_lease: bool,
        /// The backup's node is about to stop. The primary should remove the backup from the in-sync set, so that
        /// commits do not wait for a stopped node.
        leaving: bool,
        /// See [`LogExtent::is_confirmed`].
        is_log_confirmed: bool,
        /// Set while a former primary sends a snapshot that covers this index. The primary should keep the later
        /// entries, and start no snapshot of its own.
        awaited_snapshot: Option<Index>,
    },
    /// Backup to primary: the log does not contain the `previous` entry of a [`Body::Append`].
    Mismatch {
        /// The `previous` position that the backup does not have.
        refused: LogPosition,
        /// The position that the primary should try next. At most the end of the backup's log.
        try_next: LogPosition,
        /// Newest reading of the primary's clock that the backup has received, as in [`Body::Acknowledge`]. The primary
        /// uses it to tell a newer incarnation of the backup from an older one.
        heartbeat_ack: Mono,
        /// As in [`Body::Acknowledge`].
        awaited_snapshot: Option<Index>,
    },
    /// Sent by any replica to a peer that has an older epoch or configuration. Contains the newest configuration that
    /// the sender has accepted.
    Stale {
        /// The configuration. The recipient can trust it like one from the metadata store, and need not read the store.
        configuration: GroupConfiguration,
    },
    /// Primary or former primary to learner: a chunk of a snapshot.
    Snapshot {
        /// The transfer.
        transfer: TransferId,
        /// The chunk.
        chunk: SnapshotChunk,
        /// The snapshot contains at least the entries through this index.
        covers: Index,
    },
    /// Answer to a chunk: the learner has all chunks before `next`.
    SnapshotProgress {
        /// The transfer.
        transfer: TransferId,
        /// Number of the next chunk that the learner needs.
        next: u64,
        /// Whether the learner has dropped a later chunk. The sender then repeats all chunks from `next` on.
        has_gap: bool,
    },
    /// Sent to all peers by a replica that receives no heartbeats. Asks for the extent of their logs and whether they
    /// can campaign.
    Canvass {
        /// Extent of the sender's log.
        extent: LogExtent,
    },
    /// Answer to a [`Body::Canvass`].
    CanvassReply {
        /// Extent of the sender's log.
        extent: LogExtent,
        /// In `sync` and `async`: whether the sender can campaign once its promises have ended. This requires
        /// membership in the in-sync set, a healthy disk and a correct clock. In `raft` and `paxos`: whether the sender
        /// would vote for the recipient now.
        eligible: bool,
        /// Whether the sender's disk works, so that it can follow a primary.
        healthy: bool,
    },
    /// Candidate to voters: asks for their votes in the epoch of the header. `raft` and `paxos` only, like the
    /// following three messages.
    RequestVote {
        /// End of the candidate's log. All of it is durable.
        last: LogPosition,
        /// Set in a planned hand-over: the time at which the old primary gave up its lease, on that primary's clock.
        /// When a voter acknowledges a heartbeat, it promises not to help replace the primary for some time.
        /// This field releases the voter from the promises that it made for heartbeats sent up to this time.
        given_up_at: Option<Mono>,
    },
    /// Voter to candidate: the voter has durably voted for the candidate in the epoch of the header.
    Vote {
        /// End of the voter's log.
        last: LogPosition,
    },
    /// Sent by the winner of an election to a voter with a longer log, to request the entries that the winner lacks.
    /// `paxos` only.
    Fetch {
        /// End of the sender's log.
        last: LogPosition,
        /// First index of each epoch in the sender's log.
        epoch_starts: Vec<(Epoch, Index)>,
    },
    /// Answer to a [`Body::Fetch`].
    Fetched {
        /// The last position that both logs share, or the last position of the previous `Fetched` message.
        previous: LogPosition,
        /// Consecutive entries.
        entries: Vec<Entry>,
    },
    /// Primary to a replica that was removed from the group: the committed history. The recipient records which
    /// acknowledged entries of its own log are missing from this history. It does so before its node deletes the
    /// replica's data.
    History {
        /// Position of the last committed entry.
        committed: LogPosition,
        /// First index of each epoch up to `committed`.
        epoch_starts: Vec<(Epoch, Index)>,
    },
    /// Primary to its chosen successor: the primary has given up its lease, and the successor should take over now
    /// (rule "hand-over").
    TakeOver {
        /// Position of the primary's last log entry. The successor must have this entry on disk.
        last: LogPosition,
        /// When the primary gave up its lease, on the primary's clock. The successor's promises not to take over end
        /// for heartbeats sent up to this time, but not for later heartbeats.
        given_up_at: Mono,
    },
    /// Node to node: the heartbeats of idle groups, or their acknowledgements. The runner handles this message. A core
    /// ignores it.
    NodeHeartbeat(NodeHeartbeat),
    /// A message between the replicas of a `leaderless` group. Its header is empty. An ordered core ignores it.
    Leaderless {
        /// The last seal that the sender knows.
        seal: Seal,
        /// The encoded message of the sender's core.
        #[serde(deserialize_with = "fulcrum_types::codec::shared")]
        bytes: bytes::Bytes,
    },
    /// An encoded report of how far the sender is with the group's split. The runner handles this message.
    Split(bytes::Bytes),
    /// Node to node: the room on the sender's disk. The runner handles this message.
    Room(Room),
    /// The sender's replica has an unreadable table, so it cannot rebuild another. The runner handles this message.
    Damaged {
        /// Whether the replica has stopped applying entries, so that it could serve nothing as primary.
        is_halted: bool,
    },
    /// Answers [`Body::Damaged`]: the sender has read all data of its replica. The runner handles this message.
    Intact,
    /// Primary to members: asks for the checksum of a range. The runner handles this message.
    Scrub(ScrubRange),
    /// Answers [`Body::Scrub`]. The runner handles this message.
    Scrubbed {
        /// The range of the request.
        range: ScrubRange,
        /// The sender's checksum.
        checksum: RangeChecksum,
    },
    /// Primary to all replicas: a commit notice. It is no heartbeat, and has no response.
    Commit {
        /// The primary's commit index.
        through: Index,
    },
    /// An encoded message about the group's change history. The runner handles this message.
    Backfill(#[serde(deserialize_with = "fulcrum_types::codec::shared")] bytes::Bytes),
    /// The sender has a spare: an old copy of the group's keys outside its replicas. The runner handles this message.
    Spare,
    /// Primary to a suspended replica: the size of the primary's state. The runner handles this message.
    StateSize(StateSize),
    /// Answers [`Body::StateSize`]: the smaller state would give the sender's disk room. The runner handles this message.
    SnapshotRequest,
    /// Primary to all replicas: the probation of a node begins now. A later primary thus knows it.
    Probation {
        /// The node.
        node: NodeId,
        /// The kind of its lapse.
        cause: ProbationCause,
        /// Number of its relapses.
        relapses: u8,
    },
    /// The encoded sizes of the sender's replicas in keyspaces with a quota. The runner handles this message.
    Sizes(#[serde(deserialize_with = "fulcrum_types::codec::shared")] bytes::Bytes),
    /// Node to node: the length of the sender's stalls while it lacks CPU time. The runner handles this message.
    Stalls(#[serde(with = "fulcrum_types::codec::millis")] Duration),
}
