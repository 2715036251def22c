//! Effects: everything that a core can ask its runner to do.

use super::input::{CasId, ProposalId, ReadId};
use super::message::Message;
use super::snapshot::{SnapshotChunk, SnapshotMeta, TransferId};
use super::status::HardState;
use fulcrum_types::{
    Command, ConfigVersion, Entry, Epoch, GroupConfiguration, Index, LogPosition, Member, Mono, NodeId, Payload,
    StalenessBasis, WriteId,
};
use serde::{Deserialize, Serialize};

/// Entries that one replica held and that the surviving history lacks. Part of a loss certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The epoch that lost the entries. If `complete` is set, this is the last epoch that this replica led. Otherwise
    /// it is the epoch of the last lost entry.
    pub old_epoch: Epoch,
    /// The epoch whose history replaced the lost entries.
    pub new_epoch: Epoch,
    /// Last position that both histories share.
    pub common: LogPosition,
    /// The lost entries that the log still contains, in log order. Empty if nothing was lost, or if only the number of
    /// lost entries is known.
    pub entries: Vec<Entry>,
    /// Highest index that the old primary may have acknowledged. If it is uncertain whether an entry was acknowledged,
    /// the entry counts as acknowledged.
    pub acknowledged_through: Index,
    /// Whether the former primary of `old_epoch` made this record from a complete log. If so, the record covers every
    /// acknowledged entry that the epoch lost. A record from any other replica omits lost entries that the replica
    /// never received.
    pub complete: bool,
}

impl Divergence {
    /// Whether a client may have received a success response for this entry. No client waits for a no-op, a split
    /// or a sweep.
    #[must_use]
    pub fn may_be_acknowledged(&self, entry: &Entry) -> bool {
        let Payload::Command(command) = &entry.payload else { return false };
        let has_client = !Command::is_split(command) && !Command::is_sweep(command);
        has_client && entry.position.index <= self.acknowledged_through
    }

    /// Number of lost entries that were, or may have been, acknowledged. Includes entries that are missing in `entries`
    /// because the log was compacted.
    #[must_use]
    pub fn acknowledged_lost(&self) -> u64 {
        let listed = self.entries.iter().filter(|entry| self.may_be_acknowledged(entry)).count() as u64;

        // Compaction may have removed acknowledged entries between `common` and the first listed one.
        let last_unlisted = match self.entries.first() {
            Some(first) => self.acknowledged_through.min(first.position.index.prev()),
            None => self.acknowledged_through,
        };
        listed + last_unlisted.0.saturating_sub(self.common.index.0)
    }
}

/// A change to stable storage. The runner applies changes in the order of their write ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogChange {
    /// Replaces the hard state: epoch, configuration and commit index.
    HardState(HardState),
    /// Appends entries at the end of the log.
    Append(Vec<Entry>),
    /// Removes the entries from an index to the end of the log.
    Truncate {
        /// First index to remove.
        from: Index,
    },
    /// Removes the oldest log entries. The runner must keep them on disk until the state machine has durably stored
    /// their effects. They can therefore return after a restart.
    Compact {
        /// Position of the last entry to remove.
        through: LogPosition,
        /// Replicated time of that entry.
        time: fulcrum_types::ReplicatedTime,
    },
    /// Opens a loss certificate, after a promotion in `async` or after a forced start. The extent of the loss is not
    /// known yet.
    OpenCertificate {
        /// The epoch that ended.
        old_epoch: Epoch,
        /// The epoch that began.
        new_epoch: Epoch,
        /// The new primary's last entry when it was promoted. Later entries of the old epoch may be lost.
        promotion: LogPosition,
        /// The replica that had won `old_epoch`, if known.
        deposed: Option<Member>,
    },
    /// Records lost entries. The core emits this write before the write that removes the entries from the log.
    Diverged(Divergence),
    /// Records that no write was acknowledged in this epoch. The primary of an earlier epoch is therefore responsible
    /// for reporting the lost writes.
    EmptyEpoch {
        /// The empty epoch.
        epoch: Epoch,
    },
    /// Records that this replica led none of these epochs, even if it won one of them.
    EpochNeverLed {
        /// This replica.
        member: Member,
        /// First of the epochs.
        first: Epoch,
        /// Last of the epochs.
        last: Epoch,
        /// The replica that had won the epoch before `first`, if known.
        before: Option<Member>,
    },
    /// Replaces the state by the staged snapshot and the log by `kept`, and stores the hard state, atomically.
    ///
    /// The runner must discard all unused read permits and request new ones. This also applies to
    /// [`LogChange::DropState`].
    InstallSnapshot {
        /// The transfer that staged the snapshot.
        transfer: TransferId,
        /// Position, time and history of the snapshot.
        meta: SnapshotMeta,
        /// The new hard state. Its commit index and epoch starts describe the snapshot, not the old log. The hard state
        /// must therefore not become durable before the snapshot does.
        hard_state: HardState,
        /// The entries after the snapshot. Only the repair of a damaged state keeps any.
        kept: Vec<Entry>,
    },
    /// Deletes the state and the log, because this replica has committed entries that the surviving history lacks. The
    /// replica is then rebuilt as a learner.
    ///
    /// The runner stores the hard state atomically with the deletion.
    DropState {
        /// The new hard state. It contains a new data id, which the replica must use on every later start (rule
        /// "data id").
        hard_state: HardState,
    },
}

/// Permission to serve a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPermit {
    /// The state machine must have applied this index before the read is evaluated.
    pub at: Index,
    /// Deadline of the permit. The runner must check the clock again after evaluating the read. If the deadline has
    /// passed, the lease may have expired: discard the result and request a new permit.
    pub recheck_before: Option<Mono>,
    /// A time on this node's clock. The result contains every write that was acknowledged before this time, so the
    /// staleness is `now - fresh_as_of`.
    pub fresh_as_of: Option<Mono>,
    /// Clock drift margin to add to `now - fresh_as_of`, in parts per million. It is 0 unless the proof involves two
    /// clocks.
    pub drift_ppm: u32,
    /// Proof of the staleness bound.
    pub basis: StalenessBasis,
    /// Message rounds that the read needed.
    pub rounds: u32,
}

/// Why this replica cannot serve a read now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// Only the primary can serve this read.
    NotPrimary,
    /// A new primary did not become ready within `acknowledge_within`, or a learner has no data yet.
    NotReady,
    /// The primary has no valid lease, and no confirming round completed within `acknowledge_within`.
    Fenced,
    /// The replica cannot prove the requested staleness bound. Contains the bound that it can prove, if any.
    TooStale(Option<std::time::Duration>),
    /// The replica has not committed the session's position yet. The primary has committed it.
    Behind,
    /// The history of this replica does not contain what the session has seen (rule "session history").
    HistoryLost,
    /// Too many reads are waiting already ([`super::Options::waiting_max`]).
    Overloaded,
}

/// The core's answer to a read request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadAnswer {
    /// The runner may evaluate the read.
    Permit(ReadPermit),
    /// The replica cannot serve the read.
    Rejected(ReadError),
}

/// Why a proposal was rejected. The proposal was not appended to the log and never will be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalError {
    /// Only the primary orders proposals.
    NotPrimary,
    /// The new primary is not ready yet.
    NotReady,
    /// The primary is handing over, or its lease has expired (`async`).
    Fenced,
    /// The in-sync set is smaller than `min_in_sync` (rule "minimum in sync").
    NotEnoughReplicas {
        /// Current size of the in-sync set.
        have: usize,
        /// Required size (`min_in_sync`).
        need: usize,
    },
    /// Too many proposals are waiting already ([`super::Options::waiting_max`]).
    Overloaded,
}

/// Everything that a core can ask its runner to do. The runner must execute effects in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Make a change durable. The runner reports completion with [`super::Input::Persisted`].
    Write {
        /// Increases by one with each write of this core in this incarnation.
        id: WriteId,
        /// The change.
        change: LogChange,
    },
    /// Send a message to a peer.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: Message,
        /// Send the message only after this write is durable.
        after: Option<WriteId>,
    },
    /// Send a commit notice to a peer within a few milliseconds. A later notice or append to that peer replaces it.
    AnnounceCommit {
        /// The recipient.
        to: NodeId,
        /// The notice. It depends on no disk write.
        message: Message,
    },
    /// Apply entries in order up to this index. They are all in this replica's log.
    Commit {
        /// The last entry to apply.
        through: Index,
    },
    /// The proposal was appended to the log. If this replica is deposed before it acknowledges the proposal, the
    /// outcome is unknown.
    Proposed {
        /// The proposal.
        id: ProposalId,
        /// Position of the proposal in the log.
        position: LogPosition,
    },
    /// The proposal was rejected. It was not appended to the log and never will be.
    ProposalRejected {
        /// The proposal.
        id: ProposalId,
        /// The reason.
        reason: ProposalError,
    },
    /// Answer all proposals up to this index with their outcomes, once they are applied. An [`Effect::Commit`] for them
    /// always comes first.
    Acknowledge {
        /// The last proposal to answer.
        through: Index,
        /// Replicas that have the entries on disk.
        by: Vec<NodeId>,
        /// Whether the commit has waited for another replica. In `async`, a backup can be in `by` although it has not.
        has_waited: bool,
        /// Deadline for sending the answers. Set only in `async`, where the lease can expire before the runner sends
        /// them.
        recheck_before: Option<Mono>,
    },
    /// Answer only the proposals in `at`, each as soon as its entry is applied. They resolve in-doubt transactions, so
    /// they may be answered even if fewer than `min_in_sync` replicas have them (rule "minimum in sync"). Other
    /// proposals keep waiting, even if they are earlier in the log.
    AcknowledgeAlone {
        /// Indexes of the proposals, in ascending order.
        at: Vec<Index>,
        /// Replicas that have the entries on disk.
        by: Vec<NodeId>,
    },
    /// Answer UNKNOWN to all proposals up to this index that this replica appended but has not acknowledged.
    Abandon {
        /// The last proposal to answer.
        through: Index,
        /// Reason, shown to the client.
        reason: &'static str,
    },
    /// Answer to an [`super::Input::Read`].
    AnswerRead {
        /// The read.
        id: ReadId,
        /// The answer.
        answer: ReadAnswer,
    },
    /// Change the group's configuration in the metadata store by compare-and-swap. The runner reports the result with
    /// [`super::Input::CasOutcome`].
    CompareAndSwap {
        /// Identifies this attempt.
        attempt: CasId,
        /// The change succeeds only if the current configuration has this version.
        expected: ConfigVersion,
        /// The new configuration. The metadata store assigns its version.
        proposal: GroupConfiguration,
    },
    /// Read the configuration from the metadata store. The runner answers with [`super::Input::Configuration`].
    ReadConfiguration,
    /// Ask the metadata store whether a node has a lease. The runner answers with [`super::Input::LeaseGone`] if the
    /// node has no lease. Otherwise the runner does not answer.
    ReadLease {
        /// The node.
        node: NodeId,
    },
    /// Share a probation with the other replicas of this node, by [`super::Input::Probations`].
    Probation {
        /// The node that has lapsed.
        node: NodeId,
        /// Its probation.
        probation: super::Probation,
    },
    /// Keep compacted entries on disk, until this effect names others or the state is replaced.
    KeepEntries {
        /// The entries after this index stay. `None` releases all.
        after: Option<Index>,
    },
    /// Pass some of the kept entries with [`super::Input::Entries`]. The core repeats this until it has received them.
    ReadEntries {
        /// The peer that lacks the entries.
        to: NodeId,
        /// The first entry to pass.
        first: Index,
    },
    /// Take a snapshot for a learner, at the applied index. The runner passes chunk 0 with
    /// [`super::Input::SnapshotPart`]. It passes each later chunk only after [`Effect::SnapshotNext`].
    SnapshotWanted {
        /// The learner.
        to: NodeId,
        /// Identifies the transfer.
        transfer: TransferId,
    },
    /// Pass the next chunk of a snapshot.
    SnapshotNext {
        /// The learner.
        to: NodeId,
        /// The transfer.
        transfer: TransferId,
        /// Number of the chunk to pass. Each transfer asks for its chunks in order.
        number: u64,
    },
    /// Release the snapshot. The transfer has ended or is no longer needed.
    SnapshotDone {
        /// The learner.
        to: NodeId,
        /// The transfer.
        transfer: TransferId,
    },
    /// Store a chunk of an incoming snapshot separately from the state. Chunk 0 discards earlier chunks. The chunks
    /// need not be durable until [`LogChange::InstallSnapshot`] is durable.
    SnapshotStage {
        /// The transfer.
        transfer: TransferId,
        /// The chunk.
        chunk: SnapshotChunk,
    },
}
