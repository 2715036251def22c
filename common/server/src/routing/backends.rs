//! Connections to shard-nodes. Each node has one long-lived stream that carries batches of requests and responses,
//! matched by id.
//!
//! The submitting task encodes a request directly into the node's [`outbox`]. The task of the [`stream`] sends
//! everything that has accumulated there as one message, and passes each response to its [`ResponseHandler`].
//! [`liveness`] detects nodes that no longer respond. The [`route`] to a node can lead through another node.

mod attempt;
mod liveness;
mod outbox;
mod route;
mod stream;
mod tap;

pub(super) use attempt::Attempt;
pub(super) use route::{RelayAddresses, Route};
pub use tap::{AttemptEnded, RequestTap};

use super::{AttemptError, NodeContact, RoutedRequest};
use crate::pools::Allowance;
use crate::threads::PerThread;
use crate::tls::Dialer;
use foldhash::fast::RandomState;
use fulcrum_api::recipient::{CallHeaders, ClusterCredentials};
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::shard;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::NodeId;
use liveness::OnSilence;
use outbox::Outbox;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// A client of a node's internal service. Any other process at the node's address rejects its calls.
pub type NodeClient = ShardClient<InterceptedService<Channel, CallHeaders>>;

/// The result of an attempt.
pub type Outcome = Result<shard::Reply, AttemptError>;

/// Supplies a request for a node and handles the response.
pub(super) trait ResponseHandler: Send + 'static {
    /// Returns the request. Called only before [`Self::answered`].
    fn request(&self) -> &RoutedRequest;

    /// Handles the result. Called exactly once, on the task of the node's stream or on the submitting task. All
    /// responses of one message share the same `now`.
    fn answered(self: Box<Self>, outcome: Outcome, now: Instant);
}

/// A request whose result a task awaits.
struct AwaitedAttempt {
    request: RoutedRequest,
    answer: oneshot::Sender<Outcome>,
}

impl ResponseHandler for AwaitedAttempt {
    fn request(&self) -> &RoutedRequest {
        &self.request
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
    credentials: ClusterCredentials,
    tap: Arc<OnceLock<Arc<dyn RequestTap>>>,
    contact: Arc<NodeContact>,
    relays: watch::Sender<RelayAddresses>,
}

/// The connection to one node. Dropping it ends its tasks.
struct Backend {
    address: String,
    outbox: Arc<Outbox>,
    route: Arc<Route>,
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

impl Backends {
    /// Creates an empty set of connections. They will use `dialer` and send `credentials`.
    #[must_use]
    pub fn new(dialer: Dialer, credentials: ClusterCredentials) -> Self {
        Self { dialer, credentials, ..Self::default() }
    }

    /// Returns whether any node responds. Only routers and coordinators keep this up to date.
    #[must_use]
    pub fn contact(&self) -> &Arc<NodeContact> {
        &self.contact
    }

    /// Shows all further attempts to `tap`, also those of clones. Only the first call has an effect.
    pub fn set_tap(&self, tap: Arc<dyn RequestTap>) {
        self.tap.get_or_init(|| tap);
    }

    /// Sends a request to a node and waits for the result. Returns shortly after `give_up` at the latest.
    pub(super) async fn call(
        &self,
        node: NodeId,
        address: &str,
        request: &RoutedRequest,
        attempt: Attempt,
        allowance: Option<Allowance>,
    ) -> Outcome {
        let (answer, answered) = oneshot::channel();
        let call = AwaitedAttempt { request: request.clone(), answer };
        self.submit(node, address, Box::new(call), attempt, allowance);
        answered.await.unwrap_or_else(|_| Err(AttemptError::Lost(format!("the connection to {node} ended"))))
    }

    /// Sends the request in `handler` to a node and passes the result to `handler`. If the node does not respond in
    /// time, `handler` gets an error shortly after the deadline in `Attempt::give_up`.
    ///
    /// Each stream has a single timer for all its requests. A timer per request would cost more than everything else
    /// here.
    pub(super) fn submit(
        &self,
        node: NodeId,
        address: &str,
        handler: Box<dyn ResponseHandler>,
        attempt: Attempt,
        allowance: Option<Allowance>,
    ) {
        let handler = match self.tap.get() {
            Some(tap) => tap::observe(tap.as_ref(), node, handler, &attempt),
            None => handler,
        };

        // Release the lock first, because the handler of a rejected request may submit another one.
        let outbox = {
            let mut nodes = self.nodes.local(Mutex::default).lock();
            self.get_or_connect(&mut nodes, node, address).map(|backend| backend.outbox.clone())
        };
        match outbox {
            Ok(outbox) => outbox.submit(handler, attempt, allowance),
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

    /// Returns how many messages all threads have received from all nodes.
    pub(super) fn responses(&self) -> u64 {
        let mut total = 0;
        for nodes in self.nodes.all() {
            total += nodes.lock().values().map(|backend| backend.outbox.liveness.responses()).sum::<u64>();
        }
        total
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
        Ok(self.get_or_connect(&mut nodes, node, address)?.route.current().client)
    }

    /// Returns the route to a node, unless the map has no valid address for it.
    pub(super) fn route(&self, map: &ClusterMap, node: NodeId) -> Option<Arc<Route>> {
        let mut nodes = self.nodes.local(Mutex::default).lock();
        let backend = self.get_or_connect(&mut nodes, node, map.address(node)?).ok()?;
        Some(backend.route.clone())
    }

    /// Makes all threads use these relays, and reach all other nodes directly.
    pub(super) fn set_relays(&self, relays: RelayAddresses) {
        let has_changed = *self.relays.borrow() != relays;
        if has_changed {
            self.relays.send_replace(relays);
        }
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
                backend.insert(self.start_backend(node, address)?);
                Ok(backend.into_mut())
            }
            Entry::Vacant(vacant) => Ok(vacant.insert(self.start_backend(node, address)?)),
        }
    }

    /// Starts the tasks of a connection. The first request opens it.
    fn start_backend(&self, node: NodeId, address: &str) -> Result<Backend, AttemptError> {
        let route = Route::new(node, address, self.dialer.clone(), self.credentials.clone(), self.relays.subscribe())?;
        let route = Arc::new(route);
        let outbox = Arc::new(Outbox::new(node));

        tokio::spawn(liveness::monitor(route.clone(), outbox.clone()));
        tokio::spawn(stream::run(route.clone(), outbox.clone()));
        Ok(Backend { address: address.to_owned(), outbox, route })
    }
}
