//! Pipelines: one task sends many requests without waiting for each response.
//!
//! A pipeline is a [call stream](crate::connection::calls) of its own, so that bulk work does not delay ordinary calls.
//! A submitted request needs neither a task nor a timer. It gets a task only after a failed attempt, and then follows
//! the same [retry rules](crate::dispatch::retry) as an ordinary call.

mod order;

use crate::connection::calls::{
    CallResult, CallStream, Capacity, KeyCalls, Order, QueuedCall, StreamKind, UNANSWERED_MAX,
};
use crate::connection::routers::{ChosenRouter, may_be_router_fault};
use crate::dispatch::client_inner::{ActiveCall, ClientInner};
use crate::dispatch::repeats::WriteKinds;
use crate::dispatch::retry::{FinalError, Retries};
use crate::handles::client::Client;
use crate::requests::causal::ContextPlan;
use crate::values::error::Error;
use fulcrum_api::wire::batch::BatchBuilder;
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::{AttemptError, RequestError};
use order::{SendOrder, Turn};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

/// A request takes the room of one more call for each multiple of this size. A pipeline thus holds at most 64 MiB.
const BYTES_PER_CALL: usize = 64 * 1024 * 1024 / UNANSWERED_MAX;

/// A stream for many requests. Clones share it. It ends when the last clone is dropped and all requests are answered.
///
/// The pipeline sends requests in the order of their submission, and resends those of a broken stream in that order.
/// It keeps its router until its own stream fails, or until the router has rejected all unanswered requests.
/// Later requests can overtake one that is rejected and retried.
/// At most 4,096 requests, or 64 MiB of keys and values, are unanswered at a time.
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
    inner: Arc<PipelineInner>,
}

/// The state that the clones of a pipeline and their unanswered requests share.
struct PipelineInner {
    client: Arc<ClientInner>,
    /// One stream for each router. A stream opens when it is first used.
    streams: Vec<CallStream<KeyCalls>>,
    /// `None` before the first request.
    current: Mutex<Option<CurrentStream>>,
    /// Limits the unanswered requests, including those that wait for a retry.
    capacity: Capacity,
    /// Makes the retries after a broken stream keep the order of their submission.
    order: Arc<SendOrder>,
    /// Each request that others must not overtake holds a clone.
    order_token: Arc<()>,
}

/// The stream that a pipeline uses.
#[derive(Clone, Copy)]
struct CurrentStream {
    router: ChosenRouter,
    /// The value of [`CallStream::failures`] when the pipeline chose the stream.
    failures: u64,
}

impl PipelineInner {
    /// Chooses the router for an attempt. The pipeline changes to the client's router only after its own stream has
    /// failed or was left, because requests on a second stream could overtake those on the first.
    fn choose_router(&self) -> ChosenRouter {
        let mut current = self.current.lock();
        if let Some(CurrentStream { router, failures }) = *current
            && self.stream(router).failures() == failures
        {
            return router;
        }

        let router = self.client.routers.choose();
        *current = Some(CurrentStream { router, failures: self.stream(router).failures() });
        router
    }

    /// Stops using a router that fails requests although its stream works, unless that could reorder requests.
    fn leave(&self, router: ChosenRouter) {
        let mut current = self.current.lock();
        // The pipeline itself holds one clone of the token.
        if Arc::strong_count(&self.order_token) == 1 {
            current.take_if(|current| current.router == router);
        }
    }

    fn stream(&self, router: ChosenRouter) -> &CallStream<KeyCalls> {
        &self.streams[router.index()]
    }
}

impl Client {
    /// Opens a pipeline: a stream on which one task can have many requests in flight. See [`Pipeline`].
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        Pipeline::new(self.inner.clone())
    }
}

impl Pipeline {
    fn new(client: Arc<ClientInner>) -> Self {
        let streams = client.routers.transports().map(|router| CallStream::new(router, Order::Kept)).collect();
        Self {
            inner: Arc::new(PipelineInner {
                client,
                streams,
                current: Mutex::new(None),
                capacity: Capacity::default(),
                order: Arc::default(),
                order_token: Arc::default(),
            }),
        }
    }

    /// Waits until the pipeline can take a request whose keys and values have this size.
    ///
    /// This future does not hold the request. Each `await` copies its future, which would then have kilobytes.
    pub(crate) async fn reserve(&self, payload_bytes: usize, until: Instant) -> Result<Reservation<'_>, Error> {
        let calls = 1 + payload_bytes / BYTES_PER_CALL;
        let permit = self.inner.capacity.reserve(calls, until).await.map_err(Error::Request)?;

        // A new request must not overtake those of a broken stream, which wait for their retry.
        let order = &self.inner.order;
        let position = order.next_position();
        if order.has_waiting() {
            Box::pin(order.reserve(position).wait(until)).await;
        }
        Ok(Reservation { pipeline: &self.inner, permit, position, until })
    }
}

/// Room for one request in a pipeline. Use it before the next `await`, because later requests do not wait for it.
pub(crate) struct Reservation<'a> {
    pipeline: &'a Arc<PipelineInner>,
    permit: OwnedSemaphorePermit,
    position: u64,
    until: Instant,
}

/// The final result of a pipelined request.
pub(crate) type PipelineResult = Result<Box<v1::PipelineAnswer>, FinalError>;

impl Reservation<'_> {
    /// Starts a get or a write of one key. `convert` turns its result into that of the caller.
    pub(crate) fn submit<T: Send + 'static>(
        self,
        op: Op,
        context_plan: ContextPlan,
        convert: impl FnOnce(PipelineResult) -> Result<T, Error> + Send + 'static,
    ) -> PendingResponse<T> {
        let Self { pipeline, permit, position, until } = self;
        let is_write = !matches!(op, Op::Get(_));
        let retries = if is_write { Retries::for_write() } else { Retries::for_read() };
        let span = pipeline.client.start_span(op.span_name());
        let (caller, response) = oneshot::channel();

        // The id and the deadline stay 0 until the stream encodes an attempt.
        let request = Box::new(SubmittedRequest {
            pipeline: pipeline.clone(),
            wire: KeyCalls::request(0, op, 0, span.context()),
            position,
            context_plan,
            call: ActiveCall::new(until, retries, span),
            order_token: Some(pipeline.order_token.clone()),
            router: pipeline.choose_router(),
            // The send fails if the caller has dropped its `PendingResponse`.
            respond: move |result| drop(caller.send(Box::new(convert(result)))),
            _permit: permit,
        });

        if context_plan == ContextPlan::ReadFirst {
            tokio::spawn(request.write_with_fresh_context());
        } else {
            pipeline.stream(request.router).enqueue(request);
        }
        PendingResponse { response, is_write }
    }
}

/// A request, from its submission to its final result.
struct SubmittedRequest<F> {
    pipeline: Arc<PipelineInner>,
    /// Each attempt sets its own id and deadline in this message.
    wire: v1::PipelineOp,
    /// The position in the [`SendOrder`].
    position: u64,
    /// Says whether a write to a leaderless keyspace may have to read its causal context first.
    context_plan: ContextPlan,
    call: ActiveCall,
    /// The router of the current attempt.
    router: ChosenRouter,
    /// Keeps the pipeline at its router. `None` after a rejection.
    order_token: Option<Arc<()>>,
    /// Passes the final result to the caller.
    respond: F,
    _permit: OwnedSemaphorePermit,
}

impl<F: FnOnce(PipelineResult) + Send + 'static> SubmittedRequest<F> {
    /// Sends the request again after a pause, unless the failure is final. `turn` holds back later requests meanwhile.
    async fn retry(mut self: Box<Self>, failure: AttemptError, turn: Option<Turn>) {
        let pipeline = self.pipeline.clone();
        let writes = self.wire.op.as_ref().and_then(WriteKinds::of_op);

        let is_router_suspected = may_be_router_fault(&failure);
        let prepared = self.call.prepare_retry(&pipeline.client, self.router, failure, writes).await;

        // A request that will not be sent again no longer keeps the pipeline at its router.
        if prepared.is_err() {
            self.order_token = None;
        }
        if is_router_suspected {
            pipeline.leave(self.router);
        }

        match prepared {
            Ok(()) => {
                if let Some(turn) = &turn {
                    turn.wait(self.call.until()).await;
                }
                self.router = pipeline.choose_router();
                pipeline.stream(self.router).enqueue(self);
                // Only now may the next request follow.
                drop(turn);
            }
            // The cached causal context was outdated. Read a new one, and send the write again.
            Err(FinalError::Rejected(error)) if self.context_plan.is_outdated_by(&error) => {
                self.write_with_fresh_context().await;
            }
            Err(error) => self.answer_caller(Err(error)),
        }
    }

    /// Reads the causal context of a write and sends the write, both as ordinary calls.
    async fn write_with_fresh_context(mut self: Box<Self>) {
        let Some(op) = self.wire.op.take() else { return };
        let result = self.pipeline.client.write_with_fresh_context(op, self.call.until()).await;
        let as_answer = |response| Box::new(v1::PipelineAnswer { id: 0, answer: Some(Answer::Write(response)) });
        self.answer_caller(result.map(as_answer));
    }

    #[expect(clippy::boxed_local, reason = "the request would be copied out of its box")]
    fn answer_caller(mut self: Box<Self>, result: PipelineResult) {
        self.call.end_span(&result);
        (self.respond)(result);
    }
}

impl<F: FnOnce(PipelineResult) + Send + 'static> QueuedCall<KeyCalls> for SubmittedRequest<F> {
    fn until(&self) -> Instant {
        self.call.until()
    }

    fn is_cancelled(&self) -> bool {
        false
    }

    fn bytes(&self) -> usize {
        self.wire.op.as_ref().map_or(0, KeyCalls::bytes)
    }

    fn encode(&mut self, id: u64, deadline_ms: u32, message: &mut BatchBuilder<v1::PipelineOp>) {
        self.wire.id = id;
        self.wire.deadline_ms = deadline_ms;
        message.push(&self.wire);
    }

    fn complete(mut self: Box<Self>, result: CallResult<KeyCalls>) {
        match result {
            Ok(answer) => self.answer_caller(Ok(answer)),
            // A rejection may concern only one group, so it must not hold back other requests.
            Err(failure @ AttemptError::Rejected(_)) => {
                self.order_token = None;
                tokio::spawn(self.retry(failure, None));
            }
            Err(failure) => {
                let turn = self.pipeline.order.reserve(self.position);
                tokio::spawn(self.retry(failure, Some(turn)));
            }
        }
    }
}

/// The response to a pipelined request. Await it. If it is dropped, the request is still executed.
#[must_use = "await it to get the response"]
pub struct PendingResponse<T> {
    /// The channel would copy an unboxed result several times.
    response: oneshot::Receiver<Box<Result<T, Error>>>,
    is_write: bool,
}

impl<T> Future for PendingResponse<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Ok(result) = ready!(Pin::new(&mut self.response).poll(context)) {
            return Poll::Ready(*result);
        }

        // The request was dropped without a result, so a write may have been applied.
        let reason = "the pipeline's runtime has stopped".to_owned();
        let error = if self.is_write {
            Error::Request(RequestError::Unknown { reason })
        } else {
            Error::Unreachable { reason }
        };
        Poll::Ready(Err(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::config::Config;

    /// The compiler moves a larger value with a call of `memmove`.
    const INLINE_COPY_BYTES: usize = 128;

    #[test]
    fn the_values_that_each_request_moves_are_small() {
        assert!(size_of::<CallResult<KeyCalls>>() <= INLINE_COPY_BYTES);
        assert!(size_of::<PipelineResult>() <= INLINE_COPY_BYTES);

        let client = Client::new(Config::new("127.0.0.1:1")).unwrap();
        let pipeline = client.pipeline();
        let keyspace = client.keyspace("orders");
        let futures = [
            ("pipelined get", size_of_val(&keyspace.get("k").submit(&pipeline)), 512),
            ("pipelined put", size_of_val(&keyspace.put("k", "v").submit(&pipeline)), 1024),
            ("get", size_of_val(&keyspace.get("k").send()), 3072),
            ("put", size_of_val(&keyspace.put("k", "v").send()), 4096),
        ];
        assert!(futures.iter().all(|(_, bytes, bytes_max)| bytes <= bytes_max), "{futures:?}");
    }
}
