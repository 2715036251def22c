//! Connections to shard-nodes. Each node has one long-lived stream that carries batches of requests and responses,
//! matched by id.
//!
//! The submitting task encodes a request directly into the node's [`outbox`]. The task of the [`stream`] sends
//! everything that has accumulated there as one message, and passes each response to its [`ResponseHandler`].
//! The [`route`] to a node can lead through another node.

mod attempt;
mod outbox;
mod route;
mod stream;
mod tap;

pub(crate) use attempt::Attempt;
pub(crate) use route::Route;
pub use tap::{AttemptEnded, RequestTap};

use crate::node_table::NodeHealth;
use crate::{AttemptError, NodeContact, RoutedRequest, RoutingView};
use attempt::OnSilence;
use foldhash::fast::FixedState;
use fulcrum_api::error::Unreachable;
use fulcrum_api::recipient::{CallHeaders, ClusterCredentials};
use fulcrum_api::task;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::shard;
use fulcrum_server::pools::Allowance;
use fulcrum_server::threads::PerThread;
use fulcrum_server::tls::Dialer;
use fulcrum_types::NodeId;
use outbox::Outbox;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// A client of a node's internal service. Any other process at the node's address rejects its calls.
pub type NodeClient = ShardClient<InterceptedService<Channel, CallHeaders>>;

/// The result of an attempt.
pub type Outcome = Result<shard::Reply, AttemptError>;

/// Supplies a request for a node and handles the response.
pub(crate) trait ResponseHandler: Send + 'static {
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
/// Each [serving thread](fulcrum_server::threads) has its own connections. Do not share a `Backends` between other
/// runtimes.
#[derive(Clone, Default)]
pub struct Backends {
    dialer: Dialer,
    nodes: Arc<PerThread<Mutex<HashMap<NodeId, Backend, FixedState>>>>,
    credentials: ClusterCredentials,
    tap: Arc<OnceLock<Arc<dyn RequestTap>>>,
    contact: Arc<NodeContact>,
}

/// The connection to one node. Dropping it ends its tasks.
struct Backend {
    outbox: Arc<Outbox>,
    route: Arc<Route>,
    _on_silence: AbortOnDropHandle<()>,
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
    pub(crate) async fn call(
        &self,
        view: &RoutingView,
        node: NodeId,
        request: &RoutedRequest,
        attempt: Attempt,
        allowance: Option<Allowance>,
    ) -> Outcome {
        let (answer, answered) = oneshot::channel();
        let call = AwaitedAttempt { request: request.clone(), answer };
        self.submit(view, node, Box::new(call), attempt, allowance);
        answered.await.unwrap_or_else(|_| Err(AttemptError::Lost(format!("the connection to {node} ended"))))
    }

    /// Sends the request in `handler` to a node and passes the result to `handler`. If the node does not respond in
    /// time, `handler` gets an error shortly after the deadline in `Attempt::give_up`.
    ///
    /// Each stream has a single timer for all its requests. A timer per request would cost more than everything else
    /// here.
    pub(crate) fn submit(
        &self,
        view: &RoutingView,
        node: NodeId,
        handler: Box<dyn ResponseHandler>,
        attempt: Attempt,
        allowance: Option<Allowance>,
    ) {
        let handler = match self.tap.get() {
            Some(tap) => tap::observe(tap.as_ref(), node, handler, &attempt),
            None => handler,
        };

        // The handler of a rejected request may submit another one, so it must run without the lock.
        match self.with_backend(view, node, |backend| backend.outbox.clone()) {
            Ok(outbox) => outbox.submit(handler, attempt, allowance),
            Err(Unreachable(reason)) => handler.answered(Err(AttemptError::NotSent(reason)), Instant::now()),
        }
    }

    /// Returns whether any thread waits for a response of the node.
    pub(crate) fn has_unanswered(&self, node: NodeId) -> bool {
        self.nodes.all().any(|nodes| nodes.lock().get(&node).is_some_and(|backend| backend.outbox.has_unanswered()))
    }

    /// Returns a client for the node's unary calls.
    ///
    /// # Errors
    /// The view has no valid address for the node.
    pub fn client(&self, view: &RoutingView, node: NodeId) -> Result<NodeClient, Unreachable> {
        Ok(self.route(view, node)?.current().client)
    }

    /// Returns the route to a node, or the reason why there is none.
    pub(crate) fn route(&self, view: &RoutingView, node: NodeId) -> Result<Arc<Route>, Unreachable> {
        self.with_backend(view, node, |backend| backend.route.clone())
    }

    /// Reads the connection to a node. Creates a new one if there is none, or if `view` has a newer address.
    fn with_backend<T>(&self, view: &RoutingView, node: NodeId, read: fn(&Backend) -> T) -> Result<T, Unreachable> {
        let health = view.nodes.get(node).ok_or_else(|| Unreachable(format!("{node} is not in the cluster map")))?;
        let mut nodes = self.nodes.local(Mutex::default).lock();
        if let Some(backend) = nodes.get(&node)
            && (Arc::ptr_eq(&backend.outbox.node, health) || backend.outbox.node.since > health.since)
        {
            return Ok(read(backend));
        }

        let backend = self.start_backend(health)?;
        Ok(read(nodes.entry(node).insert_entry(backend).get()))
    }

    /// Starts the tasks of a connection. The first request opens it.
    fn start_backend(&self, node: &Arc<NodeHealth>) -> Result<Backend, Unreachable> {
        let route = Arc::new(Route::new(node.clone(), self.dialer.clone(), self.credentials.clone())?);
        let outbox = Arc::new(Outbox::new(node.clone()));

        task::spawn(stream::run(route.clone(), outbox.clone()));
        let on_silence = task::spawn(outbox.clone().release_on_silence());
        Ok(Backend { outbox, route, _on_silence: AbortOnDropHandle::new(on_silence) })
    }
}
