//! Inputs: the events that a runner passes to a core.

use super::message::Message;
use super::snapshot::{SnapshotChunk, TransferId};
use super::status::HardState;
use bytes::Bytes;
use fulcrum_types::{
    BootId, ConfigVersion, DataId, Entry, GroupConfiguration, Index, LogPosition, ModeChange, NodeId, ReplicatedTime,
    WriteId,
};
use std::time::Duration;

/// Identifies a proposal. The runner chooses it, and the effects refer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// A client command to replicate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// Identifies the proposal.
    pub id: ProposalId,
    /// The encoded command. The core does not decode it.
    pub command: Bytes,
    /// Whether the command resolves in-doubt transactions (an abort or a resolve). Such a command is ordered even if
    /// fewer than `min_in_sync` replicas are in sync. It is answered as soon as it is committed and applied (rule
    /// "minimum in sync").
    pub ends_doubt: bool,
    /// Whether the command is a step of a transaction or of a backup cut. A group that has changed to `async` still
    /// commits such commands as in `sync`, because other groups rely on them.
    pub transactional: bool,
    /// Whether the command commits as in `sync` in every mode, so that no failover loses it or an earlier entry. Steps
    /// of splits need this.
    pub protected: bool,
}

impl Proposal {
    /// Creates a proposal that needs `min_in_sync` replicas.
    #[must_use]
    pub fn new(id: ProposalId, command: Bytes) -> Self {
        Self { id, command, ends_doubt: false, transactional: false, protected: false }
    }
}

/// Identifies a read. The runner chooses it, and the effects refer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// Identifies a compare-and-swap of the configuration. The core chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CasId(pub u64);

/// Everything that the runner found on disk when the replica started.
#[derive(Clone, Debug)]
pub struct RestoredState {
    /// Identifies this incarnation of the node process.
    pub boot: BootId,
    /// Identity of the data. If acknowledged data may be missing, the runner must pass a new id (rule "data id").
    pub data: DataId,
    /// Whether a split has created this state during this incarnation. The replica has then acknowledged and promised
    /// nothing, as with an empty disk.
    pub is_new_fork: bool,
    /// Whether the disk has reverted to an older copy. `data` is then a new id.
    pub reverted: bool,
    /// Whether the runner could not check yet if the disk is an older copy. Until [`Input::DiskChecked`], the replica
    /// behaves as with [`super::Options::wait_after_restart`].
    pub unchecked: bool,
    /// Identifies the last recovery that dropped an unreadable tail from the disk, or 0 if none did. The tail may have
    /// held acknowledged entries. See [`HardState::checked_tail`].
    pub dropped_tail: u64,
    /// The last durable hard state. None on an empty disk.
    pub hard_state: Option<HardState>,
    /// Position of the last entry that compaction or a snapshot removed from the log. The retained log starts after it.
    pub compacted: LogPosition,
    /// Replicated time of that entry.
    pub compacted_time: fulcrum_types::ReplicatedTime,
    /// The retained log entries, without gaps.
    pub log: Vec<Entry>,
    /// The compacted entries that are still on disk, as consecutive ranges that end at `compacted`. Each has the index
    /// before it and its size in bytes.
    pub evicted: Vec<(Index, usize)>,
    /// Last index that the stored state contains.
    pub applied: Index,
}

/// Consistency that a read needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadWanted {
    /// The read sees every write that was acknowledged before it.
    Linearizable,
    /// Like [`ReadWanted::Linearizable`], but a backup may answer under a read lease. Such a permit proves only that
    /// the log holds every committed entry. The runner must reject the read if an unapplied entry can change its result.
    Local,
    /// The read is at most this stale.
    Bounded(Duration),
    /// The read must see at least this log position, on a replica whose history contains the position. `None` makes the
    /// read as strict as [`ReadWanted::Linearizable`], because the client may have made a write without learning the
    /// write's position.
    Session(Option<LogPosition>),
    /// Any state that the replica has applied.
    Eventual,
}

/// Result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The change succeeded. Contains the new configuration with its new version.
    Won(GroupConfiguration),
    /// The change failed and will never take effect. Contains the configuration that was in force.
    Lost(GroupConfiguration),
    /// The outcome is unknown. The change may have taken effect, or may still do so (rule "joint quorum").
    Unknown,
}

/// An event that the runner passes to a core.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time has passed. The runner must send this at least four times per heartbeat interval, unless the core is
    /// [idle](super::Replica::idle).
    Tick {
        /// Whether the disk completed a sync recently and none is overdue. A replica with an unhealthy disk sends no
        /// heartbeats and renews no lease, so that another replica can take over.
        disk_healthy: bool,
    },
    /// A message from a peer. Messages can arrive in any order, and more than once.
    Receive {
        /// The sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// The runner has exchanged heartbeats for an [idle](super::Replica::idle) core. This must be the first input since
    /// the core reported that it is idle. It produces no effects. The runner may send it more than once.
    Resume {
        /// The newest message of each peer.
        contacts: Vec<super::Contact>,
    },
    /// Client commands that the event loop collected in one iteration. They share one disk write and one message per
    /// peer. The core answers each with [`super::Effect::Proposed`] or [`super::Effect::ProposalRejected`] in the same
    /// step.
    Propose {
        /// The commands, in the order in which they enter the log.
        commands: Vec<Proposal>,
    },
    /// Asks the primary to advance replicated time, because something expires at `due`. Only log entries advance the
    /// time of the state machine.
    ///
    /// The primary appends a no-op if replicated time has reached `due`, a write would be accepted, and no other entry
    /// is in flight. Otherwise the core does nothing, and the runner must send this input again later.
    ExpiryTick {
        /// Replicated time of the expiry.
        due: ReplicatedTime,
    },
    /// Sets [`Options::retain_bytes`](super::Options::retain_bytes), and compacts the log if it exceeds that size.
    Retain {
        /// The new value.
        bytes: usize,
        /// The new value of [`Options::catch_up_bytes`](super::Options::catch_up_bytes).
        catch_up_bytes: usize,
    },
    /// The logs of the node use too much memory. The core compacts the entries that only lagging peers need, and asks
    /// the runner to [keep](super::Effect::KeepEntries) them on disk.
    Evict,
    /// Answers [`super::Effect::ReadEntries`].
    Entries {
        /// The peer that lacks the entries.
        to: NodeId,
        /// Consecutive entries.
        entries: Vec<Entry>,
    },
    /// A read request. The core answers with [`super::Effect::AnswerRead`], possibly in a later step.
    Read {
        /// Identifies the read.
        id: ReadId,
        /// The consistency that the read needs.
        wanted: ReadWanted,
    },
    /// All writes up to this one are durable.
    Persisted {
        /// The last durable write.
        through: WriteId,
    },
    /// The state machine has applied all entries up to this index.
    Applied {
        /// The last applied entry.
        through: Index,
    },
    /// The configuration as read from the metadata store or received by a watch. It can be outdated or repeated.
    Configuration {
        /// The configuration.
        configuration: GroupConfiguration,
    },
    /// A compare-and-swap has ended.
    CasOutcome {
        /// The attempt.
        attempt: CasId,
        /// The result.
        outcome: CasOutcome,
    },
    /// The next chunk of a snapshot that the core requested with [`super::Effect::SnapshotWanted`] or
    /// [`super::Effect::SnapshotNext`].
    SnapshotPart {
        /// The learner that receives the snapshot.
        to: NodeId,
        /// The transfer.
        transfer: TransferId,
        /// The chunk.
        chunk: SnapshotChunk,
    },
    /// The room on a disk has changed. A primary goes on without full replicas if it can (rule "full disks").
    Rooms(super::Rooms),
    /// Most replicas lack CPU time, or no longer do. The core adapts its timeouts (rule "starved nodes").
    Stall {
        /// The length that their stalls reach. Zero restores the timeouts.
        length: Duration,
        /// Number of replicas on this node.
        replicas: usize,
    },
    /// The probations that all replicas of this node have [reported](super::Effect::Probation).
    Probations(super::Probations),
    /// A suspended peer needs a snapshot, because only a smaller state can give its disk room again.
    SnapshotRequested {
        /// The peer.
        by: NodeId,
    },
    /// The disk has no room for a snapshot beside the current state. The core deletes that state if the group can
    /// spare it.
    MakeRoom {
        /// The sender of the snapshot.
        from: NodeId,
        /// The message with the [`super::SnapshotOffer`].
        offer: Message,
    },
    /// The snapshot that this replica receives has filled the disk. The core gives it up.
    AbandonSnapshot,
    /// An operator has changed the keyspace.
    Alter {
        /// The new value of [`super::Options::min_in_sync`].
        min_in_sync: usize,
        /// The new value of [`super::Options::mode_change`].
        mode_change: Option<ModeChange>,
        /// The new value of [`super::Options::wait_after_restart`].
        wait_after_restart: bool,
    },
    /// The runner has made the check that [`RestoredState::unchecked`] postponed.
    DiskChecked {
        /// Whether the disk has reverted to an older copy.
        reverted: bool,
    },
    /// The state machine cannot read all its records, and may stop applying entries. The replica keeps voting and
    /// acknowledging, because its log is intact. The next snapshot replaces its state.
    StateDamaged,
    /// A peer's state is damaged, so the primary sends it a snapshot beside the entries. The runner must repeat this
    /// input until the peer is repaired.
    Repair {
        /// The peer.
        to: NodeId,
    },
    /// An operator asks this primary to hand over to another replica. No acknowledged write is lost (rule "hand-over").
    HandOver {
        /// The successor. If none is given, the primary chooses the member with the longest log.
        to: Option<NodeId>,
    },
    /// A node has no lease at the metadata store. Answers [`super::Effect::ReadLease`].
    LeaseGone {
        /// The node.
        node: NodeId,
    },
    /// The connection to a node has closed and cannot be opened again. The node's process is probably dead, but a
    /// firewall can cause the same (rule "closed connections"). The runner repeats this after each failed attempt.
    Disconnected {
        /// The node.
        node: NodeId,
    },
    /// This node is about to stop. A primary hands over. A backup asks to leave the in-sync set, and leaves it if
    /// enough other members remain. The core stays in this leaving state until the process ends.
    Leave,
    /// Forces this replica to become primary, although it is not in the in-sync set. An operator may request this only
    /// if no member of the set can return with its data. Acknowledged writes can be lost.
    ForcePromotion {
        /// Version of the configuration for which the caller has checked that all in-sync members lost their data. The
        /// core ignores the input if the current configuration has another version.
        checked: ConfigVersion,
    },
}
