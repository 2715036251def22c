//! Client errors, and what the caller should do about them.

use crate::values::batch_outcomes::BatchWriteResult;
use crate::values::siblings::SiblingsResult;
use crate::values::unfinished::{UnfinishedTransaction, UnfinishedWrite};
use bytes::Bytes;
use fulcrum_api::wire::Malformed;
use fulcrum_keys::{InvalidTuple, TupleKey};
use fulcrum_types::{ErrorAction, RequestError};
use std::time::Duration;
use thiserror::Error;

/// Why a request failed. [`Error::action`] says what to do.
///
/// The client has already repeated every attempt that was safe to repeat, until the deadline. Every request can fail
/// with [`Error::Request`], [`Error::Unreachable`] or [`Error::Answer`].
///
/// ```no_run
/// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::ErrorAction;
///
/// match orders.put("order:1", "paid").await {
///     Ok(written) => println!("version {:?}", written.version()),
///     Err(error) if error.action() == ErrorAction::CheckOutcome => println!("may have been applied: {error}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Error)]
pub enum Error {
    /// A server or the client rejected the request. Nothing was applied, unless the error is [`RequestError::Unknown`].
    #[error("{0}")]
    Request(RequestError),
    /// A get found siblings: several values that were written concurrently to a key of a leaderless keyspace.
    #[error("the key has {} siblings; merge them with `update`, or write one value with their context", .0.values.len())]
    Conflict(Box<SiblingsResult>),
    /// Writes of a batch have failed, or their conditions did not hold. Its other writes were applied.
    #[error("{}; any other writes of the batch were applied; the error's `items` have each outcome", .0.describe_failures())]
    Batch(Box<BatchWriteResult>),
    /// The outcome of a write is unknown. Look it up with [`crate::Client::outcome`], or read the key if the keyspace
    /// is leaderless.
    #[error("the write may have been applied ({reason}); {} before you retry it", .write.advice())]
    Unknown {
        /// Reason of the last failure.
        reason: String,
        /// Identifies the write when the caller looks up its outcome.
        write: UnfinishedWrite,
    },
    /// The deadline passed and the outcome of a transaction is unknown. Look it up with
    /// [`crate::Client::transaction_outcome`].
    #[error("no complete response for transaction {} ({reason}); it may have committed, so look up its outcome before you run it again", .transaction.id())]
    UnknownTransaction {
        /// Reason of the last failure.
        reason: String,
        /// Identifies the transaction when the caller looks up its outcome.
        transaction: UnfinishedTransaction,
    },
    /// Every attempt of a transaction was aborted, and the deadline or the attempt limit was reached. Nothing was
    /// applied.
    #[error(
        "gave up at attempt {attempts} ({last}); the transaction was not applied; retry it later or with a longer deadline"
    )]
    GaveUp {
        /// Number of attempts.
        attempts: u32,
        /// Error of the last attempt.
        last: RequestError,
    },
    /// No router answered.
    #[error(
        "no router responded ({reason}); the request was not applied; check the router address, or start a local cluster with `fulcrum dev`"
    )]
    Unreachable {
        /// The routers that were tried, and why they failed.
        reason: String,
    },
    /// A lock was not free within the limit of [`LockRequest::wait_at_most`](crate::LockRequest::wait_at_most).
    #[error("the lock {} was not free in time{}; it was not taken; wait longer", show_key(.name), show_holder(.holder.as_ref()))]
    LockTimeout {
        /// The name of the lock.
        name: Bytes,
        /// The holder, and for how long it has held the lock. `None` if the client has found none.
        holder: Option<(String, Duration)>,
    },
    /// The client is configured or used incorrectly.
    #[error("{reason}")]
    Config {
        /// What is wrong and how to fix it.
        reason: String,
    },
    /// The [`Codec`](crate::Codec) cannot decode a stored value, or cannot encode a new one. Nothing was written.
    #[error("the codec rejects the value of {} ({reason}); nothing was written; check the value and the codec", show_key(.key))]
    Codec {
        /// The key of the value.
        key: Bytes,
        /// The message of the codec.
        reason: String,
    },
    /// The client cannot decode the server's response. The server has another version, or is not a Fulcrum server.
    #[error("cannot decode the server's response ({0}); check that client and server versions match")]
    Answer(#[from] Malformed),
}

fn show_key(key: &[u8]) -> String {
    TupleKey::decode(key).map_or_else(|| format!("'{}'", key.escape_ascii()), |tuple| tuple.to_string())
}

fn show_holder(holder: Option<&(String, Duration)>) -> String {
    holder.map_or_else(String::new, |(holder, age)| format!(" ({holder} has held it for {age:.1?})"))
}

impl From<InvalidTuple> for Error {
    fn from(error: InvalidTuple) -> Self {
        Self::invalid(&error.to_string())
    }
}

impl Error {
    /// The error for a wrong argument, which the client rejects before it sends anything.
    pub(crate) fn invalid(reason: &str) -> Self {
        Error::Request(RequestError::Invalid { reason: reason.into() })
    }

    /// What the caller should do about this error.
    #[must_use]
    pub fn action(&self) -> ErrorAction {
        match self {
            Error::Request(error) => error.action(),
            Error::Batch(written) => written.action(),
            Error::Unknown { .. } | Error::UnknownTransaction { .. } => ErrorAction::CheckOutcome,
            Error::GaveUp { .. } => ErrorAction::RestartTransaction,
            Error::Unreachable { .. } | Error::LockTimeout { .. } => ErrorAction::Retry,
            Error::Config { .. } | Error::Codec { .. } | Error::Conflict(_) => ErrorAction::FixRequest,
            Error::Answer(_) => ErrorAction::Operator,
        }
    }

    /// Short stable name for scripts and metrics, as used in the wire protocol.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Error::Request(error) | Error::GaveUp { last: error, .. } => error.code(),
            Error::Unknown { .. } | Error::UnknownTransaction { .. } => "UNKNOWN",
            Error::Unreachable { .. } => "UNREACHABLE",
            Error::LockTimeout { .. } => "LOCK_TIMEOUT",
            Error::Conflict(_) => "CONFLICT",
            Error::Batch(_) => "BATCH",
            Error::Config { .. } => "CONFIG",
            Error::Codec { .. } => "CODEC",
            Error::Answer(_) => "ANSWER",
        }
    }

    /// The typed error of the server, if there is one.
    #[must_use]
    pub fn request_error(&self) -> Option<&RequestError> {
        match self {
            Error::Request(error) | Error::GaveUp { last: error, .. } => Some(error),
            _ => None,
        }
    }

    /// Whether it is certain that nothing was applied.
    #[must_use]
    pub fn nothing_applied(&self) -> bool {
        match self {
            Error::Request(_) | Error::Batch(_) => self.action() != ErrorAction::CheckOutcome,
            Error::Unknown { .. } | Error::UnknownTransaction { .. } | Error::Answer(_) => false,
            Error::GaveUp { .. }
            | Error::Unreachable { .. }
            | Error::LockTimeout { .. }
            | Error::Config { .. }
            | Error::Codec { .. }
            | Error::Conflict(_) => true,
        }
    }
}
