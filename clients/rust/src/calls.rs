//! Sends the calls of many callers over one stream to a server. Transactions have one such stream. Gets, puts,
//! deletes and short scans have another.
//!
//! A separate gRPC call per request would multiply the work of client and server. On a shared stream, calls that arrive
//! together share messages.
//!
//! - The stream is opened on first use, after it has broken, and after the token has changed.
//! - Nothing is sent before the server has accepted the stream. A stream that failed to open has therefore sent
//!   nothing.
//! - If the stream breaks, all its unanswered calls fail with [`AttemptError::Lost`]. The [`retry`](crate::retry)
//!   module decides about further attempts.
//! - The server is not notified when a caller stops waiting. A read then continues until its deadline, and a write or
//!   a commit runs to its end.

use crate::rpc;
use crate::transport::Transport;
use fulcrum_api::in_flight_table::InFlightTable;
use fulcrum_api::routing::AttemptError;
use fulcrum_api::wire::batch::{Batch, BatchBuilder};
use fulcrum_api::wire::trace::to_wire;
use fulcrum_api::wire::v1::{pipeline_answer, pipeline_op, transaction_answer, transaction_call};
use fulcrum_api::wire::{Malformed, status, v1};
use fulcrum_types::{RequestError, TraceContext};
use http::HeaderValue;
use parking_lot::Mutex;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// Maximum number of calls queued for the background task.
const QUEUE: usize = 1024;
/// Maximum number of unanswered calls on the stream.
const IN_FLIGHT_MAX: usize = 4096;
/// Maximum number of calls that wait to be sent in the next message. Servers reject a message with more calls, so the
/// stream accepts no further calls at this limit.
const WAITING_CALLS: usize = fulcrum_cluster::limits::MAX_BATCH_OPS;
/// The stream accepts no more calls while this many bytes wait to be sent.
const WAITING_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of messages buffered in the transport.
const MESSAGES_AHEAD: usize = 4;
/// Time limit for the server to accept the stream, unless the time limit for connecting is longer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

type CallResult<K> = Result<<K as Calls>::Answer, AttemptError>;
type Opened<K> = Result<Response<Streaming<Batch<<K as Calls>::Response>>>, Status>;

/// The method and the messages of one kind of stream.
pub(crate) trait Calls: Default + Send + 'static {
    type Call: Send;
    type Answer: Send;
    /// A call with its id.
    type Request: Message + Default;
    /// An answer with the id of its call.
    type Response: Message + Default;

    fn open(
        server: Transport,
        calls: ReceiverStream<Batch<Self::Request>>,
    ) -> impl Future<Output = Opened<Self>> + Send;

    fn request(id: u64, call: Self::Call, deadline_ms: u32, trace: Option<TraceContext>) -> Self::Request;

    /// Returns the id of the call, and its answer or error. The answer is `None` if the response is empty.
    fn answer(response: Self::Response) -> (u64, Result<Option<Self::Answer>, Box<v1::Error>>);
}

/// Implements `Calls` for one kind of stream. A macro is needed because the generated types of the key-value and
/// transaction streams have the same shape but share no trait.
macro_rules! calls {
    ($(#[$doc:meta])* $kind:ident: $service:ident($request:ident.$field:ident: $call:ty) -> $response:ident: $answer:ident) => {
        $(#[$doc])*
        #[derive(Debug, Default)]
        pub(crate) struct $kind;

        impl Calls for $kind {
            type Call = $call;
            type Answer = $answer::Answer;
            type Request = v1::$request;
            type Response = v1::$response;

            async fn open(server: Transport, calls: ReceiverStream<Batch<Self::Request>>) -> Opened<Self> {
                rpc::$service(server).pipeline(calls).await
            }

            fn request(id: u64, call: Self::Call, deadline_ms: u32, trace: Option<TraceContext>) -> Self::Request {
                v1::$request {
                    id,
                    $field: Some(call),
                    deadline_ms,
                    trace: to_wire(trace),
                }
            }

            fn answer(response: Self::Response) -> (u64, Result<Option<Self::Answer>, Box<v1::Error>>) {
                match response.answer {
                    Some($answer::Answer::Error(error)) => (response.id, Err(error)),
                    answer => (response.id, Ok(answer)),
                }
            }
        }
    };
}

calls!(
    /// Gets, puts, deletes and short scans.
    KeyCalls: kv(PipelineOp.op: pipeline_op::Op) -> PipelineAnswer: pipeline_answer
);
calls!(
    /// Reads and commits of transactions.
    TransactionCalls: transactions(TransactionCall.call: transaction_call::Call) -> TransactionAnswer: transaction_answer
);

/// The stream to one server and its background task. The task starts with the first call.
#[derive(Debug, Default)]
pub(crate) struct CallStream<K: Calls> {
    task: Mutex<Option<Task<K>>>,
    /// Every unanswered call holds a clone, even after its caller has stopped waiting.
    unanswered: Arc<()>,
}

#[derive(Debug)]
struct Task<K: Calls> {
    queue: mpsc::Sender<QueuedCall<K>>,
    /// The `authorization` header at the time the task started. A stream keeps the rights of the token that opened it.
    authorization: Option<HeaderValue>,
}

struct QueuedCall<K: Calls> {
    call: K::Call,
    until: Instant,
    trace: Option<TraceContext>,
    reply: Reply<K>,
}

/// Delivers the result of a call.
struct Reply<K: Calls> {
    caller: oneshot::Sender<CallResult<K>>,
    _unanswered: Arc<()>,
}

impl<K: Calls> Reply<K> {
    fn send(self, result: CallResult<K>) {
        // Ignore a send error, because the caller may have stopped waiting.
        let _ = self.caller.send(result);
    }
}

impl<K: Calls> CallStream<K> {
    /// Whether so many calls are unanswered that another one might have to wait for them.
    pub(crate) fn is_crowded(&self) -> bool {
        Arc::strong_count(&self.unanswered) > QUEUE
    }

    /// Sends a call once and waits up to `left` for the response. `trace` is the caller's span, if its trace is
    /// recorded.
    pub(crate) async fn ask(
        &self,
        server: &Transport,
        call: K::Call,
        left: Duration,
        trace: Option<TraceContext>,
    ) -> CallResult<K> {
        let (caller, answered) = oneshot::channel();
        let _unanswered = self.unanswered.clone();
        let reply = Reply { caller, _unanswered };
        let until = Instant::now() + left;
        let queued = QueuedCall { call, until, trace, reply };
        let queue = self.queue(server);
        let exchange = async move {
            if queue.send(queued).await.is_err() {
                return Err(AttemptError::NotSent("the stream's background task has stopped".into()));
            }
            answered
                .await
                .unwrap_or_else(|_| Err(AttemptError::Lost("the stream's background task has stopped".into())))
        };
        tokio::time::timeout_at(until, exchange)
            .await
            .unwrap_or_else(|_| Err(AttemptError::Lost("no response before the deadline".into())))
    }

    /// Returns the queue of the background task. Starts a new task if the token has changed or the old task has ended.
    /// Waiting callers keep the old queue open, so the old task still answers them.
    fn queue(&self, server: &Transport) -> mpsc::Sender<QueuedCall<K>> {
        let authorization = server.authorization();
        let mut known = self.task.lock();
        let is_usable = |task: &&Task<K>| !task.queue.is_closed() && task.authorization == authorization;
        if let Some(task) = known.as_ref().filter(is_usable) {
            return task.queue.clone();
        }
        let (queue, queued) = mpsc::channel(QUEUE);
        tokio::spawn(run(server.clone(), queued));
        known.insert(Task { queue, authorization }).queue.clone()
    }
}

/// Opens a stream when calls are queued, and uses the stream until it breaks. Returns when the queue is closed.
async fn run<K: Calls>(server: Transport, mut queue: mpsc::Receiver<QueuedCall<K>>) {
    while let Some(first) = queue.recv().await {
        let (messages, outbound) = mpsc::channel(MESSAGES_AHEAD);
        let opening = K::open(server.clone(), ReceiverStream::new(outbound));
        let limit = OPEN_TIMEOUT.max(server.connect_timeout());
        let failure = match rpc::accepted(limit, opening).await {
            Ok(answers) => {
                let mut stream = CallConnection::default();
                stream.take(first, Instant::now());
                let failure = stream.exchange(&messages, answers, &mut queue).await;
                stream.lost(&failure);
                continue;
            }
            Err(failure) => failure,
        };
        for waiting in std::iter::once(first).chain(std::iter::from_fn(|| queue.try_recv().ok())) {
            waiting.reply.send(Err(failure.clone()));
        }
    }
}

/// The state of one gRPC stream, from the time it is opened until it breaks.
#[derive(Default)]
struct CallConnection<K: Calls> {
    last_id: u64,
    in_flight: InFlightTable<Reply<K>>,
    message: BatchBuilder<K::Request>,
    /// Number of calls in `message`.
    waiting: usize,
}

impl<K: Calls> CallConnection<K> {
    /// Sends calls and delivers responses until the stream breaks or no more calls can arrive. Returns why the exchange
    /// ended.
    async fn exchange(
        &mut self,
        messages: &mpsc::Sender<Batch<K::Request>>,
        mut answers: Streaming<Batch<K::Response>>,
        queue: &mut mpsc::Receiver<QueuedCall<K>>,
    ) -> String {
        loop {
            tokio::select! {
                // Poll for responses first. The loop then notices the end of the stream before it sends another call on
                // it.
                biased;
                received = answers.message() => match received {
                    Ok(Some(message)) => if let Err(malformed) = self.answered(message) {
                        return malformed.to_string();
                    },
                    Ok(None) => return "the server closed the stream".into(),
                    // The status does not show which calls the server executed, so all unanswered calls count as lost.
                    Err(status) => return status::error_from_status(&status).why(),
                },
                permit = messages.reserve(), if !self.message.is_empty() => {
                    let Ok(permit) = permit else {
                        return "the stream broke".into();
                    };
                    permit.send(self.message.take());
                    if self.message.is_empty() {
                        self.waiting = 0;
                    }
                }
                queued = queue.recv(), if self.has_room() => {
                    let Some(queued) = queued else {
                        return "the client was dropped".into();
                    };
                    let now = Instant::now();
                    self.take(queued, now);
                    while self.has_room() && let Ok(queued) = queue.try_recv() {
                        self.take(queued, now);
                    }
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX && self.waiting < WAITING_CALLS && self.message.bytes() < WAITING_BYTES
    }

    fn take(&mut self, queued: QueuedCall<K>, now: Instant) {
        if queued.reply.caller.is_closed() {
            return;
        }
        let left = queued.until.saturating_duration_since(now);
        // Round up to at least 1 ms: 0 would select the server's default deadline.
        let left = u32::try_from(left.as_micros().div_ceil(1000).max(1)).unwrap_or(u32::MAX);
        self.last_id += 1;
        self.waiting += 1;
        self.message.push(&K::request(self.last_id, queued.call, left, queued.trace));
        match self.message.remove_oversized() {
            Some(error) => queued.reply.send(Err(AttemptError::Rejected(error.into()))),
            None => self.in_flight.insert(self.last_id, queued.reply),
        }
    }

    fn answered(&mut self, message: Batch<K::Response>) -> Result<(), Malformed> {
        for response in message.items() {
            let (id, answer) = K::answer(response?);
            let Some(reply) = self.in_flight.remove(id) else {
                continue;
            };
            let outcome = match answer {
                Ok(answer) => answer.ok_or_else(|| AttemptError::Lost("the response is empty".into())),
                Err(error) => Err(AttemptError::Rejected(status::error_from_wire(*error))),
            };
            reply.send(outcome);
        }
        Ok(())
    }

    /// Fails all unanswered calls. The server may or may not have received them.
    fn lost(&mut self, why: &str) {
        for (_, reply) in self.in_flight.extract(|_, _| true) {
            reply.send(Err(AttemptError::Lost(why.to_owned())));
        }
    }
}

/// The error for a response of the wrong type. The outcome of the call is then unknown.
pub(crate) fn unexpected_response() -> AttemptError {
    AttemptError::Rejected(RequestError::Unknown { reason: "unexpected response type".into() })
}
