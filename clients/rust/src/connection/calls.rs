//! Sends the calls of many callers over one stream to a router. Transactions have one such stream. Gets, puts,
//! deletes and short scans have up to four. Each [pipeline](crate::Pipeline) has its own.
//!
//! A separate gRPC call per request would multiply the work of client and server. On a shared stream, calls that arrive
//! together share messages.
//!
//! - A background task, the [`driver`], sends each call once, in the order of arrival. The layer above
//!   decides about further attempts.
//! - While 4,096 calls are unanswered, further callers wait for room.
//! - The server is not notified when a caller stops waiting. A read then continues until its deadline, and a write or
//!   a commit runs to its end.

mod driver;
mod kinds;

pub(crate) use kinds::{KeyCalls, StreamKind, TransactionCalls};

use crate::connection::rpc::Telemetry;
use crate::connection::transport::Transport;
use driver::Driver;
use fulcrum_api::wire::batch::BatchBuilder;
use fulcrum_types::{AttemptError, RequestError};
use http::HeaderValue;
use parking_lot::Mutex;
use prost::Message;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// Maximum number of unanswered calls on a stream. A router stops reading a stream at the same number.
pub(crate) const UNANSWERED_MAX: usize = 4096;

/// The result of one attempt on a stream. The response has hundreds of bytes and passes many functions, so it is boxed.
pub(crate) type CallResult<K> = Result<Box<<K as StreamKind>::Response>, AttemptError>;

/// A call, as the driver sees it. It must hold a permit from a [`Capacity`], because the driver's queue has no limit.
pub(crate) trait QueuedCall<K: StreamKind>: Send + 'static {
    /// The deadline. The driver fails the call shortly afterwards.
    fn until(&self) -> Instant;

    /// Whether the call need not be sent any more.
    fn is_cancelled(&self) -> bool;

    /// The size of the encoded call.
    fn bytes(&self) -> usize;

    /// Adds the call to a message.
    fn encode(&mut self, id: u64, deadline_ms: u32, message: &mut BatchBuilder<K::Request>);

    /// Takes the result of the attempt. It runs in the driver's task, so it must not block.
    fn complete(self, result: CallResult<K>);
}

/// Room for [`UNANSWERED_MAX`] calls. Callers get it in the order of their arrival.
#[derive(Debug)]
pub(crate) struct Capacity(Arc<Semaphore>);

impl Default for Capacity {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(UNANSWERED_MAX)))
    }
}

impl Capacity {
    /// Waits until there is room for this number of calls. Dropping the permit frees the room.
    pub(crate) async fn reserve(&self, calls: usize, until: Instant) -> Result<OwnedSemaphorePermit, RequestError> {
        let calls = calls.min(UNANSWERED_MAX) as u32;

        // The usual case needs no timer. The box keeps its future small.
        if let Ok(permit) = self.0.clone().try_acquire_many_owned(calls) {
            return Ok(permit);
        }
        match Box::pin(timeout_at(until, self.0.clone().acquire_many_owned(calls))).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(RequestError::DeadlineExceeded),
        }
    }
}

/// Whether the calls of a stream must arrive in their order, also when the driver changes to a new stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Any,
    Kept,
}

/// The stream to one router. Its driver starts with the first call.
pub(crate) struct CallStream<K, C = Box<AwaitedCall<K>>> {
    transport: Transport,
    order: Order,
    driver: Mutex<Option<DriverHandle<C>>>,
    capacity: Capacity,
    /// The drivers increment it. See [`Self::failures`].
    failures: Arc<AtomicU64>,
    kind: PhantomData<fn(K)>,
}

impl<K, C> fmt::Debug for CallStream<K, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallStream").field("transport", &self.transport).finish_non_exhaustive()
    }
}

struct DriverHandle<C> {
    queue: mpsc::UnboundedSender<C>,
    /// The `authorization` header at the driver's start. A stream keeps the rights of the token that opened it.
    authorization: Option<HeaderValue>,
}

impl<K: StreamKind, C: QueuedCall<K>> CallStream<K, C> {
    pub(crate) fn new(transport: Transport, order: Order) -> Self {
        Self {
            transport,
            order,
            driver: Mutex::new(None),
            capacity: Capacity::default(),
            failures: Arc::default(),
            kind: PhantomData,
        }
    }

    /// How often the stream has broken or failed to open. A call that is rejected or times out does not count.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Passes a call to the driver. Starts a new driver if the token has changed or the old driver has ended. An old
    /// driver still completes the calls that it has.
    pub(crate) fn enqueue(&self, call: C) {
        let authorization = self.transport.authorization();
        let mut current = self.driver.lock();
        let driver = match &mut *current {
            Some(driver) if !driver.queue.is_closed() && driver.authorization == authorization => driver,
            outdated => {
                let queue = Driver::<K, C>::spawn(self.transport.clone(), self.order, self.failures.clone());
                outdated.insert(DriverHandle { queue, authorization })
            }
        };

        // This fails only if the runtime has just stopped. Dropping the call then wakes its caller.
        let _ = driver.queue.send(call);
    }
}

impl<K: StreamKind> CallStream<K> {
    /// Whether [`Self::attempt`] would send a call without waiting for others.
    pub(crate) fn has_room(&self) -> bool {
        self.capacity.0.available_permits() > 0
    }

    /// Sends a call once and waits for the response.
    pub(crate) async fn attempt(&self, call: K::Call, until: Instant, telemetry: Telemetry) -> CallResult<K> {
        let permit = self.capacity.reserve(1, until).await.map_err(AttemptError::Rejected)?;
        let (caller, response) = oneshot::channel();
        self.enqueue(Box::new(AwaitedCall::<K> { call: Some((call, telemetry)), until, caller, _permit: permit }));

        // The caller has its own timer, because the driver may belong to a runtime that is not running.
        match timeout_at(until, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(AttemptError::Lost("the stream's background task has stopped".into())),
            Err(_) => Err(no_response()),
        }
    }
}

/// A call whose caller waits in [`CallStream::attempt`].
pub(crate) struct AwaitedCall<K: StreamKind> {
    /// `None` once it is encoded.
    call: Option<(K::Call, Telemetry)>,
    until: Instant,
    caller: oneshot::Sender<CallResult<K>>,
    _permit: OwnedSemaphorePermit,
}

impl<K: StreamKind> QueuedCall<K> for Box<AwaitedCall<K>> {
    fn until(&self) -> Instant {
        self.until
    }

    fn is_cancelled(&self) -> bool {
        self.caller.is_closed()
    }

    fn bytes(&self) -> usize {
        self.call
            .as_ref()
            .map_or(0, |(call, telemetry)| K::bytes(call) + telemetry.history.as_ref().map_or(0, Message::encoded_len))
    }

    fn encode(&mut self, id: u64, deadline_ms: u32, message: &mut BatchBuilder<K::Request>) {
        if let Some((call, telemetry)) = self.call.take() {
            message.push(&K::request(id, call, deadline_ms, telemetry));
        }
    }

    fn complete(self, result: CallResult<K>) {
        // Ignore a send error, because the caller may have stopped waiting.
        let _ = self.caller.send(result);
    }
}

/// The error for a call that reaches its deadline without a response.
pub(crate) fn no_response() -> AttemptError {
    AttemptError::Lost("no response before the deadline".into())
}

/// The error for a response of the wrong type. The outcome of the call is then unknown.
pub(crate) fn unexpected_response() -> AttemptError {
    AttemptError::Rejected(RequestError::Unknown { reason: "unexpected response type".into() })
}
