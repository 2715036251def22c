//! Request errors, and what the caller should do about each one.
//!
//! An error means that the request was not applied, except for [`RequestError::Unknown`] and
//! [`RequestError::Unfinished`]. An earlier request with the same idempotency key or transaction id may have been. Only
//! a stored outcome, such as [`RequestError::Aborted`], may therefore speak of the whole write or transaction.

use crate::entry::LogPosition;
use crate::ids::{GroupId, Index, MapVersion, NodeId};
use crate::mode::{Feature, Level, Mode};
use crate::right::Right;
use crate::transaction::{AbortCause, TransactionId};
use crate::write::WriteOutcome;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// What the caller should do about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ErrorAction {
    /// Ask another node, or refresh the cluster map and retry. The router or the client library does this.
    Redirect,
    /// Retry after a pause. Nothing was applied.
    Retry,
    /// Run the whole transaction again from its first read, after a pause. Nothing of it was applied.
    RestartTransaction,
    /// Change the request. A retry fails again.
    FixRequest,
    /// Look up the outcome, which is unknown. Use the idempotency key or the transaction id.
    CheckOutcome,
    /// Ask an operator to act.
    Operator,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestError {
    /// The node holds no replica of the group, or the group no longer owns the slot.
    WrongGroup {
        /// Version of the cluster map that the node used.
        map_version: MapVersion,
    },
    /// A split has sealed a slot of the request, so no group serves it at the moment. Nothing was applied.
    SlotMoving,
    /// The request needs the primary, and this replica is not the primary.
    NotPrimary {
        /// The last known primary.
        hint: Option<NodeId>,
    },
    /// This replica cannot serve the requested level. Another replica may.
    CannotServe {
        /// The requested level.
        level: Level,
        /// The staleness bound that this replica could prove, if any.
        bound: Option<Duration>,
        /// A replica that can serve the level, if one is known.
        hint: Option<NodeId>,
    },
    /// The new primary has not yet committed the entries from earlier epochs and the no-op that starts its own epoch.
    NotReady,
    /// The primary's lease expired, and a confirming round did not succeed in time.
    Fenced,
    /// Fewer replicas are in sync than the keyspace's `min_in_sync`.
    NotEnoughReplicas {
        /// Number of in-sync replicas now.
        have: u32,
        /// Number of in-sync replicas that the keyspace requires.
        need: u32,
    },
    /// This replica cannot reach a majority of the group's voters, so it knows no primary and cannot elect one. `raft`
    /// and `paxos` only.
    NoMajority {
        /// The group.
        group: GroupId,
        /// Number of voters that answer, including this replica.
        have: u32,
        /// Number of voters needed for a majority.
        need: u32,
    },
    /// This replica of a `leaderless` group reaches too few replicas for the request's quorum. Nothing was applied.
    NoQuorum {
        /// Number of replicas that count for a quorum and are reachable, including this one.
        reachable: u32,
        /// The quorum of the request.
        required: u32,
    },
    /// A queue is full. Nothing was applied.
    Overloaded,
    /// There is no memory for this large request or its response at the moment. Nothing was applied. The server that
    /// sent the request waits and retries, so a client sees at most [`RequestError::Overloaded`].
    Throttled {
        /// Size of the request or response, at least 1.
        bytes: u32,
    },
    /// The deadline passed before the primary ordered the request.
    DeadlineExceeded,
    /// This replica's history lacks an entry that the session has seen. An `async` failover lost that entry. With
    /// group 0, the token belongs to another cluster or to a dropped keyspace.
    HistoryLost {
        /// The group.
        group: GroupId,
        /// The position that the session has seen.
        seen: LogPosition,
    },
    /// A watch cannot continue, because every replica has compacted the log past the watch's position. The watch would
    /// miss changes.
    Compacted {
        /// The group.
        group: GroupId,
        /// The position from which the watch wanted to continue.
        after: LogPosition,
        /// Index of the last compacted entry. The retained log starts after it.
        kept_after: Index,
    },
    /// The keyspace's mode does not support the requested level.
    IllegalLevel {
        /// The requested level.
        level: Level,
        /// The keyspace's mode.
        mode: Mode,
    },
    /// The keyspace's mode does not have a feature that the request uses.
    NotInMode {
        /// The feature.
        feature: Feature,
        /// The keyspace's mode.
        mode: Mode,
    },
    /// The put would add a sibling to a key that already has too many.
    TooManySiblings,
    /// The increment changed nothing. If it belongs to a transaction, that transaction is aborted.
    NotIncremented {
        /// Whether the result would overflow. Otherwise the key's value is not a counter.
        overflow: bool,
    },
    /// The keyspace does not exist.
    UnknownKeyspace {
        /// Name of the keyspace, or its id as text, as in the request.
        keyspace: String,
    },
    /// The request exceeds a limit or is malformed.
    Invalid {
        /// What is wrong, why, and the limit.
        reason: String,
    },
    /// The idempotency key has expired. This attempt was not applied, but an earlier attempt may have been.
    OutcomeExpired,
    /// The request may or may not have been applied.
    Unknown {
        /// Why the outcome is unknown.
        reason: String,
    },
    /// The requested change is partly applied, and the servers will complete it. Repeating the request does not help.
    Unfinished {
        /// Which part has taken effect, which part has not, and why.
        reason: String,
    },
    /// The server cannot serve the request. For example, its disk failed, its data is damaged, or it cannot write the
    /// audit log.
    Stopped {
        /// What failed.
        reason: String,
    },
    /// The replicas listed in the group's configuration have lost their data. Only an operator can start the group.
    NoDataLeft,
    /// The transaction was aborted. This attempt can never commit.
    Aborted {
        /// Id of the attempt.
        id: TransactionId,
        /// Reason for the abort.
        cause: AbortCause,
    },
    /// The request timed out while waiting for another transaction's lock on the key. Nothing was applied.
    Locked {
        /// The transaction that held the lock.
        by: TransactionId,
    },
    /// A backup or snapshot pauses the group briefly, so it accepts no prepares or commits. Nothing was applied.
    TransactionsPaused,
    /// No replica that answered still has the pin of the snapshot or backup.
    SnapshotLost {
        /// The group.
        group: GroupId,
    },
    /// The group already keeps its maximum number of pins, so it did not pause for this cut.
    TooManySnapshots {
        /// The group.
        group: GroupId,
        /// The maximum number of pins.
        most: u32,
    },
    /// The transaction id was already used for a transaction with different contents. Every attempt needs a new id.
    TransactionIdReused {
        /// The id.
        id: TransactionId,
    },
    /// The keyspace's mode does not support transactions.
    NoTransactions {
        /// The keyspace's name, or its id as text.
        keyspace: String,
        /// The keyspace's mode.
        mode: Mode,
    },
    /// The client sent no valid token. Only the server's log gives the reason.
    Unauthenticated,
    /// The token lacks a right. The error does not reveal whether the requested object exists.
    Denied {
        /// The requested object: a keyspace's name, `*` for all keyspaces, or a group.
        scope: String,
        /// The right that the request needs.
        right: Right,
    },
    /// The receipt of a read does not prove the requested level, so the router withheld the response. A write with a
    /// violated receipt fails with [`RequestError::Unknown`] instead.
    ReceiptViolated {
        /// The replica that answered, and what its receipt fails to prove.
        reason: String,
    },
    /// A node, a group or the metadata store does not respond.
    Unreachable {
        /// The whole message: what failed, whether anything was applied, and what to do next.
        reason: String,
    },
    /// A replica has a full disk, and too few others are up and have ample room for the write.
    DiskFull {
        /// The node of that replica.
        node: NodeId,
    },
    /// The group cannot elect a primary until absent members return, because they may have writes that the running
    /// replicas lack. Nothing was applied.
    AwaitsNodes {
        /// The group.
        group: GroupId,
        /// The nodes of those members.
        nodes: Vec<NodeId>,
    },
    /// The idempotency key belongs to another request, probably from a copy of this client. Nothing was applied.
    IdempotencyKeyReused,
    /// The router is retiring this connection. Nothing was applied, and a new connection can serve the request at once.
    Reconnect,
    /// The keyspace is above its `max_bytes`, and the request would add to its usage. Nothing was applied.
    QuotaExceeded {
        /// Name of the keyspace.
        keyspace: String,
        /// Size of its keys and values, or the share of its limit that its retained bytes use.
        used_bytes: u64,
        /// Its limit.
        max_bytes: u64,
    },
    /// A batch or a scan cannot show the transactions of one moment. What it has returned so far is whole.
    NotWhole {
        /// The whole message.
        reason: String,
    },
    /// The read needs a group that its own options list as silent. A mirror then answers from its copy.
    GroupSilent {
        /// The group.
        group: GroupId,
    },
}

impl RequestError {
    /// Returns [`RequestError::Throttled`] for a request or response of this size.
    #[must_use]
    pub fn throttled(bytes: usize) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).max(1);
        Self::Throttled { bytes }
    }

    /// Returns the error that the client of an aborted transaction receives.
    #[must_use]
    pub const fn aborted(id: TransactionId, cause: AbortCause) -> Self {
        match cause {
            AbortCause::NotIncremented { overflow } => Self::NotIncremented { overflow },
            cause => Self::Aborted { id, cause },
        }
    }

    /// What the caller should do.
    #[must_use]
    pub const fn action(&self) -> ErrorAction {
        match self {
            // Another replica or group can serve the request.
            RequestError::WrongGroup { .. } | RequestError::NotPrimary { .. } | RequestError::CannotServe { .. } => {
                ErrorAction::Redirect
            }

            // The cause is temporary, and the request was not applied.
            RequestError::NotReady
            | RequestError::Fenced
            | RequestError::NotEnoughReplicas { .. }
            | RequestError::NoMajority { .. }
            | RequestError::AwaitsNodes { .. }
            | RequestError::NoQuorum { .. }
            | RequestError::Overloaded
            | RequestError::Throttled { .. }
            | RequestError::DeadlineExceeded
            | RequestError::Locked { .. }
            | RequestError::TransactionsPaused
            | RequestError::SlotMoving
            | RequestError::Stopped { .. }
            | RequestError::Reconnect
            | RequestError::ReceiptViolated { .. }
            | RequestError::Unreachable { .. } => ErrorAction::Retry,

            // The same request would fail in the same way.
            RequestError::HistoryLost { .. }
            | RequestError::Compacted { .. }
            | RequestError::SnapshotLost { .. }
            | RequestError::NotWhole { .. }
            | RequestError::GroupSilent { .. }
            | RequestError::TooManySnapshots { .. }
            | RequestError::IllegalLevel { .. }
            | RequestError::NotInMode { .. }
            | RequestError::TooManySiblings
            | RequestError::NotIncremented { .. }
            | RequestError::UnknownKeyspace { .. }
            | RequestError::Invalid { .. }
            | RequestError::TransactionIdReused { .. }
            | RequestError::IdempotencyKeyReused
            | RequestError::NoTransactions { .. }
            | RequestError::Unauthenticated
            | RequestError::Denied { .. }
            | RequestError::QuotaExceeded { .. }
            | RequestError::OutcomeExpired => ErrorAction::FixRequest,

            // A new attempt helps only after some causes of an abort, such as a conflict.
            RequestError::Aborted { cause, .. } if cause.is_worth_a_retry() => ErrorAction::RestartTransaction,
            RequestError::Aborted { .. } => ErrorAction::FixRequest,
            RequestError::Unknown { .. } | RequestError::Unfinished { .. } => ErrorAction::CheckOutcome,
            RequestError::NoDataLeft | RequestError::DiskFull { .. } => ErrorAction::Operator,
        }
    }

    /// Short stable name for metrics, scripts and the wire.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            RequestError::WrongGroup { .. } => "WRONG_GROUP",
            RequestError::SlotMoving => "SLOT_MOVING",
            RequestError::NotPrimary { .. } => "NOT_PRIMARY",
            RequestError::CannotServe { .. } => "CANNOT_SERVE",
            RequestError::NotReady => "NOT_READY",
            RequestError::Fenced => "FENCED",
            RequestError::NotEnoughReplicas { .. } => "NOT_ENOUGH_REPLICAS",
            RequestError::NoMajority { .. } => "NO_MAJORITY",
            RequestError::AwaitsNodes { .. } => "AWAITS_NODES",
            RequestError::NoQuorum { .. } => "NO_QUORUM",
            RequestError::Overloaded | RequestError::Throttled { .. } => "OVERLOADED",
            RequestError::DeadlineExceeded => "DEADLINE_EXCEEDED",
            RequestError::HistoryLost { .. } => "HISTORY_LOST",
            RequestError::Compacted { .. } => "COMPACTED",
            RequestError::IllegalLevel { .. } => "ILLEGAL_LEVEL",
            RequestError::NotInMode { .. } => "NOT_IN_MODE",
            RequestError::TooManySiblings => "TOO_MANY_SIBLINGS",
            RequestError::NotIncremented { .. } => "NOT_INCREMENTED",
            RequestError::UnknownKeyspace { .. } => "UNKNOWN_KEYSPACE",
            RequestError::Invalid { .. } => "INVALID",
            RequestError::OutcomeExpired => "OUTCOME_EXPIRED",
            RequestError::Unknown { .. } => "UNKNOWN",
            RequestError::Stopped { .. } => "STOPPED",
            RequestError::NoDataLeft => "NO_DATA_LEFT",
            RequestError::DiskFull { .. } => "DISK_FULL",
            RequestError::QuotaExceeded { .. } => "QUOTA_EXCEEDED",
            RequestError::Unfinished { .. } => "UNFINISHED",
            RequestError::Aborted { .. } => "ABORTED",
            RequestError::Locked { .. } => "LOCKED",
            RequestError::TransactionsPaused => "TRANSACTIONS_PAUSED",
            RequestError::SnapshotLost { .. } => "SNAPSHOT_LOST",
            RequestError::NotWhole { .. } => "NOT_WHOLE",
            RequestError::GroupSilent { .. } => "GROUP_SILENT",
            RequestError::TooManySnapshots { .. } => "TOO_MANY_SNAPSHOTS",
            RequestError::TransactionIdReused { .. } => "TRANSACTION_ID_REUSED",
            RequestError::IdempotencyKeyReused => "IDEMPOTENCY_KEY_REUSED",
            RequestError::Reconnect => "RECONNECT",
            RequestError::NoTransactions { .. } => "NO_TRANSACTIONS",
            RequestError::Unauthenticated => "UNAUTHENTICATED",
            RequestError::Denied { .. } => "PERMISSION_DENIED",
            RequestError::ReceiptViolated { .. } => "RECEIPT_VIOLATED",
            RequestError::Unreachable { .. } => "UNREACHABLE",
        }
    }

    /// Returns only the cause of the error, for embedding in another error's message. The outer error states whether
    /// the request was applied and what to do next.
    #[must_use]
    pub fn why(&self) -> String {
        Cause(self).to_string()
    }

    /// Converts `Unknown` to `Unreachable` for a read-only request. A read changes nothing, so the caller can always
    /// retry it.
    #[must_use]
    pub fn of_read(self) -> Self {
        match self {
            RequestError::Unknown { reason } => {
                RequestError::Unreachable { reason: format!("the read failed ({reason}); retry it") }
            }
            other => other,
        }
    }
}

impl WriteOutcome {
    /// Converts the outcomes that clients receive as errors. Groups report them as outcomes, so that one key does not
    /// fail the other writes of its request.
    ///
    /// # Errors
    /// The outcome is [`Self::NotIncremented`] or [`Self::TooManySiblings`].
    pub fn into_result(self) -> Result<Self, RequestError> {
        match self {
            WriteOutcome::NotIncremented { overflow } => Err(RequestError::NotIncremented { overflow }),
            WriteOutcome::TooManySiblings => Err(RequestError::TooManySiblings),
            outcome => Ok(outcome),
        }
    }
}

/// The first part of an error's text: what failed.
struct Cause<'a>(&'a RequestError);

impl fmt::Display for Cause<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            RequestError::WrongGroup { map_version } => {
                write!(f, "this node does not own the key in cluster map version {map_version}")
            }
            RequestError::NotPrimary { hint: Some(node) } => {
                write!(f, "this node is not the primary (last known primary: {node})")
            }
            RequestError::NotPrimary { hint: None } => {
                f.write_str("this node is not the primary and does not know which node is")
            }
            RequestError::CannotServe { level, bound, .. } => {
                write!(f, "this replica cannot serve {level} reads")?;
                match bound {
                    Some(bound) => write!(f, " (its data may be {} ms old)", bound.as_millis()),
                    None => Ok(()),
                }
            }
            RequestError::SlotMoving => f.write_str("the key's slot is moving to another group"),
            RequestError::NotReady => f.write_str("the replica is not ready yet"),
            RequestError::Fenced => {
                f.write_str("the primary's lease expired, and the in-sync replicas did not confirm its role in time")
            }
            RequestError::NotEnoughReplicas { have, need } => {
                write!(f, "too few replicas are in sync (in sync: {have}, min_in_sync: {need})")
            }
            RequestError::NoMajority { group, have, need } => {
                write!(f, "no majority of the voters of {group} is reachable (reachable: {have}, needed: {need})")
            }
            RequestError::AwaitsNodes { group, nodes } => {
                write!(f, "{group} has no primary and waits for")?;
                nodes.iter().try_for_each(|node| write!(f, " {node}"))?;
                f.write_str(", which may have writes that the running replicas lack")
            }
            RequestError::NoQuorum { reachable, required } => write!(
                f,
                "too few replicas are reachable for the quorum (reachable: {reachable}, required: {required})"
            ),
            RequestError::Overloaded | RequestError::Throttled { .. } => f.write_str("the server is overloaded"),
            RequestError::DeadlineExceeded => f.write_str("the deadline passed"),
            RequestError::HistoryLost { group: GroupId::ZERO, .. } => {
                f.write_str("the token belongs to another keyspace or cluster, or to one that was replaced or restored")
            }
            RequestError::HistoryLost { group, seen } => {
                write!(f, "a failover of group {group} lost entry {seen}, which this session or watch has seen")
            }
            RequestError::Compacted { group, after, kept_after } => write!(
                f,
                "group {group} has compacted its log up to index {kept_after}, but the watch is still at index {after}"
            ),
            RequestError::IllegalLevel { level, mode } => write!(f, "{mode} keyspaces cannot serve {level} reads"),
            RequestError::NotInMode { feature, mode } => {
                write!(f, "{mode} keyspaces do not support {}", feature.name())
            }
            RequestError::TooManySiblings => f.write_str("the key has too many siblings"),
            RequestError::NotIncremented { overflow: true } => {
                f.write_str("the counter would leave the range of a signed 64-bit integer")
            }
            RequestError::NotIncremented { overflow: false } => f.write_str("the key's value is not a decimal integer"),
            RequestError::UnknownKeyspace { keyspace } => write!(f, "no keyspace '{keyspace}'"),
            RequestError::IdempotencyKeyReused => f.write_str("the idempotency key belongs to another request"),
            RequestError::Reconnect => f.write_str("the router is retiring this connection"),
            RequestError::OutcomeExpired => f.write_str("the idempotency key or transaction id has expired"),
            RequestError::Invalid { reason }
            | RequestError::Unknown { reason }
            | RequestError::Unfinished { reason }
            | RequestError::NotWhole { reason }
            | RequestError::Unreachable { reason } => f.write_str(reason),
            RequestError::Stopped { reason } => write!(f, "the server cannot serve the request: {reason}"),
            RequestError::NoDataLeft => f.write_str("no replica is known to have all of the group's data"),
            RequestError::Aborted { id, cause } => write!(f, "transaction {id} was aborted: {cause}"),
            RequestError::Locked { by } => write!(f, "the key is locked by transaction {by}"),
            RequestError::TransactionsPaused => {
                f.write_str("the group's transactions are paused for a backup or snapshot")
            }
            RequestError::GroupSilent { group } => write!(f, "the read needs group {group}, which has been silent"),
            RequestError::SnapshotLost { group } => {
                write!(f, "no reachable replica of group {group} still has the snapshot")
            }
            RequestError::QuotaExceeded { keyspace, used_bytes, max_bytes } => {
                write!(f, "the usage of keyspace '{keyspace}' is {used_bytes} bytes, and its max_bytes is {max_bytes}")
            }
            RequestError::DiskFull { node } => write!(f, "the disk of {node} is full, and the write needs its replica"),
            RequestError::TooManySnapshots { group, most } => {
                write!(f, "group {group} already keeps {most} snapshots or backups")
            }
            RequestError::TransactionIdReused { id } => {
                write!(f, "transaction id {id} was already used for another transaction")
            }
            RequestError::NoTransactions { keyspace, mode } => {
                write!(f, "keyspace '{keyspace}' is {mode} and does not support transactions")
            }
            RequestError::Unauthenticated => f.write_str("the request has no valid token"),
            RequestError::Denied { scope, right } => write!(f, "the token lacks the right '{scope}:{right}'"),
            RequestError::ReceiptViolated { reason } => {
                write!(f, "the response was withheld because its receipt does not prove the requested level ({reason})")
            }
        }
    }
}

/// Says what failed, whether the request was applied, and what to do next.
impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = match self {
            // In these variants, `reason` is already the complete message.
            RequestError::Invalid { reason }
            | RequestError::Unreachable { reason }
            | RequestError::NotWhole { reason }
            | RequestError::Unfinished { reason } => return f.write_str(reason),
            RequestError::Unknown { reason } => {
                return write!(
                    f,
                    "the request may have been applied ({reason}); check the outcome before you repeat it"
                );
            }
            RequestError::Locked { by } => {
                return write!(
                    f,
                    "{}; the request was not applied; retry, or inspect that transaction with `fulcrum txn show {by}`",
                    Cause(self)
                );
            }

            RequestError::WrongGroup { .. } => "the request was not applied; refresh the cluster map and retry",
            RequestError::NotPrimary { .. } => "the request was not applied; if retries fail, see `fulcrum status`",
            RequestError::SlotMoving => "the request was not applied; retry (see `fulcrum status` if retries fail)",
            RequestError::CannotServe { .. } => "retry at another replica or allow a weaker level",
            RequestError::NotReady | RequestError::Fenced => {
                "the request was not applied; retry (see `fulcrum status` if retries fail)"
            }
            RequestError::NotEnoughReplicas { .. } => {
                "the request was not applied; restart the missing replicas (see `fulcrum status`)"
            }
            RequestError::AwaitsNodes { .. } => {
                "the request was not applied; start these nodes, or run `fulcrum failover force --all` if they are lost"
            }
            RequestError::NoMajority { .. } | RequestError::NoQuorum { .. } => {
                "the request was not applied; start the missing nodes or repair their network (see `fulcrum status`)"
            }
            RequestError::Overloaded | RequestError::Throttled { .. } => {
                "the request was not applied; retry after a pause, with fewer requests at a time"
            }
            RequestError::DeadlineExceeded => "the request was not applied; retry with a longer deadline",
            RequestError::HistoryLost { group: GroupId::ZERO, .. } => {
                "the request was not applied; start a new session, scan or watch"
            }
            RequestError::HistoryLost { .. } => {
                "the request was not applied; start a new session or watch (see `fulcrum failover report`)"
            }
            RequestError::GroupSilent { .. } => "to wait for the group, repeat the read without `silent_groups`",
            RequestError::Compacted { .. } => "start a new watch that begins with the current state",
            RequestError::IllegalLevel { .. } => {
                "use level bounded, session or eventual, or use a sync, raft or paxos keyspace"
            }
            RequestError::NotInMode { feature: Feature::Renewals, .. } => {
                "the request was not applied; use a sync, raft or paxos keyspace"
            }
            RequestError::NotInMode { feature: Feature::KeptExpiries, .. } => {
                "the request was not applied; a replica can lack the current value, so read its expiry and put with \
                 that, as `update` of the packages does"
            }
            RequestError::NotInMode { feature, .. } if feature.needs_order() => {
                "the request was not applied; use a sync, async, raft or paxos keyspace"
            }
            RequestError::NotInMode { .. } => {
                "the request was not applied; remove the causal context and the quorum, or use a leaderless keyspace"
            }
            RequestError::TooManySiblings => {
                "the request was not applied; read the key, merge its siblings, and write the result with their context"
            }
            RequestError::NotIncremented { .. } => {
                "the increment was not applied, nor any transaction with it; read the key to see its value"
            }
            RequestError::UnknownKeyspace { .. } => "see `fulcrum keyspace list`",
            RequestError::IdempotencyKeyReused => "this request was not applied; send it again with a new client id",
            RequestError::Reconnect => "the request was not applied; continue on a new connection",
            RequestError::OutcomeExpired => {
                "this attempt was not applied, but an earlier one may have been; read the data before you try again"
            }
            RequestError::Stopped { .. } => "the request was not applied; retry (see the server's log if retries fail)",
            RequestError::NoDataLeft => {
                "the request was not applied; an operator must start the group with `fulcrum failover force`"
            }
            RequestError::Aborted { cause, .. } if cause.is_worth_a_retry() => {
                "nothing of it was applied; run it again from its first read"
            }
            RequestError::Aborted { .. } => "nothing of it was applied",
            RequestError::TransactionsPaused => "the request was not applied; retry after a pause",
            RequestError::SnapshotLost { .. } => {
                "it has ended or expired, a disk was filling, or the replicas were replaced; start again with a new one"
            }
            RequestError::QuotaExceeded { .. } => {
                "the request was not applied; delete data, or ask an administrator to raise the limit with \
                 `fulcrum keyspace alter --max-bytes`; if the data is smaller, the size counts tombstones, stored \
                 outcomes or history: write less until they expire"
            }
            RequestError::DiskFull { .. } => {
                "the request was not applied; delete data, enlarge the volumes or start stopped nodes, and writes resume"
            }
            RequestError::TooManySnapshots { .. } => {
                "none was started; retry when one of those has ended (abandoned ones expire within 1 minute)"
            }
            RequestError::TransactionIdReused { .. } => "the request was not applied; use a new id for each attempt",
            RequestError::NoTransactions { .. } => "the request was not applied; use a sync, raft or paxos keyspace",
            RequestError::Unauthenticated => {
                "the request was not applied, unless the token became invalid mid-request; send a valid token \
                 as `authorization: Bearer <token>`"
            }
            RequestError::Denied { .. } => "the request was not applied; ask an operator to grant this right",
            RequestError::ReceiptViolated { .. } => "retry, and report this error to an operator",
        };

        write!(f, "{}; {advice}", Cause(self))
    }
}

impl std::error::Error for RequestError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_inside_another_does_not_repeat_the_outcome() {
        let inner = RequestError::Overloaded;
        assert!(inner.to_string().contains("was not applied"));
        let outer = RequestError::Unknown { reason: inner.why() }.to_string();
        assert!(outer.contains("may have been applied") && !outer.contains("not applied"), "{outer}");
    }
}
