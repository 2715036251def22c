//! Connections to shard-nodes. Each node has one long-lived stream that carries batches of requests and responses,
//! matched by id.
//!
//! The submitting task encodes a request directly into the node's [`outbox`]. The task of the [`stream`] sends
//! everything that has accumulated there as one message, and passes each response to its [`ResponseHandler`].
//! [`liveness`] detects nodes that no longer respond.

mod liveness;
mod outbox;
mod stream;
mod tap;

pub use liveness::OnSilence;
pub use tap::{AttemptEnded, RequestTap};

use super::AttemptError;
use crate::pools::Allowance;
use crate::threads::PerThread;
use crate::tls::Dialer;
use foldhash::fast::RandomState;
use fulcrum_api::secret::Internal;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::shard;
use fulcrum_types::{GroupRequest, NodeId, Operation, TraceContext};
use outbox::Outbox;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(1);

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
struct AwaitedAttempt {
    request: GroupRequest,
    passthrough: bool,
    give_up: Instant,
    on_silence: OnSilence,
    trace: Option<TraceContext>,
    answer: oneshot::Sender<Outcome>,
}

impl ResponseHandler for AwaitedAttempt {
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

/// The connection to one node. Dropping it ends its tasks.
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
        let call = AwaitedAttempt {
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

        // Release the lock first, because the handler of a rejected request may submit another one.
        let outbox = {
            let mut nodes = self.nodes.local(Mutex::default).lock();
            self.get_or_connect(&mut nodes, node, address).map(|backend| backend.outbox.clone())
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
        let mut suspects = Vec::new();
        for node in replicas {
            if let Some(backend) = nodes.get(node)
                && backend.outbox.liveness.is_suspected()
            {
                backend.outbox.liveness.check_soon();
                suspects.push(*node);
            }
        }
        suspects
    }

    /// Has a node probed if its requests stay unanswered.
    pub fn check_liveness(&self, node: NodeId) {
        if let Some(backend) = self.nodes.local(Mutex::default).lock().get(&node) {
            backend.outbox.liveness.check_soon();
        }
    }

    /// Sets the round-trip time to a node, so that a far node is not suspected.
    pub(super) fn set_round_trip(&self, node: NodeId, round_trip: Duration) {
        for nodes in self.nodes.all() {
            if let Some(backend) = nodes.lock().get(&node) {
                backend.outbox.liveness.set_round_trip(round_trip);
            }
        }
    }

    /// Returns a client for the node's unary calls.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn client(&self, node: NodeId, address: &str) -> Result<NodeClient, AttemptError> {
        let mut nodes = self.nodes.local(Mutex::default).lock();
        let channel = self.get_or_connect(&mut nodes, node, address)?.channel.clone();
        Ok(node_client(channel, self.secret.clone()))
    }

    /// Returns the connection to a node. Creates a new one if there is none or if the address has changed.
    fn get_or_connect<'a>(
        &self,
        nodes: &'a mut HashMap<NodeId, Backend, RandomState>,
        node: NodeId,
        address: &str,
    ) -> Result<&'a Backend, AttemptError> {
        match nodes.entry(node) {
            Entry::Occupied(backend) if backend.get().address == address => Ok(backend.into_mut()),
            Entry::Occupied(mut backend) => {
                backend.insert(Backend::start(&self.dialer, node, address, &self.secret)?);
                Ok(backend.into_mut())
            }
            Entry::Vacant(vacant) => Ok(vacant.insert(Backend::start(&self.dialer, node, address, &self.secret)?)),
        }
    }
}

impl Backend {
    /// Starts the tasks of the connection. The first request opens it.
    fn start(dialer: &Dialer, node: NodeId, address: &str, secret: &Internal) -> Result<Self, AttemptError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| AttemptError::NotSent(format!("{node} has the invalid address '{address}': {error}")))?
            .tcp_nodelay(true)
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            // Disable the limit on stream errors. The HTTP/2 library counts late responses to cancelled calls as
            // protocol errors, and would close the connection at the limit.
            .http2_max_local_error_reset_streams(None);
        let channel = dialer.lazy(&endpoint);

        let outbox = Arc::new(Outbox::new(node));
        let client = node_client(channel.clone(), secret.clone());
        tokio::spawn(liveness::monitor(client.clone(), outbox.clone()));
        tokio::spawn(stream::run(client, outbox.clone()));
        Ok(Self { address: address.to_owned(), outbox, channel })
    }
}

fn node_client(channel: Channel, secret: Internal) -> NodeClient {
    ShardClient::with_interceptor(channel, secret)
        .max_decoding_message_size(fulcrum_cluster::limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(fulcrum_cluster::limits::MAX_MESSAGE_BYTES)
}
