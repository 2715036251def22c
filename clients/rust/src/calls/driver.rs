//! The background task of a call stream. It batches waiting calls, and matches responses to calls by id.
//!
//! - The driver opens the stream for the first call, and again for the first call after the stream has broken.
//! - It sends nothing before the router has accepted the stream. A stream that failed to open has therefore sent
//!   nothing.
//! - If the stream breaks, the calls in flight fail with [`AttemptError::Lost`], and the waiting calls with
//!   [`AttemptError::NotSent`].
//! - One timer covers the deadlines of all calls.

use super::kinds::{Responses, StreamKind};
use super::{QueuedCall, no_response};
use crate::rpc;
use crate::transport::Transport;
use fulcrum_api::error::AttemptError;
use fulcrum_api::in_flight_table::InFlightTable;
use fulcrum_api::wire::batch::{Batch, BatchBuilder};
use fulcrum_api::wire::{Malformed, status};
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_types::RequestError;
use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tokio_stream::wrappers::ReceiverStream;

/// A message takes no further calls once it has this size.
const MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of messages buffered in the transport.
const MESSAGES_AHEAD: usize = 4;
/// Time limit for the router to accept the stream, unless the time limit for connecting is longer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The driver looks for expired calls this long after the earliest deadline. The delay limits how often it searches.
const EXPIRY_DELAY: Duration = Duration::from_millis(5);

type BoxedCall<K> = Box<dyn QueuedCall<K>>;

/// The unanswered calls of one stream.
pub(super) struct Driver<K: StreamKind> {
    queue: mpsc::UnboundedReceiver<BoxedCall<K>>,
    /// Whether new calls can still arrive.
    is_queue_open: bool,
    /// The calls that are not sent yet, in the order of their arrival.
    waiting: VecDeque<BoxedCall<K>>,
    in_flight: InFlightTable<BoxedCall<K>>,
    last_id: u64,
    expiry: ExpiryTimer,
    /// How often the stream has broken or failed to open. A pipeline reads it to choose its router.
    failures: Arc<AtomicU64>,
}

impl<K: StreamKind> Driver<K> {
    /// Starts a driver and returns its queue. The driver ends when the queue is dropped and all calls are complete.
    pub(super) fn spawn(transport: Transport, failures: Arc<AtomicU64>) -> mpsc::UnboundedSender<BoxedCall<K>> {
        let (sender, queue) = mpsc::unbounded_channel();
        let driver = Self {
            queue,
            is_queue_open: true,
            waiting: VecDeque::new(),
            in_flight: InFlightTable::default(),
            last_id: 0,
            expiry: ExpiryTimer::new(),
            failures,
        };
        tokio::spawn(driver.run(transport));
        sender
    }

    async fn run(mut self, transport: Transport) {
        while let Some(first) = self.queue.recv().await {
            self.accept(first);

            let (messages, outbound) = mpsc::channel(MESSAGES_AHEAD);
            let responses = match self.open(&transport, outbound).await {
                Ok(responses) => responses,
                Err(failure) => {
                    self.on_stream_failure(&failure);
                    continue;
                }
            };

            if let Err(reason) = self.exchange(messages, responses).await {
                // The end of a stream does not show which calls the router has executed.
                for (_, call) in self.in_flight.extract(|_, _| true) {
                    call.complete(Err(AttemptError::Lost(reason.clone())));
                }
                self.on_stream_failure(&AttemptError::NotSent(reason));
            }
        }
    }

    /// Waits until the router accepts a new stream. Calls continue to arrive and to expire meanwhile.
    async fn open(
        &mut self,
        transport: &Transport,
        outbound: mpsc::Receiver<Batch<K::Request>>,
    ) -> Result<Responses<K>, AttemptError> {
        let limit = OPEN_TIMEOUT.max(transport.connect_timeout());
        let opening = K::open(transport.clone(), ReceiverStream::new(outbound));
        let mut accepted = pin!(rpc::wait_until_accepted(limit, opening));
        loop {
            tokio::select! {
                result = &mut accepted => return result,
                () = self.accept_or_expire() => {}
            }
        }
    }

    /// Sends calls and delivers responses until no more calls can arrive. The error says why the stream broke.
    async fn exchange(
        &mut self,
        messages: mpsc::Sender<Batch<K::Request>>,
        mut responses: Responses<K>,
    ) -> Result<(), String> {
        let mut unsent = BatchBuilder::default();

        while self.is_queue_open || !self.waiting.is_empty() || !self.in_flight.is_empty() {
            let has_unsent = !self.waiting.is_empty() || !unsent.is_empty();
            tokio::select! {
                // Responses come first, so that the loop notices the end of the stream before it sends another call.
                biased;
                received = responses.message() => match received {
                    Ok(Some(message)) => self.deliver(message).map_err(|malformed| malformed.to_string())?,
                    Ok(None) => return Err("the server closed the stream".into()),
                    Err(status) => return Err(status::error_from_status(&status).why()),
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
    fn accept(&mut self, first: BoxedCall<K>) {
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
        let now = Instant::now();
        for _ in 0..MAX_BATCH_OPS {
            let Some(mut call) = self.waiting.pop_front() else { return };
            if call.is_cancelled() {
                continue;
            }

            let time_left = call.until().saturating_duration_since(now);
            if time_left.is_zero() {
                call.complete(Err(AttemptError::Rejected(RequestError::DeadlineExceeded)));
                continue;
            }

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

    fn deliver(&mut self, message: Batch<K::Response>) -> Result<(), Malformed> {
        for response in message.items() {
            let (id, result) = K::result(response?);
            // The call is missing if it has expired.
            if let Some(call) = self.in_flight.remove(id) {
                call.complete(result);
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

        let remaining = self.in_flight.values().chain(&self.waiting);
        if let Some(earliest) = remaining.map(|call| call.until()).min() {
            self.expiry.cover(earliest);
        }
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
    let ms = time_left.as_micros().div_ceil(1000).max(1);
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
