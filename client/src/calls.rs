//! Sends the reads and commits of all transactions over one stream to a router.
//!
//! A separate gRPC call per request would double the work of client and router. On a shared stream, calls that arrive
//! together share messages.
//!
//! - The stream is opened on first use, and again after it has broken.
//! - Nothing is sent before the router has accepted the stream. A stream that failed to open has therefore sent
//!   nothing.
//! - If the stream breaks, all its unanswered calls fail with [`AttemptError::Lost`]. The [`retry`](crate::retry)
//!   module decides about further attempts.
//! - The router is not notified when a caller stops waiting. A read then continues until its deadline, and a commit
//!   runs to its end.

use crate::rpc;
use crate::transport::Transport;
use fulcrum_common::in_flight_table::InFlightTable;
use fulcrum_common::routing::AttemptError;
use fulcrum_common::wire::batch::{BatchBuilder, TransactionPipelineRequest, TransactionPipelineResponse};
use fulcrum_common::wire::trace::to_wire;
use fulcrum_common::wire::v1::transaction_answer::Answer;
use fulcrum_common::wire::v1::transaction_call::Call;
use fulcrum_common::wire::{Malformed, status, v1};
use fulcrum_types::{RequestError, TraceContext};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of calls queued for the background task.
const QUEUE: usize = 1024;
/// Maximum number of unanswered calls on the stream.
const IN_FLIGHT_MAX: usize = 4096;
/// The stream accepts no more calls while this many bytes wait to be sent.
const WAITING_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of messages buffered in the transport.
const MESSAGES_AHEAD: usize = 4;
/// Time limit for the router to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

type CallResult = Result<Answer, AttemptError>;

/// The stream to one router and its background task. The task starts with the first call.
#[derive(Debug, Default)]
pub(crate) struct CallStream {
    queue: Mutex<Option<mpsc::Sender<QueuedCall>>>,
}

#[derive(Debug)]
struct QueuedCall {
    call: Call,
    until: Instant,
    trace: Option<TraceContext>,
    reply: oneshot::Sender<CallResult>,
}

impl CallStream {
    /// Sends a call once and waits up to `left` for the response. `trace` is the caller's span, if its trace is
    /// recorded.
    pub(crate) async fn ask(
        &self,
        router: &Transport,
        call: Call,
        left: Duration,
        trace: Option<TraceContext>,
    ) -> CallResult {
        let (reply, answered) = oneshot::channel();
        let until = Instant::now() + left;
        let queued = QueuedCall {
            call,
            until,
            trace,
            reply,
        };
        let queue = self.queue(router);
        let exchange = async {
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

    /// Returns the queue of the background task. Starts a new task if none is running. A task ends when the runtime
    /// that started it shuts down.
    fn queue(&self, router: &Transport) -> mpsc::Sender<QueuedCall> {
        let mut known = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = known.as_ref().filter(|queue| !queue.is_closed()) {
            return queue.clone();
        }
        let (queue, queued) = mpsc::channel(QUEUE);
        tokio::spawn(run(router.clone(), queued));
        *known = Some(queue.clone());
        queue
    }
}

/// Opens a stream when calls are queued, and uses the stream until it breaks. Returns when the queue is closed.
async fn run(router: Transport, mut queue: mpsc::Receiver<QueuedCall>) {
    while let Some(first) = queue.recv().await {
        match open(&router).await {
            Ok((messages, answers)) => {
                let mut stream = CallConnection::default();
                stream.take(first);
                let failure = stream.exchange(&messages, answers, &mut queue).await;
                stream.lost(&failure);
            }
            Err(failure) => {
                first.respond(Err(failure.clone()));
                while let Ok(waiting) = queue.try_recv() {
                    waiting.respond(Err(failure.clone()));
                }
            }
        }
    }
}

type OpenedStream = (
    mpsc::Sender<TransactionPipelineRequest>,
    Streaming<TransactionPipelineResponse>,
);

async fn open(router: &Transport) -> Result<OpenedStream, AttemptError> {
    let (messages, outbound) = mpsc::channel(MESSAGES_AHEAD);
    let mut transactions = rpc::transactions(router.clone());
    let opening = transactions.pipeline(ReceiverStream::new(outbound));
    match tokio::time::timeout(OPEN_TIMEOUT, opening).await {
        Ok(Ok(answers)) => Ok((messages, answers.into_inner())),
        Ok(Err(status)) => Err(rpc::not_opened(&status)),
        Err(_) => Err(AttemptError::NotSent(format!(
            "the router did not accept the stream within {} s",
            OPEN_TIMEOUT.as_secs()
        ))),
    }
}

impl QueuedCall {
    fn respond(self, outcome: CallResult) {
        // Ignore a send error, because the caller may have stopped waiting.
        let _ = self.reply.send(outcome);
    }
}

/// State of one gRPC stream, from when it opens until it breaks.
#[derive(Default)]
struct CallConnection {
    last_id: u64,
    in_flight: InFlightTable<oneshot::Sender<CallResult>>,
    message: BatchBuilder<v1::TransactionCall>,
}

impl CallConnection {
    /// Sends calls and delivers responses until the stream breaks or the queue is closed. Returns why it stopped.
    async fn exchange(
        &mut self,
        messages: &mpsc::Sender<TransactionPipelineRequest>,
        mut answers: Streaming<TransactionPipelineResponse>,
        queue: &mut mpsc::Receiver<QueuedCall>,
    ) -> String {
        loop {
            tokio::select! {
                received = answers.message() => match received {
                    Ok(Some(message)) => if let Err(malformed) = self.answered(message) {
                        return malformed.to_string();
                    },
                    Ok(None) => return "the router closed the stream".into(),
                    // The stream's error status does not show which calls the router executed, so all unanswered calls
                    // count as lost.
                    Err(status) => return status::error_from_status(&status).why(),
                },
                permit = messages.reserve(), if !self.message.is_empty() => match permit {
                    Ok(permit) => permit.send(self.message.take()),
                    Err(_) => return "the stream broke".into(),
                },
                queued = queue.recv(), if self.has_room() => {
                    let Some(queued) = queued else {
                        return "the client was dropped".into();
                    };
                    self.take(queued);
                    while self.has_room() && let Ok(queued) = queue.try_recv() {
                        self.take(queued);
                    }
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX && self.message.bytes() < WAITING_BYTES
    }

    fn take(&mut self, queued: QueuedCall) {
        if queued.reply.is_closed() {
            return;
        }
        let left = queued.until.saturating_duration_since(Instant::now());
        // Round up to at least 1 ms: 0 would select the router's default deadline.
        let left = left.as_micros().div_ceil(1000).max(1);
        self.last_id += 1;
        self.message.push(&v1::TransactionCall {
            id: self.last_id,
            call: Some(queued.call),
            deadline_ms: u32::try_from(left).unwrap_or(u32::MAX),
            trace: to_wire(queued.trace),
        });
        self.in_flight.insert(self.last_id, queued.reply);
    }

    fn answered(&mut self, message: TransactionPipelineResponse) -> Result<(), Malformed> {
        for answer in message.items() {
            let answer = answer?;
            let Some(reply) = self.in_flight.remove(answer.id) else {
                continue;
            };
            let outcome = match answer.answer {
                Some(Answer::Error(error)) => Err(AttemptError::Rejected(status::error_from_wire(*error))),
                Some(answer) => Ok(answer),
                None => Err(AttemptError::Lost("the response is empty".into())),
            };
            // Ignore a send error, because the caller may have stopped waiting.
            let _ = reply.send(outcome);
        }
        Ok(())
    }

    /// Fails all unanswered calls. The router may or may not have received them.
    fn lost(&mut self, why: &str) {
        for (_, reply) in self.in_flight.extract(|_, _| true) {
            let _ = reply.send(Err(AttemptError::Lost(why.to_owned())));
        }
    }
}

/// The error for a response of the wrong type. The outcome of the call is then unknown.
pub(crate) fn unexpected_response() -> AttemptError {
    AttemptError::Rejected(RequestError::Unknown {
        reason: "unexpected response type".into(),
    })
}
