//! The requests to one node, from their submission to their response.
//!
//! If the stream breaks, requests that were sent on it fail with [`AttemptError::Lost`], because they may have been
//! applied. Requests that were not sent yet go out on the next stream.
//!
//! The queue is bounded. It returns [`RequestError::Overloaded`] if it is full of requests, and
//! [`RequestError::Throttled`] if it is full of bytes. A request that does not fit into a message fails alone.

use super::{Attempt, OnSilence, Outcome, ResponseHandler};
use crate::node_table::NodeHealth;
use crate::timers::DEPOSED_TIMEOUT;
use crate::{AttemptError, RoutedRequest};
use bytes::Bytes;
use fulcrum_api::in_flight_table::InFlightTable;
use fulcrum_api::wire::batch::{BatchBuilder, RequestBatch, ResponseBatch, item_id};
use fulcrum_api::wire::{Malformed, internal, shard};
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_server::pools::Allowance;
use fulcrum_types::{Operation, RequestError};
use parking_lot::Mutex;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum number of requests that wait to be sent to one node.
const QUEUE_REQUESTS: usize = 4096;
/// A large request is throttled while so many bytes wait to be sent to its node.
const QUEUE_BYTES: usize = 8 * 1024 * 1024;
/// The same for a small request.
const QUEUE_BYTES_IF_SMALL: usize = 4 * QUEUE_BYTES;
/// A node counts as busy while it has so many unanswered writes. Polls of watches wait on purpose.
const BUSY_WRITES: usize = 256;

/// Encoded requests that wait to be sent, and the handlers that wait for responses.
///
/// Handlers always run without the lock, because they may submit new requests.
pub(super) struct Outbox {
    pub(super) node: Arc<NodeHealth>,
    queue: Mutex<SendQueue>,
    /// Wakes the stream's task when a request waits to be sent or the outbox is closed.
    work_available: Notify,
}

/// The handler of a request that has no response yet.
struct PendingResponse {
    started: Instant,
    give_up: Instant,
    /// Whether the request fails as soon as the node is suspected.
    may_leave: bool,
    is_write: bool,
    /// The memory that is reserved for the response.
    allowance: Option<Allowance>,
    handler: Box<dyn ResponseHandler>,
}

#[derive(Default)]
struct SendQueue {
    /// The requests with the ids after `last_sent_id`, up to `last_id`, in order.
    unsent: BatchBuilder<internal::Request>,
    last_id: u64,
    /// Id of the last request that was sent or rejected.
    last_sent_id: u64,
    pending: InFlightTable<PendingResponse>,
    /// Number of writes in `pending`.
    pending_writes: usize,
    /// While set, every new request fails with this error.
    rejection: Option<AttemptError>,
    is_closed: bool,
}

impl SendQueue {
    fn unsent_count(&self) -> usize {
        (self.last_id - self.last_sent_id) as usize
    }

    fn remove(&mut self, id: u64) -> Option<PendingResponse> {
        let pending = self.pending.remove(id)?;
        self.pending_writes -= usize::from(pending.is_write);
        Some(pending)
    }

    fn extract(&mut self, matches: impl Fn(u64, &PendingResponse) -> bool) -> Vec<(u64, PendingResponse)> {
        let extracted = self.pending.extract(matches);
        self.pending_writes -= extracted.iter().filter(|(_, pending)| pending.is_write).count();
        extracted
    }

    /// Adds a request and returns its id, unless the queue or a message has no room for it.
    fn push(
        &mut self,
        request: &RoutedRequest,
        attempt: &Attempt,
        allowance: Option<&Allowance>,
        one_way: Duration,
    ) -> Result<u64, RequestError> {
        if self.unsent_count() >= QUEUE_REQUESTS {
            return Err(RequestError::Overloaded);
        }
        let queued_bytes = self.unsent.queued_bytes();
        if queued_bytes >= QUEUE_BYTES {
            let bytes = request.operation.bytes();
            if bytes >= LARGE_BYTES || queued_bytes >= QUEUE_BYTES_IF_SMALL {
                return Err(RequestError::throttled(bytes));
            }
        }

        // Only the encoding shows the exact size of the request.
        let id = self.last_id + 1;
        let allowed_bytes = allowance.map_or(0, Allowance::bytes);
        let message = attempt.message(request);
        shard::push_traced_request(&mut self.unsent, id, &message, request.trace, allowed_bytes, one_way);
        if let Some(error) = self.unsent.remove_oversized() {
            return Err(error.into());
        }

        self.last_id = id;
        Ok(id)
    }
}

impl Outbox {
    pub(super) fn new(node: Arc<NodeHealth>) -> Self {
        Self { node, queue: Mutex::default(), work_available: Notify::new() }
    }

    /// Queues the request of `handler`, or passes it the reason for the rejection.
    pub(super) fn submit(&self, handler: Box<dyn ResponseHandler>, mut attempt: Attempt, allowance: Option<Allowance>) {
        let Attempt { started, on_silence, .. } = attempt;
        // A request to a node that is already suspected has no better replica.
        let may_leave = on_silence == OnSilence::Leave && !self.node.is_suspected();
        let is_write = matches!(handler.request().operation, Operation::Write(_));
        let one_way = self.node.round_trip().unwrap_or_default() / 2;

        let mut queue = self.queue.lock();
        // A frozen node seems busy too, but only until a missed ping ends its stream.
        let is_busy = queue.pending_writes >= BUSY_WRITES || self.node.seems_starved();
        if is_write && is_busy && !self.node.is_suspected() {
            attempt.extend_for_queue(handler.request());
        }
        let pushed = match &queue.rejection {
            Some(failure) => Err(failure.clone()),
            None if queue.is_closed => Err(self.closing_error()),
            None => {
                queue.push(handler.request(), &attempt, allowance.as_ref(), one_way).map_err(AttemptError::Rejected)
            }
        };
        let id = match pushed {
            Ok(id) => id,
            Err(failure) => {
                drop(queue);
                return handler.answered(Err(failure), Instant::now());
            }
        };
        queue
            .pending
            .insert(id, PendingResponse { started, give_up: attempt.give_up, may_leave, is_write, allowance, handler });
        queue.pending_writes += usize::from(is_write);
        let is_first = queue.unsent_count() == 1;
        drop(queue);

        // One wake-up serves all requests of a batch.
        if is_first {
            self.work_available.notify_one();
        }
        if on_silence != OnSilence::Wait {
            self.node.check.notify_one();
        }
    }

    /// The error of the requests that a closed outbox has not sent.
    pub(super) fn closing_error(&self) -> AttemptError {
        AttemptError::NotSent(format!("the connection to {} is closing", self.node.id))
    }

    /// Rejects all further requests, and wakes the stream's task so that it ends.
    pub(super) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.work_available.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    pub(super) fn has_unanswered(&self) -> bool {
        !self.queue.lock().pending.is_empty()
    }

    /// Waits until there is a request to send or the outbox is closed.
    pub(super) async fn wait_for_work(&self) {
        while !self.has_work() {
            self.work_available.notified().await;
        }
    }

    fn has_work(&self) -> bool {
        let queue = self.queue.lock();
        queue.unsent_count() > 0 || queue.is_closed
    }

    /// Takes the requests to send, as many as fit into one message. Some may remain.
    pub(super) fn take(&self) -> RequestBatch {
        let mut queue = self.queue.lock();
        let batch = queue.unsent.take();
        if queue.unsent.is_empty() {
            queue.last_sent_id = queue.last_id;
        } else {
            queue.last_sent_id += batch.count() as u64;
        }
        batch
    }

    /// Passes the responses of one message to their handlers.
    pub(super) fn complete(&self, batch: ResponseBatch) -> Result<(), Malformed> {
        let now = Instant::now();
        self.node.responded();

        let mut responses = batch.items();
        while let Some(encoded) = responses.next_encoded() {
            let mut encoded = encoded?;
            let id = item_id(&encoded)?.id;
            let Some(pending) = self.queue.lock().remove(id) else {
                // The request has timed out.
                continue;
            };
            if let Some(allowance) = pending.allowance {
                encoded = allowance.settle(encoded);
            }
            let outcome = self.decode(pending.handler.request(), encoded);
            pending.handler.answered(outcome, now);
        }
        Ok(())
    }

    fn decode(&self, request: &RoutedRequest, encoded: Bytes) -> Outcome {
        let response = internal::Response::decode(encoded).map_err(|error| Malformed(error.to_string()));
        match response.and_then(shard::response_from_wire) {
            Ok(result) => result.and_then(|reply| request.outcomes_to_errors(reply)).map_err(AttemptError::Rejected),
            Err(error) => Err(AttemptError::Lost(format!("cannot decode the response of {}: {error}", self.node.id))),
        }
    }

    /// Fails timed-out requests with `Lost` (may have been applied), for example when the node is paused or
    /// partitioned. Unsent requests also fail with `Lost`, because they stay in the send queue and may still be sent.
    pub(super) fn fail_overdue(&self) {
        let now = Instant::now();
        let failure = AttemptError::Lost(format!("{} did not answer in time", self.node.id));
        self.fail_where(|_, pending| pending.give_up <= now, &failure);
        self.fail_deposed(now);
    }

    /// Fails the repeatable requests that wait for this node as the primary of a group in which it is deposed. They
    /// fail with `Lost`, because the node may have replicated a write.
    pub(super) fn fail_deposed(&self, now: Instant) {
        let groups = self.node.deposed_in(now);
        if groups.is_empty() {
            return;
        }

        let timeout = DEPOSED_TIMEOUT + 2 * self.node.round_trip().unwrap_or_default();
        let must_leave = |_, pending: &PendingResponse| {
            let RoutedRequest { kind, group, .. } = pending.handler.request();
            kind.needs_primary() && kind.may_repeat() && groups.contains(group) && pending.started + timeout <= now
        };
        let failure = AttemptError::Lost(format!("{} did not answer, and is no longer the primary", self.node.id));
        self.fail_where(must_leave, &failure);
    }

    /// Fails the requests that were sent on a broken stream.
    pub(super) fn fail_sent(&self, failure: &AttemptError) {
        self.fail_up_to(self.last_sent_id(), failure);
    }

    /// Fails the unanswered requests with ids up to and including `last_id`.
    pub(super) fn fail_up_to(&self, last_id: u64, failure: &AttemptError) {
        self.fail_where(|id, _| id <= last_id, failure);
    }

    pub(super) fn last_sent_id(&self) -> u64 {
        self.queue.lock().last_sent_id
    }

    /// Fails the requests that can continue at another replica, whenever the node fails a check. Their handlers thus
    /// run on the thread of the connection, and not on that of the prober.
    pub(super) async fn release_on_silence(self: Arc<Self>) {
        loop {
            self.node.silence.notified().await;
            let failure = AttemptError::Lost(format!("{} does not respond", self.node.id));
            self.fail_where(|_, pending| pending.may_leave, &failure);
        }
    }

    /// Fails all requests, because the node is unreachable. New requests fail too, until [`Self::accept_again`].
    pub(super) fn reject_all(&self, failure: &AttemptError) {
        let mut queue = self.queue.lock();
        queue.unsent = BatchBuilder::default();
        queue.last_sent_id = queue.last_id;
        queue.rejection = Some(failure.clone());
        drop(queue);

        self.fail_where(|_, _| true, failure);
    }

    pub(super) fn accept_again(&self) {
        self.queue.lock().rejection = None;
    }

    fn fail_where(&self, matches: impl Fn(u64, &PendingResponse) -> bool, failure: &AttemptError) {
        let failed = self.queue.lock().extract(matches);
        // Free all allowances before the first handler retries.
        let handlers: Vec<_> = failed.into_iter().map(|(_, pending)| pending.handler).collect();

        let now = Instant::now();
        for handler in handlers {
            handler.answered(Err(failure.clone()), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Attempts;
    use crate::node_table::NodeTable;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{ClusterMap, KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{GroupId, Mode, Mutation, NodeId, WriteOp, WriteRequest};

    type Ended = Arc<Mutex<Vec<(u64, Outcome)>>>;

    struct Test {
        request: RoutedRequest,
        number: u64,
        ended: Ended,
    }

    impl ResponseHandler for Test {
        fn request(&self) -> &RoutedRequest {
            &self.request
        }

        fn answered(self: Box<Self>, outcome: Outcome, _: Instant) {
            self.ended.lock().push((self.number, outcome));
        }
    }

    /// Submits a write of about 1 MiB. `number` identifies its outcome in `ended`.
    fn submit(outbox: &Outbox, ended: &Ended, number: u64) {
        submit_bytes(outbox, ended, number, 1 << 20);
    }

    fn submit_bytes(outbox: &Outbox, ended: &Ended, number: u64, bytes: usize) {
        // The deadline has passed, so the next sweep fails the request.
        submit_until(outbox, ended, number, bytes, Instant::now());
    }

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        map.add_keyspace("k", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        map
    }

    fn submit_until(outbox: &Outbox, ended: &Ended, number: u64, bytes: usize, until: Instant) {
        let op = WriteOp::new(Bytes::from_static(b"k"), Mutation::put(vec![0; bytes]));
        let map = map();
        let keyspace = map.keyspace_by_name("k").unwrap().clone();
        let group = keyspace.group_of(b"k");

        let now = Instant::now();
        let request =
            RoutedRequest::write(keyspace, group, Operation::Write(vec![WriteRequest::new(None, vec![op])]), until);
        let attempt = Attempt::new(&request, &Attempts::new(group, request.kind, 0), &map, now);
        outbox.submit(Box::new(Test { request, number, ended: ended.clone() }), attempt, None);
    }

    fn take_ended(ended: &Ended) -> (Vec<u64>, bool) {
        let mut all = std::mem::take(&mut *ended.lock());
        all.sort_by_key(|(number, _)| *number);
        let not_sent = all.iter().all(|(_, outcome)| matches!(outcome, Err(AttemptError::NotSent(_))));
        (all.into_iter().map(|(number, _)| number).collect(), not_sent)
    }

    #[test]
    fn a_broken_stream_fails_only_the_requests_that_were_sent_on_it() {
        let (outbox, ended) = (Outbox::new(Arc::default()), Ended::default());
        for number in 1..=8 {
            submit(&outbox, &ended, number);
        }
        assert_eq!(outbox.take().count(), 3, "a message has room for 3 requests");
        outbox.fail_sent(&AttemptError::Lost("broke".into()));
        assert_eq!(take_ended(&ended), (vec![1, 2, 3], false));
        assert_eq!(outbox.take().count(), 3);
        outbox.fail_sent(&AttemptError::Lost("broke".into()));
        assert_eq!(take_ended(&ended), (vec![4, 5, 6], false));
        outbox.reject_all(&AttemptError::NotSent("cannot be reached".into()));
        assert_eq!(take_ended(&ended), (vec![7, 8], true));
        assert!(!outbox.has_unanswered() && outbox.queue.lock().unsent.is_empty());
    }

    #[test]
    fn after_a_failed_connection_a_broken_stream_fails_only_newly_sent_requests() {
        let (outbox, ended) = (Outbox::new(Arc::default()), Ended::default());
        for number in 1..=5 {
            submit(&outbox, &ended, number);
        }
        outbox.take();
        outbox.fail_sent(&AttemptError::Lost("broke".into()));
        outbox.reject_all(&AttemptError::NotSent("cannot be reached".into()));
        take_ended(&ended);
        outbox.accept_again();
        for number in 6..=10 {
            submit(&outbox, &ended, number);
        }
        assert_eq!(outbox.take().count(), 3);
        outbox.fail_sent(&AttemptError::Lost("broke".into()));
        assert_eq!(take_ended(&ended), (vec![6, 7, 8], false));
        assert_eq!(outbox.queue.lock().unsent_count(), 2);
    }

    #[test]
    fn an_oversized_request_fails_alone_and_a_full_queue_throttles_only_large_ones() {
        let (outbox, ended) = (Outbox::new(Arc::default()), Ended::default());
        for (number, bytes) in (1..).zip([10, fulcrum_cluster::limits::MAX_MESSAGE_BYTES, QUEUE_BYTES, LARGE_BYTES, 10])
        {
            submit_bytes(&outbox, &ended, number, bytes);
        }
        use {AttemptError::Rejected, RequestError::Invalid, RequestError::Throttled};
        let failed = std::mem::take(&mut *ended.lock());
        assert!(
            matches!(failed[..], [(2, Err(Rejected(Invalid { .. }))), (4, Err(Rejected(Throttled { .. })))]),
            "{failed:?}"
        );
        let ids = (0..3).flat_map(|_| outbox.take().items()).map(|request| request.unwrap().id);
        assert!(ids.eq(1..=3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_sweep_fails_a_sent_write_only_if_its_own_group_has_deposed_the_node() {
        let mut nodes = NodeTable::default();
        nodes.follow(&map());
        let group = map().keyspace_by_name("k").unwrap().group_of(b"k");
        let outbox = Outbox::new(nodes.get(NodeId(1)).unwrap().clone());
        let ended = Ended::default();
        submit_until(&outbox, &ended, 1, 10, Instant::now() + Duration::from_secs(5));
        outbox.take();
        tokio::time::advance(DEPOSED_TIMEOUT).await;

        nodes.replace_primary(GroupId(group.0 + 1), NodeId(1), NodeId(2));
        outbox.fail_overdue();
        assert!(outbox.has_unanswered());
        nodes.replace_primary(group, NodeId(1), NodeId(2));
        outbox.fail_overdue();
        assert_eq!(take_ended(&ended), (vec![1], false));
    }

    #[test]
    fn a_write_behind_many_others_gets_half_of_its_time_unless_the_node_is_suspected() {
        let (outbox, ended) = (Outbox::new(Arc::default()), Ended::default());
        let until = Instant::now() + Duration::from_secs(600);
        for number in 0..=BUSY_WRITES as u64 {
            submit_until(&outbox, &ended, number, 1, until);
        }
        outbox.node.suspect();
        submit_until(&outbox, &ended, 0, 1, until);

        let mut queue = outbox.queue.lock();
        let has_half = |pending: &&PendingResponse| pending.give_up == pending.started + (until - pending.started) / 2;
        assert_eq!(queue.pending.values().filter(has_half).count(), 1);

        queue.remove(1);
        queue.extract(|_, _| true);
        assert_eq!(queue.pending_writes, 0);
    }

    #[test]
    fn a_write_to_a_node_with_three_late_probes_gets_half_of_its_time() {
        let (outbox, ended) = (Outbox::new(Arc::default()), Ended::default());
        let until = Instant::now() + Duration::from_secs(600);
        for (number, sample_ms) in (0..).zip([150, 151, 400, 300, 250]) {
            outbox.node.record_round_trip(Duration::from_millis(sample_ms));
            submit_until(&outbox, &ended, number, 1, until);
        }

        let has_half = |pending: &&PendingResponse| pending.give_up == pending.started + (until - pending.started) / 2;
        assert_eq!(outbox.queue.lock().pending.values().filter(has_half).count(), 1);
    }

    #[test]
    fn an_overflow_fails_only_its_own_one_key_write_and_stays_an_outcome_in_a_batch() {
        use fulcrum_types::{Answer, Answered, Level, WriteOutcome};
        let level = Some(Level::Session.into());
        let receipt =
            fulcrum_api::wire::v1::Receipt { mode: 1, role: 1, asked: level, achieved: level, ..Default::default() };
        let keyspace = map().keyspace_by_name("k").unwrap().clone();
        let write = RoutedRequest::write(keyspace, GroupId(1), Operation::Write(Vec::new()), Instant::now());
        let convert = |is_one_key, results| {
            let reply = Answered { answer: Answer::Written(results), receipt: receipt.clone().try_into().unwrap() };
            RoutedRequest { is_one_key, ..write.clone() }.outcomes_to_errors(Box::new(reply)).map(|reply| reply.answer)
        };

        let overflow = || Ok(vec![WriteOutcome::NotIncremented { overflow: true }]);
        let other = || Ok(vec![WriteOutcome::ConditionFailed { current: None }]);
        let error = RequestError::NotIncremented { overflow: true };
        assert_eq!(convert(true, vec![overflow()]), Err(error.clone()));
        assert_eq!(convert(true, vec![other(), overflow()]), Ok(Answer::Written(vec![other(), Err(error)])));
        assert_eq!(convert(false, vec![overflow()]), Ok(Answer::Written(vec![overflow()])));
    }

    #[test]
    fn a_request_that_expires_before_it_is_sent_can_still_be_applied() {
        let (outbox, ended) = (Outbox::new(Arc::default()), Ended::default());
        submit(&outbox, &ended, 1);
        outbox.fail_overdue();
        assert_eq!(take_ended(&ended), (vec![1], false));
        assert_eq!(outbox.take().count(), 1);
    }
}
