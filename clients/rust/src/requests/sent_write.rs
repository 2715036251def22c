//! Converts the response to a write, and records it in the session and the known contexts.

use crate::handles::options::{Observers, RequestOptions};
use crate::requests::causal::{ContextPlan, check_ordered};
use crate::values::answer::WriteResult;
use crate::values::client_id::IdempotencyKeyGuard;
use crate::values::error::Error;
use crate::values::unfinished::UnfinishedWrite;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_types::{IdempotencyKey, Receipt, WriteOp, WriteOutcome};
use std::sync::Arc;

/// What the client keeps of a write until its response arrives.
pub(crate) struct SentWrite {
    observers: Observers,
    is_put: bool,
    plan: ContextPlan,
}

impl SentWrite {
    pub(crate) fn new(options: RequestOptions, op: &WriteOp, plan: ContextPlan) -> Self {
        Self { observers: options.into(), is_put: op.mutation.value().is_some(), plan }
    }

    /// Converts and records the response. Fails if the plan has assumed the wrong mode.
    pub(crate) fn finish(
        &self,
        key: &[u8],
        response: v1::WriteResponse,
        idempotency: IdempotencyKey,
    ) -> Result<WriteResult, Error> {
        let written = WriteResult::from_wire(response, idempotency)?;
        self.record(key, &written.outcome, &written.receipt)?;
        Ok(written)
    }

    pub(crate) fn plan(&self) -> ContextPlan {
        self.plan
    }

    /// The error keeps `key_guard`, so that the caller can look up the outcome.
    pub(crate) fn unknown_outcome(
        &self,
        reason: String,
        keyspace: String,
        key: &[u8],
        key_guard: IdempotencyKeyGuard,
    ) -> Error {
        let key = Bytes::copy_from_slice(key);
        let is_leaderless = self.observers.contexts.is_leaderless();
        let write = UnfinishedWrite { keyspace, key, key_guard: Arc::new(key_guard), is_leaderless, commit: None };
        Error::Unknown { reason, write }
    }

    /// Like [`Self::finish`], for a response that is already converted.
    pub(crate) fn record(&self, key: &[u8], outcome: &WriteOutcome, receipt: &Receipt) -> Result<(), Error> {
        self.observers.observe(receipt);
        self.observers.contexts.observe_write(key, self.is_put, outcome);
        if self.plan == ContextPlan::AssumeOrdered {
            check_ordered(receipt)?;
        }
        Ok(())
    }
}
