//! The rare situations that runs count. A check proves little if no run reaches the situation that it is about.

/// A rare situation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Situation {
    // The network.
    /// The network lost a message.
    MessageLost,
    /// The network duplicated a message.
    MessageDuplicated,
    /// A partition dropped a message.
    MessageDroppedByPartition,
    /// A node could not connect to a stopped peer.
    ConnectionRefused,
    /// A node could not connect to a running peer.
    ConnectionToLiveNodeClosed,

    // Nodes and their disks.
    /// An iteration of an event loop stalled after it had read the clock.
    IterationStalled,
    /// A crash lost batches that were not synced.
    UnsyncedBatchesLost,
    /// A node received an older copy of its disk.
    OlderDisk,
    /// The real storage engine recovered after a crash.
    EngineRecovered,
    /// A node crashed while its disk was writing.
    CrashDuringSync,
    /// A node crashed while its disk was idle.
    CrashWithIdleDisk,
    /// A primary crashed.
    CrashAsPrimary,
    /// A primary crashed before it was ready.
    CrashDuringTakeover,
    /// A backup crashed.
    CrashAsBackup,
    /// A learner crashed.
    CrashAsLearner,
    /// A leaderless replica crashed.
    CrashAsPeer,
    /// A primary crashed while it sent a snapshot.
    CrashWhileSendingSnapshot,
    /// The probation of a node began or grew.
    Probation,

    // The metadata store.
    /// A node got no response to a compare-and-swap.
    SwapWithUnknownOutcome,
    /// The store applied such a compare-and-swap.
    SwapAppliedWithoutResponse,
    /// A group got its first members.
    FirstStart,
    /// A replica joined an in-sync set.
    Admission,
    /// A replica left an in-sync set.
    Eviction,
    /// The store recorded a new primary.
    Promotion,
    /// The store recorded the configuration of a voting group.
    VotingConfigurationRecorded,
    /// A node started from its copy of the metadata.
    StartWithoutStore,
    /// A process took a newer map from another one.
    MapFromPeer,
    /// A voting group failed over while the store was unreachable.
    FailoverWithoutStore,

    // Ordered groups.
    /// A replica changed its role.
    RoleChange,
    /// A primary began to serve.
    Takeover,
    /// A voting group elected a primary.
    Election,
    /// A voting group added or removed a voter.
    VoterChange,
    /// The winner of a `paxos` election fetched entries that it lacked.
    Fetch,
    /// A failover in `async` opened a loss certificate.
    LossCertificate,
    /// A replica recorded entries that a failover had lost.
    DivergenceRecorded,
    /// It did so after an election with a voter that had not verified its log.
    DivergenceAfterUnverifiedElection,
    /// A primary began to send a snapshot.
    SnapshotSent,
    /// A replica installed a snapshot.
    SnapshotInstalled,
    /// A replica began to rebuild its state.
    ReplicaRebuilt,
    /// A replica took a new data id.
    NewDataId,
    /// A scrub found a range equal on two replicas.
    RangeCompared,
    /// A node acknowledged the heartbeat of quiescent groups.
    NodeHeartbeatAcknowledged,
    /// The store took over the elections of a group.
    ChangedToSync,
    /// A frozen voter cancelled a change to `sync`.
    ChangeToSyncCancelled,

    // Lasting faults.
    /// All groups served and ended their repairs while a node was faulty.
    LiveWithLastingFaults,
    /// They did so with a node that sends to the store, but hears no response.
    LiveWithoutStoreResponses,
    /// A split ended while a node was faulty.
    SplitEndedWithLastingFaults,
    /// All transactions were resolved while a node was faulty.
    ResolvedWithLastingFaults,

    // Limited disks.
    /// A group accepted writes while another program kept one of its disks full.
    WritesBesideFullDisk,
    /// A new or rebuilt replica had no room for its copy.
    LearnerWithoutRoom,
    /// A replica returned after the deletion of the data that had filled its disk.
    ReturnedAfterDeletes,
    /// All disks of a group became full, and deletes freed them.
    DisksFilledTogether,
    /// A snapshot survived although its group should split without room for a second copy.
    SplitBesideSnapshot,
    /// A history survived a reader that left its snapshots open.
    ReaderBesideHistory,

    // Single keys and watches.
    /// Several writes reached a node as one request.
    WritesCoalesced,
    /// One write of such a request failed.
    CoalescedWriteFailed,
    /// A node rejected such a request, and its writes were sent separately.
    CoalescedRequestSplit,
    /// A watch received a response.
    WatchStep,
    /// A watch skipped entries that all replicas had compacted.
    WatchSkippedEntries,
    /// A watch started again, because a failover had lost changes that it had reported.
    WatchRestarted,
    /// A watch began at a snapshot.
    WatchAfterSnapshot,
    /// It skipped a transaction that the snapshot had included.
    WatchSkippedIncluded,
    /// A rebuilt replica served the whole history of its group.
    HistoryBackfilled,

    // Local reads.
    /// A backup served a get under a read lease, for a client or a probe.
    LocalRead,
    /// The get came from a client, so it is part of a history.
    LocalReadOfClient,
    /// It had a session token.
    LocalReadWithToken,
    /// It had several keys.
    LocalReadOfBatch,
    /// It returned a value with a time to live.
    LocalReadOfExpiringValue,
    /// Its position preceded a committed entry.
    LocalReadBehindCommit,
    /// Its backup had restarted.
    LocalReadAfterRestart,
    /// Its group was a parent or a child.
    LocalReadAfterSplit,
    /// Its group had changed to `sync`.
    LocalReadAfterModeChange,
    /// Its group had at least five replicas.
    LocalReadInGroupOfFive,
    /// A backup served a coordinator's read of keys.
    LocalReadOfTransaction,
    /// A backup validated keys for a coordinator.
    LocalValidation,
    /// A backup with a lease rejected such a read or validation.
    LocalStepOfDirtyKey,
    /// A backup with a lease rejected a get.
    LocalReadOfDirtyKey,
    /// A backup without a lease rejected a get.
    LocalReadWithoutLease,
    /// An operator asked a primary for a forced start while a backup requested leases.
    ForcedStartDuringReadLease,
    /// A backup restarted on an undetected older disk, and received an earlier grant.
    OlderDiskDuringReadLease,

    // Transactions.
    /// A coordinator crashed.
    CoordinatorCrashed,
    /// A request waited for a lock.
    LockWait,
    /// Such a wait timed out.
    LockTimeout,
    /// A group resolved an in-doubt transaction by itself.
    ResolvedWithoutCoordinator,
    /// The validation of a consistent read failed.
    ConsistentReadRestarted,
    /// A client used one id for two transactions.
    IdUsedTwice,
    /// A client disconnected during a commit.
    DisconnectDuringCommit,
    /// A coordinator answered a commit that its client already knew as committed.
    CommitRepeatedAfterResponse,
    /// A transaction committed after its coordinator had asked for all votes at once.
    CommitInParallel,
    /// A transaction on several groups committed after its coordinator had asked the home group last.
    CommitWithHomeLast,
    /// The same, where the other participants knew only the digest of the plan.
    CommitByDigest,
    /// A read waited at a coordinator until its contended keys were free.
    QueuedReadAdmitted,
    /// A coordinator repeated increments after a lock conflict.
    InternalAttemptRepeated,
    /// The internal attempts ended with an abort of the client's id.
    InternalAttemptsAborted,
    /// The abort of the client's id found the commit of an earlier request.
    EarlierAttemptCommitted,
    /// A read asked for read locks.
    ReadLocksRequested,
    /// A read asked for limited read locks.
    LimitedReadLocksRequested,
    /// A commit had a part with limited locks.
    LimitedCommit,
    /// A greedy reader got at least two turns of limited read locks.
    TurnsMeasured,
    /// A write waited for overlapping limited commits, and succeeded.
    WriteDelayedByLimitedCommits,

    // Backups and snapshots.
    /// A reader read a whole cut.
    CutRead,
    /// It read a group that had failed over since the cut.
    CutReadAfterFailover,
    /// It read a group that had split since the cut.
    CutReadAfterSplit,
    /// A cut failed.
    CutFailed,
    /// A group rejected a pause, because snapshots had used up their share of its time.
    CutOverBudget,
    /// A reader could not read its cut.
    CutAbandoned,
    /// A second cut competed with that of a backup.
    CompetingCut,
    /// A cut contained the intents of a committed transaction.
    CutWithIntent,
    /// A cut paused a home group outside of its keyspaces.
    CutPausedHomeGroup,
    /// A cut paused a child that its first map lacked.
    CutAddedChild,
    /// A batch or a scan was whole.
    WholeRead,
    /// It has come from pins without a pause.
    WholeReadAtPins,
    /// It has come from a cut.
    WholeReadAtCut,
    /// A backup has answered a part of it.
    WholeReadAtBackup,
    /// A router has dropped a result, because a transaction may have overlapped it.
    ReadNotWhole,

    // Applications.
    /// An application wrote one item without a coordinator.
    SingleWrite,
    /// An application committed only writes.
    CommitWithoutReads,
    /// An application committed writes after reading ranges.
    CommitWithRanges,
    /// An application validated the ranges that it had read.
    ReadOnlyCommitWithRanges,
    /// An application committed after reading a range from several groups.
    CommitWithRangeOfSeveralGroups,
    /// An application read several ranges at one moment.
    ConsistentReadOfRanges,
    /// An application transferred between two counters.
    TransferByIncrements,
    /// An application acquired a lock.
    LockAcquired,
    /// It renewed the lease.
    LeaseRenewed,
    /// It released the lock.
    LockReleased,
    /// It committed with the token of its lock.
    FencedCommit,
    /// A group refused the token of an expired lock.
    OldTokenRefused,
    /// A lock was taken, or a counter was at its bound.
    LockOrBoundRefused,
    /// Replicated time was wrong by more than 500 ms.
    ReplicatedTimeFarOff,

    // Splits.
    /// The map planned several splits at once.
    ConcurrentSplits,
    /// The store decided a split.
    SplitDecided,
    /// The parent of a decided split was itself a child.
    ChildSplit,
    /// A group split after the relocation of a replica.
    SplitAfterRelocation,
    /// A relocation aborted a split.
    RelocationDuringSplit,
    /// A replica of a child was relocated.
    ChildRelocated,
    /// A learner joined an ordered group whose primary still stored orphaned keys.
    RelocatedWithOrphanedKeys,
    /// A node gave up a split.
    SplitAbandoned,
    /// The store aborted a split that had no fork yet.
    SplitAbortedBeforeFork,
    /// The store aborted a split that had a fork.
    SplitAbortedAfterFork,
    /// A request to end a split never reached the store.
    SplitRequestLost,
    /// A request for a decision reached the store after the end of its split.
    DecisionTooLate,
    /// All groups served while the store stayed down during a split.
    ServedDuringSplitOutage,
    /// A fault hit a stage of a split.
    FaultAtSplitStage,
    /// A replica of a parent or a child installed a snapshot.
    SnapshotAfterSplit,
    /// A watch passed the entry that settles a split.
    WatchPassedSplit,
    /// A key with a value changed its owner.
    KeyInherited,
    /// A group answered a retry with an outcome that another group had recorded.
    RetryAnsweredByChild,
    /// A coordinator planned a commit again after `WrongGroup`.
    CommitPlannedAgain,
    /// A commit had another home group than an earlier request with its id.
    CommitAtNewHome,
    /// A call went to the new owner of a home slot.
    CallFollowedHomeSlot,

    // Leaderless groups.
    /// A read returned several values of a key.
    ReadWithSiblings,
    /// A replica rejected a write, because its key had too many values.
    TooManySiblings,
    /// A client repeated a write whose outcome was unknown.
    WriteRepeated,
    /// The network delivered an acknowledged write again.
    LateDuplicate,
    /// A read stated a staleness bound that repair had proved.
    BoundProvedByRepair,
    /// Placement replaced a replica.
    ReplicaReplaced,
    /// A replica discarded its data.
    DataDiscarded,
    /// A group stopped, because too many members had lost their data.
    MembersLostData,
    /// An operator forced the start of a group.
    ForcedStart,
}

impl Situation {
    /// Returns whether `sim --require-all` passes without this situation.
    #[must_use]
    pub fn is_optional(self) -> bool {
        let needs_a_test = [Self::EngineRecovered];
        let too_rare = [
            Self::DivergenceAfterUnverifiedElection,
            Self::WatchRestarted,
            Self::TooManySiblings,
            Self::MembersLostData,
        ];
        needs_a_test.contains(&self) || too_rare.contains(&self)
    }
}
