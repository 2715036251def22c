//! Deliberate bugs, which prove that the tests can find such bugs.
//!
//! Without the feature `planted-bugs`, `planted!` is the constant `false`, so the compiler removes the bugs.

use crate::core::TwoPhase;
use crate::transaction::{Key, Outcome, Stage, Transaction};
use fulcrum_types::{AbortCause, RequestError, Verdict, Version};

/// Whether this bug is planted.
macro_rules! planted {
    ($core:expr, $bug:ident) => {{
        #[cfg(feature = "planted-bugs")]
        {
            $core.bug == Some($crate::planted::Bug::$bug)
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
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug { $($(#[$doc])* $name,)* }

        impl Bug {
            /// All bugs.
            pub const ALL: &'static [Bug] = &[$(Bug::$name,)*];
        }
    };
}

#[cfg(feature = "planted-bugs")]
bugs! {
    /// Reports a commit to the client when all other participants are prepared, before the home group has recorded it.
    AnswerBeforeRecord,
    /// Asks the home group to commit while the vote of one other participant is missing.
    DecideWithoutAllVotes,
    /// Reports an abort when vote collection times out, although the home group was already asked to commit.
    AbortAfterCommitAsked,
    /// Skips the second round of read-only transactions.
    SkipSecondRound,
    /// Reports an abort to the client as soon as it is requested, before it is recorded.
    ReportAbortUnrecorded,
    /// Treats a missing vote as a no vote and tells the other participants to release their locks.
    SilenceIsRejection,
    /// Lets the home group forget a transaction as soon as it is decided.
    ForgetUnresolved,
    /// Reports an abort when the home group answers `Expired`, although it may have deleted a commit record.
    ExpiredIsAborted,
    /// Ignores the fingerprint, and so reports a commit when a different transaction with the same id has committed.
    IgnoreFingerprint,
    /// Treats the intents of undecided transactions as aborted when those intents block a read validation.
    UndecidedIsAborted,
    /// Reports a failed condition although a read in another group was stale.
    TrustFailedCondition,
    /// Sends no heartbeats while it collects votes.
    NoHeartbeats,
    /// Makes a cut although a group's pause ended too early.
    TrustLapsedPauses,
}

/// The abort verdict that the planted bug `UndecidedIsAborted` uses for undecided transactions.
pub(crate) const ABANDONED: Verdict = Verdict::Abort { of: None, cause: AbortCause::Abandoned };

impl Transaction {
    /// Planted bug: if only one vote is missing besides the home group's, counts that vote as a yes.
    pub(crate) fn take_the_last_for_granted(&mut self) {
        let home = self.home_part();
        let missing = self.votes.iter_mut().enumerate();
        let mut missing = missing.filter(|(part, standing)| home != Some(*part) && standing.yes.is_none());
        if let (Some((_, last)), None) = (missing.next(), missing.next()) {
            last.yes = Some(Version::default());
        }
    }
}

impl TwoPhase {
    /// Planted bug: reports the outcome before the home group has recorded it. The outcome is an abort if `abort` is
    /// set, otherwise a commit.
    pub(crate) fn answer_unrecorded(&mut self, key: Key, abort: Option<AbortCause>) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        transaction.outcome = match abort {
            Some(cause) => Some(Outcome::Rejected(RequestError::Aborted { id: key.0, cause })),
            None => transaction.votes_of_others().map(Outcome::Committed),
        };
        self.answer(key);
    }

    /// Planted bug: tells all participants to release their locks before the home group has recorded the abort.
    pub(crate) fn resolve_unrecorded(&mut self, key: Key, cause: AbortCause) {
        if let Some(transaction) = self.transactions.get(&key) {
            let of = Some(transaction.fingerprint());
            let others = transaction.participants().collect();
            self.send_resolve(key, Verdict::Abort { of, cause }, others);
        }
    }

    /// Planted bug: reports an abort although the home group was asked to commit.
    pub(crate) fn take_commit_for_failed(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        let Some(receipt) = transaction.receipts.values().next().cloned() else {
            return;
        };
        if transaction.stage == Stage::Deciding {
            let cause = AbortCause::OutOfTime;
            transaction.outcome = Some(Outcome::Aborted { cause, receipt });
            self.answer(key);
            self.resolve_unrecorded(key, cause);
        }
    }
}
