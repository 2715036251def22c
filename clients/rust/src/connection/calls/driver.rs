//! The background task of a call stream. It batches waiting calls, and matches responses to calls by id.
//!
//! - The driver opens the stream for the first call, and again for the first call after the stream has broken.
//! - It sends nothing before the router has accepted the stream. A stream that failed to open has therefore sent
//!   nothing.
//! - If the stream breaks, the calls in flight fail with [`AttemptError::Lost`], and the waiting calls with
//!   [`AttemptError::NotSent`].
//! - Proxies limit the size of a request, and count a whole stream as one. Behind a proxy, the driver therefore changes
//!   to a new stream before 1 MiB. The old stream still delivers its responses.
//! - Unless order matters, it also changes to a new stream after the connection was abandoned.
//! - One timer covers the deadlines of all calls.

use super::kinds::{Responses, StreamKind};
use super::{Order, QueuedCall, no_response};
use crate::connection::rpc;
use crate::connection::transport::{Connection, PROXY_REQUEST_BYTES, Transport};
use fulcrum_api::in_flight_table::InFlightTable;
use fulcrum_api::task;
use fulcrum_api::wire::batch::{Batch, BatchBuilder, item_id};
use fulcrum_api::wire::{Malformed, status};
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_types::{AttemptError, RequestError};
use std::collections::VecDeque;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tokio_stream::wrappers::ReceiverStream;

/// A message takes no further calls once it has this size.
const MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// Upper bound of the id, deadline, trace and framing of a call.
const CALL_OVERHEAD_BYTES: usize = 80;
/// Maximum number of messages buffered in the transport.
const MESSAGES_AHEAD: usize = 4;
/// The driver looks for expired calls this long after the earliest deadline. The delay limits how often it searches.
const EXPIRY_DELAY: Duration = Duration::from_millis(5);

/// The unanswered calls of one stream.
pub(super) struct Driver<K, C> {
    queue: mpsc::UnboundedReceiver<C>,
    /// Whether new calls can still arrive.
    is_queue_open: bool,
    /// The calls that are not sent yet, in the order of their arrival.
    waiting: VecDeque<C>,
    /// The calls that are sent and not answered, by id.
    in_flight: InFlightTable<C>,
    /// The id of the last encoded call.
    last_id: u64,
    expiry: ExpiryTimer,
    /// How often the stream has broken or failed to open. A pipeline reads it to choose its router.
    failures: Arc<AtomicU64>,
    /// Whether calls on a new stream may overtake those on the old one.
    order: Order,
    /// Bytes that the current stream has carried. `None` without a proxy.
    proxied_bytes: Option<usize>,
    /// The connection of the current stream, unless order matters. An ordered stream stays until its router ends it.
    connection: Option<Connection>,
    /// Whether the next call needs another stream.
    is_stream_full: bool,
    kind: PhantomData<fn(K)>,
}

/// A stream that the router has accepted.
struct OpenStream<K: StreamKind> {
    messages: mpsc::Sender<Batch<K::Request>>,
    responses: Responses<K>,
}

impl<K: StreamKind, C: QueuedCall<K>> Driver<K, C> {
    /// Starts a driver and returns its queue. The driver ends when the queue is dropped and all calls are complete.
    pub(super) fn spawn(transport: Transport, order: Order, failures: Arc<AtomicU64>) -> mpsc::UnboundedSender<C> {
        let (sender, queue) = mpsc::unbounded_channel();
        task::spawn(Self::new(queue, order, failures).run(transport));
        sender
    }

    fn new(queue: mpsc::UnboundedReceiver<C>, order: Order, failures: Arc<AtomicU64>) -> Self {
        Self {
            queue,
            is_queue_open: true,
            waiting: VecDeque::new(),
            in_flight: InFlightTable::default(),
            last_id: 0,
            expiry: ExpiryTimer::new(),
            failures,
            order,
            proxied_bytes: None,
            connection: None,
            is_stream_full: false,
            kind: PhantomData,
        }
    }

    /// Opens one stream after another, whenever a call waits.
    async fn run(mut self, transport: Transport) {
        loop {
            if self.waiting.is_empty() {
                let Some(first) = self.queue.recv().await else { return };
                self.accept(first);
            }

            match self.open(&transport).await {
                Ok(mut stream) => {
                    self.proxied_bytes = if transport.is_proxied() { Some(0) } else { None };
                    self.is_stream_full = false;
                    self.connection = transport.connection().filter(|_| self.order == Order::Any);
                    self.serve(&mut stream).await;
                    self.connection = None;
                    self.finish_in_background(stream);
                }
                Err(failure) => self.on_stream_failure(&failure),
            }
        }
    }

    /// Waits until the router accepts a new stream. Calls continue to arrive and to expire meanwhile.
    async fn open(&mut self, transport: &Transport) -> Result<OpenStream<K>, AttemptError> {
        let (messages, outbound) = mpsc::channel(MESSAGES_AHEAD);
        let opening = K::open(transport.clone(), ReceiverStream::new(outbound));
        let mut accepted = pin!(rpc::wait_until_accepted(transport.accept_timeout(), opening));
        loop {
            tokio::select! {
                result = &mut accepted => return Ok(OpenStream { messages, responses: result? }),
                () = self.accept_or_expire() => {}
            }
        }
    }

    /// Uses a stream until it is full or broken, or until no more calls can arrive.
    async fn serve(&mut self, stream: &mut OpenStream<K>) {
        let Err(mut reason) = self.exchange(stream).await else { return };
        if self.proxied_bytes.is_some_and(|bytes| bytes > PROXY_REQUEST_BYTES) {
            reason += "; a request exceeded 1 MiB, which the proxy may not allow";
        }

        // The end of a stream does not show which calls the router has executed.
        for (_, call) in self.in_flight.extract(|_, _| true) {
            call.complete(Err(AttemptError::Lost(reason.clone())));
        }
        self.on_stream_failure(&AttemptError::NotSent(reason));
    }

    /// Passes the unanswered calls of a full stream to a driver of their own, so that they delay no later call.
    fn finish_in_background(&mut self, mut stream: OpenStream<K>) {
        if self.in_flight.is_empty() {
            return;
        }

        let (_, closed_queue) = mpsc::unbounded_channel();
        let mut finisher = Self::new(closed_queue, self.order, self.failures.clone());
        std::mem::swap(&mut finisher.in_flight, &mut self.in_flight);
        finisher.cover_deadlines();
        task::spawn(async move { finisher.serve(&mut stream).await });
    }

    /// Sends calls and delivers responses. The error says why the stream broke.
    async fn exchange(&mut self, OpenStream { messages, responses }: &mut OpenStream<K>) -> Result<(), String> {
        let mut unsent = BatchBuilder::default();

        while self.is_queue_open || !self.waiting.is_empty() || !self.in_flight.is_empty() {
            // A full stream ends after its last message. If order matters, it first waits for all responses.
            let is_full = self.is_stream_full && unsent.is_empty();
            if is_full && (self.order == Order::Any || self.in_flight.is_empty()) {
                break;
            }

            let has_unsent = !is_full && (!self.waiting.is_empty() || !unsent.is_empty());
            tokio::select! {
                // Responses come first, so that the loop notices the end of the stream before it sends another call.
                biased;
                received = responses.message() => match received {
                    Ok(Some(message)) => self.deliver(message).map_err(|malformed| malformed.to_string())?,
                    Ok(None) => return Err("the server closed the stream".into()),
                    Err(status) => match status::error_from_status(&status) {
                        RequestError::Reconnect => {
                            self.on_retirement();
                            return Ok(());
                        }
                        error => return Err(error.why()),
                    },
                },
                permit = messages.reserve(), if has_unsent => {
                    let permit = permit.map_err(|_| "the stream broke")?;
                    if let Some(message) = self.next_message(&mut unsent) {
                        permit.send(message);
                    }
                }
                () = self.accept_or_expire() => {}
            }
        }
        Ok(())
    }

    /// Waits for new calls or for the timer, and handles whichever comes first. It is safe to cancel.
    async fn accept_or_expire(&mut self) {
        tokio::select! {
            biased;
            () = self.expiry.elapsed() => self.fail_expired(),
            received = self.queue.recv(), if self.is_queue_open => match received {
                Some(first) => self.accept(first),
                None => self.is_queue_open = false,
            },
        }
    }

    /// Accepts `first` and all calls behind it in the queue, so that they share a message.
    fn accept(&mut self, first: C) {
        let mut next = Some(first);
        while let Some(call) = next {
            self.expiry.cover(call.until());
            self.waiting.push_back(call);
            next = self.queue.try_recv().ok();
        }
    }

    /// Returns the next message to send. Returns `None` if all waiting calls were cancelled, late or too large.
    fn next_message(&mut self, unsent: &mut BatchBuilder<K::Request>) -> Option<Batch<K::Request>> {
        // A large call can remain from the last message.
        if unsent.is_empty() {
            self.encode_waiting(unsent);
        }
        if unsent.is_empty() { None } else { Some(unsent.take()) }
    }

    /// Encodes waiting calls up to the limits of a message. They count as in flight from then on.
    fn encode_waiting(&mut self, message: &mut BatchBuilder<K::Request>) {
        if self.connection.as_ref().is_some_and(Connection::is_abandoned) {
            self.is_stream_full = true;
            return;
        }

        let now = Instant::now();
        for _ in 0..MAX_BATCH_OPS {
            // Skip the calls that are cancelled or late.
            let Some(mut call) = self.waiting.pop_front() else { return };
            if call.is_cancelled() {
                continue;
            }

            let time_left = call.until().saturating_duration_since(now);
            if time_left.is_zero() {
                call.complete(Err(AttemptError::Rejected(RequestError::DeadlineExceeded)));
                continue;
            }

            // A call that does not fit stays first in line, for the next stream.
            if !self.take_room(&call) {
                self.is_stream_full = true;
                return self.waiting.push_front(call);
            }

            // An oversized call fails alone, so that it does not break the stream for the others.
            self.last_id += 1;
            call.encode(self.last_id, deadline_ms(time_left), message);
            match message.remove_oversized() {
                Some(error) => call.complete(Err(AttemptError::Rejected(error.into()))),
                None => self.in_flight.insert(self.last_id, call),
            }

            if message.queued_bytes() >= MESSAGE_BYTES {
                return;
            }
        }
    }

    /// Counts a call against the limit of a proxy, if it fits. The first one always does: the limit may be higher.
    fn take_room(&mut self, call: &C) -> bool {
        let Some(carried) = &mut self.proxied_bytes else { return true };
        let total = *carried + call.bytes() + CALL_OVERHEAD_BYTES;
        if *carried > 0 && total > PROXY_REQUEST_BYTES {
            return false;
        }
        *carried = total;
        true
    }

    /// Completes the calls that a message answers.
    fn deliver(&mut self, message: Batch<K::Response>) -> Result<(), Malformed> {
        let mut items = message.items();
        while let Some(item) = items.next_encoded() {
            let item = item?;
            let id = item_id(&item)?.id;
            // The call is missing if it has expired.
            if let Some(call) = self.in_flight.remove(id) {
                call.complete(K::decode(item));
            }
        }
        Ok(())
    }

    /// Fails the calls whose deadline has passed, and sets the timer for the others.
    fn fail_expired(&mut self) {
        let now = Instant::now();

        for (_, call) in self.in_flight.extract(|_, call| call.until() <= now) {
            call.complete(Err(no_response()));
        }
        for call in std::mem::take(&mut self.waiting) {
            if call.until() <= now {
                call.complete(Err(AttemptError::NotSent("the stream was not ready before the deadline".into())));
            } else {
                self.waiting.push_back(call);
            }
        }

        self.cover_deadlines();
    }

    /// Sets the timer for the earliest deadline of all calls.
    fn cover_deadlines(&mut self) {
        let remaining = self.in_flight.values().chain(&self.waiting);
        if let Some(earliest) = remaining.map(|call| call.until()).min() {
            self.expiry.cover(earliest);
        }
    }

    /// Returns all unanswered calls for a retry. The router has applied none of them.
    fn on_retirement(&mut self) {
        let failure = AttemptError::Rejected(RequestError::Reconnect);
        for (_, call) in self.in_flight.extract(|_, _| true) {
            call.complete(Err(failure.clone()));
        }
        self.on_stream_failure(&failure);
    }

    /// Counts a failure of the stream, and fails all calls that are not sent yet.
    fn on_stream_failure(&mut self, failure: &AttemptError) {
        for call in self.waiting.drain(..) {
            call.complete(Err(failure.clone()));
        }
        self.failures.fetch_add(1, Ordering::Relaxed);

        // On the next stream, the queued calls would overtake those that have just failed.
        for _ in 0..self.queue.len() {
            let Ok(call) = self.queue.try_recv() else { return };
            call.complete(Err(failure.clone()));
        }
    }
}

/// Rounds a time limit up to at least 1 ms, because 0 would select the router's default.
fn deadline_ms(time_left: Duration) -> u32 {
    let ms = (time_left + Duration::from_micros(999)).as_millis().max(1);
    u32::try_from(ms).unwrap_or(u32::MAX)
}

/// One timer for many deadlines. Most calls have a later deadline than earlier ones, so they do not reset it.
struct ExpiryTimer {
    sleep: Pin<Box<Sleep>>,
    /// The earliest deadline that was covered since the timer last elapsed.
    earliest: Option<Instant>,
}

impl ExpiryTimer {
    fn new() -> Self {
        Self { sleep: Box::pin(tokio::time::sleep(Duration::ZERO)), earliest: None }
    }

    /// Makes the timer elapse shortly after `deadline`, unless it elapses before.
    fn cover(&mut self, deadline: Instant) {
        if self.earliest.is_none_or(|earliest| deadline < earliest) {
            self.earliest = Some(deadline);
            self.sleep.as_mut().reset(deadline + EXPIRY_DELAY);
        }
    }

    /// Waits until the timer elapses. It then covers no deadline.
    async fn elapsed(&mut self) {
        if self.earliest.is_none() {
            return std::future::pending().await;
        }
        self.sleep.as_mut().await;
        self.earliest = None;
    }
}
