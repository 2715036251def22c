//! The error of parsers and of checks of settings.

use std::fmt;

/// Input from a user or a peer is invalid. The message says what is wrong, and what is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidInput(pub String);

impl InvalidInput {
    /// Creates the error from its message.
    pub fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

impl fmt::Display for InvalidInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidInput {}

impl From<InvalidInput> for String {
    fn from(error: InvalidInput) -> Self {
        error.0
    }
}
