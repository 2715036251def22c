//! Shares the [`KeyQueues`] between all serving threads, and wakes the requests that they admit.

use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_two_phase::{KeyQueues, PlannedRead, RequestId, Ticket};
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The queues of a coordinator's busy keys.
pub(crate) struct SharedKeyQueues {
    /// Identifies this coordinator at the primaries.
    id: u64,
    state: Mutex<State>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct State {
    queues: KeyQueues,
    /// Dropping a sender wakes its request.
    wakers: BTreeMap<RequestId, oneshot::Sender<()>>,
}

/// A read or commit in flight. Dropping it ends the request in the queues.
pub(crate) struct QueuedRequest<'a> {
    shared: &'a SharedKeyQueues,
    ticket: Ticket,
}

impl SharedKeyQueues {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { id: random_u64(), state: Mutex::default(), clock }
    }

    /// Begins a request with `begin`, and waits for at most `limit` until the queues admit it.
    pub(crate) async fn enter(
        &self,
        ticket: Ticket,
        limit: Duration,
        begin: impl FnOnce(&mut KeyQueues, Mono) -> bool,
    ) -> QueuedRequest<'_> {
        let request = QueuedRequest { shared: self, ticket };
        let admission = self.update_state(|state, now| {
            if begin(&mut state.queues, now) {
                return None;
            }
            let (waker, admission) = oneshot::channel();
            state.wakers.insert(ticket.request, waker);
            Some(admission)
        });
        if let Some(admission) = admission
            && timeout(limit, admission).await.is_err()
        {
            self.update(|queues, now| queues.stop_waiting(now, ticket));
        }
        request
    }

    /// Calls the queues with the current time.
    pub(crate) fn update(&self, change: impl FnOnce(&mut KeyQueues, Mono)) {
        self.update_state(|state, now| change(&mut state.queues, now));
    }

    fn update_state<T>(&self, change: impl FnOnce(&mut State, Mono) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, self.clock.now().mono);
        for request in state.queues.take_admitted() {
            state.wakers.remove(&request);
        }
        result
    }
}

impl QueuedRequest<'_> {
    /// See [`KeyQueues::add_reservations`].
    pub(crate) fn add_reservations(&self, wait: Duration, parts: &mut [PlannedRead]) {
        let Self { shared, ticket } = self;
        shared.update(|queues, now| queues.add_reservations(now, shared.id, ticket.priority, wait, parts));
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        self.shared.update_state(|state, now| {
            state.wakers.remove(&self.ticket.request);
            state.queues.end_request(now, self.ticket);
        });
    }
}
