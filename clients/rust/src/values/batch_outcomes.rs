//! The outcomes of a batch of writes, which are its response or the content of its error.

use crate::values::unfinished::UnfinishedWrite;
use fulcrum_types::{ErrorAction, Receipt, RequestError, WriteOutcome};

/// Response to a batch of writes. Each write succeeds or fails on its own.
#[derive(Clone, Debug, Default)]
pub struct BatchWriteResult {
    /// One item per requested write, in the same order: its outcome, or why it failed.
    pub items: Vec<Result<WriteOutcome, RequestError>>,
    /// One receipt per group and request.
    pub receipts: Vec<Receipt>,
    /// Writes that failed with [`RequestError::Unknown`]. Look up their outcome with [`crate::Client::outcome`].
    pub unfinished: Vec<UnfinishedWrite>,
}

impl BatchWriteResult {
    /// Returns the items of the writes that have failed, or whose condition did not hold.
    pub(crate) fn failures(&self) -> impl Iterator<Item = &Result<WriteOutcome, RequestError>> {
        self.items.iter().filter(|item| !item.as_ref().is_ok_and(WriteOutcome::is_applied))
    }

    /// What to do about the failures. A batch that may have applied a write must not simply be sent again.
    pub(crate) fn action(&self) -> ErrorAction {
        let mut actions = self.items.iter().map(|item| match item {
            Ok(outcome) if outcome.is_applied() => ErrorAction::CheckOutcome,
            Ok(_) => ErrorAction::FixRequest,
            Err(error) => error.action(),
        });
        if actions.clone().any(|action| action == ErrorAction::CheckOutcome) {
            return ErrorAction::CheckOutcome;
        }
        actions.next().unwrap_or(ErrorAction::FixRequest)
    }

    pub(crate) fn describe_failures(&self) -> String {
        let first = match self.failures().next() {
            Some(Err(error)) => error.to_string(),
            _ => "its condition does not hold".to_owned(),
        };
        format!("{} of {} writes failed (the first: {first})", self.failures().count(), self.items.len())
    }
}
