//! Serves pipelines: streams that carry many small operations. One task serves each stream.
//!
//! The task passes each message of the client to a [`Submission`], which starts its operations. The gets and writes of
//! one message are [coalesced](coalesce). The results collect in the [`Outbox`], and the task sends all that are
//! available as one message.
//!
//! The task stops reading the stream while too many operations are in flight, while their memory is spent, or while the
//! client does not read its responses.
//!
//! When the router shuts down or retires the connection, the task rejects new operations, answers those in flight and
//! ends the stream. The client then continues on another connection.

mod coalesce;
mod outbox;
mod submission;

use crate::cuts::Snapshots;
use crate::dispatch::Dispatch;
use crate::kv::silent_groups::reject_silent;
use crate::kv::whole::Reads;
use fulcrum_api::wire::batch::{PipelineRequest, PipelineResponse};
use fulcrum_api::wire::{status, trace, v1};
use fulcrum_cluster::limits;
use fulcrum_server::auth::Caller;
use fulcrum_server::auth::needs::check_operation;
use fulcrum_server::listener::{Batches, Retirement, StreamEnd, end_retired_pipeline};
use fulcrum_server::telemetry::in_trace;
use fulcrum_types::RequestError;
use futures::StreamExt;
use outbox::Outbox;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use submission::Submission;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum number of operations in flight per pipeline. Above this limit, the router stops reading the stream.
const IN_FLIGHT_MAX: usize = 4096;
/// The same limit while more than half of the allowed requests of the router are in flight. Not reading slows a client
/// down, whereas a rejected client would send again at once.
const IN_FLIGHT_MAX_IF_CROWDED: usize = 64;

/// What the task of a stream shares with its operations in flight.
pub(super) struct Pipeline {
    dispatch: Arc<Dispatch>,
    snapshots: Arc<Snapshots>,
    /// Deadline of operations that specify none.
    default_deadline: Duration,
    caller: Caller,
    outbox: Outbox,
    /// Cancelled when the stream has ended. Responses are no longer needed then.
    ended: CancellationToken,
}

/// Serves one pipeline until it ends.
pub(super) async fn serve(
    pipeline: Arc<Pipeline>,
    retirement: Retirement,
    mut requests: Batches<v1::PipelineOp>,
    answers: mpsc::Sender<Result<PipelineResponse, Status>>,
) {
    let _end_on_return = pipeline.ended.clone().drop_guard();
    let mut stream_end = pin!(retirement.stream_end());
    let mut in_flight = 0;
    let mut is_open = true;
    let mut end = None;

    while (is_open && end.is_none()) || in_flight > 0 {
        tokio::select! {
            () = pipeline.outbox.filled() => {
                let (messages, count) = pipeline.outbox.take();
                in_flight -= count;
                for message in messages {
                    if answers.send(Ok(message)).await.is_err() {
                        return;
                    }
                }
            }

            received = requests.next(), if is_open && in_flight < pipeline.in_flight_max() => {
                let Some(received) = received else {
                    is_open = false;
                    continue;
                };
                let Ok((message, account)) = received else { return };
                match account.enter(|| pipeline.receive(message, end)) {
                    Ok(count) => in_flight += count,
                    Err(error) => {
                        // The stream ends even if the client has gone and misses the error.
                        let _ = answers.send(Err(status::error_to_status(&error))).await;
                        return;
                    }
                }
            }

            reason = &mut stream_end, if end.is_none() => end = Some(reason),
        }
    }

    if end == Some(StreamEnd::Retired) && is_open {
        end_retired_pipeline(requests, answers).await;
    }
}

impl Pipeline {
    pub(super) fn new(reads: Reads, default_deadline: Duration, caller: Caller) -> Arc<Self> {
        let Reads { dispatch, snapshots, .. } = reads;
        Arc::new(Self {
            dispatch,
            snapshots,
            default_deadline,
            caller,
            outbox: Outbox::new(),
            ended: CancellationToken::new(),
        })
    }

    fn reads(&self) -> Reads {
        Reads { dispatch: self.dispatch.clone(), snapshots: self.snapshots.clone(), token_id: self.caller.short_id() }
    }

    fn in_flight_max(&self) -> usize {
        if self.dispatch.is_crowded() { IN_FLIGHT_MAX_IF_CROWDED } else { IN_FLIGHT_MAX }
    }

    /// Submits or rejects each operation of a message, and returns their number. Each of them gets one response.
    fn receive(self: &Arc<Self>, message: PipelineRequest, end: Option<StreamEnd>) -> Result<usize, RequestError> {
        let count = message.count();
        if count > limits::MAX_BATCH_OPS {
            return Err(too_many(count));
        }

        let view = self.dispatch.table.view();
        let mut submission = Submission::new(self, &view);
        for operation in message.items() {
            let operation = operation?;
            let id = operation.id;
            let submitted = self.check(&operation, end).and_then(|()| submission.add(operation));
            if let Err(error) = submitted {
                self.outbox.reject(id, &error);
            }
        }

        submission.finish();
        Ok(count)
    }

    /// Fails if the caller lacks a right for the operation, if it needs a silent group, or if the stream is ending.
    fn check(&self, operation: &v1::PipelineOp, end: Option<StreamEnd>) -> Result<(), RequestError> {
        // `Submission::add` rejects an empty operation.
        let Some(op) = &operation.op else { return Ok(()) };
        in_trace(trace::from_wire(&operation.trace), || check_operation(op, &self.caller))?;
        reject_silent(op, &self.dispatch)?;
        end.map_or(Ok(()), |end| Err(end.error()))
    }
}

fn too_many(ops: usize) -> RequestError {
    let most = limits::MAX_BATCH_OPS;
    let reason = format!("the message has {ops} operations, the limit is {most}; none was applied; split the message");
    RequestError::Invalid { reason }
}

#[cfg(test)]
mod tests;
