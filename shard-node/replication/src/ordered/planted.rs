//! Deliberate bugs that verification must find.
//!
//! Only the feature `planted-bugs` compiles them in. Without it, `planted!` is the constant `false`.

macro_rules! planted {
    ($core:expr, $bug:ident) => {{
        #[cfg(feature = "planted-bugs")]
        {
            $core.bug == Some($crate::ordered::planted::Bug::$bug)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }};
}

#[cfg(feature = "planted-bugs")]
macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate bug in the protocol.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug { $($(#[$doc])* $name,)* }

        impl Bug {
            /// All bugs.
            pub const ALL: &'static [Bug] = &[$(Bug::$name,)*];

            /// Name of the bug on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Bug::$name => stringify!($name),)* }
            }
        }
    };
}

#[cfg(feature = "planted-bugs")]
pub(crate) use bugs;

#[cfg(feature = "planted-bugs")]
bugs! {
    /// Replicas accept messages of older epochs.
    DropFencing,
    /// A backup acknowledges entries before they are on its disk.
    AcknowledgeBeforePersist,
    /// A primary counts its own entries as durable as soon as it has appended them.
    CommitBeforePersist,
    /// The lease is not checked again after a read was evaluated.
    SkipLeaseRecheck,
    /// A replica outside the in-sync set campaigns.
    PromoteFromOutside,
    /// Commits stop waiting for a backup as soon as its removal is proposed.
    CommitBeforeEviction,
    /// A restarted primary continues in the epoch that its earlier incarnation led.
    ReuseEpoch,
    /// A backup accepts clock readings of its earlier incarnations as its own.
    IgnoreBootId,
    /// A backup acknowledges its whole log, including entries that it has not matched in this epoch.
    AcknowledgeUnmatched,
    /// A replica truncates conflicting entries even below the commit index.
    TruncateBelowCommit,
    /// A restarted backup campaigns without waiting for `grace`.
    ForgetGrace,
    /// The lease does not count the members of a proposed in-sync set.
    LeaseIgnoresProposal,
    /// A learner joins the in-sync set although its last heartbeat acknowledgement is old, so it may be unreachable.
    AdmitUnreachable,
    /// A primary without a lease keeps asking its backups to promise not to take over.
    HoldWithoutLease,
    /// A compare-and-swap with an unknown outcome counts as failed.
    UnknownIsLost,
    /// A backup measures staleness from the arrival of the last heartbeat. It should measure from its own clock reading
    /// that the primary sent back.
    StalenessFromContact,
    /// A new primary serves reads before its no-op is committed.
    ServeBeforeNoop,
    /// Only the index of a session's position is checked, not the epoch.
    SessionIndexOnly,
    /// A primary serves reads locally without a lease.
    NoLease,
    /// A confirming round counts answers to messages that were sent before it began.
    OldRoundCounts,
    /// A backup takes over although it has promised not to.
    BreakPromise,
    /// A learner joins the in-sync set as soon as it answers, even if it has not caught up.
    AdmitEarly,
    /// A replica with a new data id counts as the member that is listed with the old one.
    IgnoreDataId,
    /// A replica truncates diverged entries without recording them.
    ForgetDivergence,
    /// A primary keeps its lease while it hands over.
    KeepLeaseAtHandOver,
    /// Commits no longer wait for a member that is about to stop, although it is still in the in-sync set.
    ForgetLeaving,
    /// Writes are acknowledged although the in-sync set is smaller than `min_in_sync`.
    IgnoreMinInSync,
    /// An `async` primary acknowledges writes without a lease.
    AcknowledgeWithoutLease,
    /// Entries are stamped with the primary's wall clock, even if that time is earlier than the timestamp of the last
    /// entry.
    TimeGoesBack,
    /// Replicated time follows the primary's wall clock, even if the clock jumps.
    FollowWallClock,
    /// A replica whose disk has reverted to an older copy keeps its data id and campaigns.
    TrustOldCopy,
    /// `raft`: inherited entries count as committed once a majority holds them.
    CommitInherited,
    /// `raft`: a voter votes twice in an epoch.
    VoteTwice,
    /// `raft`: a voter votes for a candidate whose log is behind the voter's log.
    VoteForBehind,
    /// `raft`: a voter votes although it has promised the primary not to.
    VoteDuringLease,
    /// `raft`: a candidate asks for votes before its own log and vote are durable.
    RequestBeforeDurable,
    /// `raft`: a primary that has lost its majority leads the same epoch again.
    LeadAgain,
    /// `raft`: the primary starts a new change of the voters before the previous change is committed.
    ChangeTooSoon,
    /// `raft`: a voter that has lost its data is replaced in one step.
    ReplaceInOneStep,
    /// `paxos`: the winner of an election starts to lead without first asking its voters for the entries that it lacks.
    LeadWithLess,
    /// `raft` to `sync`: a frozen voter votes and campaigns.
    VoteWhileFrozen,
    /// `raft` to `sync`: the primary proposes `sync` when only a majority is frozen.
    LeaveVotesWithMajority,
    /// `raft` to `sync`: the primary proposes `sync` on a newer record, although a voter has cancelled the change.
    LeaveVotesAfterCancel,
    /// `raft` to `sync`: the primary returns to majorities although its compare-and-swap can still succeed.
    WithdrawProposedChange,
}
