//! Serves many calls on one stream, in one task. Responses that are ready together share a message.
//!
//! The task reads the stream only while fewer than 4,096 calls are in flight and the client consumes its responses. If
//! the client disconnects, its transaction reads are cancelled and its commits continue, as with unary calls. If the
//! service stops or retires the connection, the task rejects new calls, answers those in flight and ends the stream.
//! The client then continues on another connection.

use super::TransactionsService;
use fulcrum_api::wire::batch::{TransactionPipelineRequest, TransactionPipelineResponse};
use fulcrum_api::wire::v1::transaction_answer::Answer;
use fulcrum_api::wire::v1::transaction_call::Call;
use fulcrum_api::wire::{self, status, v1};
use fulcrum_cluster::limits;
use fulcrum_server::auth::Caller;
use fulcrum_server::call::begin;
use fulcrum_server::listener::{Batches, Retirement, StreamEnd, end_retired_pipeline};
use fulcrum_server::telemetry::with_trace;
use fulcrum_types::RequestError;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;

/// Maximum number of calls in flight on one stream. At this limit, the task stops reading the stream.
const IN_FLIGHT_MAX: usize = 4096;

/// Serves one stream until it ends.
pub(crate) async fn serve(
    service: TransactionsService,
    caller: Caller,
    retirement: Retirement,
    mut requests: Batches<v1::TransactionCall>,
    answers: mpsc::Sender<Result<TransactionPipelineResponse, Status>>,
) {
    let mut in_flight = FuturesUnordered::new();
    let mut ready = fulcrum_server::pools::response_batches();
    let mut is_reading = true;
    let mut stream_end = pin!(retirement.stream_end());
    let mut end = None;

    while (is_reading && end.is_none()) || !in_flight.is_empty() {
        tokio::select! {
            Some(answer) = in_flight.next() => {
                // All responses that are ready now share their messages.
                ready.push(&answer);
                while let Some(Some(answer)) = in_flight.next().now_or_never() {
                    ready.push(&answer);
                }
                while !ready.is_empty() {
                    if answers.send(Ok(ready.take())).await.is_err() {
                        return;
                    }
                }
            }
            // A message starts its calls. The end of the stream lets the calls in flight finish.
            message = requests.next(), if is_reading && in_flight.len() < IN_FLIGHT_MAX => match message {
                Some(Ok((batch, account))) => match decode_calls(batch) {
                    Ok(calls) => for call in calls {
                        in_flight.push(account.for_nested_call().scope(service.execute(&caller, call, end)));
                    },
                    Err(error) => {
                        // The stream ends even if the client has gone and misses the error.
                        let _ = answers.send(Err(status::error_to_status(&error))).await;
                        return;
                    }
                },
                None => is_reading = false,
                Some(Err(_)) => return,
            },
            reason = &mut stream_end, if end.is_none() => end = Some(reason),
        }
    }

    if end == Some(StreamEnd::Retired) && is_reading {
        end_retired_pipeline(requests, answers).await;
    }
}

/// Decodes all calls of a message. One invalid call rejects the whole message.
fn decode_calls(batch: TransactionPipelineRequest) -> Result<Vec<v1::TransactionCall>, RequestError> {
    let count = batch.count();
    let limit = limits::MAX_BATCH_OPS;
    if count > limit {
        let reason =
            format!("the message has {count} calls, at most {limit} are allowed; none was executed; split the message");
        return Err(RequestError::Invalid { reason });
    }
    batch.items().map(|call| Ok(call?)).collect()
}

impl TransactionsService {
    /// Executes one call of a stream. An error becomes the call's answer, so that the stream continues.
    async fn execute(
        &self,
        caller: &Caller,
        call: v1::TransactionCall,
        end: Option<StreamEnd>,
    ) -> v1::TransactionAnswer {
        // A deadline of 0 selects the default.
        let timeout = if call.deadline_ms > 0 { Some(Duration::from_millis(call.deadline_ms.into())) } else { None };
        let until = self.deadline(timeout);
        let parent = wire::trace::from_wire(&call.trace);
        let history = call.history.as_deref();

        // Each call gets the span of the equivalent unary call.
        let answer = match call.call {
            _ if let Some(end) = end => Err(end.error()),
            Some(Call::Read(read)) => {
                let span = begin("fulcrum.v1.Transactions/Read", parent);
                let trace = span.context();
                let answer = with_trace(trace, self.serve_read(caller, read, history, until, trace)).await;
                span.end(answer.as_ref().err());
                answer.map(Answer::Read)
            }
            Some(Call::Commit(commit)) => {
                let span = begin("fulcrum.v1.Transactions/Commit", parent);
                let trace = span.context();
                let answer = with_trace(trace, self.serve_commit(caller, commit, history, until, trace)).await;
                span.end(answer.as_ref().err());
                answer.map(Answer::Commit)
            }
            None => Err(RequestError::Invalid {
                reason: "field `call` is missing, or its lists are too long; nothing was applied".into(),
            }),
        };

        let answer = answer.unwrap_or_else(|error| Answer::Error(Box::new(status::error_to_wire(&error))));
        v1::TransactionAnswer { id: call.id, answer: Some(answer) }
    }
}
