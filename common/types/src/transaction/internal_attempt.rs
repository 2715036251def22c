//! The ids of *internal attempts*, which a coordinator runs for one attempt of a client.
//!
//! An internal attempt has the client's attempt as its priority. Its id has the same begin time, so both expire together.
//! The complement of the client id tells it apart from a retry by the client.

use super::{PrepareRequest, Priority, TransactionId};
use crate::Sequence;

impl TransactionId {
    /// The id of an internal attempt for the client's attempt `self`. Use it with `self` as the priority.
    #[must_use]
    pub fn internal_attempt(self, sequence: impl Into<Sequence>) -> Self {
        Self::new(self.begun_at_ms, !self.client.0, sequence)
    }

    /// The id by which the client knows an attempt with this `priority`. It differs only for an internal attempt.
    #[must_use]
    pub fn of_client(self, priority: Priority) -> Self {
        let Priority(attempt) = priority;
        if self == attempt.internal_attempt(self.sequence) { attempt } else { self }
    }
}

impl PrepareRequest {
    /// The client's attempt that this request decides, if it is the home group's prepare of an internal attempt.
    #[must_use]
    pub fn client_attempt(&self) -> Option<TransactionId> {
        let attempt = self.id.of_client(self.priority);
        if attempt != self.id && self.decides() { Some(attempt) } else { None }
    }
}
