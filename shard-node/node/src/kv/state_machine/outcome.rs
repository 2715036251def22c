//! The results of applying a log entry: an outcome for the client, or an error that stops the replica.

use fulcrum_storage::StorageError;
use fulcrum_types::codec::Malformed;
use fulcrum_types::{CutAnswer, GroupId, Index, RequestError, TransactionAnswer, TransactionId, WriteOutcome};

/// Result of applying an entry. It is the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The entry had no command.
    Noop,
    /// The writes were applied.
    Written(Vec<WriteOutcome>),
    /// An earlier entry had applied the same request, with these outcomes. Nothing changed.
    Repeated(Vec<WriteOutcome>),
    /// The result of each write request, if the entry has several.
    Several(Vec<Result<Vec<WriteOutcome>, RequestError>>),
    /// The command was rejected. Nothing changed.
    Rejected(ApplyRejection),
    /// The result of a transaction command.
    Transaction(TransactionAnswer),
    /// The result of a step of a backup cut.
    Cut(CutAnswer),
    /// The entry sealed the slots of a split. The state after it is the first state of the child.
    Sealed {
        /// The new group.
        child: GroupId,
    },
    /// A key is locked. Nothing changed, and nothing was recorded. The primary must propose the command again.
    Blocked {
        /// The transaction that holds the lock.
        by: TransactionId,
    },
}

impl ApplyOutcome {
    /// Number of writes in the entry.
    pub(crate) fn writes(&self) -> usize {
        match self {
            ApplyOutcome::Written(outcomes) => outcomes.len(),
            ApplyOutcome::Several(results) => results.iter().map(|result| result.as_ref().map_or(1, Vec::len)).sum(),
            _ => 0,
        }
    }
}

/// Why a committed command was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum ApplyRejection {
    /// The request's id is too old, or its sequence number is below its client's low-water mark.
    #[error("the idempotency key or transaction id has expired")]
    OutcomeExpired,
    /// The retry table has another request under the idempotency key.
    #[error("the idempotency key belongs to another request")]
    IdempotencyKeyReused,
    /// No low-water mark could pass the sequence number.
    #[error("the sequence number is 2^64 - 1; the request was not applied; number the writes with a counter from 1")]
    SequenceTooHigh,
    /// The transaction's begin time is too far in the future.
    #[error(
        "the begin time of the transaction is too far in the future; nothing was applied; request a new client id and \
         compute the begin time from its issue time"
    )]
    TransactionOfTheFuture,
    /// Another transaction has used the id.
    #[error("transaction id {0} was already used for another transaction")]
    TransactionIdReused(TransactionId),
    /// Too many transactions are prepared in this group.
    #[error("the group has too many prepared transactions")]
    TooManyPrepared,
    /// The group is paused for a cut.
    #[error("the group's transactions are paused for a backup or snapshot")]
    TransactionsPaused,
    /// The group does not serve a slot of the request, or a split has changed the participants of the transaction.
    #[error("a slot of the request is moving to another group")]
    SlotMoving,
}

impl From<ApplyRejection> for RequestError {
    fn from(error: ApplyRejection) -> Self {
        match error {
            ApplyRejection::OutcomeExpired => RequestError::OutcomeExpired,
            ApplyRejection::IdempotencyKeyReused => RequestError::IdempotencyKeyReused,
            ApplyRejection::TooManyPrepared => RequestError::Overloaded,
            ApplyRejection::TransactionsPaused => RequestError::TransactionsPaused,
            ApplyRejection::SlotMoving => RequestError::SlotMoving,
            ApplyRejection::TransactionIdReused(id) => RequestError::TransactionIdReused { id },
            other => RequestError::Invalid { reason: other.to_string() },
        }
    }
}

/// Why an entry could not be applied. The replica must stop, because skipping the entry would make it differ from its
/// peers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// Storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The command cannot be decoded.
    #[error(
        "cannot decode log entry {index} ({error}); the disk is not at fault; the replica stops and keeps its files; \
         see docs/runbooks/data-damaged.md"
    )]
    Command {
        /// The index of the entry.
        index: Index,
        /// The cause.
        error: Malformed,
    },
    /// The entry is not the next one.
    #[error("cannot apply log entry {found}: expected entry {due}")]
    OutOfOrder {
        /// The expected index.
        due: Index,
        /// The index of the given entry.
        found: Index,
    },
}
