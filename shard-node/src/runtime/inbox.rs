//! The inbox: bounded queues of events that wait for the event loop, one for each kind of sender.
//!
//! The inbox accepts or rejects a request immediately. If the queue is full or too many requests are unanswered, it
//! returns [`RequestError::Overloaded`] without involving the event loop. Requests wait in a [`FairQueue`], which
//! decides how the keyspaces share the iterations.
//!
//! Messages from peers have their own limit, so that clients cannot starve replication. Above that limit, the inbox
//! drops the oldest message. The replication protocol treats the drop as network message loss.
//!
//! The inbox never drops completion events or operator commands. Their number is bounded by the operations in flight.

use crate::runtime::inquiry::Inquiry;
use crate::telemetry::traces::{EntryContext, RequestTrace, RequestTracer};
use fulcrum_node::event::{Event, RequestId};
use fulcrum_replication::Message;
use fulcrum_server::fair_queue::{FairQueue, Response, Ticket};
use fulcrum_types::{Answered, GroupId, GroupRequest, KeyspaceId, Mono, NodeId, RequestError, TraceContext};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of requests per iteration. Each request inside a coalesced one counts. Further requests wait for a
/// later iteration, so that finished responses reach their clients first.
const REQUESTS_PER_ITERATION: usize = 512;
/// An iteration takes no more requests after this much estimated work. It equals about 800 writes, or 2 MiB of values.
const COST_PER_ITERATION: u64 = 4_096;
const OUTSTANDING_MAX: usize = 32_768;
const PEER_MESSAGES_MAX: usize = 16_384;

/// Callback for the response to a request.
pub(crate) type Reply = Box<dyn FnOnce(Result<Answered, RequestError>) + Send>;

/// A request that has ended.
pub(crate) struct Completion {
    /// The scheduler's record of the request.
    pub(crate) ticket: Ticket,
    /// The work of its response. `None` if it has failed or was cancelled.
    pub(crate) response_cost: Option<u64>,
}

/// An accepted request.
pub(crate) struct Submission {
    pub(crate) id: RequestId,
    pub(crate) request: GroupRequest,
    /// The spans of the request, if it is traced.
    pub(crate) trace: Option<Box<RequestTrace>>,
    pub(crate) reply: Reply,
    pub(crate) arrived: Mono,
    /// How long a message takes between this node and the sender.
    pub(crate) one_way: Duration,
    pub(crate) ticket: Ticket,
}

impl Submission {
    /// Subtracts the time in the queue from the request's deadline. The node rejects an expired request before it
    /// writes anything to the log.
    pub(crate) fn deduct_queue_time(&mut self, now: Mono) {
        self.request.deadline = self.request.deadline.saturating_sub(now.since(self.arrived));
    }
}

/// A message from a peer.
pub(crate) struct FromPeer {
    pub(crate) from: NodeId,
    pub(crate) group: GroupId,
    pub(crate) message: Message,
    /// The traced entries in the message.
    pub(crate) traced: Vec<EntryContext>,
}

/// An inbox item that is neither a request nor a peer message.
pub(crate) enum Notice {
    /// An event that goes to the node unchanged.
    Event(Box<Event>),
    /// A query about the node itself.
    Inquiry(Inquiry),
    /// A request for a clean shutdown of the event loop.
    Stop,
}

/// Queue limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Requests that wait for an iteration.
    pub(crate) requests: usize,
    /// Requests accepted and not yet answered.
    pub(crate) outstanding: usize,
    /// Messages from peers that wait for the next iteration.
    pub(crate) peer_messages: usize,
}

impl Bounds {
    pub(crate) fn new(requests: usize) -> Self {
        Self { requests, outstanding: OUTSTANDING_MAX, peer_messages: PEER_MESSAGES_MAX }
    }
}

/// The queued input for one iteration of the event loop. The loop reuses the batch to avoid allocations.
#[derive(Default)]
pub(crate) struct InboxBatch {
    pub(crate) notices: Vec<Notice>,
    pub(crate) peers: VecDeque<FromPeer>,
    pub(crate) requests: VecDeque<Submission>,
    pub(crate) cancelled: Vec<RequestId>,
    pub(crate) tick: bool,
    /// Whether requests were left in the queue.
    has_more: bool,
}

/// Counts of the requests rejected and the messages dropped because a queue was full, since the node started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShedCounts {
    pub(crate) requests: u64,
    pub(crate) peer_messages: u64,
}

#[derive(Default)]
struct Queues {
    /// Everything but the requests.
    waiting: InboxBatch,
    requests: FairQueue<Submission>,
    last_id: u64,
    /// Requests accepted and not yet answered, including the queued ones.
    outstanding: usize,
    shed: ShedCounts,
    /// Whether the event loop has already been woken to process the queued events.
    woken: bool,
    /// Reason why the event loop ended. `None` while it runs.
    stop_reason: Option<String>,
}

impl Queues {
    /// Moves the requests of one iteration into `into`.
    fn take_requests(&mut self, now: Mono, into: &mut VecDeque<Submission>) {
        let mut requests = 0;
        let mut cost = 0;
        while requests < REQUESTS_PER_ITERATION && cost < COST_PER_ITERATION {
            let Some((ticket, submission)) = self.requests.pop(now) else { break };
            requests += submission.request.operation.requests();
            cost += ticket.cost();
            into.push_back(Submission { ticket, ..submission });
        }
    }

    /// Removes cancelled requests from the queue. Uses binary search, because a broken stream can cancel thousands of
    /// requests at once.
    fn drop_cancelled(&mut self, now: Mono, cancelled: &mut [RequestId]) {
        if cancelled.is_empty() {
            return;
        }

        cancelled.sort_unstable();
        let mut tickets = Vec::new();
        self.requests.retain(|request| {
            let is_cancelled = cancelled.binary_search(&request.id).is_ok();
            if is_cancelled {
                tickets.push(request.ticket);
            }
            !is_cancelled
        });

        for ticket in tickets {
            self.complete(now, Completion { ticket, response_cost: None });
        }
    }

    fn complete(&mut self, now: Mono, Completion { ticket, response_cost }: Completion) {
        self.outstanding -= 1;
        self.requests.complete(now, &ticket, response_cost.map(|cost| Response { cost, node: None }));
    }
}

/// The queues. Services, transport and background tasks share them.
pub(crate) struct Inbox {
    queues: Mutex<Queues>,
    wake: Notify,
    bounds: Bounds,
    tracer: RequestTracer,
}

impl Inbox {
    pub(crate) fn new(bounds: Bounds) -> Self {
        let queues = Queues { requests: FairQueue::for_node(), ..Queues::default() };
        Self { queues: Mutex::new(queues), wake: Notify::new(), bounds, tracer: RequestTracer::new() }
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock()
    }

    /// Unlocks the queues, and wakes the event loop unless it is woken already.
    fn unlock_and_wake(&self, mut queues: MutexGuard<'_, Queues>) {
        let was_woken = std::mem::replace(&mut queues.woken, true);
        drop(queues);
        if !was_woken {
            self.wake.notify_one();
        }
    }

    /// Accepts a request, or returns an error if the node is overloaded or has stopped.
    pub(crate) fn submit(
        &self,
        request: GroupRequest,
        trace: Option<TraceContext>,
        arrived: Mono,
        one_way: Duration,
        reply: Reply,
    ) -> Result<RequestId, RequestError> {
        let mut queues = self.queues();
        if let Some(reason) = &queues.stop_reason {
            return Err(RequestError::Stopped { reason: reason.clone() });
        }

        let is_full = |held, limit| queues.requests.is_full(request.keyspace, held, limit);
        if is_full(queues.outstanding, self.bounds.outstanding)
            || is_full(queues.requests.queued(), self.bounds.requests)
        {
            queues.shed.requests += 1;
            return Err(RequestError::Overloaded);
        }

        queues.outstanding += 1;
        queues.last_id += 1;
        let id = RequestId(queues.last_id);
        let ticket = queues.requests.arrive(arrived, request.keyspace, &request.operation);
        let deadline = request.deadline;
        let trace = trace.and_then(|parent| self.tracer.begin(&request, parent));
        let submission = Submission { id, request, trace, reply, arrived, one_way, ticket };
        queues.requests.push(&ticket, deadline, submission);
        self.unlock_and_wake(queues);
        Ok(id)
    }

    /// Cancels a request because its response is no longer needed.
    pub(crate) fn cancel(&self, id: RequestId) {
        let mut queues = self.queues();
        if queues.stop_reason.is_none() {
            queues.waiting.cancelled.push(id);
            self.unlock_and_wake(queues);
        }
    }

    /// Queues messages from a peer.
    pub(crate) fn receive(&self, messages: impl Iterator<Item = FromPeer>) {
        let mut queues = self.queues();
        if queues.stop_reason.is_some() {
            return;
        }

        queues.waiting.peers.extend(messages);
        let surplus = queues.waiting.peers.len().saturating_sub(self.bounds.peer_messages);
        queues.waiting.peers.drain(..surplus);
        queues.shed.peer_messages += surplus as u64;
        self.unlock_and_wake(queues);
    }

    /// Queues an event for the node.
    pub(crate) fn event(&self, event: Event) {
        self.notice(Notice::Event(Box::new(event)));
    }

    /// Queues a notice. A closed inbox drops it.
    pub(crate) fn notice(&self, notice: Notice) {
        let mut queues = self.queues();
        if queues.stop_reason.is_none() {
            queues.waiting.notices.push(notice);
            self.unlock_and_wake(queues);
        }
    }

    /// Requests a tick. Several requests before the next iteration give one tick.
    pub(crate) fn tick(&self) {
        let mut queues = self.queues();
        queues.waiting.tick = true;
        self.unlock_and_wake(queues);
    }

    /// Starts the next iteration even without new events.
    pub(crate) fn nudge(&self) {
        self.unlock_and_wake(self.queues());
    }

    /// Waits for new events or for queued requests to become due, and moves them into `into`. That is the drained batch
    /// of the last iteration, whose buffers the inbox reuses.
    pub(crate) async fn take(&self, into: &mut InboxBatch, clock: impl Fn() -> Mono) {
        // The scheduler can delay requests while others are unanswered. Ask it only now, because the last iteration may
        // have answered those.
        let requests_due_in = if into.has_more { self.queues().requests.idle_for(clock()) } else { None };
        self.wait_for_work(requests_due_in).await;

        let now = clock();
        let mut queues = self.queues();
        queues.woken = false;
        std::mem::swap(&mut queues.waiting, into);
        queues.take_requests(now, &mut into.requests);
        queues.drop_cancelled(now, &mut into.cancelled);
        into.has_more = queues.requests.queued() > 0;
    }

    /// Waits until the next iteration should begin. `requests_due_in` is `None` if no requests were left in the queue.
    async fn wait_for_work(&self, requests_due_in: Option<Duration>) {
        match requests_due_in {
            None => {
                self.wake.notified().await;
                // The other connections that have data can then add their events to this iteration.
                tokio::task::yield_now().await;
            }
            Some(Duration::ZERO) => tokio::task::yield_now().await,
            Some(pause) => {
                // A timeout is no error: the requests are then due.
                let _ = tokio::time::timeout(pause, self.wake.notified()).await;
            }
        }
    }

    /// Reports requests that were answered or cancelled.
    pub(crate) fn complete(&self, now: Mono, requests: impl Iterator<Item = Completion>) {
        let mut queues = self.queues();
        for request in requests {
            queues.complete(now, request);
        }
    }

    /// Closes the inbox when the event loop has ended. Drops all queued events. Later submissions are rejected or
    /// ignored.
    pub(crate) fn close(&self, reason: String) {
        let mut queues = self.queues();
        queues.stop_reason.get_or_insert(reason);
        let waiting = std::mem::take(&mut queues.waiting);
        let requests = std::mem::take(&mut queues.requests);

        // Dropping a request drops its callback, which must not run under the lock.
        drop(queues);
        drop(waiting);
        drop(requests);
    }

    /// Number of requests accepted and not yet answered.
    pub(crate) fn outstanding(&self) -> usize {
        self.queues().outstanding
    }

    /// See [`FairQueue::light_keyspace`].
    pub(crate) fn light_keyspace(&self, now: Mono) -> Option<(KeyspaceId, u64)> {
        self.queues().requests.light_keyspace(now)
    }

    /// Number of requests rejected and messages dropped since the start.
    pub(crate) fn shed(&self) -> ShedCounts {
        self.queues().shed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use fulcrum_replication::Header;
    use fulcrum_replication::ordered::{Body, LogExtent};
    use fulcrum_types::{
        KeyspaceId, Level, MapVersion, Mutation, Operation, Query, ReadRequest, WriteOp, WriteRequest,
    };

    fn inbox() -> Inbox {
        Inbox::new(Bounds { requests: 3, outstanding: 4, peer_messages: 2 })
    }

    fn request() -> GroupRequest {
        let query = Query::get(vec![Bytes::from_static(b"k")]);
        let read = ReadRequest::new(Level::Eventual, query);
        GroupRequest {
            keyspace: KeyspaceId(1),
            group: GroupId(1),
            map_version: MapVersion(1),
            deadline: Duration::from_secs(1),
            operation: Operation::Read(read),
        }
    }

    fn submit(inbox: &Inbox) -> Result<RequestId, RequestError> {
        inbox.submit(request(), None, Mono(0), Duration::ZERO, Box::new(|_| {}))
    }

    fn probe(epoch: u64) -> FromPeer {
        let message = Message { header: Header::default(), body: Body::Canvass { extent: LogExtent::default() } };
        FromPeer { from: NodeId(epoch), group: GroupId(1), message, traced: Vec::new() }
    }

    #[tokio::test]
    async fn a_full_queue_rejects_requests_until_an_iteration_takes_some() {
        let inbox = inbox();
        for _ in 0..3 {
            submit(&inbox).unwrap();
        }
        assert_eq!(submit(&inbox), Err(RequestError::Overloaded));
        let mut batch = InboxBatch::default();
        inbox.take(&mut batch, || Mono(0)).await;
        assert_eq!(batch.requests.len(), 3);
        // The limit is 4 outstanding requests and 3 are outstanding, so the inbox accepts one more and rejects the
        // next.
        assert!(submit(&inbox).is_ok());
        assert_eq!(submit(&inbox), Err(RequestError::Overloaded));
        inbox.complete(
            Mono(0),
            batch.requests.drain(..2).map(|request| Completion { ticket: request.ticket, response_cost: None }),
        );
        assert!(submit(&inbox).is_ok());
        assert_eq!((inbox.outstanding(), inbox.shed().requests), (3, 2));
    }

    #[tokio::test]
    async fn the_peer_queue_drops_its_oldest_message_and_has_its_own_limit() {
        let inbox = inbox();
        for _ in 0..3 {
            submit(&inbox).unwrap();
        }
        inbox.receive((1..=3).map(probe));
        let mut batch = InboxBatch::default();
        inbox.take(&mut batch, || Mono(0)).await;
        let from: Vec<_> = batch.peers.iter().map(|peer| peer.from.0).collect();
        assert_eq!((from, batch.requests.len(), inbox.shed().peer_messages), (vec![2, 3], 3, 1));
    }

    fn large_inbox() -> Inbox {
        Inbox::new(Bounds { requests: 100, outstanding: 100, peer_messages: 2 })
    }

    /// Submits a batch that fills an iteration.
    fn submit_batch(inbox: &Inbox) -> RequestId {
        let ops = vec![WriteOp::new("k", Mutation::put("v")); 1000];
        let batch = GroupRequest {
            keyspace: KeyspaceId(2),
            operation: Operation::Write(vec![WriteRequest::new(None, ops)]),
            ..request()
        };
        inbox.submit(batch, None, Mono(0), Duration::ZERO, Box::new(|_| {})).unwrap()
    }

    async fn next_ids(inbox: &Inbox, batch: &mut InboxBatch) -> Vec<RequestId> {
        inbox.take(batch, || Mono(0)).await;
        batch.requests.drain(..).map(|request| request.id).collect()
    }

    #[tokio::test]
    async fn an_iteration_takes_limited_work_and_another_keyspace_overtakes_a_backlog() {
        let (inbox, mut batch) = (large_inbox(), InboxBatch::default());
        let backlog: Vec<_> = (0..20).map(|_| submit_batch(&inbox)).collect();
        let other = submit(&inbox).unwrap();
        assert_eq!(next_ids(&inbox, &mut batch).await, [backlog[0]]);
        assert_eq!(next_ids(&inbox, &mut batch).await, [other, backlog[1]]);
        assert_eq!(next_ids(&inbox, &mut batch).await, [backlog[2]]);
    }

    #[tokio::test]
    async fn time_in_the_queue_counts_against_the_deadline() {
        let inbox = inbox();
        submit(&inbox).unwrap();
        let mut batch = InboxBatch::default();
        inbox.take(&mut batch, || Mono(0)).await;
        let submission = &mut batch.requests[0];
        submission.deduct_queue_time(Mono(0) + Duration::from_millis(300));
        assert_eq!(submission.request.deadline, Duration::from_millis(700));
        submission.deduct_queue_time(Mono(0) + Duration::from_secs(5));
        assert!(submission.request.deadline.is_zero());
    }

    #[tokio::test]
    async fn cancelled_requests_are_removed_from_the_queue() {
        let (inbox, mut batch) = (large_inbox(), InboxBatch::default());
        let ids: Vec<_> = (0..4).map(|_| submit_batch(&inbox)).collect();
        [ids[3], ids[1], RequestId(99)].into_iter().for_each(|id| inbox.cancel(id));
        assert_eq!(next_ids(&inbox, &mut batch).await, [ids[0]]);
        let cancelled = std::mem::take(&mut batch.cancelled);
        assert_eq!(cancelled.len(), 3, "the node must still receive all three cancellations");
        assert_eq!(next_ids(&inbox, &mut batch).await, [ids[2]]);
        assert_eq!((inbox.outstanding(), batch.has_more), (2, false));
    }

    #[test]
    fn a_closed_inbox_rejects_requests_with_the_first_reason() {
        let inbox = inbox();
        inbox.close("the disk failed".into());
        inbox.close("later".into());
        assert_eq!(submit(&inbox), Err(RequestError::Stopped { reason: "the disk failed".into() }));
    }
}
