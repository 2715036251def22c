//! Shares the [`KeyQueues`] between all serving threads, and wakes the reads that they admit.

use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_two_phase::{HashedKey, KeyQueues, PlannedRead, Reply, RequestId, Ticket, WrittenKeys};
use fulcrum_types::{Mono, RequestError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The queues of a coordinator's contended keys.
pub(crate) struct SharedKeyQueues {
    /// Identifies this coordinator at the primaries.
    id: u64,
    state: Mutex<State>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct State {
    queues: KeyQueues,
    /// Dropping a sender wakes its read.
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

    /// Waits until a read has reserved its contended keys, or has reached [`KeyQueues::wait_limit`].
    pub(crate) async fn begin_read(
        &self,
        ticket: Ticket,
        keys: &[HashedKey],
        takes_locks: bool,
        until: Instant,
    ) -> QueuedRequest<'_> {
        let request = QueuedRequest { shared: self, ticket };
        let admission = self.update(|state, now| {
            if state.queues.begin_read(now, ticket, keys, takes_locks) {
                return None;
            }
            let (waker, admission) = oneshot::channel();
            state.wakers.insert(ticket.request, waker);
            Some(admission)
        });
        let Some(admission) = admission else { return request };

        let limit = KeyQueues::wait_limit(until.saturating_duration_since(Instant::now()));
        if timeout(limit, admission).await.is_err() {
            self.update(|state, now| state.queues.stop_waiting(now, ticket));
        }
        request
    }

    pub(crate) fn begin_commit(&self, ticket: Ticket) -> QueuedRequest<'_> {
        self.update(|state, now| state.queues.begin_commit(now, ticket));
        QueuedRequest { shared: self, ticket }
    }

    /// See [`KeyQueues::keep_at_primaries`].
    pub(crate) fn keep_at_primaries(&self, parts: &mut [PlannedRead]) {
        self.update(|state, now| state.queues.keep_at_primaries(now, parts));
    }

    pub(crate) fn tick(&self) {
        self.update(|state, now| state.queues.tick(now));
    }

    fn update<T>(&self, change: impl FnOnce(&mut State, Mono) -> T) -> T {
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
        shared.update(|state, now| state.queues.add_reservations(now, shared.id, ticket.priority, wait, parts));
    }

    /// Ends a commit, and with it the reservations of its transaction.
    pub(crate) fn end_commit(self, written: &WrittenKeys, result: &Result<Reply, RequestError>) {
        self.shared.update(|state, now| state.queues.on_commit_result(now, self.ticket.priority, written, result));
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        self.shared.update(|state, now| {
            state.wakers.remove(&self.ticket.request);
            state.queues.end_request(now, self.ticket);
        });
    }
}
