//! Bugs that tests can plant in a node, to prove that verification finds them.
//!
//! Without the feature `planted-bugs`, no bug can be planted and [`Bugs::has`] always returns `false`. The compiler
//! then removes the code of the bugs.

use fulcrum_types::{Index, Version, WriteOutcome};

/// A deliberate bug in the shard-node. The protocol cores define their own bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// Answers a write as soon as it is appended to the log.
    ReplyBeforeAcknowledged,
    /// Returns the result of a read although the lease expired while the read was evaluated.
    SkipLeaseRecheck,
    /// Answers an `async` write although the lease expired before the response could be sent.
    SkipWriteRecheck,
    /// Sends messages before the write that they depend on is durable.
    SendBeforePersisted,
    /// Applies a retried write a second time.
    SkipRetryTable,
    /// Applies a retried write of a coalesced request a second time.
    CoalescedWithoutKeys,
    /// Reports a coalesced write as applied although its key is locked.
    CoalescedPastLocks,
    /// Installs snapshots without the retry table.
    SnapshotWithoutRetryTable,
    /// Keeps the data id although acknowledged entries may be lost (rule 5).
    KeepDataId,
    /// Evaluates a read before the index in its permit is applied.
    ReadBeforeApplied,
    /// A new primary ignores all locks that were taken before its epoch.
    ForgetLocksOnFailover,
    /// Answers a commit as soon as the home group has appended it to the log.
    AnswerBeforeDecided,
    /// Takes no locks on keys that a transaction only read.
    ReleaseReadLocksEarly,
    /// Applies a transaction's writes a second time when its commit decision arrives again.
    ApplyIntentsTwice,
    /// Prepares a transaction attempt that the group has already refused or resolved.
    PrepareAfterTheMark,
    /// Records a commit although an abort is recorded.
    CommitAfterTheAbort,
    /// A home group commits although another transaction holds locks on the keys.
    CommitPastLocks,
    /// Deletes the record of a commit that some participants have not resolved.
    DropUnresolvedCommits,
    /// Gives a transaction's writes the version of the resolve entry instead of the prepare entry.
    VersionOfTheResolve,
    /// Does not advance replicated time in groups without writes.
    TimeStandsStill,
    /// Resumes a quiescent backup without the promises that the node made for it.
    ResumeWithoutPromise,
    /// Ignores intents in reads, and so returns a key's old value even if the intent's transaction has committed.
    ReadPastIntents,
    /// Prepares and commits although the group is paused for a backup.
    PrepareWhilePaused,
    /// Treats transactions that are unresolved at a backup's cut as aborted.
    CutWithoutIntents,
    /// Seals slots although transactions hold locks in them.
    SealWithLocks,
    /// Does not record which keys are written during a slot move.
    ForgetTouched,
    /// Moves slots without their retry outcomes.
    OutcomesStay,
    /// Moves slots without the transaction markers.
    MarkersStay,
    /// Serves the moving slots at the destination from the start of a move, before the cluster map has decided.
    AdoptBeforeMap,
    /// Adopts slots without raising the version base.
    VersionsStartAgain,
    /// Applies writes to sealed slots.
    ApplyAfterSeal,
}

/// The bugs planted in a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bugs {
    #[cfg(feature = "planted-bugs")]
    planted: std::collections::BTreeSet<Bug>,
    /// Bugs for the cores of leaderless replicas.
    #[cfg(feature = "planted-bugs")]
    pub(crate) leaderless: Vec<fulcrum_replication::leaderless::planted::Bug>,
}

impl Bugs {
    #[cfg(feature = "planted-bugs")]
    pub(crate) fn plant_in(&self, core: &mut fulcrum_replication::leaderless::Core) {
        self.leaderless.iter().for_each(|bug| core.plant(*bug));
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn plant(&mut self, bug: Bug) {
        self.planted.insert(bug);
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn has(&self, bug: Bug) -> bool {
        self.planted.contains(&bug)
    }

    #[cfg(not(feature = "planted-bugs"))]
    pub(crate) const fn has(&self, _bug: Bug) -> bool {
        false
    }
}

/// Fabricates `Applied` outcomes at this index, for bugs that falsely report writes as applied.
pub(crate) fn as_if_applied(index: Index, writes: usize) -> Vec<WriteOutcome> {
    let outcome = WriteOutcome::Applied { version: Version(index.0), existed: false };
    vec![outcome; writes]
}
