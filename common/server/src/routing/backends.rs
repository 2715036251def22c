//! Connections to shard-nodes. Each node has one long-lived stream that carries batches of requests and responses,
//! matched by id.
//!
//! The submitting task encodes a request directly into the node's [`Outbox`]. A background task sends everything that
//! has accumulated there as one message. If the stream breaks, requests that were sent on it fail with
//! [`AttemptError::Lost`], because they may have been applied. Requests that were not sent yet go out on the next
//! stream. Queues are bounded: a full queue returns [`RequestError::Overloaded`], or
//! [`RequestError::Throttled`] if it is full of bytes. A request that does not fit into a message fails alone.

mod liveness;
mod tap;

pub use liveness::OnSilence;
pub use tap::{AttemptEnded, RequestTap};

use crate::pools::Allowance;
use crate::routing::AttemptError;
use crate::threads::PerThread;
use crate::tls::Dialer;
use foldhash::fast::RandomState;
use fulcrum_api::in_flight_table::InFlightTable;
use fulcrum_api::secret::Internal;
use fulcrum_api::wire::batch::{BatchBuilder, RequestBatch, ResponseBatch, item_id};
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::{Malformed, internal, shard};
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_types::{GroupRequest, NodeId, Operation, RequestError, TraceContext};
use liveness::Liveness;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

/// Maximum number of requests that wait to be sent to one node.
const QUEUE: usize = 4096;
/// A large request is throttled while so many bytes wait to be sent to its node. A small one has 4 times the room.
const QUEUE_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of batches that wait in the transport.
const BATCHES_IN_FLIGHT: usize = 2;
/// Pause after a failed connection attempt. During the pause, all requests to the node fail immediately, so that they
/// do not pile up.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for the node to accept a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);
const KEEP_ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// Interval between checks for timed-out requests.
const SWEEP: Duration = Duration::from_millis(25);

/// A client of a node's internal service. It authenticates with the cluster's internal secret.
pub type NodeClient = ShardClient<InterceptedService<Channel, Internal>>;

/// The result of an attempt.
pub type Outcome = Result<shard::Reply, AttemptError>;

/// One attempt of a request.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    /// The request.
    pub request: GroupRequest<&'a Operation>,
    /// Whether the shard-node should encode the response for the client, to be forwarded unchanged.
    pub passthrough: bool,
    /// When to stop waiting for the response.
    pub give_up: Instant,
    /// What happens if the node stops responding before `give_up`.
    pub on_silence: OnSilence,
    /// The caller's span, if the trace is recorded.
    pub trace: Option<TraceContext>,
}

/// Supplies a request for a node and handles the response.
pub trait ResponseHandler: Send + 'static {
    /// Returns the request. Called only before [`Self::answered`].
    fn attempt(&self) -> Attempt<'_>;

    /// Handles the result. Called exactly once, on the task of the node's stream or on the submitting task. All
    /// responses of one message share the same `now`.
    fn answered(self: Box<Self>, outcome: Outcome, now: Instant);
}

/// A request whose result a task awaits.
struct Call {
    request: GroupRequest,
    passthrough: bool,
    give_up: Instant,
    on_silence: OnSilence,
    trace: Option<TraceContext>,
    answer: oneshot::Sender<Outcome>,
}

impl ResponseHandler for Call {
    fn attempt(&self) -> Attempt<'_> {
        Attempt {
            request: self.request.as_ref(),
            passthrough: self.passthrough,
            give_up: self.give_up,
            on_silence: self.on_silence,
            trace: self.trace,
        }
    }

    fn answered(self: Box<Self>, outcome: Outcome, _: Instant) {
        // The caller may have dropped the receiver.
        let _ = self.answer.send(outcome);
    }
}

/// Connections to all shard-nodes, each created on first use. `Backends::default` uses unencrypted connections.
///
/// Each [serving thread](crate::threads) has its own connections. Do not share a `Backends` between other runtimes.
#[derive(Clone, Default)]
pub struct Backends {
    dialer: Dialer,
    nodes: Arc<PerThread<Mutex<HashMap<NodeId, Backend, RandomState>>>>,
    secret: Internal,
    tap: Arc<OnceLock<Arc<dyn RequestTap>>>,
}

struct Backend {
    address: String,
    outbox: Arc<Outbox>,
    channel: Channel,
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

impl Backends {
    /// Creates an empty set of connections. They will use `dialer` and authenticate with `secret`.
    #[must_use]
    pub fn new(dialer: Dialer, secret: Internal) -> Self {
        Self { dialer, nodes: Arc::default(), secret, tap: Arc::default() }
    }

    /// Shows all further attempts to `tap`, also those of clones. Only the first call has an effect.
    pub fn set_tap(&self, tap: Arc<dyn RequestTap>) {
        self.tap.get_or_init(|| tap);
    }

    /// Sends a request to a node and waits for the result. Returns shortly after `give_up` at the latest.
    pub async fn call(
        &self,
        node: NodeId,
        address: &str,
        attempt: Attempt<'_>,
        allowance: Option<Allowance>,
    ) -> Outcome {
        let (answer, answered) = oneshot::channel();
        let call = Call {
            request: attempt.request.owned(),
            passthrough: attempt.passthrough,
            give_up: attempt.give_up,
            on_silence: attempt.on_silence,
            trace: attempt.trace,
            answer,
        };
        self.submit(node, address, Box::new(call), allowance);
        answered.await.unwrap_or_else(|_| Err(AttemptError::Lost(format!("the connection to {node} ended"))))
    }

    /// Sends the request in `handler` to a node and passes the result to `handler`. If the node does not respond in
    /// time, `handler` gets an error shortly after the deadline in `Attempt::give_up`.
    ///
    /// Each stream has a single timer for all its requests. A timer per request would cost more than everything else
    /// here.
    pub fn submit(&self, node: NodeId, address: &str, handler: Box<dyn ResponseHandler>, allowance: Option<Allowance>) {
        let handler = match self.tap.get() {
            Some(tap) => tap::observe(tap.as_ref(), node, handler),
            None => handler,
        };
        let outbox = {
            let mut nodes = self.nodes.local(Mutex::default).lock();
            self.backend(&mut nodes, node, address).map(|backend| backend.outbox.clone())
        };
        match outbox {
            Ok(outbox) => outbox.submit(handler, allowance),
            Err(failure) => handler.answered(Err(failure), Instant::now()),
        }
    }

    /// Returns those of `replicas` that seem to be down or unreachable, and has them probed again.
    #[must_use]
    pub fn suspects(&self, replicas: &[NodeId]) -> Vec<NodeId> {
        let nodes = self.nodes.local(Mutex::default).lock();
        let is_suspected = |node: &NodeId| nodes.get(node).is_some_and(|known| known.outbox.liveness.is_suspected());
        replicas.iter().copied().filter(is_suspected).collect()
    }

    /// Has a node probed if its requests stay unanswered.
    pub fn check_liveness(&self, node: NodeId) {
        if let Some(known) = self.nodes.local(Mutex::default).lock().get(&node) {
            known.outbox.liveness.check_soon();
        }
    }

    /// Sets the round-trip time to a node, so that a far node is not suspected.
    pub(super) fn set_round_trip(&self, node: NodeId, round_trip: Duration) {
        for nodes in self.nodes.all() {
            if let Some(known) = nodes.lock().get(&node) {
                *known.outbox.liveness.round_trip.lock() = round_trip;
            }
        }
    }

    /// Returns a client for the node's unary calls.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn client(&self, node: NodeId, address: &str) -> Result<NodeClient, AttemptError> {
        let mut nodes = self.nodes.local(Mutex::default).lock();
        let channel = self.backend(&mut nodes, node, address)?.channel.clone();
        Ok(node_client(channel, self.secret.clone()))
    }

    /// Returns the connection to a node. Creates a new one if there is none or if the address has changed.
    fn backend<'a>(
        &self,
        nodes: &'a mut HashMap<NodeId, Backend, RandomState>,
        node: NodeId,
        address: &str,
    ) -> Result<&'a Backend, AttemptError> {
        match nodes.entry(node) {
            Entry::Occupied(known) if known.get().address == address => Ok(known.into_mut()),
            Entry::Occupied(mut known) => {
                known.insert(Backend::start(&self.dialer, node, address, &self.secret)?);
                Ok(known.into_mut())
            }
            Entry::Vacant(unknown) => Ok(unknown.insert(Backend::start(&self.dialer, node, address, &self.secret)?)),
        }
    }
}

impl Backend {
    fn start(dialer: &Dialer, node: NodeId, address: &str, secret: &Internal) -> Result<Self, AttemptError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| AttemptError::NotSent(format!("{node} has the invalid address '{address}': {error}")))?
            .tcp_nodelay(true)
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_EVERY)
            .keep_alive_timeout(KEEP_ALIVE_WITHIN)
            .keep_alive_while_idle(true)
            // Disable the limit on stream errors. The HTTP/2 library counts late responses to cancelled calls as
            // protocol errors, and would close the connection at the limit.
            .http2_max_local_error_reset_streams(None);
        let channel = dialer.lazy(&endpoint);
        let outbox = Arc::new(Outbox::new(node));
        let client = node_client(channel.clone(), secret.clone());
        tokio::spawn(liveness::monitor(client.clone(), outbox.clone()));
        tokio::spawn(run(client, outbox.clone()));
        Ok(Self { address: address.to_owned(), outbox, channel })
    }
}

fn node_client(channel: Channel, secret: Internal) -> NodeClient {
    ShardClient::with_interceptor(channel, secret)
        .max_decoding_message_size(fulcrum_cluster::limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(fulcrum_cluster::limits::MAX_MESSAGE_BYTES)
}

/// Requests to one node: encoded requests that wait to be sent, and sent requests that wait for their responses.
struct Outbox {
    node: NodeId,
    state: Mutex<SendQueue>,
    /// Wakes the stream's task when a request waits to be sent or the outbox is closed.
    filled: Notify,
    liveness: Liveness,
}

/// A request that waits for its response.
struct Unanswered {
    give_up: Instant,
    on_silence: OnSilence,
    allowance: Option<Allowance>,
    handler: Box<dyn ResponseHandler>,
}

#[derive(Default)]
struct SendQueue {
    requests: BatchBuilder<internal::Request>,
    waiting: usize,
    last_id: u64,
    /// Id of the last request that was sent or rejected. Requests with higher ids are in `requests`, in order.
    sent: u64,
    unanswered: InFlightTable<Unanswered>,
    /// While set, every new request fails with this error.
    refusing: Option<AttemptError>,
    closed: bool,
}

impl SendQueue {
    /// Adds a request under the next id, unless the queue or a message has no room for it.
    fn encode(&mut self, attempt: &Attempt<'_>, allowance: Option<&Allowance>) -> Result<(), RequestError> {
        let queued = self.requests.queued_bytes();
        if queued >= QUEUE_BYTES {
            let bytes = attempt.request.operation.bytes();
            if bytes >= LARGE_BYTES || queued >= 4 * QUEUE_BYTES {
                return Err(RequestError::throttled(bytes));
            }
        }
        let (id, allowance) = (self.last_id + 1, allowance.map_or(0, Allowance::bytes));
        let (passthrough, trace) = (attempt.passthrough, attempt.trace);
        shard::push_traced_request(&mut self.requests, id, &attempt.request, passthrough, trace, allowance);
        self.requests.remove_oversized().map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Outbox {
    fn new(node: NodeId) -> Self {
        Self { node, state: Mutex::default(), filled: Notify::new(), liveness: Liveness::default() }
    }

    fn state(&self) -> MutexGuard<'_, SendQueue> {
        self.state.lock()
    }

    fn submit(&self, handler: Box<dyn ResponseHandler>, allowance: Option<Allowance>) {
        let attempt = handler.attempt();
        let (give_up, on_silence) = (attempt.give_up, attempt.on_silence);
        let mut state = self.state();
        let refused = match &state.refusing {
            Some(failure) => Some(failure.clone()),
            None if state.closed => Some(self.closing()),
            None if state.waiting >= QUEUE => Some(AttemptError::Rejected(RequestError::Overloaded)),
            None => state.encode(&attempt, allowance.as_ref()).err().map(AttemptError::Rejected),
        };
        if let Some(failure) = refused {
            drop(state);
            return handler.answered(Err(failure), Instant::now());
        }
        state.last_id += 1;
        state.waiting += 1;
        let id = state.last_id;
        state.unanswered.insert(id, Unanswered { give_up, on_silence, allowance, handler });
        let first = state.waiting == 1;
        drop(state);
        if first {
            self.filled.notify_one();
        }
        if on_silence != OnSilence::Wait {
            self.liveness.check_soon();
        }
    }

    fn closing(&self) -> AttemptError {
        AttemptError::NotSent(format!("the connection to {} is closing", self.node))
    }

    /// Marks the outbox as closed. No further requests will be submitted.
    fn close(&self) {
        self.state().closed = true;
        self.liveness.check_soon();
        self.filled.notify_one();
    }

    fn is_closed(&self) -> bool {
        self.state().closed
    }

    /// Waits until there is a request to send or the outbox is closed.
    async fn filled(&self) {
        loop {
            let (waiting, closed) = {
                let state = self.state();
                (state.waiting, state.closed)
            };
            if waiting > 0 || closed {
                return;
            }
            self.filled.notified().await;
        }
    }

    /// Takes the requests to send, as many as fit into one message. Some may remain.
    fn take(&self) -> RequestBatch {
        let mut state = self.state();
        let batch = state.requests.take();
        if state.requests.is_empty() {
            state.waiting = 0;
            state.sent = state.last_id;
        } else {
            let count = batch.count();
            state.waiting -= count;
            state.sent += count as u64;
        }
        batch
    }

    fn complete(&self, batch: ResponseBatch) -> Result<(), Malformed> {
        let now = Instant::now();
        self.liveness.responded();
        let mut responses = batch.items();
        while let Some(encoded) = responses.next_encoded() {
            let mut encoded = encoded?;
            let id = item_id(&encoded)?.id;
            let Some(Unanswered { handler, allowance, .. }) = self.state().unanswered.remove(id) else {
                continue;
            };
            if let Some(allowance) = allowance {
                encoded = allowance.settle(encoded);
            }
            let response = internal::Response::decode(encoded).map_err(|error| Malformed(error.to_string()));
            let outcome = match response.and_then(shard::response_from_wire) {
                Ok(result) => result.map_err(AttemptError::Rejected),
                Err(malformed) => {
                    Err(AttemptError::Lost(format!("cannot decode the response of {}: {malformed}", self.node)))
                }
            };
            handler.answered(outcome, now);
        }
        Ok(())
    }

    fn has_unanswered(&self) -> bool {
        !self.state().unanswered.is_empty()
    }

    /// Fails timed-out requests with `Lost` (may have been applied), for example when the node is paused or
    /// partitioned. Unsent requests also fail with `Lost`, because they stay in the send queue and may still be sent.
    fn give_up(&self) {
        let now = Instant::now();
        let late = AttemptError::Lost(format!("{} did not answer in time", self.node));
        self.end(|_, request| request.give_up <= now, &late);
    }

    /// Fails the requests that were sent on a broken stream.
    fn lost(&self, failure: &AttemptError) {
        let sent = self.state().sent;
        self.end(|id, _| id <= sent, failure);
    }

    /// Fails all requests, because the node is unreachable. New requests fail too until `refusing` is cleared.
    fn refuse_all(&self, failure: &AttemptError) {
        {
            let mut state = self.state();
            state.requests = BatchBuilder::default();
            state.waiting = 0;
            state.sent = state.last_id;
            state.refusing = Some(failure.clone());
        }
        self.end(|_, _| true, failure);
    }

    /// Fails the selected requests. The handlers run without the lock, because they may submit new requests.
    fn end(&self, chosen: impl Fn(u64, &Unanswered) -> bool, failure: &AttemptError) {
        let ended: Vec<Box<dyn ResponseHandler>> = {
            let mut state = self.state();
            let ended = state.unanswered.extract(|id, request| chosen(id, request));
            ended.into_iter().map(|(_, request)| request.handler).collect()
        };
        let now = Instant::now();
        for handler in ended {
            handler.answered(Err(failure.clone()), now);
        }
    }
}

/// Keeps a stream to the node open until the outbox is closed.
async fn run(client: NodeClient, outbox: Arc<Outbox>) {
    loop {
        outbox.filled().await;
        if outbox.is_closed() {
            return outbox.refuse_all(&outbox.closing());
        }
        let failure = exchange(client.clone(), &outbox).await;
        outbox.liveness.suspect();
        match failure {
            failure @ AttemptError::NotSent(_) => {
                outbox.refuse_all(&failure);
                tokio::time::sleep(RECONNECT_PAUSE).await;
                outbox.state().refusing = None;
            }
            failure => outbox.lost(&failure),
        }
    }
}

/// Runs one stream until it fails. Returns the error to report for its requests. No request is sent until the node has
/// accepted the stream, so a failure to open the stream is `NotSent`.
async fn exchange(mut client: NodeClient, outbox: &Outbox) -> AttemptError {
    let node = outbox.node;
    let (batches, outbound) = mpsc::channel(BATCHES_IN_FLIGHT);
    let opening = client.exchange(ReceiverStream::new(outbound));
    let not_opened = |why: &str| AttemptError::NotSent(format!("{node} cannot be reached: {why}"));
    let mut inbound = match tokio::time::timeout(OPEN_TIMEOUT, opening).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return not_opened(status.message()),
        Err(_) => return not_opened(&format!("no response within {} s", OPEN_TIMEOUT.as_secs())),
    };
    let broke = |why: &str| AttemptError::Lost(format!("the stream to {node} broke: {why}"));
    let mut sweep = tokio::time::interval(SWEEP);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            received = inbound.message() => match received {
                Ok(Some(batch)) => if let Err(malformed) = outbox.complete(batch) {
                    return broke(&malformed.to_string());
                },
                Ok(None) => return AttemptError::Lost(format!("{node} closed the stream")),
                Err(status) => return broke(status.message()),
            },
            permit = async { let permit = batches.reserve().await; outbox.filled().await; permit } => {
                let Ok(permit) = permit else {
                    return broke("the connection was closed");
                };
                if outbox.is_closed() {
                    return AttemptError::Lost("this process is shutting down".into());
                }
                // Send only one batch per iteration, so that this loop keeps reading responses. The node may stop
                // accepting requests until its responses are read.
                permit.send(outbox.take());
            }
            _ = sweep.tick(), if outbox.has_unanswered() => outbox.give_up(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use fulcrum_types::{GroupId, KeyspaceId, MapVersion, Mutation, Operation, WriteOp, WriteRequest};

    type Ended = Arc<Mutex<Vec<(u64, Outcome)>>>;

    struct Test {
        request: GroupRequest,
        number: u64,
        ended: Ended,
    }

    impl ResponseHandler for Test {
        fn attempt(&self) -> Attempt<'_> {
            Attempt {
                request: self.request.as_ref(),
                passthrough: false,
                give_up: Instant::now(),
                on_silence: OnSilence::Wait,
                trace: None,
            }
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
        let op = WriteOp::new(Bytes::from_static(b"k"), Mutation::put(vec![0; bytes]));
        let request = GroupRequest {
            keyspace: KeyspaceId(1),
            group: GroupId(1),
            map_version: MapVersion(1),
            deadline: Duration::from_secs(1),
            operation: Operation::Write(vec![WriteRequest::new(None, vec![op])]),
        };
        outbox.submit(Box::new(Test { request, number, ended: ended.clone() }), None);
    }

    fn take_ended(ended: &Ended) -> (Vec<u64>, bool) {
        let mut all = std::mem::take(&mut *ended.lock());
        all.sort_by_key(|(number, _)| *number);
        let not_sent = all.iter().all(|(_, outcome)| matches!(outcome, Err(AttemptError::NotSent(_))));
        (all.into_iter().map(|(number, _)| number).collect(), not_sent)
    }

    #[test]
    fn a_broken_stream_fails_only_the_requests_that_were_sent_on_it() {
        let (outbox, ended) = (Outbox::new(NodeId(1)), Ended::default());
        for number in 1..=8 {
            submit(&outbox, &ended, number);
        }
        assert_eq!(outbox.take().count(), 3, "a message has room for 3 requests");
        outbox.lost(&AttemptError::Lost("broke".into()));
        assert_eq!(take_ended(&ended), (vec![1, 2, 3], false));
        assert_eq!(outbox.take().count(), 3);
        outbox.lost(&AttemptError::Lost("broke".into()));
        assert_eq!(take_ended(&ended), (vec![4, 5, 6], false));
        outbox.refuse_all(&AttemptError::NotSent("cannot be reached".into()));
        assert_eq!(take_ended(&ended), (vec![7, 8], true));
        assert!(!outbox.has_unanswered() && outbox.state().requests.is_empty());
    }

    #[test]
    fn after_a_failed_connection_a_broken_stream_fails_only_newly_sent_requests() {
        let (outbox, ended) = (Outbox::new(NodeId(1)), Ended::default());
        for number in 1..=5 {
            submit(&outbox, &ended, number);
        }
        outbox.take();
        outbox.lost(&AttemptError::Lost("broke".into()));
        outbox.refuse_all(&AttemptError::NotSent("cannot be reached".into()));
        take_ended(&ended);
        outbox.state().refusing = None;
        for number in 6..=10 {
            submit(&outbox, &ended, number);
        }
        assert_eq!(outbox.take().count(), 3);
        outbox.lost(&AttemptError::Lost("broke".into()));
        assert_eq!(take_ended(&ended), (vec![6, 7, 8], false));
        assert_eq!(outbox.state().waiting, 2);
    }

    #[test]
    fn an_oversized_request_fails_alone_and_a_full_queue_throttles_only_large_ones() {
        let (outbox, ended) = (Outbox::new(NodeId(1)), Ended::default());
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

    #[test]
    fn a_request_that_expires_before_it_is_sent_can_still_be_applied() {
        let (outbox, ended) = (Outbox::new(NodeId(1)), Ended::default());
        submit(&outbox, &ended, 1);
        outbox.give_up();
        assert_eq!(take_ended(&ended), (vec![1], false));
        assert_eq!(outbox.take().count(), 1);
    }
}
