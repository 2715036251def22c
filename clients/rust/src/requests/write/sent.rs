//! Converts the response to a write, and records it in the session and the known contexts.

use crate::dispatch::retry::FinalError;
use crate::handles::options::RequestOptions;
use crate::requests::causal::{ContextPlan, check_ordered};
use crate::requests::pipeline::PipelineResult;
use crate::values::answer::WriteResult;
use crate::values::client_id::IdempotencyKeyGuard;
use crate::values::error::Error;
use crate::values::unfinished::UnfinishedWrite;
use bytes::Bytes;
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer};
use fulcrum_types::{IdempotencyKey, WriteOp};
use std::sync::Arc;

/// What the client keeps of a write until its response arrives.
pub(super) struct SentWrite {
    options: RequestOptions,
    key: Bytes,
    is_put: bool,
    plan: ContextPlan,
}

impl SentWrite {
    pub(super) fn new(options: RequestOptions, op: WriteOp, plan: ContextPlan) -> Self {
        let is_put = op.mutation.value().is_some();
        Self { options, key: op.key, is_put, plan }
    }

    /// Converts and records the response. Fails if the plan has assumed the wrong mode.
    pub(super) fn finish(
        &self,
        response: v1::WriteResponse,
        idempotency: IdempotencyKey,
    ) -> Result<WriteResult, Error> {
        let written = WriteResult::from_wire(response, idempotency)?;
        self.options.observe_write(&self.key, self.is_put, &written);
        if self.plan == ContextPlan::AssumeOrdered {
            check_ordered(&written.receipt)?;
        }
        Ok(written)
    }

    /// Like [`Self::finish`], for the result from a pipeline. After an unknown outcome, the error keeps `key_guard`.
    pub(super) fn finish_pipelined(
        self,
        result: PipelineResult,
        keyspace: String,
        key_guard: IdempotencyKeyGuard,
    ) -> Result<WriteResult, Error> {
        let reason = match result {
            Ok(response) => match response.answer {
                Some(Answer::Write(response)) => return self.finish(response, key_guard.key),
                _ => "unexpected response type for a write".into(),
            },
            Err(FinalError::Unknown(reason)) => reason,
            Err(error) => return Err(error.into()),
        };

        let is_leaderless = self.options.contexts.is_leaderless();
        let write = UnfinishedWrite { keyspace, key: self.key, key_guard: Arc::new(key_guard), is_leaderless };
        Err(Error::Unknown { reason, write })
    }
}
