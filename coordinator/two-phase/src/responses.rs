//! Classifies the responses of groups.

use fulcrum_types::{Answer, Answered, ErrorAction, Receipt, RequestError, TransactionAnswer};

/// A group's response to a transaction operation, with its receipt.
pub(crate) type GroupResponse = Result<(TransactionAnswer, Receipt), RequestError>;

pub(crate) fn transaction_response(result: Result<Answered, RequestError>) -> GroupResponse {
    let Answered { answer, receipt } = result?;
    match answer {
        Answer::Transaction(answer) => Ok((answer, receipt)),
        _ => Err(unexpected_response()),
    }
}

/// Returns the error for a response of the wrong type. It leaves the outcome unknown.
pub(crate) fn unexpected_response() -> RequestError {
    RequestError::Unknown { reason: "internal error: unexpected response type from the group".into() }
}

/// Stores `error` in `last` as the latest reason for a retry. `DeadlineExceeded` and `Unknown` are uninformative, so
/// they are stored only if `last` is empty.
pub(crate) fn record_retry_reason(last: &mut Option<RequestError>, error: RequestError) {
    let is_uninformative = matches!(error, RequestError::Unknown { .. } | RequestError::DeadlineExceeded);
    if last.is_none() || !is_uninformative {
        *last = Some(error);
    }
}

/// Returns whether repeating a call to a group cannot succeed.
#[must_use]
pub fn is_final(error: &RequestError) -> bool {
    match error {
        // This error is unexpected, because groups report an abort as a vote or a decision. Treat it as retryable.
        RequestError::Aborted { .. } => false,
        RequestError::WrongGroup { .. } | RequestError::DiskFull { .. } | RequestError::AwaitsNodes { .. } => true,
        error => error.action() == ErrorAction::FixRequest,
    }
}
