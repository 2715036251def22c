//! The text of nested errors.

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
