//! Inputs and outputs of a shard-node.
//!
//! The node is driven only by [`Event`]s and answers with [`Output`]s. The event loop turns network messages, clock
//! ticks and completed writes into events and runs the outputs. The simulator does the same with a simulated network
//! and clock. Both drive the same [`crate::node::Node`].

use fulcrum_cluster::map::ClusterMap;
use fulcrum_replication::{CasId, CasOutcome, Message, TransferId};
use fulcrum_storage::BatchDone;
use fulcrum_types::{
    AbortCause, Answered, ConfigVersion, Epoch, GroupConfiguration, GroupId, GroupRequest, Index, LogPosition, NodeId,
    Operation, Participant, RequestError, Role, TransactionId,
};
use std::sync::Arc;
use std::time::Duration;

/// Id that the event loop gives to a client request. It is never reused until the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Id that the node gives to its own request to another group. It is never reused until the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Everything that can happen to a node.
#[derive(Debug)]
pub enum Event {
    /// A timer tick. The interval between ticks must be at most a quarter of the shortest heartbeat interval.
    Tick {
        /// Whether the disk completed a sync recently and none is overdue. If false, the node renews no lease.
        disk_healthy: bool,
    },
    /// The node has become starved of CPU time, or the length of its stalls has changed.
    Stalls {
        /// For how long the node repeatedly does not run. Zero if it is no longer starved.
        length: Duration,
    },
    /// A message from the group's replica on another node.
    Peer {
        /// The sender.
        from: NodeId,
        /// The group.
        group: GroupId,
        /// The message.
        message: Message,
    },
    /// A client request. Exactly one [`Output::Reply`] answers it, unless it is cancelled.
    Request {
        /// Id of the request.
        id: RequestId,
        /// The request.
        request: GroupRequest,
    },
    /// The client cancelled the request and expects no response. A write that is already in the log stays there.
    Cancel {
        /// Id of the request.
        id: RequestId,
    },
    /// The storage writer finished a batch of writes, successfully or with an error.
    BatchDone(BatchDone),
    /// The response to an [`Output::Call`], or an error if none came before the deadline.
    Answered {
        /// Id of the request.
        call: CallId,
        /// The response, or the error.
        result: Result<Answered, RequestError>,
    },
    /// The disk version that the metadata store has recorded for this node. It arrives before the first map, unless
    /// [`Event::DiskVersionUnknown`] does.
    DiskVersion {
        /// The recorded version. 0 means none.
        recorded: u64,
    },
    /// The node starts without the metadata store. Until [`Event::DiskVersion`] arrives, its replicas behave as with
    /// the keyspace option `wait_after_restart`. Must arrive before the first map.
    DiskVersionUnknown,
    /// A cluster map from a read or a watch of the metadata store. The node ignores maps older than its current map.
    Map(Arc<ClusterMap>),
    /// A group's configuration in the metadata store. It may be outdated or repeated.
    Configuration {
        /// The group.
        group: GroupId,
        /// The group's configuration.
        configuration: GroupConfiguration,
    },
    /// A compare-and-swap has ended.
    CasOutcome {
        /// The group.
        group: GroupId,
        /// Id of the compare-and-swap.
        attempt: CasId,
        /// Outcome of the compare-and-swap.
        outcome: CasOutcome,
    },
    /// The node named in an [`Output::ReadLease`] has no lease in the metadata store.
    LeaseGone {
        /// The group of the replica that requested the check.
        group: GroupId,
        /// The node without a lease.
        node: NodeId,
    },
    /// An attempt to open the connection to a peer has failed. Repeated after each further attempt.
    Disconnected {
        /// The peer.
        node: NodeId,
    },
    /// An operator asks a primary on this node to transfer its role. A planned transfer loses nothing.
    HandOver {
        /// The group.
        group: GroupId,
        /// The new primary. `None` selects the most advanced replica.
        to: Option<NodeId>,
    },
    /// This node is about to stop. It transfers its primary roles, and leaves each in-sync set that has enough other
    /// members.
    Drain,
    /// An operator forces this replica to become primary, because all members listed in the group's configuration have
    /// lost their data.
    ForcePromotion {
        /// The group.
        group: GroupId,
        /// Version of the configuration whose members are known to have lost their data.
        checked: ConfigVersion,
    },
}

/// Everything that a node asks its environment to do. Outputs run in order.
#[derive(Debug)]
pub enum Output {
    /// Send a message to the group's replica on another node. It may be lost.
    Send {
        /// The receiver.
        to: NodeId,
        /// The group.
        group: GroupId,
        /// The message.
        message: Message,
    },
    /// Answer a client.
    Reply {
        /// Id of the request.
        id: RequestId,
        /// The response with its receipt, or an error.
        result: Result<Answered, RequestError>,
    },
    /// Send a request to another group. The node's environment finds the primary, follows redirects and retries lost
    /// requests. These requests are idempotent. Exactly one [`Event::Answered`] follows, no later than the deadline.
    Call {
        /// Id of the request.
        call: CallId,
        /// The group.
        to: Participant,
        /// The request.
        operation: Operation,
        /// How long the node waits for the response.
        deadline: Duration,
    },
    /// Change a group's configuration in the metadata store. The result arrives as [`Event::CasOutcome`].
    CompareAndSwap {
        /// The group.
        group: GroupId,
        /// Id of the compare-and-swap, given by the replication core.
        attempt: CasId,
        /// The version that must still be current.
        expected: ConfigVersion,
        /// The new configuration.
        proposal: GroupConfiguration,
    },
    /// Read a group's configuration from the metadata store. The result arrives as [`Event::Configuration`].
    ReadConfiguration {
        /// The group.
        group: GroupId,
    },
    /// Check whether a node has a lease in the metadata store. [`Event::LeaseGone`] follows if it has none.
    ReadLease {
        /// The group of the replica that requests the check.
        group: GroupId,
        /// The node to check.
        node: NodeId,
    },
    /// Decide or abort a split in the cluster map. The node repeats the request until an [`Event::Map`] lacks the plan.
    EndSplit {
        /// The group that splits.
        parent: GroupId,
        /// The new group.
        child: GroupId,
        /// The first configuration of the child, or `None` to abort the split.
        configuration: Option<GroupConfiguration>,
    },
    /// Record this node's disk version in the metadata store. The version is already durable on the disk.
    RecordDiskVersion {
        /// The version.
        version: u64,
    },
    /// An event to record in metrics and logs.
    Observed(Observation),
    /// Stop the node at once. Its storage must not be used again.
    Fatal {
        /// The reason, and what an operator can do.
        reason: String,
    },
}

/// Duration of each phase of a failover, as measured by the new primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailoverPhases {
    /// From the old primary's last message until this replica first campaigns. It campaigns by a compare-and-swap, or
    /// in `raft` and `paxos` by a request for votes. For a re-elected primary, it starts at the end of its last term.
    pub detect: Duration,
    /// From the start of the campaign until this replica becomes primary.
    pub fence: Duration,
    /// Time from becoming primary until the new primary has committed all inherited entries and the first entry of its
    /// own epoch.
    pub catch_up: Duration,
    /// Time from the end of `catch_up` until the new primary acknowledges its first client write.
    pub first_acknowledgement: Duration,
    /// Whether the old primary or a split asked this replica to lead. Nothing has failed then.
    pub is_planned: bool,
}

/// Facts about the groups of a node, for metrics and logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// A replica changed its role or epoch.
    RoleChanged {
        /// The group.
        group: GroupId,
        /// The previous role.
        was: Role,
        /// The new role.
        role: Role,
        /// The new epoch.
        epoch: Epoch,
    },
    /// A replica proposed itself as the primary of a new epoch.
    ElectionStarted {
        /// The group.
        group: GroupId,
        /// The new epoch.
        epoch: Epoch,
    },
    /// In `raft` and `paxos`: this replica lost or regained contact with a majority of the voters.
    MajorityChanged {
        /// The group.
        group: GroupId,
        /// The voters that do not answer. Empty if a majority answers again.
        missing: Vec<NodeId>,
    },
    /// A restarted replica takes no part in elections until other members have answered.
    WaitsAfterRestart {
        /// The group.
        group: GroupId,
        /// The members that have not answered, or have a longer log.
        members: Vec<NodeId>,
    },
    /// A new primary on this node started to serve. The group is available again.
    TookOver {
        /// The group.
        group: GroupId,
        /// The group's new epoch.
        epoch: Epoch,
        /// The last primary that this replica followed. `None` if it has followed none since it last led or started.
        from: Option<NodeId>,
        /// Durations of the failover phases so far. `first_acknowledgement` is not known yet.
        phases: FailoverPhases,
    },
    /// The new primary acknowledged its first client write after a failover.
    FirstAcknowledgement {
        /// The group.
        group: GroupId,
        /// The group's epoch.
        epoch: Epoch,
        /// Durations of all failover phases.
        phases: FailoverPhases,
    },
    /// A replica left the in-sync set.
    Evicted {
        /// The group.
        group: GroupId,
        /// The replica.
        node: NodeId,
    },
    /// A node is on probation, or on a longer one than before.
    ProbationBegan {
        /// The group that has noticed it first.
        group: GroupId,
        /// The node.
        node: NodeId,
        /// Its probation.
        probation: fulcrum_replication::Probation,
    },
    /// A replica joined the in-sync set.
    Admitted {
        /// The group.
        group: GroupId,
        /// The replica.
        node: NodeId,
    },
    /// The replica opened a loss certificate. Entries may have been lost, and their number is still unknown.
    CertificateOpened {
        /// The group.
        group: GroupId,
        /// The epoch that ended.
        old_epoch: Epoch,
        /// The epoch that began.
        new_epoch: Epoch,
    },
    /// The replica recorded entries that are missing from the surviving history.
    DivergenceRecorded {
        /// The group.
        group: GroupId,
        /// Number of entries.
        entries: usize,
        /// Number of entries that were, or may have been, acknowledged.
        acknowledged: usize,
    },
    /// The replica started to send a snapshot.
    SnapshotStarted {
        /// The group.
        group: GroupId,
        /// The receiver.
        to: NodeId,
        /// Id of the transfer.
        transfer: TransferId,
    },
    /// A snapshot transfer ended.
    SnapshotEnded {
        /// The group.
        group: GroupId,
        /// The receiver.
        to: NodeId,
        /// Id of the transfer.
        transfer: TransferId,
    },
    /// The disk has no room for a snapshot, so the replica cannot catch up.
    SnapshotLacksSpace {
        /// The group.
        group: GroupId,
        /// The estimated size of the snapshot.
        bytes: u64,
        /// The space for new data.
        spare_bytes: u64,
    },
    /// A received snapshot replaced the state.
    SnapshotInstalled {
        /// The group.
        group: GroupId,
        /// Position of the last entry in the snapshot.
        position: LogPosition,
    },
    /// A table of the replica is unreadable. The node rebuilds the replica once its group can spare it.
    Damaged {
        /// The group.
        group: GroupId,
        /// Names the file.
        reason: String,
    },
    /// The replica released pins of snapshots or backups for their disk space.
    PinsReleased {
        /// The group.
        group: GroupId,
    },
    /// The replica deleted an unreadable part of its change history. It copies that part from a peer.
    HistoryDamaged {
        /// The group.
        group: GroupId,
    },
    /// The replica deleted its state and log. It is being rebuilt as a learner.
    Rebuilding {
        /// The group.
        group: GroupId,
        /// The reason.
        reason: String,
    },
    /// The replica took a new data id, because its data may lack entries that it acknowledged.
    NewData {
        /// The group.
        group: GroupId,
        /// The reason.
        reason: &'static str,
    },
    /// A leaderless replica discarded its data, because its group has continued without that data.
    DataDiscarded {
        /// The group.
        group: GroupId,
    },
    /// Too many members of a leaderless group have new data ids. The group waits for a forced start.
    MembersLostData {
        /// The group.
        group: GroupId,
    },
    /// The cluster map placed a replica on this node.
    ReplicaAdded {
        /// The group.
        group: GroupId,
    },
    /// The cluster map removed a replica from this node.
    ReplicaRemoved {
        /// The group.
        group: GroupId,
    },
    /// The cluster map decided a split that this node has led.
    SplitDecided {
        /// The group that has split.
        group: GroupId,
        /// The new group.
        child: GroupId,
        /// Time from the first attempt to seal the child's slots.
        took: Duration,
    },
    /// This node gave up a split, and asks the cluster map to abort it.
    SplitAbandoned {
        /// The group that should have split.
        group: GroupId,
        /// The reason.
        reason: String,
    },
    /// A request finished waiting for a lock.
    LockWaited {
        /// The group.
        group: GroupId,
        /// Time spent waiting.
        took: Duration,
        /// True if the wait timed out, so the request failed with a retryable error. False if the request was proposed
        /// again after the wait.
        timed_out: bool,
    },
    /// This home group committed a transaction. Only the group's primary reports this event.
    TransactionCommitted {
        /// The group.
        group: GroupId,
    },
    /// This group voted against a transaction. Only the group's primary reports this
    /// event.
    TransactionAborted {
        /// The group.
        group: GroupId,
        /// The cause.
        cause: AbortCause,
    },
    /// This participant resolved a prepared transaction. Only the group's primary reports this event.
    TransactionResolved {
        /// The group.
        group: GroupId,
        /// How long the transaction had been in doubt.
        took: Duration,
        /// Whether its writes took effect.
        committed: bool,
        /// Whether this primary closed the other votes, instead of waiting for the coordinator.
        on_its_own: bool,
    },
    /// A participant received an abort for a committed transaction. This is always a bug.
    InvalidAbort {
        /// The group.
        group: GroupId,
        /// The transaction.
        id: TransactionId,
    },
    /// A get returned more than one value for a key of a leaderless group.
    SiblingsRead {
        /// The group.
        group: GroupId,
        /// Number of values.
        siblings: usize,
    },
    /// What a leaderless replica has counted since its last report.
    LeaderlessCounts {
        /// The group.
        group: GroupId,
        /// Values that lost against a concurrent write under `last_writer_wins`.
        dropped_writes: u64,
        /// Objects that reads repaired.
        read_repairs: u64,
        /// Bytes sent for background repair.
        repair_bytes: u64,
        /// Objects that a scrub found to be wrong.
        scrub_differences: u64,
    },
    /// This primary compared the checksum of a range of its state with that of another member.
    RangeCompared {
        /// The group.
        group: GroupId,
        /// The other member.
        peer: NodeId,
        /// The last entry that both had applied.
        position: LogPosition,
        /// If false, a bug or a bad disk has changed one of the replicas.
        is_equal: bool,
    },
    /// The replica applied log entries.
    Applied {
        /// The group.
        group: GroupId,
        /// The last applied index.
        through: Index,
        /// Number of entries.
        entries: usize,
    },
}
