//! The effects of a coordinator's core.

use super::input::{CallId, RequestId};
use super::plan::Schedule;
use fulcrum_types::{
    AbortCause, CommittedPart, GroupId, Mono, Observations, Participant, Receipt, RequestError, TransactionId,
    TransactionOperation, TransactionState, Version,
};
use std::time::Duration;

/// An action that the core asks the event loop to perform. Effects are executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Calls a group. The event loop finds the right replica, follows redirects and repeats lost calls, because every
    /// operation is idempotent. The call ends with [`Input::Answered`](super::Input), at the deadline at the latest.
    /// An operation with a home slot goes to that slot's current owner, which may differ from `to`.
    Call {
        /// The id of the call.
        call: CallId,
        /// The group.
        to: Participant,
        /// The operation.
        operation: TransactionOperation,
        /// When the response is no longer needed.
        deadline: Mono,
        /// The read or lookup request that the call belongs to. `None` for the calls of a commit, whose operation
        /// contains the transaction id.
        request: Option<RequestId>,
    },
    /// Answers a client. The core emits exactly one reply for each request that was not cancelled.
    Reply {
        /// The request.
        request: RequestId,
        /// The response or an error: [`RequestError::Aborted`] after an abort, [`RequestError::Unknown`] if the
        /// transaction may still commit. After [`RequestError::WrongGroup`], the caller can plan the same request again
        /// with a newer cluster map.
        result: Result<Reply, RequestError>,
    },
    /// Reports a fact for metrics and logs.
    Observed(Observation),
}

/// A response to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The transaction is committed. For a read-only transaction, this means that its reads form one consistent
    /// snapshot.
    Committed {
        /// Each participant, with the version of its writes. Empty if the transaction has no writes. If an earlier
        /// request has committed with another cluster map, these are the groups of that map.
        parts: Vec<CommittedPart>,
        /// Receipts of the decision and of every prepare. Together they cover all writes.
        receipts: Vec<Receipt>,
        /// Number of replication rounds that the response waited for.
        rounds: u32,
    },
    /// A condition did not hold, so this attempt can never commit.
    ConditionFailed {
        /// The group of the condition.
        group: GroupId,
        /// The index of the condition in the group's part.
        condition: u32,
        /// The key's version at that time, if it had a value.
        current: Option<Version>,
        /// The receipt of the group's answer.
        receipts: Vec<Receipt>,
    },
    /// Values by group, in the order of the request's parts.
    Values {
        /// The values, one entry for each part.
        parts: Vec<Observations>,
        /// The receipts, one for each part.
        receipts: Vec<Receipt>,
    },
    /// The known state of a transaction.
    State {
        /// The state.
        state: TransactionState,
        /// The receipt of the group that reported it.
        receipt: Receipt,
    },
}

/// A phase of a transaction, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Phase {
    /// From the client's request to the last of the votes that it has requested at once.
    Prepare,
    /// From the other votes to that of a home group that votes last, or the time to close the missing votes.
    Decide,
    /// From the decision until every participant has resolved.
    Resolve,
    /// The validation of reads.
    Validate,
}

impl Phase {
    /// The label in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The class of a commit's response, for metrics and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Ending {
    /// Committed.
    Committed,
    /// Aborted.
    Aborted(AbortCause),
    /// The client received `UNKNOWN`.
    Unknown,
    /// The client received an error other than an abort.
    Refused,
    /// The client stopped waiting.
    Cancelled,
}

impl Ending {
    /// The label in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Classifies the response to a commit.
    #[must_use]
    pub fn of(response: &Result<Reply, RequestError>) -> Self {
        match *response {
            Ok(Reply::ConditionFailed { group, condition, current, .. }) => {
                Self::Aborted(AbortCause::ConditionFailed { group, condition, current })
            }
            Ok(_) => Self::Committed,
            Err(RequestError::Aborted { cause, .. }) => Self::Aborted(cause),
            Err(RequestError::NotIncremented { overflow }) => Self::Aborted(AbortCause::NotIncremented { overflow }),
            Err(RequestError::Unknown { .. }) => Self::Unknown,
            Err(_) => Self::Refused,
        }
    }
}

/// Facts for metrics and logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// A phase has ended.
    Passed {
        /// The phase.
        phase: Phase,
        /// Duration of the phase.
        took: Duration,
    },
    /// A transaction has ended for its client.
    Ended {
        /// The transaction.
        id: TransactionId,
        /// How it ended.
        how: Ending,
        /// Number of groups in the transaction.
        participants: usize,
        /// Number of replication rounds that it waited for.
        rounds: u32,
        /// Time since the client's request.
        took: Duration,
    },
    /// A transaction on several groups has committed.
    Committed {
        /// The order in which this coordinator has requested the votes.
        schedule: Schedule,
    },
    /// A consistent read started over.
    ReadRestarted {
        /// How many times the read has restarted.
        times: u32,
    },
    /// The coordinator stopped tracking a transaction because participants did not answer. The groups finish the
    /// transaction themselves.
    TransactionAbandoned {
        /// The transaction.
        id: TransactionId,
        /// Number of participants that have not confirmed to this coordinator that they applied the decision.
        unresolved: usize,
    },
}
