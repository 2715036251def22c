//! The events of a coordinator's event loop.

use fulcrum_server::pools::Account;
use fulcrum_two_phase::{CallId, Input, Plan, PlannedRead, Reply, RequestId};
use fulcrum_types::{AbortCause, Answered, Mono, Participant, RequestError, Slot, TraceContext, TransactionId};
use tokio::sync::oneshot;

/// An input of the coordinator's event loop.
#[derive(Debug)]
pub(crate) enum Event {
    /// Time has passed.
    Tick,
    /// A client sent a request.
    Request(ClientRequest),
    /// A client stopped waiting for its response.
    ClientGone(RequestId),
    /// A call to a group has ended.
    Answered {
        /// The call.
        call: CallId,
        /// The group's response, or the reason why there is none.
        result: Result<Answered, RequestError>,
    },
}

/// A client's request and the channel for its response.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) request: RequestId,
    pub(crate) operation: ClientOperation,
    pub(crate) deadline: Mono,
    pub(crate) reply: oneshot::Sender<Result<Reply, RequestError>>,
    /// Keeps the request charged until the response is sent, even if the client has gone. It also pays for reads.
    pub(crate) account: Account,
    /// The parent span, if the request's trace is recorded.
    pub(crate) trace: Option<TraceContext>,
}

/// A client's request, split by group.
#[derive(Debug)]
pub(crate) enum ClientOperation {
    Commit(Plan),
    Read { id: TransactionId, parts: Vec<PlannedRead>, consistent: bool },
    LookUp { id: TransactionId, places: Vec<Participant>, home_slot: Option<Slot>, settle: Option<AbortCause> },
}

impl ClientOperation {
    /// Returns whether the request is cancelled when its client stops waiting. A commit with writes or conditions is
    /// not cancelled, because its client may have lost only the connection and may retry. Cancelling would abort the
    /// attempt and make that retry fail.
    pub(crate) fn ends_with_its_client(&self) -> bool {
        match self {
            ClientOperation::Commit(plan) => plan.is_read_only(),
            ClientOperation::Read { .. } | ClientOperation::LookUp { .. } => true,
        }
    }

    pub(crate) fn into_input(self, request: RequestId, deadline: Mono) -> Input {
        match self {
            ClientOperation::Commit(plan) => Input::Commit { request, plan, deadline },
            ClientOperation::Read { id, parts, consistent } => Input::Read { request, id, parts, consistent, deadline },
            ClientOperation::LookUp { id, places, home_slot, settle } => {
                Input::LookUp { request, id, places, home_slot, settle, deadline }
            }
        }
    }
}
