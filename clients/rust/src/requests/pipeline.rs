//! Pipelines: one task sends many requests without waiting for each response.
//!
//! A pipeline is a [call stream](crate::connection::calls) of its own, so that bulk work does not delay ordinary calls.
//! A submitted request needs only a slot in a [`block`]. It gets a task only after a failed attempt, and then follows
//! the same [retry rules](crate::dispatch::retry) as an ordinary call.

mod answers;
mod attempt;
mod block;
mod order;

pub(crate) use answers::{KeyResult, SentRequest};
pub(crate) use block::BuildResult;
pub use block::PendingResponse;

use crate::connection::calls::{CallStream, Capacity, KeyCalls, Order, UNANSWERED_MAX};
use crate::connection::routers::ChosenRouter;
use crate::dispatch::client_inner::ClientInner;
use crate::handles::client::Client;
use crate::requests::causal::ContextPlan;
use crate::values::error::Error;
use attempt::Attempt;
use block::{OpenBlock, Unanswered};
use fulcrum_api::task;
use fulcrum_api::wire::v1::pipeline_op::Op;
use order::SendOrder;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// A request takes the room of one more call for each multiple of this size. A pipeline thus holds at most 64 MiB.
const BYTES_PER_CALL: usize = 64 * 1024 * 1024 / UNANSWERED_MAX;

/// A stream for many requests. Clones share it. It ends when the last clone is dropped and all requests are answered.
///
/// The pipeline sends requests in the order of their submission, and resends those of a broken stream in that order.
/// It follows its client to another router when its own stream fails, or when no request awaits a response on it.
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
    streams: Vec<CallStream<KeyCalls, Attempt>>,
    /// `None` before the first request.
    current: Mutex<Option<CurrentStream>>,
    open_block: Mutex<OpenBlock>,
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
    /// failed or is idle, because requests on a second stream could overtake those on the first.
    fn choose_router(&self) -> ChosenRouter {
        let mut current = self.current.lock();
        // The pipeline itself holds one clone of the token.
        if let Some(CurrentStream { router, failures }) = *current
            && self.stream(router).failures() == failures
            && Arc::strong_count(&self.order_token) > 1
        {
            return router;
        }

        let router = self.client.routers.choose();
        *current = Some(CurrentStream { router, failures: self.stream(router).failures() });
        router
    }

    fn stream(&self, router: ChosenRouter) -> &CallStream<KeyCalls, Attempt> {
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
                open_block: Mutex::default(),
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

impl Reservation<'_> {
    /// Starts a get or a write of `key`.
    pub(crate) fn submit<T>(self, key: &[u8], op: &Op, sent: SentRequest, build: BuildResult<T>) -> PendingResponse<T> {
        let Self { pipeline, permit, position, until } = self;
        let plan = sent.plan();
        let router = pipeline.choose_router();
        let span = pipeline.client.start_span(op.span_name());
        let order_token = Some(pipeline.order_token.clone());
        let request = Unanswered { sent, position, router, span, order_token, _permit: permit };
        let (slot, response) = pipeline.open_block.lock().push(key, op, request, build);

        let attempt = Attempt::first(pipeline.clone(), slot, until);
        if plan == ContextPlan::ReadFirst {
            task::spawn(attempt.write_with_fresh_context());
        } else {
            pipeline.stream(router).enqueue(attempt);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::calls::CallResult;
    use crate::connection::config::Config;

    /// The compiler moves a larger value with a call of `memmove`.
    const INLINE_COPY_BYTES: usize = 128;

    #[test]
    fn the_values_that_each_request_moves_are_small() {
        assert!(size_of::<CallResult<KeyCalls>>() <= INLINE_COPY_BYTES);
        assert!(size_of::<KeyResult>() <= INLINE_COPY_BYTES);
        assert!(size_of::<Attempt>() <= INLINE_COPY_BYTES);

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
