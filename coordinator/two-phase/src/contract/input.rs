//! The inputs of a coordinator's core.

use super::plan::{Plan, PlannedRead};
use fulcrum_types::{AbortCause, Answered, Mono, Participant, RequestError, Slot, TransactionId};

/// Identifies a client's request and its reply. The caller never uses an id twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Identifies a call to a group. The core never uses an id twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// An input of the core.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time has passed. Ticks must come at least every quarter of [`Options::heartbeat`](super::Options).
    Tick,
    /// A client requests a commit. If the same attempt is already in flight at this coordinator, the request waits for
    /// that attempt's outcome. Two requests with the same transaction id but different fingerprints are different
    /// transactions, and the groups reject at least one of them.
    Commit {
        /// The id of the request.
        request: RequestId,
        /// The transaction, split by group.
        plan: Plan,
        /// When the client stops waiting.
        deadline: Mono,
    },
    /// A client reads.
    Read {
        /// The id of the request.
        request: RequestId,
        /// The transaction that reads.
        id: TransactionId,
        /// The keys and ranges by group. Not empty.
        parts: Vec<PlannedRead>,
        /// Whether all values must come from one consistent snapshot. A consistent read takes two rounds: the first
        /// reads the values, and the second checks that they are unchanged. The core repeats both rounds until the
        /// check succeeds or the deadline passes. Any other read takes one round.
        consistent: bool,
        /// When the client stops waiting.
        deadline: Mono,
    },
    /// A client looks up the outcome of a transaction.
    LookUp {
        /// The id of the request.
        request: RequestId,
        /// The transaction.
        id: TransactionId,
        /// Candidates for the transaction's home group, which must be among them. The core queries all candidates and
        /// combines their answers. If `settle` is set, there must be exactly one candidate.
        places: Vec<Participant>,
        /// The slot of the first written key, if the only candidate was derived from that key.
        home_slot: Option<Slot>,
        /// Aborts the transaction with this cause unless it is decided, so that the outcome is definite.
        settle: Option<AbortCause>,
        /// When the client stops waiting.
        deadline: Mono,
    },
    /// A call has ended. This input arrives exactly once for each [`Effect::Call`](super::Effect), even if the deadline
    /// passes or the group is unreachable.
    Answered {
        /// The call.
        call: CallId,
        /// The group's response, of the type that fits the operation, or an error. Redirects have already been
        /// followed.
        result: Result<Answered, RequestError>,
    },
    /// The client stopped waiting, so no reply is needed. The core aborts the transaction unless all participants have
    /// voted yes, or the home group has been asked for the last vote.
    Cancelled {
        /// The request.
        request: RequestId,
    },
}
