//! Formats durations, receipts and errors for the notes of a step.

use fulcrum_client::{Error, GetResult, Receipt};
use fulcrum_types::Level;
use std::fmt::Display;
use std::time::Duration;

pub(super) use fulcrum_terminal::span;

/// Joins items with commas.
pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

/// Describes the receipt of a write.
pub(super) fn write_receipt(receipt: &Receipt) -> String {
    let epoch = receipt.epoch.0;
    let index = receipt.index.0;
    let nodes = list(&receipt.acknowledged_by);
    format!("receipt: epoch {epoch}, index {index}, durable on {nodes}")
}

/// Returns the value of a read as text.
pub(super) fn value(got: &GetResult) -> String {
    let text = got.value.as_ref().map(|found| String::from_utf8_lossy(&found.value));
    text.map_or("no value".to_owned(), Into::into)
}

/// Describes the response to a read: its level, value and receipt.
pub(super) fn read(got: &GetResult) -> String {
    let receipt = &got.receipt;
    let staleness = match receipt.staleness {
        // The bound of a linearizable read is only the time that the read itself took.
        _ if receipt.achieved == Level::Linearizable => "up to date".to_owned(),
        Some(Duration::ZERO) => "up to date".to_owned(),
        Some(bound) => format!("at most {} stale", span(bound)),
        None => "staleness unknown".to_owned(),
    };
    let level = receipt.achieved;
    let node = receipt.replica;
    let index = receipt.index.0;
    let value = value(got);
    format!("{level} read at {node} returns {value} (receipt: index {index}, {staleness})")
}

/// Describes an error by its code and cause.
pub(super) fn error(error: &Error) -> String {
    let cause = error.request_error().map_or_else(|| error.to_string(), |error| error.why());
    format!("{}: {cause}", error.code())
}
