//! The background task of a lane. It batches waiting requests, sends them, and matches responses to requests by id.

use super::{EncodedResponse, PipelineResult};
use crate::causal::is_wrong_guess;
use crate::client::ClientInner;
use crate::repeats::WriteKinds;
use crate::retry::{FinalError, Retries, RetryDecision};
use crate::rpc;
use crate::write::Guess;
use fulcrum_api::budget::{Budget, Share};
use fulcrum_api::in_flight_table::InFlightTable;
use fulcrum_api::routing::AttemptError;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::batch::{BatchBuilder, PipelineRequest, PipelineResponse, payload_bytes};
use fulcrum_api::wire::trace::to_wire;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::{Malformed, status, v1};
use fulcrum_types::{NodeId, RequestError};
use prost::Message;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of requests in flight.
const IN_FLIGHT_MAX: usize = 4096;
/// Approximate maximum size of all requests in flight, in bytes of keys and values.
const IN_FLIGHT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of requests in one message.
const BATCH: usize = 256;
/// Approximate maximum size of one message, in bytes of keys and values.
const BATCH_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of messages buffered in the transport.
const MESSAGES_AHEAD: usize = 4;
/// Interval between checks for expired deadlines and for retries that are due.
const SWEEP: Duration = Duration::from_millis(10);
/// Time limit for the server to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// A request taken from the queue. Always boxed, because it is large and moves often.
pub(super) struct QueuedRequest {
    op: v1::PipelineOp,
    until: Instant,
    reply: oneshot::Sender<PipelineResult>,
    retries: Retries,
    pub(super) guess: Guess,
    /// The request's share of the lane's byte budget. Set when the lane accepts the request.
    share: Option<Share>,
    span: Span,
}

impl QueuedRequest {
    pub(super) fn new(op: Op, until: Instant, reply: oneshot::Sender<PipelineResult>, span: Span) -> Self {
        let retries = Retries::new(!matches!(op, Op::Get(_)));
        let op = v1::PipelineOp { id: 0, op: Some(op), deadline_ms: 0, trace: to_wire(span.context()) };
        Self { op, until, reply, retries, guess: Guess::None, share: None, span }
    }

    fn bytes(&self) -> usize {
        self.op.op.as_ref().map_or(0, payload_bytes)
    }

    fn reply(self, replied: PipelineResult) {
        match &replied {
            Ok(_) => self.span.end(None),
            Err(final_error) => final_error.end(self.span),
        }
        // Ignore a send error, because the caller may have stopped waiting.
        let _ = self.reply.send(replied);
    }

    fn expire(mut self, sent: bool) {
        if sent {
            let lost = AttemptError::Lost("no response before the deadline".into());
            if let RetryDecision::Fail(final_error) = self.retries.after(lost) {
                return self.reply(Err(final_error));
            }
        }
        let final_error = self.retries.out_of_time();
        self.reply(Err(final_error));
    }
}

/// The server to which a lane connects.
pub(super) enum LaneTarget {
    /// The lane connects to a router and retries failed requests itself.
    Routers,
    /// The lane connects to a shard-node and moves failed requests to the router lane.
    Node(NodeId, mpsc::Sender<Box<QueuedRequest>>),
}

pub(super) struct Runner {
    inner: Arc<ClientInner>,
    target: LaneTarget,
    queue: mpsc::Receiver<Box<QueuedRequest>>,
    /// Whether new requests can still arrive.
    open: bool,
    next_id: u64,
    /// Requests to send, in order.
    waiting: VecDeque<Box<QueuedRequest>>,
    /// Requests that were rejected temporarily, with the time of their next attempt.
    paused: Vec<(Instant, Box<QueuedRequest>)>,
    in_flight: InFlightTable<Box<QueuedRequest>>,
    message: BatchBuilder<v1::PipelineOp>,
    budget: Budget,
    /// Each write that is being sent again outside the lane holds a clone.
    resending: Arc<()>,
}

/// Why a stream ended.
enum StreamEnd {
    /// No requests are left, and none can arrive.
    Done,
    /// The stream broke or could not be opened.
    Broken(AttemptError),
}

impl Runner {
    pub(super) fn new(inner: Arc<ClientInner>, target: LaneTarget, queue: mpsc::Receiver<Box<QueuedRequest>>) -> Self {
        Self {
            inner,
            target,
            queue,
            open: true,
            next_id: 0,
            waiting: VecDeque::new(),
            paused: Vec::new(),
            in_flight: InFlightTable::default(),
            message: BatchBuilder::default(),
            budget: Budget::new(IN_FLIGHT_BYTES_MAX),
            resending: Arc::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let mut failed = 0;
        loop {
            if self.idle() {
                match self.queue.recv().await {
                    Some(first) => self.waiting.push_back(first),
                    None => return,
                }
            }
            let answered_before = self.next_id;
            match self.stream().await {
                StreamEnd::Done => return,
                StreamEnd::Broken(failure) => self.all_failed(failure),
            }
            failed = if self.next_id == answered_before { failed + 1 } else { 1 };
            self.pause(self.inner.backoff.pause(failed)).await;
            self.sweep();
        }
    }

    /// Waits before the next attempt to open a stream. Meanwhile, new requests for an unreachable shard-node go to the
    /// router lane.
    async fn pause(&mut self, pause: Duration) {
        let over = tokio::time::sleep(pause);
        let LaneTarget::Node(_, routers) = &self.target else {
            return over.await;
        };
        tokio::pin!(over);
        while self.open {
            tokio::select! {
                () = &mut over => return,
                queued = self.queue.recv() => match queued {
                    Some(queued) => retry_elsewhere(routers, queued),
                    None => self.open = false,
                },
            }
        }
    }

    fn idle(&self) -> bool {
        self.waiting.is_empty() && self.paused.is_empty() && self.in_flight.is_empty()
    }

    /// Opens one stream and uses it until it ends.
    async fn stream(&mut self) -> StreamEnd {
        let (channel, router) = match &self.target {
            LaneTarget::Routers => {
                let chosen = self.inner.routers.choose();
                (chosen.link.transport.clone(), Some(chosen))
            }
            LaneTarget::Node(node, _) => match self.inner.node_channel(*node) {
                Ok(channel) => (channel, None),
                Err(failure) => return StreamEnd::Broken(failure),
            },
        };
        let (messages, outbound) = mpsc::channel(MESSAGES_AHEAD);
        let mut kv = rpc::kv(channel);
        let opening = kv.pipeline(ReceiverStream::new(outbound));
        let failure = match rpc::accepted(OPEN_TIMEOUT, opening).await {
            Ok(answers) => match self.exchange(messages, answers).await {
                StreamEnd::Done => return StreamEnd::Done,
                StreamEnd::Broken(failure) => failure,
            },
            Err(failure) => failure,
        };
        if let Some(chosen) = router {
            self.inner.routers.failed(&chosen);
        }
        StreamEnd::Broken(failure)
    }

    async fn exchange(
        &mut self,
        messages: mpsc::Sender<PipelineRequest>,
        mut answers: Streaming<PipelineResponse>,
    ) -> StreamEnd {
        let mut sweep = tokio::time::interval(SWEEP);
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut queued = Vec::with_capacity(BATCH);
        while self.open || !self.idle() {
            let resending = Arc::strong_count(&self.resending) - 1;
            let room = self.in_flight.len() + self.waiting.len() + resending < IN_FLIGHT_MAX && !self.budget.is_spent();
            let busy = !self.idle() || resending > 0 || !room;
            tokio::select! {
                received = answers.message() => match received {
                    Ok(Some(message)) => if let Err(malformed) = self.answered(message) {
                        return StreamEnd::Broken(AttemptError::Lost(malformed.to_string()));
                    },
                    Ok(None) => return StreamEnd::Broken(AttemptError::Lost("the server closed the stream".into())),
                    Err(status) => return StreamEnd::Broken(rpc::lost(&status)),
                },
                permit = messages.reserve(), if !self.waiting.is_empty() || !self.message.is_empty() => match permit {
                    Ok(permit) => {
                        self.end_unrepeatable_writes().await;
                        permit.send(self.message());
                    }
                    Err(_) => return StreamEnd::Broken(AttemptError::Lost("the stream broke".into())),
                },
                count = self.queue.recv_many(&mut queued, BATCH), if self.open && room => {
                    self.open = count > 0;
                    for mut queued in queued.drain(..) {
                        queued.share = Some(self.budget.take(queued.bytes()));
                        self.waiting.push_back(queued);
                    }
                }
                _ = sweep.tick(), if busy => self.sweep(),
            }
        }
        StreamEnd::Done
    }

    /// Ends the waiting writes that may have been applied, unless their keyspace allows a retry.
    async fn end_unrepeatable_writes(&mut self) {
        if !self.waiting.iter().any(|queued| queued.retries.is_in_doubt()) {
            return;
        }
        let now = Instant::now();
        for queued in std::mem::take(&mut self.waiting) {
            let writes = queued.op.op.as_ref().filter(|_| queued.retries.is_in_doubt()).and_then(WriteKinds::of_op);
            let may_send = match writes {
                Some(writes) => self.inner.may_repeat(writes, now, queued.until).await,
                None => true,
            };
            if may_send { self.waiting.push_back(queued) } else { queued.expire(false) }
        }
    }

    /// Builds a message from the waiting requests, up to the size limits.
    fn message(&mut self) -> PipelineRequest {
        let now = Instant::now();
        let mut count = 0;
        while count < BATCH && self.message.queued_bytes() < BATCH_BYTES {
            let Some(mut queued) = self.waiting.pop_front() else {
                break;
            };
            let left = queued.until.saturating_duration_since(now).as_millis();
            if left == 0 {
                queued.expire(false);
                continue;
            }
            if queued.guess == Guess::UnknownContext {
                self.resend(queued);
                continue;
            }
            self.next_id += 1;
            count += 1;
            queued.op.id = self.next_id;
            queued.op.deadline_ms = u32::try_from(left).unwrap_or(u32::MAX);
            self.message.push(&queued.op);
            match self.message.remove_oversized() {
                Some(error) => queued.reply(Err(FinalError::Rejected(error.into()))),
                None => self.in_flight.insert(self.next_id, queued),
            }
        }
        self.message.take()
    }

    fn answered(&mut self, message: PipelineResponse) -> Result<(), Malformed> {
        for answer in message.encoded_answers() {
            let answer = answer?;
            let Some(queued) = self.in_flight.remove(answer.id) else {
                continue;
            };
            match (answer.get, answer.write, answer.error) {
                (_, _, Some(error)) => self.rejected(queued, status::error_from_wire(*error)),
                (Some(get), _, None) => queued.reply(Ok(EncodedResponse::Get(get))),
                (None, Some(write), None) => queued.reply(Ok(EncodedResponse::Write(write))),
                (None, None, None) => {
                    self.rejected(queued, RequestError::Unknown { reason: "the response is empty".into() })
                }
            }
        }
        Ok(())
    }

    fn rejected(&mut self, mut queued: Box<QueuedRequest>, error: RequestError) {
        // If a shard-node returns `IllegalLevel`, retry through a router. The keyspace's replication mode may just have
        // changed, and the router reads at the new mode's default level.
        let asks_router = matches!((&self.target, &error), (LaneTarget::Node(..), RequestError::IllegalLevel { .. }));
        if let RetryDecision::Fail(final_error) = queued.retries.after(AttemptError::Rejected(error))
            && !asks_router
        {
            return match final_error {
                FinalError::Rejected(error) if queued.guess == Guess::KnownContext && is_wrong_guess(&error) => {
                    self.resend(queued)
                }
                final_error => queued.reply(Err(final_error)),
            };
        }
        if let LaneTarget::Node(_, routers) = &self.target {
            return retry_elsewhere(routers, queued);
        }
        let at = Instant::now() + self.inner.backoff.pause(queued.retries.failed());
        self.paused.push((at, queued));
    }

    /// Reads the context of a write and sends it, outside the lane. The write keeps its share of the lane's byte budget.
    fn resend(&self, mut queued: Box<QueuedRequest>) {
        let Some(op) = queued.op.op.take() else { return };
        let (inner, resending) = (self.inner.clone(), self.resending.clone());
        tokio::spawn(async move {
            let answer = inner.write_unguessed(op, queued.until).await;
            drop(resending);
            queued.reply(answer.map(|written| EncodedResponse::Write(written.encode_to_vec().into())));
        });
    }

    /// Handles a broken stream. Requests that were in flight return to the front of the queue, in their old order.
    fn all_failed(&mut self, failure: AttemptError) {
        self.message = BatchBuilder::default();
        let in_flight = self.in_flight.extract(|_, _| true);
        for (_, mut queued) in in_flight.into_iter().rev() {
            match queued.retries.after(failure.clone()) {
                RetryDecision::Again { .. } => self.waiting.push_front(queued),
                RetryDecision::Fail(final_error) => queued.reply(Err(final_error)),
            }
        }
        match &failure {
            AttemptError::NotSent(_) => {
                for queued in &mut self.waiting {
                    let _ = queued.retries.after(failure.clone());
                }
            }
            // The server rejected the token, so also fail the requests that were never sent. They would use the same
            // token.
            AttemptError::Rejected(error @ RequestError::Unauthenticated) => {
                for queued in std::mem::take(&mut self.waiting) {
                    self.rejected(queued, error.clone());
                }
            }
            AttemptError::Rejected(_) | AttemptError::Lost(_) => {}
        }
        if let LaneTarget::Node(_, routers) = &self.target {
            self.waiting.drain(..).for_each(|queued| retry_elsewhere(routers, queued));
        }
    }

    /// Fails requests whose deadline has passed, and requeues requests whose retry is due.
    fn sweep(&mut self) {
        let now = Instant::now();
        let expired = |queued: &QueuedRequest| queued.until <= now;
        for (_, queued) in self.in_flight.extract(|_, queued| expired(queued)) {
            queued.expire(true);
        }
        for (at, queued) in std::mem::take(&mut self.paused) {
            if expired(&queued) {
                queued.expire(false);
            } else if at <= now {
                self.waiting.push_back(queued);
            } else {
                self.paused.push((at, queued));
            }
        }
        let waiting = std::mem::take(&mut self.waiting);
        for queued in waiting {
            if expired(&queued) {
                queued.expire(false);
            } else {
                self.waiting.push_back(queued);
            }
        }
    }
}

/// Moves a request to the router lane. If that lane is full, a background task waits for room until the deadline.
fn retry_elsewhere(routers: &mpsc::Sender<Box<QueuedRequest>>, queued: Box<QueuedRequest>) {
    let Err(mpsc::error::TrySendError::Full(queued)) = routers.try_send(queued) else {
        return;
    };
    let routers = routers.clone();
    tokio::spawn(async move {
        match tokio::time::timeout_at(queued.until, routers.reserve()).await {
            Ok(Ok(permit)) => permit.send(queued),
            // The router lane closes only when its runtime stops. Dropping the request notifies the caller.
            Ok(Err(_)) => {}
            Err(_) => queued.expire(false),
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error of a write whose deadline passes while it waits for room in the full router lane. `earlier` is
    /// the failure of the write's previous attempt.
    async fn expired_write(earlier: AttemptError) -> FinalError {
        let (routers, _full) = mpsc::channel(1);
        let until = Instant::now() + Duration::from_millis(20);
        let queued = |reply| {
            let idempotency = Some(v1::IdempotencyKey::default());
            let op = Op::Put(v1::PutRequest { idempotency, ..Default::default() });
            Box::new(QueuedRequest::new(op, until, reply, Span::none()))
        };
        retry_elsewhere(&routers, queued(oneshot::channel().0));
        let (reply, replied) = oneshot::channel();
        let mut write = queued(reply);
        let _ = write.retries.after(earlier);
        retry_elsewhere(&routers, write);
        match replied.await {
            Ok(Err(final_error)) => final_error,
            Ok(Ok(_)) => panic!("the write was not sent"),
            Err(_) => panic!("the write was dropped without a response"),
        }
    }

    #[tokio::test]
    async fn a_write_that_expires_before_its_retry_reports_whether_it_may_have_been_applied() {
        let in_doubt = expired_write(AttemptError::Lost("reset".into())).await;
        assert_eq!(in_doubt, FinalError::Unknown("reset".into()));
        let rejected = expired_write(AttemptError::Rejected(RequestError::NotReady)).await;
        assert_eq!(rejected, FinalError::Rejected(RequestError::NotReady));
    }
}
