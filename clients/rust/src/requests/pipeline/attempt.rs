//! The attempts of a pipelined request. The request gets a task and the state of a call only after a failure.

use super::PipelineInner;
use super::answers::{KeyAnswer, decode_op};
use super::block::RequestSlot;
use super::order::Turn;
use crate::connection::calls::{CallResult, KeyCalls, QueuedCall};
use crate::dispatch::client_inner::ActiveCall;
use crate::dispatch::history::CallHistory;
use crate::dispatch::repeats::WriteKinds;
use crate::dispatch::retry::FinalError;
use crate::dispatch::unary::Unary;
use crate::values::error::Error;
use fulcrum_api::task;
use fulcrum_api::wire::batch::BatchBuilder;
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::{AttemptError, ClientId, RequestError};
use std::sync::Arc;
use tokio::time::Instant;

/// A request, as the queues of a stream hold it.
pub(super) struct Attempt {
    pipeline: Arc<PipelineInner>,
    slot: RequestSlot,
    until: Instant,
    history: CallHistory,
    call: Option<Box<ActiveCall>>,
}

impl Attempt {
    pub(super) fn first(pipeline: Arc<PipelineInner>, slot: RequestSlot, until: Instant) -> Self {
        Self { pipeline, slot, until, history: CallHistory::new(), call: None }
    }

    fn call(&mut self) -> &mut ActiveCall {
        self.call.get_or_insert_with(|| {
            let (retries, span) =
                self.slot.with(|request, _| (request.sent.retries(), std::mem::take(&mut request.span)));
            Box::new(ActiveCall::new(self.until, retries, span))
        })
    }

    /// It is not inlined, because the future would add kilobytes to the stack frame of each response.
    #[inline(never)]
    fn spawn_retry(self, failure: AttemptError) {
        self.history.observe(Some(&failure));

        // A rejection may concern only one group, so it must not hold back other requests.
        let turn = if matches!(&failure, AttemptError::Rejected(error) if *error != RequestError::Reconnect) {
            self.slot.with(|request, _| request.order_token = None);
            None
        } else {
            Some(self.pipeline.order.reserve(self.slot.with(|request, _| request.position)))
        };
        task::spawn(self.retry(failure, turn));
    }

    /// Sends the request again after a pause, unless the failure is final. `turn` holds back later requests meanwhile.
    async fn retry(mut self, failure: AttemptError, turn: Option<Turn>) {
        let pipeline = self.pipeline.clone();
        let (router, plan, op) = self.slot.with(|request, op| (request.router, request.sent.plan(), decode_op(op)));
        let op = without_value(op);

        let prepared = self.call().prepare_retry(&pipeline.client, router, failure, WriteKinds::of_op(&op)).await;

        // A request that will not be sent again no longer keeps the pipeline at its router.
        if prepared.is_err() {
            self.slot.with(|request, _| request.order_token = None);
        }

        match prepared {
            Ok(()) => {
                if let Some(turn) = &turn {
                    turn.wait(self.until).await;
                }
                let router = pipeline.choose_router();
                self.slot.with(|request, _| request.router = router);
                pipeline.stream(router).enqueue(self);
                // Only now may the next request follow.
                drop(turn);
            }
            // The cached causal context was outdated. Read a new one, and send the write again.
            Err(FinalError::Rejected(error)) if plan.is_outdated_by(&error) => self.write_with_fresh_context().await,
            Err(error) => {
                if matches!(
                    error,
                    FinalError::Rejected(RequestError::OutcomeExpired | RequestError::IdempotencyKeyReused)
                ) {
                    pipeline.client.current_id.retire(client_of(&op));
                }
                self.fail(error);
            }
        }
    }

    /// Reads the causal context of a write and sends the write, both as ordinary calls.
    pub(super) async fn write_with_fresh_context(self) {
        let op = self.slot.with(|_, op| decode_op(op));
        let result = self.pipeline.client.write_with_fresh_context(op, self.until).await;
        match result {
            Ok(response) => self.answer(KeyAnswer::from_wire(Some(Answer::Write(response)))),
            Err(error) => self.fail(error),
        }
    }

    fn answer(self, answer: Result<KeyAnswer, Error>) {
        self.note_write();
        if let Some(mut call) = self.call {
            call.end_span(&Ok(()));
        }
        self.slot.answer(answer);
    }

    /// Tells the client's mirrors if the request is a write.
    fn note_write(&self) {
        let mirrors = &self.pipeline.client.mirrors;
        if mirrors.is_empty() {
            return;
        }
        match self.slot.with(|_, op| decode_op(op)) {
            Op::Put(put) => put.note_writes(mirrors),
            Op::Delete(delete) => delete.note_writes(mirrors),
            Op::Increment(increment) => increment.note_writes(mirrors),
            Op::Append(append) => append.note_writes(mirrors),
            _ => {}
        }
    }

    fn fail(mut self, error: FinalError) {
        if matches!(error, FinalError::Unknown(_)) {
            self.note_write();
        }
        let result = Err(error);
        self.call().end_span(&result);
        self.slot.answer(result.map_err(Error::from));
    }
}

/// The client id in the idempotency key of a write.
fn client_of(op: &Op) -> ClientId {
    let key = match op {
        Op::Put(put) => put.idempotency,
        Op::Delete(delete) => delete.idempotency,
        Op::Increment(increment) => increment.idempotency,
        Op::Append(append) => append.idempotency,
        _ => None,
    };
    ClientId(key.unwrap_or_default().client)
}

/// A request that waits for its retry must not hold a second copy of its value.
fn without_value(mut op: Op) -> Op {
    if let Op::Put(put) = &mut op {
        put.value = bytes::Bytes::new();
    }
    op
}

impl QueuedCall<KeyCalls> for Attempt {
    fn until(&self) -> Instant {
        self.until
    }

    fn is_cancelled(&self) -> bool {
        false
    }

    fn bytes(&self) -> usize {
        self.slot.with(|_, op| op.len())
    }

    fn encode(&mut self, id: u64, deadline_ms: u32, message: &mut BatchBuilder<v1::PipelineOp>) {
        // Only a retry has a history.
        let history = if self.call.is_some() { self.history.to_wire() } else { None };
        let header = v1::PipelineOp { id, deadline_ms, history, ..Default::default() };
        self.slot.with(|_, op| message.push_merged(&header, op));
    }

    fn complete(self, result: CallResult<KeyCalls>) {
        match result {
            Ok(response) => self.answer(KeyAnswer::from_wire(response.answer)),
            Err(failure) => self.spawn_retry(failure),
        }
    }
}
