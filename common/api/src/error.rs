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

/// Appends the messages of an error's causes to `text`. Skips each message that `text` already contains.
#[must_use]
pub fn chain_of(mut text: String, error: &(dyn std::error::Error + 'static)) -> String {
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
