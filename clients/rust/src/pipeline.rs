//! Batches many small requests on a few streams. This is the fastest way to send them.
//!
//! Tasks submit requests and receive futures. Each request goes into a [lane](lanes). A plain client has one lane, to
//! the routers. A smart client also has one lane per shard-node. The background task ([`runner`]) of a lane puts all
//! waiting requests into one message. It delivers responses in the order in which they arrive.
//!
//! When a router stream breaks, the task opens another one, if necessary to another router. It then sends all
//! unanswered requests again. This is safe: reads change nothing, and writes carry idempotency keys. Requests that a
//! shard-node does not answer move to the router lane. An increment for a leaderless keyspace is never sent again
//! after it may have been applied.
//!
//! The queues, the number of requests in flight, the message size and the time for each request are limited.

mod lanes;
mod runner;

use crate::answer::{GetResult, SiblingsResult, WriteResult};
use crate::causal::check_ordered;
use crate::client::Client;
use crate::client_id::IdempotencyKeyGuard;
use crate::error::{Error, UnfinishedWrite};
use crate::keyspace::RequestOptions;
use crate::retry::FinalError;
use crate::write::Guess;
use bytes::Bytes;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_types::RequestError;
use lanes::Lanes;
use prost::Message;
use runner::QueuedRequest;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// A stream for many requests. Clones share it. It ends when the last clone is dropped and all requests are answered.
///
/// ```no_run
/// use fulcrum_client::Client;
///
/// # async fn example(client: Client) -> Result<(), fulcrum_client::Error> {
/// let pipeline = client.pipeline();
/// let orders = client.keyspace("orders");
/// let mut pending = Vec::new();
/// for n in 0..1000 {
///     pending.push(orders.put(format!("order:{n}"), "new").submit(&pipeline).await?);
/// }
/// for written in pending {
///     assert!(written.await?.applied());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Pipeline {
    lanes: Arc<Lanes>,
}

/// The error message for a request that gets no response because the pipeline's background task has stopped.
const ENDED: &str = "the pipeline's runtime has stopped";

/// An encoded response. The task that awaits the response decodes it.
enum EncodedResponse {
    Get(Bytes),
    Write(Bytes),
}

type PipelineResult = Result<EncodedResponse, FinalError>;

impl Pipeline {
    pub(crate) fn start(client: Client) -> Self {
        Self { lanes: Arc::new(Lanes::new(client.inner)) }
    }

    pub(crate) async fn get(
        &self,
        request: v1::GetRequest,
        options: RequestOptions,
        until: Instant,
    ) -> Result<PendingResponse<GetResult>, Error> {
        let subject = Subject::Get(request.key.clone());
        let reply = self.submit(Op::Get(request), Guess::None, until).await?;
        Ok(PendingResponse { reply, request: Some(RequestContext { options, subject }), finish: got })
    }

    pub(crate) async fn write(
        &self,
        op: Op,
        guess: Guess,
        key_guard: Arc<IdempotencyKeyGuard>,
        options: RequestOptions,
        until: Instant,
    ) -> Result<PendingResponse<WriteResult>, Error> {
        let (keyspace, key) = match &op {
            Op::Put(request) => (&request.keyspace, &request.key),
            Op::Delete(request) => (&request.keyspace, &request.key),
            Op::Increment(request) => (&request.keyspace, &request.key),
            Op::Get(_) | Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) => {
                unreachable!("the caller passes a write of one key")
            }
        };
        let write =
            Box::new(UnfinishedWrite { keyspace: keyspace.clone(), key: key.clone(), key_guard, is_leaderless: false });
        let is_put = matches!(op, Op::Put(_));
        let reply = self.submit(op, guess, until).await?;
        Ok(PendingResponse {
            reply,
            request: Some(RequestContext { options, subject: Subject::Write { write, is_put, guess } }),
            finish: written,
        })
    }

    async fn submit(&self, op: Op, guess: Guess, until: Instant) -> Result<oneshot::Receiver<PipelineResult>, Error> {
        let (reply, replied) = oneshot::channel();
        let lane = self.lanes.of(&op);
        let span = self.lanes.begin();
        let mut queued = Box::new(QueuedRequest::new(op, until, reply, span));
        queued.guess = guess;
        let queued = match lane.try_send(queued) {
            Ok(()) => return Ok(replied),
            Err(mpsc::error::TrySendError::Full(queued) | mpsc::error::TrySendError::Closed(queued)) => queued,
        };
        match tokio::time::timeout_at(until, lane.send(queued)).await {
            Ok(Ok(())) => Ok(replied),
            Ok(Err(_)) => Err(ended()),
            Err(_) => Err(Error::Request(RequestError::DeadlineExceeded)),
        }
    }
}

/// The response to a pipelined request. Await it. If it is dropped, the request is still executed.
#[must_use = "await it to get the response"]
pub struct PendingResponse<T> {
    reply: oneshot::Receiver<PipelineResult>,
    request: Option<RequestContext>,
    finish: fn(RequestContext, Option<PipelineResult>) -> Result<T, Error>,
}

/// Information about a request that is needed when its response arrives.
struct RequestContext {
    options: RequestOptions,
    subject: Subject,
}

/// What a request reads or writes.
enum Subject {
    /// The key of a get.
    Get(Bytes),
    Write {
        /// Identifies the write for an outcome lookup. It is boxed to save memory, because thousands of requests can be
        /// pending at once.
        write: Box<UnfinishedWrite>,
        is_put: bool,
        guess: Guess,
    },
}

impl PendingResponse<GetResult> {
    pub(crate) fn with_siblings(self) -> PendingResponse<SiblingsResult> {
        PendingResponse {
            reply: self.reply,
            request: self.request,
            finish: |request, reply| SiblingsResult::of(got(request, reply)),
        }
    }
}

impl<T> Future for PendingResponse<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = ready!(Pin::new(&mut self.reply).poll(context));
        match self.request.take() {
            Some(request) => Poll::Ready((self.finish)(request, reply.ok())),
            None => Poll::Ready(Err(ended())),
        }
    }
}

fn got(request: RequestContext, reply: Option<PipelineResult>) -> Result<GetResult, Error> {
    let Subject::Get(key) = request.subject else {
        return Err(Malformed("internal error: a write was handled as a get".into()).into());
    };
    let got = match reply {
        Some(Ok(EncodedResponse::Get(encoded))) => GetResult::from_wire(&key, decode(encoded)?),
        Some(Ok(_)) => return Err(Malformed("unexpected response type for a get".into()).into()),
        Some(Err(final_error)) => return Err(final_error.into()),
        None => return Err(ended()),
    };
    request.options.observe_get(&key, &got);
    got
}

fn written(request: RequestContext, reply: Option<PipelineResult>) -> Result<WriteResult, Error> {
    let Subject::Write { mut write, is_put, guess } = request.subject else {
        return Err(Malformed("internal error: a get was handled as a write".into()).into());
    };
    let reason = match reply {
        Some(Ok(EncodedResponse::Write(encoded))) => {
            let written = WriteResult::from_wire(decode(encoded)?, write.idempotency())?;
            request.options.observe_write(&write.key, is_put, &written);
            if guess == Guess::Ordered {
                check_ordered(&written.receipt)?;
            }
            return Ok(written);
        }
        Some(Ok(_)) => "unexpected response type for a write".into(),
        Some(Err(FinalError::Unknown(reason))) => reason,
        Some(Err(final_error)) => return Err(final_error.into()),
        None => ENDED.into(),
    };
    write.is_leaderless = request.options.contexts.is_leaderless();
    Err(Error::Unknown { reason, write: *write })
}

fn decode<M: Message + Default>(encoded: Bytes) -> Result<M, Malformed> {
    M::decode(encoded).map_err(|error| Malformed(error.to_string()))
}

fn ended() -> Error {
    Error::Unreachable { reason: ENDED.into() }
}
