//! Transactions across shard groups: ids, requests to a group, and responses.
//!
//! Transactions are optimistic. A client reads keys and records their versions, buffers its writes, and commits
//! everything at once. A [`Part`] holds the reads, conditions and writes for one group. A transaction with one part is
//! a [`Transact`], which is one entry of that group's log.
//!
//! A transaction with several parts uses two-phase commit. Each group receives a [`PrepareRequest`] and returns a
//! [`Vote`]. The last yes vote is the commit point. Afterwards each participant receives a [`Resolution`]. Without the
//! coordinator, a [`Tally`] finds the decision. `internals/transactions.md` lists the effects of each command.
//!
//! These types name how a transaction ends. Each has cases that the others cannot express:
//!
//! | type | says | unlike the others |
//! | --- | --- | --- |
//! | [`Decision`] | what all votes have decided | is final, and stored in logs |
//! | [`TransactionState`] | what one group knows | can be undecided, with the plan and the version of its vote |
//! | [`CutVerdict`](crate::CutVerdict) | how one group had voted before its pause | counts a later commit as none |
//! | [`TransactionOutcome`](crate::TransactionOutcome) | what a client's lookup finds | has no plans or fingerprints |
//! | [`CommitOutcome`](crate::CommitOutcome) | what a commit returns | names keys. An abort is an error instead |
//! | `Ending` of the coordinator | how one commit request ended, for metrics | can be unknown, refused or cancelled |

pub mod committed_parts;
mod decision;
mod internal_attempt;
mod local_read;
mod purpose;
mod reservation;
mod tally;

pub use decision::{Decision, Resolution};
pub use purpose::{LockPurpose, PlanDigest};
pub use reservation::Reservation;
pub use tally::{PlanOutline, Tally};

use crate::InvalidInput;
use crate::entry::LogPosition;
use crate::ids::{ClientId, GroupId, KeyspaceId, Sequence, Slot};
use crate::range_read::{ObservedRange, RangeCheck, RangeQuery};
use crate::write::{Condition, Mutation, Version, VersionedValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Identifies one attempt of a transaction. A client that runs a transaction again takes a new id. A client that
/// repeats a request after a lost response sends the same id with the same contents.
///
/// Ids are ordered by age. Older transactions come first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    /// Start time of the attempt, before its first read, in milliseconds since the Unix epoch. The client computes it
    /// as the server's time when the client id was issued, plus the time elapsed since then. All checks of the
    /// transaction's age use this value.
    pub begun_at_ms: u64,
    /// The client that runs the transaction.
    pub client: ClientId,
    /// The client's number for this attempt. Unique among its transactions.
    pub sequence: Sequence,
}

impl TransactionId {
    /// The id with these parts.
    #[must_use]
    pub fn new(begun_at_ms: u64, client: impl Into<ClientId>, sequence: impl Into<Sequence>) -> Self {
        Self { begun_at_ms, client: client.into(), sequence: sequence.into() }
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.begun_at_ms, self.client.0, self.sequence.0)
    }
}

impl FromStr for TransactionId {
    type Err = InvalidInput;

    /// Parses the output of `Display`.
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let malformed = || {
            InvalidInput(format!("'{s}' is not a transaction id; use three numbers, for example 1764073860123-7-42"))
        };
        let mut numbers = s.split('-').map(|part| part.parse::<u64>().map_err(|_| malformed()));
        let mut next = || numbers.next().unwrap_or_else(|| Err(malformed()));
        let id = TransactionId::new(next()?, next()?, next()?);
        if numbers.next().is_some() {
            return Err(malformed());
        }
        Ok(id)
    }
}

/// Priority of a transaction in lock conflicts (wait-die). It is the id of the *first* attempt and stays the same
/// across retries, so a retried transaction eventually becomes older than its competitors. A smaller value means an
/// older transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Priority(pub TransactionId);

/// Hash of the complete contents of a transaction, in all its groups. It distinguishes a repeated request from another
/// transaction with the same id. It does not depend on the cluster map or on the number of retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fingerprint(#[serde(with = "crate::codec::fixed")] pub u128);

impl Fingerprint {
    /// The fingerprint of read locks, which have no contents to hash.
    pub const READ_LOCKS: Self = Self(0);
}

/// A group that a transaction touches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Participant {
    /// The keyspace of the group.
    pub keyspace: KeyspaceId,
    /// The group.
    pub group: GroupId,
}

impl Participant {
    /// Creates a participant from its keyspace and group.
    #[must_use]
    pub fn new(keyspace: impl Into<KeyspaceId>, group: impl Into<GroupId>) -> Self {
        Self { keyspace: keyspace.into(), group: group.into() }
    }
}

/// The version and value that a transaction read from a key. After the key changes, no read returns this pair again.
/// This also holds for absent keys: a delete or an expiry leaves a versioned tombstone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// Version of the key's last write, deletes included. If no write is recorded, a version below all later writes.
    pub version: Version,
    /// The value, if the key has one.
    pub value: Option<VersionedValue>,
}

impl Observed {
    /// Returns a check that the key has not changed since this read.
    #[must_use]
    pub fn check(&self, key: Bytes) -> ReadCheck {
        ReadCheck { key, version: self.version, exists: self.value.is_some() }
    }
}

/// A read that must still be valid when the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadCheck {
    /// The key.
    pub key: Bytes,
    /// The version that was read. See [`Observed::version`].
    pub version: Version,
    /// Whether the key had a value.
    pub exists: bool,
}

/// A condition on a key. The transaction need not write the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCondition {
    /// The key.
    pub key: Bytes,
    /// What must hold.
    pub condition: Condition,
}

/// A write of one key. A transaction writes each key at most once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyWrite {
    /// The key.
    pub key: Bytes,
    /// The change to the key.
    pub mutation: Mutation,
}

impl KeyWrite {
    /// Creates a write from its key and mutation.
    #[must_use]
    pub fn new(key: impl Into<Bytes>, mutation: Mutation) -> Self {
        Self { key: key.into(), mutation }
    }
}

/// A transaction's reads, conditions and writes in one group. Written keys are locked exclusively, and all other keys
/// and ranges get shared locks. A key that is both read and written is locked once, exclusively. The group takes all
/// locks together or none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Reads that must still be valid.
    pub reads: Vec<ReadCheck>,
    /// Range reads that must still be valid.
    pub ranges: Vec<RangeCheck>,
    /// Conditions that must hold.
    pub conditions: Vec<KeyCondition>,
    /// Writes.
    pub writes: Vec<KeyWrite>,
}

/// A transaction on a single group, in one log entry. It holds no locks while it waits for a locked key, so wait-die
/// never aborts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transact {
    /// Id of the attempt.
    pub id: TransactionId,
    /// Priority of the transaction against read locks.
    pub priority: Priority,
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// The newest position of this group that the client has seen.
    pub seen: Option<LogPosition>,
    /// The reads, conditions and writes in this group.
    pub part: Part,
}

/// Asks a group for locks. With a vote, a participant also promises that it can commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareRequest {
    /// Id of the attempt.
    pub id: TransactionId,
    /// Priority of the transaction in lock conflicts (wait-die).
    pub priority: Priority,
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// The home group, which keeps the outcome. It is the participant that owns the first written key.
    pub home: Participant,
    /// Whether it asks for a vote or for read locks.
    #[serde(rename = "participants")]
    pub purpose: LockPurpose,
    /// The newest position of this group that the client has seen.
    pub seen: Option<LogPosition>,
    /// Yes votes of all other participants, in participant order. Empty unless the recipient is the home group and
    /// votes last. One log entry then records both its vote and the commit.
    pub votes: Vec<CommittedPart>,
    /// The reads, conditions and writes in this participant.
    pub part: Part,
    /// Whether the caller may not write in this keyspace. Its locks then block writers for at most half of the time.
    pub is_limited: bool,
}

impl PrepareRequest {
    /// The most participants that may prepare at once. In a recovery, each of them can ask all others.
    pub const PARALLEL_MAX: usize = 8;

    /// Whether the request carries all other votes, so that the recipient's yes commits the transaction.
    #[must_use]
    pub fn decides(&self) -> bool {
        !self.votes.is_empty()
    }
}

/// Why a transaction was aborted. Nothing of it was applied in any group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, thiserror::Error)]
#[derive(strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum AbortCause {
    /// The transaction requested a lock that an older transaction holds (wait-die).
    #[error("it conflicts with the older transaction {with}")]
    Conflict {
        /// The transaction that holds the lock, or an older one that waits for it.
        with: TransactionId,
    },
    /// The transaction waited for a lock until the time limit.
    #[error("it timed out waiting for a lock held by transaction {by}")]
    LockTimeout {
        /// The transaction that held the lock.
        by: TransactionId,
    },
    /// A key or a range that the transaction read has changed.
    #[error("a value that it read in group {group} has changed")]
    ReadInvalidated {
        /// The group that detected the change.
        group: GroupId,
        /// Position of the read in that group's part, starting from 0. The ranges follow the keys.
        read: u32,
    },
    /// A condition did not hold. The client receives this as an outcome, not as an error, because a retry alone does
    /// not change it.
    #[error("a condition did not hold in group {group}")]
    ConditionFailed {
        /// The group that evaluated the condition.
        group: GroupId,
        /// Position of the condition in that group's part, starting from 0. The part's increments with bounds
        /// count as further conditions, in the order of the writes.
        condition: u32,
        /// Version of the key at that time, if it had a value.
        current: Option<Version>,
    },
    /// A participant was unreachable or refused to prepare.
    #[error("group {group} did not prepare it")]
    NotPrepared {
        /// The participant's group.
        group: GroupId,
    },
    /// The deadline passed before the decision.
    #[error("its deadline passed")]
    OutOfTime,
    /// Before the decision, a participant stopped receiving the coordinator's heartbeats, and closed the missing votes.
    #[error("its coordinator sent no more heartbeats")]
    Abandoned,
    /// The client disconnected before the decision, or asked to abort the transaction if it was still undecided.
    #[error("its client cancelled it")]
    Client,
    /// An operator aborted it.
    #[error("an operator aborted it")]
    Operator,
    /// The transaction exceeded the maximum transaction age before the decision.
    #[error("it exceeded the maximum transaction age")]
    Expired,
    /// An increment was impossible. The client receives [`NotIncremented`](crate::RequestError::NotIncremented).
    #[error("an increment overflowed or found no counter")]
    NotIncremented {
        /// Whether the result would overflow. Otherwise the key's value is not a counter.
        overflow: bool,
    },
}

impl AbortCause {
    /// The names of all causes.
    pub const NAMES: &[&str] = <Self as strum::VariantNames>::VARIANTS;

    /// The cause's name in API and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether the same transaction may commit if it runs again from its first read.
    #[must_use]
    pub const fn is_worth_a_retry(self) -> bool {
        !self.is_caused_by_values() && !matches!(self, AbortCause::Client | AbortCause::Operator)
    }

    /// Whether the values of keys rule the transaction out. Such a cause is final only if the transaction's reads were
    /// valid, because its conditions and increments can depend on them.
    #[must_use]
    pub const fn is_caused_by_values(self) -> bool {
        matches!(self, AbortCause::ConditionFailed { .. } | AbortCause::NotIncremented { .. })
    }
}

/// A participant's response to a transaction or a prepare. It is decided when the command is applied, and is the same
/// on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// Yes. The participant holds the locks and stores the intents until it learns the decision. A repeated prepare
    /// gets the same vote.
    Prepared {
        /// Version that the writes get if the transaction commits. It is the log index at which this participant first
        /// prepared the transaction.
        version: Version,
    },
    /// No. The participant stores a transaction marker that rejects later prepares, so this attempt can never commit.
    Refused(AbortCause),
    /// The transaction is committed, and this participant has already applied its writes. It is not the home group.
    Resolved {
        /// Version of the writes.
        version: Version,
    },
    /// This home group has recorded the transaction's decision. It is the usual response to a [`Transact`].
    Decided(Decision),
}

/// A participant of a committed transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CommittedPart {
    /// The participant.
    pub participant: Participant,
    /// Version of the transaction's writes in that group.
    pub version: Version,
    /// The number of the transaction's first append, if this group has them. Only [`committed_parts`] encodes it.
    #[serde(skip)]
    pub first_appended: Option<u64>,
}

impl CommittedPart {
    /// Creates an entry for `participant`, where the transaction's writes have `version`.
    #[must_use]
    pub const fn new(participant: Participant, version: Version) -> Self {
        Self { participant, version, first_appended: None }
    }
}

/// Asks a participant for its vote. If it has none, it records a no, so that a late prepare cannot commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Close {
    /// Id of the attempt. The group may never have seen this attempt.
    pub id: TransactionId,
    /// Reason for the abort.
    pub cause: AbortCause,
    /// The slot of the transaction's first written key. If it is set, the group records a no only while it serves
    /// that slot. Otherwise, the slot's new owner could still commit the transaction.
    ///
    /// `None` is safe only if some group has voted yes for a plan that names the recipient.
    pub home_slot: Option<Slot>,
}

/// Result of a [`Resolution`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolved {
    /// This resolution applied the decision to the prepared transaction.
    Now,
    /// The transaction was already resolved.
    Before,
    /// The participant had no record of the transaction. If the decision is an abort, the participant now stores a
    /// transaction marker. If it is a commit, the participant must have resolved the transaction earlier, and its
    /// marker has since expired.
    Nothing,
}

/// State of a transaction, as reported by the group that was asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionState {
    /// The group has voted no, or it is the home group and has recorded the commit. Any replica may return this state.
    Decided(Decision),
    /// This group has voted yes and, at the time of the response, does not know the decision. Only the primary returns
    /// this state, from a linearizable read.
    Prepared {
        /// The plan for which it has voted.
        plan: Box<PlanOutline>,
        /// Version of its writes.
        version: Version,
    },
    /// This group has applied the commit, and is not the home group.
    Resolved {
        /// Fingerprint of the transaction.
        fingerprint: Fingerprint,
        /// Version of its writes.
        version: Version,
    },
    /// The group has no record of the transaction. Only the primary returns this state, from a linearizable read.
    /// The transaction may still be in flight.
    NotSeen,
    /// The group has no record of the transaction and will never create one, because the transaction is too old. If it
    /// is the home group, a participant that is still prepared must abort. A client's lookup reports that the outcome
    /// has expired.
    Expired,
}

/// Values that a transaction read from one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observations {
    /// One observation per requested key, in order.
    pub observed: Vec<Observed>,
    /// One observation per requested range, in order.
    pub ranges: Vec<ObservedRange>,
    /// Whether the read found an intent and had to ask the intent's home group for the decision. If so, the
    /// observations may come from different points in time.
    pub met_intents: bool,
}

/// An intent that blocks the validation of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IntentSeen {
    /// The transaction that wrote the intent.
    pub id: TransactionId,
    /// Its home group.
    pub home: Participant,
}

/// Result of validating earlier reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Validation {
    /// All reads are still valid, and no intents exist on their keys.
    Valid,
    /// One read is no longer valid.
    Invalidated {
        /// Position of the read in the request, starting from 0. The ranges follow the keys.
        read: u32,
    },
    /// The keys have intents. They must be resolved first.
    Intents(Vec<IntentSeen>),
}

/// Why a transaction is listed as pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Pending {
    /// The transaction is prepared in this group, and the group does not know the decision.
    InDoubt,
    /// The transaction is committed in this group, but some participants may not have resolved it yet.
    Unresolved,
}

/// A pending transaction, as one group sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionInfo {
    /// Id of the attempt.
    pub id: TransactionId,
    /// Why the transaction is listed.
    pub pending: Pending,
    /// Fingerprint of the transaction.
    pub fingerprint: Fingerprint,
    /// Home group of the transaction.
    pub home: Participant,
    /// All its participants. Empty if the group knows only their digest.
    pub participants: Vec<Participant>,
    /// Replicated time elapsed since this group prepared or decided the transaction.
    pub age: Duration,
    /// Time since this primary last received a heartbeat from the coordinator. `None` if it never did.
    pub silent: Option<Duration>,
    /// Number of keys and ranges that the transaction has locked in this group.
    pub keys: u32,
}

/// A request to a group for a transaction. Every request is idempotent, because the group recognises repetitions by the
/// id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionOperation {
    /// A complete transaction on one group. The response is [`TransactionAnswer::Vote`].
    Transact(Box<Transact>),
    /// Prepares a part. The response is [`TransactionAnswer::Vote`].
    Prepare(Box<PrepareRequest>),
    /// Asks for a group's vote, and records a no if there is none. The response is [`TransactionAnswer::State`].
    Close(Close),
    /// Tells a participant to apply these decisions. The response is [`TransactionAnswer::Resolved`], with one result
    /// per resolution.
    Resolve(Vec<Resolution>),
    /// Tells a group that every participant has durably resolved these transactions. The response is
    /// [`TransactionAnswer::Done`].
    Forget(Vec<TransactionId>),
    /// Tells a participant's primary that a coordinator still works on these transactions. Not replicated. The response
    /// is [`TransactionAnswer::Done`].
    Heartbeat(Vec<TransactionId>),
    /// Asks a group for the state of a transaction. The response is [`TransactionAnswer::State`].
    LookUp(TransactionId),
    /// Like `LookUp`, for a sender that derives the home group from a key. A group without a decision answers only
    /// while it serves the key's slot.
    LookUpBySlot {
        /// Id of the attempt.
        id: TransactionId,
        /// The slot of the transaction's first written key.
        home_slot: Slot,
    },
    /// Reads keys and ranges, linearizably. The response is [`TransactionAnswer::Observations`].
    Read {
        /// Start of the transaction. The group rejects a start time that is ahead of its replicated time or too old.
        begun_at_ms: u64,
        /// The newest position of this group that the client has seen.
        seen: Option<LogPosition>,
        /// The keys.
        keys: Vec<Bytes>,
        /// The ranges.
        ranges: Vec<RangeQuery>,
        /// The contended ones among the keys.
        reservation: Option<Box<Reservation>>,
        /// See [`Self::is_local`].
        is_local: bool,
    },
    /// Validates earlier reads, linearizably. This is the second round of a read-only transaction. The response is
    /// [`TransactionAnswer::Validation`].
    Validate {
        /// Start of the transaction.
        begun_at_ms: u64,
        /// Reads that must still be valid.
        reads: Vec<ReadCheck>,
        /// Ranges that must not have changed at any time since they were read.
        ranges: Vec<RangeCheck>,
        /// See [`Self::is_local`].
        is_local: bool,
    },
    /// Lists the pending transactions of the group, linearizably. Transactions in doubt come before unresolved ones,
    /// and each kind is sorted oldest first. The response is [`TransactionAnswer::List`].
    List {
        /// Maximum number of transactions.
        limit: u32,
    },
}

impl TransactionOperation {
    /// The begin time of a [`Self::Read`] that no transaction follows, and that only asks for the group's last version.
    pub const NEVER_BEGUN_MS: u64 = u64::MAX;

    /// Whether the operation changes no replicated state.
    #[must_use]
    pub const fn is_read(&self) -> bool {
        match self {
            TransactionOperation::Heartbeat(_)
            | TransactionOperation::LookUp(_)
            | TransactionOperation::LookUpBySlot { .. }
            | TransactionOperation::Read { .. }
            | TransactionOperation::Validate { .. }
            | TransactionOperation::List { .. } => true,
            TransactionOperation::Transact(_)
            | TransactionOperation::Prepare(_)
            | TransactionOperation::Close(_)
            | TransactionOperation::Resolve(_)
            | TransactionOperation::Forget(_) => false,
        }
    }

    /// Whether the operation helps to finish in-doubt transactions (`Close`, `Resolve` or `Forget`). The group serves
    /// such operations even if fewer than `min_in_sync` replicas are in sync.
    #[must_use]
    pub const fn ends_doubt(&self) -> bool {
        matches!(
            self,
            TransactionOperation::Close(_) | TransactionOperation::Resolve(_) | TransactionOperation::Forget(_)
        )
    }

    /// The operation's name in metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            TransactionOperation::Transact(_) => "transact",
            TransactionOperation::Prepare(request) if request.decides() => "commit",
            TransactionOperation::Prepare(_) => "prepare",
            TransactionOperation::Close(_) => "close",
            TransactionOperation::Resolve(_) => "resolve",
            TransactionOperation::Forget(_) => "forget",
            TransactionOperation::Heartbeat(_) => "heartbeat",
            TransactionOperation::LookUp(_) | TransactionOperation::LookUpBySlot { .. } => "look_up",
            TransactionOperation::Read { .. } => "transaction_read",
            TransactionOperation::Validate { .. } => "validate",
            TransactionOperation::List { .. } => "list_pending",
        }
    }
}

/// Response of a group to a [`TransactionOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionAnswer {
    /// For `Transact` and `Prepare`.
    Vote(Vote),
    /// One result per resolution, in order.
    Resolved(Vec<Resolved>),
    /// The operation was applied.
    Done,
    /// State of the transaction.
    State(TransactionState),
    /// Values that were read.
    Observations(Observations),
    /// Result of the validation.
    Validation(Validation),
    /// The pending transactions.
    List(Vec<TransactionInfo>),
}

#[cfg(test)]
mod tests;
