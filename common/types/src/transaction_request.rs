//! Transaction requests and responses as clients see them.
//!
//! Keys refer to their keyspace by name here. The coordinator uses the cluster map to split a request by group, into
//! the types of [`transaction`](crate::transaction).

use crate::ids::GroupId;
use crate::range_read::{RangeRead, RangeRows};
use crate::receipt::Receipt;
use crate::session::SessionToken;
use crate::transaction::{
    AbortCause, CommittedPart, Decision, KeyCondition, KeyWrite, Observed, Priority, ReadCheck, TransactionId,
    TransactionInfo, TransactionState,
};
use crate::write::Version;
use bytes::Bytes;

/// An item together with the name of its keyspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InKeyspace<T> {
    /// The keyspace's name.
    pub keyspace: String,
    /// The item.
    pub what: T,
}

/// A read that must still be valid at commit.
pub type KeyspaceReadCheck = InKeyspace<ReadCheck>;

/// A key with its keyspace's name.
pub type NamedKey = InKeyspace<Bytes>;

/// Reads values for a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionRead {
    /// Id of the transaction. It determines the transaction's age.
    pub id: TransactionId,
    /// The keys.
    pub keys: Vec<NamedKey>,
    /// The ranges.
    pub ranges: Vec<InKeyspace<RangeRead>>,
    /// Whether all values must come from one consistent snapshot.
    pub consistent: bool,
    /// Id of the first attempt, which determines the priority of read locks. `None` means `id`.
    pub first_attempt: Option<TransactionId>,
    /// What the request does with read locks.
    pub locking: Locking,
    /// The client's session token.
    pub session: SessionToken,
}

/// What a [`TransactionRead`] does with read locks. The id of the read names its locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Locking {
    /// No lock outlasts the request.
    #[default]
    None,
    /// Locks the keys and ranges before the read, and keeps the locks.
    Acquire,
    /// Releases the locks, and reads nothing.
    Release,
}

/// Response to a [`TransactionRead`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionValues {
    /// One observation per key, in the order of the request.
    pub observed: Vec<Observed>,
    /// One result per range, in the order of the request.
    pub ranges: Vec<RangeRows>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
}

/// The condition that a lock still has a fencing token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The name of the lock.
    pub name: Bytes,
    /// The fencing token.
    pub token: Version,
}

/// A transaction to commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitRequest {
    /// Id of the attempt.
    pub id: TransactionId,
    /// Id of the first attempt, which determines the priority.
    pub priority: Priority,
    /// Reads that must still be valid.
    pub reads: Vec<KeyspaceReadCheck>,
    /// The [`RangeRows::check`] of each range read that must still be valid.
    pub ranges: Vec<InKeyspace<Bytes>>,
    /// Conditions, including those of the writes.
    pub conditions: Vec<InKeyspace<KeyCondition>>,
    /// The locks that must still be held. Groups see them as further conditions.
    pub fences: Vec<InKeyspace<Fence>>,
    /// Writes, at most one per key. The group of the first written key is the home group.
    pub writes: Vec<InKeyspace<KeyWrite>>,
    /// The client's session token.
    pub session: SessionToken,
}

/// Outcome of a transaction that was not aborted, with its receipts. An abort is a
/// [`RequestError`](crate::RequestError).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The outcome.
    pub outcome: CommitOutcome,
    /// One receipt per group. Together they cover all writes.
    pub receipts: Vec<Receipt>,
}

impl CommitRequest {
    /// Returns the keys that the appends have got in the commit with these parts.
    #[must_use]
    pub fn appended_keys(&self, parts: &[CommittedPart]) -> Vec<Bytes> {
        let Some(first) = parts.iter().find_map(|part| part.first_appended) else { return Vec::new() };
        let appends = self.writes.iter().map(|write| &write.what).filter(|write| write.mutation.is_append());
        appends.zip(first..).map(|(write, number)| crate::append::key_of(&write.key, number)).collect()
    }
}

/// Outcome of a transaction that was not aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The transaction is committed. For a read-only transaction, this means that its reads form one consistent
    /// snapshot.
    Committed {
        /// Version of each write, in the order of the request.
        versions: Vec<Version>,
        /// Number of replication rounds that the response waited for.
        rounds: u32,
        /// The key of each append, in the order of the request.
        appended_keys: Vec<Bytes>,
    },
    /// A condition did not hold, and nothing was written.
    ConditionFailed {
        /// Key of the condition.
        key: NamedKey,
        /// Version of the key at that time, if it had a value.
        current: Option<Version>,
        /// Whether the condition is a fence. The other fields are then the name and the fencing token of the lock.
        is_fence: bool,
    },
}

/// Looks up the outcome of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutcomeRequest {
    /// Id of the attempt.
    pub id: TransactionId,
    /// The first written key, which identifies the home group. Without it, the coordinator asks every group.
    pub first_written: Option<NamedKey>,
    /// Aborts the transaction if it is undecided, so that the response is definite.
    pub settle: bool,
}

/// Outcome of a transaction, with its receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutcomeResponse {
    /// The outcome.
    pub outcome: TransactionOutcome,
    /// Receipt of the group that reported the outcome.
    pub receipt: Receipt,
}

/// Outcome of a transaction, as a client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// Committed. Contains every group, with the version of the writes there, unless only another participant than the
    /// home group has reported the commit.
    Committed(Vec<CommittedPart>),
    /// Aborted, with the cause.
    Aborted(AbortCause),
    /// A group has prepared the transaction, and another had not voted at the time of the response.
    Undecided,
    /// No group had a record of the transaction at the time of the response. It may still be in flight.
    NotSeen,
    /// The outcome has expired and is no longer stored.
    Expired,
}

impl From<TransactionState> for TransactionOutcome {
    fn from(state: TransactionState) -> Self {
        match state {
            TransactionState::Decided(Decision::Committed { parts, .. }) => TransactionOutcome::Committed(parts),
            TransactionState::Decided(Decision::Aborted(cause)) => TransactionOutcome::Aborted(cause),
            TransactionState::Resolved { .. } => TransactionOutcome::Committed(Vec::new()),
            TransactionState::Prepared { .. } => TransactionOutcome::Undecided,
            TransactionState::NotSeen => TransactionOutcome::NotSeen,
            TransactionState::Expired => TransactionOutcome::Expired,
        }
    }
}

/// Lists pending transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListInDoubt {
    /// Name of a keyspace. `None` lists all keyspaces.
    pub keyspace: Option<String>,
    /// Maximum number of transactions. 0 means the server's limit.
    pub limit: u32,
    /// Includes transactions that are committed, but that some participants may not have resolved yet.
    pub unresolved: bool,
}

/// Response to a [`ListInDoubt`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InDoubt {
    /// The transactions, oldest first. A transaction appears once for each group that reports it.
    pub transactions: Vec<(GroupId, TransactionInfo)>,
    /// Groups that did not respond. Their pending transactions are unknown.
    pub silent: Vec<GroupId>,
}

/// An operator's command to end a transaction. Aborts it unless it is already decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResolveRequest {
    /// Id of the attempt.
    pub id: TransactionId,
    /// Home group of the transaction.
    pub home: GroupId,
    /// Commits the transaction instead. Allowed only if a vote was lost because its group was removed by force.
    pub commit: bool,
}
