//! The labels `outcome` and `cause` of an error. They separate failures of the cluster from errors of the caller.

use fulcrum_types::{AbortCause, RequestError};

/// The outcomes of requests that the cluster failed to answer. Invalid requests and conflicts between transactions are
/// answers.
pub(super) const FAILED_OUTCOMES: [&str; 4] = ["redirect", "retry", "check_outcome", "operator"];

/// Returns the name of the action that an error requires of the caller.
#[must_use]
pub fn action_name(error: &RequestError) -> &'static str {
    error.action().into()
}

/// Returns the `outcome` label of an error. An unavailable group also aborts transactions. Such an abort has the
/// outcome `retry`, so that it does not count as a conflict.
pub(super) fn outcome(error: &RequestError) -> &'static str {
    match error {
        RequestError::Aborted { .. } if Cause::of(error) != Cause::Aborted => "retry",
        _ => action_name(error),
    }
}

/// Whether the cluster has failed to answer.
pub(super) fn is_failure(error: &RequestError) -> bool {
    FAILED_OUTCOMES.contains(&outcome(error))
}

/// Returns the `cause` label of an error. Errors that the caller must fix have the cause `request`.
#[must_use]
pub fn cause(error: &RequestError) -> &'static str {
    Cause::of(error).into()
}

/// The values of the label `cause`. `docs/runbooks/request-errors.md` explains them.
#[derive(Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Cause {
    NoQuorum,
    Fenced,
    Overload,
    Routing,
    Deadline,
    UnknownOutcome,
    TooStale,
    HistoryLost,
    ReceiptViolated,
    Locked,
    DiskFull,
    TransactionsPaused,
    NotPrepared,
    Aborted,
    Compacted,
    Request,
}

impl Cause {
    fn of(error: &RequestError) -> Self {
        // Errors that the cluster causes.
        match error {
            RequestError::NotEnoughReplicas { .. }
            | RequestError::NoMajority { .. }
            | RequestError::AwaitsNodes { .. }
            | RequestError::NoQuorum { .. }
            | RequestError::NoDataLeft => Self::NoQuorum,
            RequestError::NotPrimary { .. } | RequestError::NotReady | RequestError::Fenced => Self::Fenced,
            RequestError::Overloaded | RequestError::Throttled { .. } => Self::Overload,
            RequestError::WrongGroup { .. }
            | RequestError::SlotMoving
            | RequestError::Unreachable { .. }
            | RequestError::GroupSilent { .. }
            | RequestError::Reconnect
            | RequestError::Stopped { .. } => Self::Routing,
            RequestError::DeadlineExceeded => Self::Deadline,
            RequestError::Unknown { .. } | RequestError::Unfinished { .. } => Self::UnknownOutcome,
            RequestError::CannotServe { .. } => Self::TooStale,
            RequestError::HistoryLost { .. } => Self::HistoryLost,
            RequestError::ReceiptViolated { .. } => Self::ReceiptViolated,
            RequestError::Locked { .. } => Self::Locked,
            RequestError::DiskFull { .. } => Self::DiskFull,
            RequestError::TransactionsPaused | RequestError::NotWhole { .. } => Self::TransactionsPaused,

            // An abort counts as a conflict only if no timeout and no unavailable participant has caused it.
            RequestError::Aborted { cause: AbortCause::OutOfTime, .. } => Self::Deadline,
            RequestError::Aborted { cause: AbortCause::NotPrepared { .. } | AbortCause::Abandoned, .. } => {
                Self::NotPrepared
            }
            RequestError::Aborted { .. } => Self::Aborted,
            RequestError::Compacted { .. } => Self::Compacted,

            // Errors that the caller must handle.
            RequestError::IllegalLevel { .. }
            | RequestError::NotInMode { .. }
            | RequestError::TooManySiblings
            | RequestError::QuotaExceeded { .. }
            | RequestError::NotIncremented { .. }
            | RequestError::UnknownKeyspace { .. }
            | RequestError::Invalid { .. }
            | RequestError::TransactionIdReused { .. }
            | RequestError::IdempotencyKeyReused
            | RequestError::NoTransactions { .. }
            | RequestError::Unauthenticated
            | RequestError::Denied { .. }
            | RequestError::SnapshotLost { .. }
            | RequestError::TooManySnapshots { .. }
            | RequestError::OutcomeExpired => Self::Request,
        }
    }
}
