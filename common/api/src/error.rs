//! The failure of one attempt of a request, and the text of nested errors.

use fulcrum_types::RequestError;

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
