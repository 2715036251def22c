//! The failure of one attempt of a request.

use crate::RequestError;

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The server answered with an error.
    Rejected(RequestError),
    /// The request was not sent, so it was not applied.
    NotSent(String),
    /// The request was sent but no response arrived. It may have been applied.
    Lost(String),
}
