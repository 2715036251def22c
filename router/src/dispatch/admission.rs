//! Decides whether and when a client's request may start.
//!
//! Above the limit of requests in flight, the router rejects a request at once. Below it, the requests of a keyspace
//! that floods the router wait in a [`FairQueue`] before their first attempt.
//!
//! A keyspace *floods* if its unanswered requests are much more work than those of another keyspace. A request takes
//! these steps:
//!
//! 1. [`Permit::acquire`] counts it, and gets the [`Ticket`] by which the fair queue knows it.
//! 2. [`Admission::start`] lets it start, or [`Admission::queue`] keeps it for the task [`release_waiting`].
//! 3. Dropping the permit ends it, which can make room for a queued request.

use super::released::ReleasedRequests;
use super::{Dispatch, RoutedRequest};
use fulcrum_api::task;
use fulcrum_routing::NodeContact;
use fulcrum_server::fair_queue::{FairQueue, KeyspaceLoads, Response, Ticket};
use fulcrum_server::metrics::gauge;
use fulcrum_server::threads::PerThread;
use fulcrum_types::RequestError;
use parking_lot::Mutex;
use prometheus::IntGauge;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The number of requests in flight, and those of them that wait.
pub(super) struct Admission {
    /// Changes only under the lock of `waiting`. Pipelines read it without that lock.
    in_flight: AtomicUsize,
    in_flight_max: usize,
    /// A copy of `in_flight` for the metrics.
    in_flight_gauge: IntGauge,
    waiting: Mutex<WaitingRequests>,
    /// Wakes [`release_waiting`] when a request has completed.
    completed: Notify,
    /// The requests that have left the queue, and that their own threads have yet to send.
    released: PerThread<Arc<ReleasedRequests>>,
}

/// Passes a request that has waited to its thread.
type ReleaseCallback = Box<dyn FnOnce(Instant, Ticket) + Send>;

/// The requests that wait before their first attempt.
struct WaitingRequests {
    queue: FairQueue<ReleaseCallback>,
    light_at_nodes: watch::Receiver<KeyspaceLoads>,
    /// Whether [`release_waiting`] runs.
    has_task: bool,
}

impl WaitingRequests {
    /// Passes a new report of the nodes to the queue.
    fn follow_nodes(&mut self) {
        if self.light_at_nodes.has_changed().unwrap_or(false) {
            self.queue.set_light_at_nodes(self.light_at_nodes.borrow_and_update().clone());
        }
    }
}

impl Admission {
    pub(super) fn new(in_flight_max: usize, in_flight_gauge: IntGauge, nodes: &NodeContact) -> Self {
        let light_at_nodes = nodes.light_keyspaces();
        Self {
            in_flight: AtomicUsize::new(0),
            in_flight_max,
            in_flight_gauge,
            waiting: Mutex::new(WaitingRequests { queue: FairQueue::default(), light_at_nodes, has_task: false }),
            completed: Notify::new(),
            released: PerThread::default(),
        }
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.in_flight() > self.in_flight_max / 2
    }

    fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    fn set_in_flight(&self, requests: usize) {
        self.in_flight.store(requests, Ordering::Relaxed);
        self.in_flight_gauge.set(gauge(requests as u64));
    }

    /// Returns whether the caller may send the request of `permit` now. Otherwise it must call [`Self::queue`].
    pub(super) fn start(&self, permit: &mut Permit) -> bool {
        let has_started = self.waiting.lock().queue.start(&mut permit.ticket);

        // The request must not overtake those that have just left the queue.
        if has_started && let Some(released) = self.released.existing() {
            released.send_all();
        }
        has_started
    }

    /// Keeps a request until its turn has come. This thread then calls `send`, with the time of the release.
    pub(super) fn queue<R: AsMut<Permit> + Send + 'static>(
        &self,
        time_left: Duration,
        mut requester: R,
        send: impl FnOnce(R, Instant) + Send + 'static,
    ) {
        let mut waiting = self.waiting.lock();

        // One task serves the whole queue, and exists only while requests wait.
        if !waiting.has_task {
            waiting.has_task = true;
            task::spawn(release_waiting(requester.as_mut().dispatch.clone()));
        }

        let ticket = requester.as_mut().ticket;
        let released = self.released.local(ReleasedRequests::new).clone();
        let release = move |released_at: Instant, started_ticket: Ticket| {
            requester.as_mut().ticket = started_ticket;
            released.push(move || send(requester, released_at));
        };
        waiting.queue.push(&ticket, time_left, Box::new(release));
    }
}

/// Releases the waiting requests when their turn has come. Ends when none is left.
async fn release_waiting(dispatch: Arc<Dispatch>) {
    let admission = &dispatch.admission;
    loop {
        let now = Instant::now();
        let pause = {
            let mut waiting = admission.waiting.lock();
            while let Some((ticket, release)) = waiting.queue.pop(dispatch.mono(now)) {
                release(now, ticket);
            }
            let Some(pause) = waiting.queue.idle_for(dispatch.mono(now)) else {
                waiting.has_task = false;
                return;
            };
            pause
        };

        // Both the end of the pause and a completed request can let the next request start.
        let _ = tokio::time::timeout_at(now + pause, admission.completed.notified()).await;
    }
}

/// Counts a request as in flight until dropped.
pub(super) struct Permit {
    pub(super) dispatch: Arc<Dispatch>,
    /// Number of client requests. A coalesced request has several.
    requests: usize,
    ticket: Ticket,
    /// Set once the request has succeeded.
    response: Option<Response>,
}

impl Permit {
    /// Counts a request as in flight. Fails if the router has no room for it.
    pub(super) fn acquire(
        dispatch: &Arc<Dispatch>,
        now: Instant,
        request: &RoutedRequest,
    ) -> Result<Self, RequestError> {
        let admission = &dispatch.admission;
        let keyspace = request.keyspace.id;
        let requests = request.operation.requests();

        // The last operation of a coalesced request must still find a place.
        let mut waiting = admission.waiting.lock();
        let in_flight = admission.in_flight() + requests;
        if waiting.queue.is_full(keyspace, in_flight.saturating_sub(1), admission.in_flight_max) {
            return Err(RequestError::Overloaded);
        }

        admission.set_in_flight(in_flight);
        waiting.follow_nodes();
        let ticket = waiting.queue.arrive(dispatch.mono(now), keyspace, &request.operation);
        Ok(Self { dispatch: dispatch.clone(), requests, ticket, response: None })
    }

    /// Ends the request. The fair queue learns from the `response` of a successful one.
    pub(super) fn release(mut self, response: Option<Response>) {
        self.response = response;
        drop(self);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let admission = &self.dispatch.admission;
        let now = self.dispatch.mono(Instant::now());

        let mut waiting = admission.waiting.lock();
        admission.set_in_flight(admission.in_flight() - self.requests);
        waiting.queue.complete(now, &self.ticket, self.response);
        if waiting.has_task {
            admission.completed.notify_one();
        }
    }
}
