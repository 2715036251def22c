//! The error of parsers and of checks of settings.

/// Input from a user or a peer is invalid. The message says what is wrong, and what is valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidInput(pub String);

impl InvalidInput {
    /// Creates the error from its message.
    pub fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

impl From<InvalidInput> for String {
    fn from(error: InvalidInput) -> Self {
        error.0
    }
}
