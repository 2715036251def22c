//! The error of connections between processes, and the text of nested errors.

use thiserror::Error;
use tonic::Status;

/// Another process cannot be reached, or has not answered a call. The message gives the reason.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Unreachable(pub String);

impl Unreachable {
    /// Creates the error from its message.
    pub fn new(reason: impl ToString) -> Self {
        Self(reason.to_string())
    }
}

impl From<Status> for Unreachable {
    fn from(status: Status) -> Self {
        Self::new(status.message())
    }
}

impl From<Unreachable> for Status {
    fn from(error: Unreachable) -> Self {
        Self::unavailable(error.0)
    }
}

/// Whether a request was not sent, because no connection could be made.
#[must_use]
pub fn is_connect_error(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<tonic::ConnectError>())
}

fn causes(error: &dyn std::error::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |cause| cause.source())
}

/// Appends the messages of an error's causes to `text`. Skips each message that `text` already contains.
#[must_use]
pub fn chain_of(mut text: String, error: &(dyn std::error::Error + 'static)) -> String {
    for cause in causes(error) {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
    }
    text
}
