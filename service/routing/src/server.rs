//! Starts and stops a service that stores no data: a router or a coordinator.
//!
//! The service runs on [its own threads](fulcrum_server::threads). The first one also accepts connections and runs the
//! background tasks. The metrics server stays on the caller's runtime, so it answers probes while the service is busy.

#[cfg(feature = "etcd")]
mod supervise;

use crate::timers::{DRAIN_TIMEOUT, FIRST_TRUST_TIMEOUT};
use crate::{Backends, ClusterClock, Prober, RequestTap, RoutingTable, StreamedGroupClient, follow};
use anyhow::{anyhow, bail};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::task;
use fulcrum_api::wire::ProcessKind;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::{ClusterStore, StartError};
use fulcrum_os::Clock;
use fulcrum_server::audit::Audit;
use fulcrum_server::auth::Guard;
use fulcrum_server::config::ServerConfig;
use fulcrum_server::lifecycle::{Lifecycle, ServiceThread};
use fulcrum_server::listener::{CLIENT_WINDOW_BYTES, ConnectionLimits, GrpcPort, RetirementPolicy};
use fulcrum_server::memory;
use fulcrum_server::metrics::{CallMetrics, Metrics, RequestMetrics, register_metadata};
use fulcrum_server::metrics_server::{MetricsServer, Readiness};
use fulcrum_server::threads::ServingThreads;
use fulcrum_server::tls::{Dialer, Port, Tls};
use futures::FutureExt;
use prometheus::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

/// Interval between two updates of the distance in the latency goal.
const DISTANCE_EVERY: Duration = Duration::from_secs(1);
const FINAL_TASKS_TIMEOUT: Duration = Duration::from_millis(500);

/// What a server provides to its services.
pub struct ServerContext {
    /// The address for client connections.
    pub address: SocketAddr,
    /// The metrics that the server exports.
    pub metrics: Metrics,
    /// The metrics of the applications' calls.
    pub calls: Arc<CallMetrics>,
    /// The metrics of the requests that these calls cause.
    pub requests: Arc<RequestMetrics>,
    /// The metadata store.
    pub store: ClusterStore,
    /// The clock of this machine.
    pub clock: Arc<dyn Clock>,
    /// A clock that follows the groups' replicated time.
    pub cluster_clock: Arc<ClusterClock>,
    /// The cluster map and the known primaries. See [`Self::follow_metadata`].
    pub table: Arc<RoutingTable>,
    /// The streams to the shard-nodes.
    pub backends: Backends,
    /// Calls groups over the streams of `backends`.
    pub groups: Arc<StreamedGroupClient>,
    /// Authenticates clients.
    pub guard: Arc<Guard>,
    /// The audit log.
    pub audit: Audit,
    /// Tells long-lived streams when the server stops.
    pub lifecycle: Lifecycle,
    /// Tasks with work to do when the server stops. A shutdown waits 500 ms for them.
    pub final_tasks: TaskTracker,
    /// Encryption, if it is configured.
    pub tls: Option<Arc<Tls>>,
}

impl ServerContext {
    /// Starts to apply changes of the metadata to routing table, guard and metrics. Every service calls this once.
    /// `on_map` receives each map before the map is used for routing. An unsupported cluster version stops the server.
    pub fn follow_metadata(&self, on_map: impl Fn(&ClusterMap) + Send + 'static) {
        let calls = self.calls.clone();
        let requests = self.requests.clone();
        let on_map = move |map: &ClusterMap| {
            calls.follow(map);
            requests.follow(map);
            on_map(map);
        };
        let following = follow(self.store.clone(), self.table.clone(), Some(self.guard.clone()), on_map);
        let lifecycle = self.lifecycle.clone();
        task::spawn(async move { following.await.unwrap_or_else(|error| lifecycle.fail(error.to_string())) });
    }
}

/// A running server. It stops on request or when dropped. `T` gives the owner access to the services.
#[cfg_attr(not(feature = "etcd"), allow(dead_code, reason = "only the module `supervise` reads `kind` and `store`"))]
pub struct Server<T> {
    kind: ProcessKind,
    store: ClusterStore,
    address: SocketAddr,
    metrics_server: Option<MetricsServer>,
    registry: Registry,
    services: T,
    backends: Backends,
    lifecycle: Lifecycle,
    /// Ends the serving at once, without waiting for calls in flight.
    crash: CancellationToken,
    thread: ServiceThread,
}

impl<T: Send + 'static> Server<T> {
    /// Starts a server. Returns when it listens and has the cluster map.
    ///
    /// `create` runs on the server's thread and returns the gRPC services, which `service_names` lists for health
    /// checks and reflection.
    ///
    /// # Errors
    /// The configuration is invalid, a port is in use, or the metadata store cannot be read.
    pub async fn start(
        kind: ProcessKind,
        port: Port,
        service_names: &'static [&'static str],
        config: ServerConfig,
        store: ClusterStore,
        clock: Arc<dyn Clock>,
        create: impl FnOnce(ServerContext) -> (Routes, T) + Send + 'static,
    ) -> Result<Self, StartError> {
        let name = kind.name();
        let mut context = ServerContext::open(name, &config, store.clone(), clock).await?;

        // Take the port now, so that a conflict fails the start before any thread runs.
        let cannot_bind = move |error| StartError::bind(&format!("the {name}"), config.listen, error);
        let reserved = ReservedPort::at(config.listen).map_err(cannot_bind)?;
        let address = reserved.address().map_err(cannot_bind)?;
        context.address = address;
        let limits = ConnectionLimits::of(&config.connections, memory::for_requests(config.memory), &context.metrics);

        // The metrics server starts first, and reports "not ready" until the service is serving.
        let registry = context.metrics.registry().clone();
        let lifecycle = context.lifecycle.clone();
        let tls = context.tls.as_ref();
        let metrics_server =
            MetricsServer::start_if(config.metrics_listen, tls, registry.clone(), context.readiness(name)).await?;
        let acceptor = tls.map(|tls| tls.acceptor(port));

        // The rest runs on the server's thread, because sockets and tasks belong to the runtime that creates them.
        let crash = CancellationToken::new();
        let crashed = crash.clone();
        let backends = context.backends.clone();
        let open = move || async move {
            let threads = ServingThreads::start(name, config.threads, DRAIN_TIMEOUT).await?;
            let listener = reserved.listen().map_err(cannot_bind)?;
            let is_cut_off = context.backends.contact().follow_cut_off();
            let retirement = Some(RetirementPolicy { max_age: config.max_connection_age, is_cut_off });
            let port = GrpcPort {
                listener,
                acceptor,
                config: config.connections,
                limits,
                window_bytes: CLIENT_WINDOW_BYTES,
                retirement,
            };

            let cluster_clock = context.cluster_clock.clone();
            let lifecycle = context.lifecycle.clone();
            let final_tasks = context.final_tasks.clone();
            context.spawn_background_tasks();
            let (routes, services) = create(context);

            let serving = async move {
                // Learn the groups' time first, because the ids that the server issues contain it.
                cluster_clock.refreshed().await;
                lifecycle.mark_serving();
                let stopped = lifecycle.stopped().boxed();
                let served = tokio::select! {
                    served = port.serve_on(threads.runtimes(), routes, service_names, stopped) => served,
                    () = drain_timeout(&lifecycle) => Ok(()),
                    () = crashed.cancelled() => Ok(()),
                };

                lifecycle.stop();
                final_tasks.close();
                if !crashed.is_cancelled() {
                    // The server stops even if a task has not finished.
                    let _ = tokio::time::timeout(FINAL_TASKS_TIMEOUT, final_tasks.wait()).await;
                }
                served.map_err(|error| {
                    tracing::error!(%error, "the {name} stopped after an error");
                    anyhow!("the {name}'s gRPC server failed: {error}; restart the {name}")
                })?;
                lifecycle.failure().map_or(Ok(()), |reason| bail!(reason))
            };
            Ok((services, serving))
        };

        let (services, thread) = ServiceThread::start(format!("fulcrum-{name}"), DRAIN_TIMEOUT, open).await?;
        Ok(Self { kind, store, address, metrics_server, registry, services, backends, lifecycle, crash, thread })
    }

    /// Returns the address for client connections.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of the `/metrics` endpoint, if it is enabled.
    #[must_use]
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_server.as_ref().map(MetricsServer::address)
    }

    /// Returns the metrics registry.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns the access to the services.
    #[must_use]
    pub fn services(&self) -> &T {
        &self.services
    }

    /// Shows the server's requests to shard-nodes to `tap`.
    pub fn set_tap(&self, tap: Arc<dyn RequestTap>) {
        self.backends.set_tap(tap);
    }

    /// Waits until the server has ended.
    ///
    /// # Errors
    /// The failure that stopped the server. The caller should restart the server.
    pub async fn ended(&self) -> anyhow::Result<()> {
        self.thread.ended().await
    }

    /// Shuts down gracefully: reports not ready, accepts no new requests, answers those in flight for up to 5 s, and
    /// waits until the thread has ended.
    pub async fn shutdown(self) {
        self.lifecycle.stop();
        // The server logs a failure itself.
        let _ = self.thread.ended().await;
    }

    /// Stops immediately, like a killed process. Calls in flight break. The groups recover the open transactions.
    pub async fn crash(self) {
        self.crash.cancel();
        let _ = self.thread.ended().await;
    }
}

impl<T> Drop for Server<T> {
    fn drop(&mut self) {
        self.lifecycle.stop();
        self.thread.join();
    }
}

impl ServerContext {
    /// A server is ready while it serves and reaches a shard-node.
    fn readiness(&self, name: &'static str) -> Readiness {
        let check_stage = self.lifecycle.readiness();
        let contact = self.backends.contact().clone();
        Arc::new(move || {
            check_stage()?;
            if !contact.is_ready() {
                bail!("the {name} reaches no shard-node; check the nodes and the network");
            }
            Ok(())
        })
    }

    /// Starts the tasks that every router and coordinator needs. They end with the runtime.
    fn spawn_background_tasks(&self) {
        task::spawn(Prober::run(self.table.clone(), self.backends.clone(), Some(self.cluster_clock.clone())));
        task::spawn(self.calls.clone().expire_pauses());
        task::spawn(follow_distance(self.table.clone(), self.calls.clone()));
        task::spawn(self.guard.clone().end_expired());
    }

    /// Loads the certificates, the cluster map and the tokens, and creates everything that depends on them.
    async fn open(
        name: &'static str,
        config: &ServerConfig,
        store: ClusterStore,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, StartError> {
        let metrics = Metrics::new();
        let tls = Tls::open(&config.tls, &metrics)?;

        // The first cluster map and tokens must be there before any request arrives.
        let (map, tokens) = store.load_at_start().await.map_err(|error| {
            StartError::Config(format!("cannot read the cluster map from the metadata store: {error}"))
        })?;
        register_metadata(store.untyped(), &metrics);

        // Authentication of clients.
        let guard = Guard::open(&config.auth, clock.clone(), &metrics)?;
        guard.learn(&tokens);
        guard.warn_if_open(config.listen);
        withhold_untrusted_tokens(&guard, &store, config.auth.required || !tokens.tokens.is_empty()).await;

        // Routing to the shard-nodes, which authenticate this process by its internal secret.
        let table = Arc::new(RoutingTable::new(map));
        table.register_release(&metrics);
        let dialer = Dialer::of(tls.as_ref()).through(config.detour.clone());
        let backends = Backends::new(dialer, store.credentials(guard.to_show()));

        let calls = Arc::new(CallMetrics::new(&metrics));
        calls.set_latency_goal(config.latency_goal);
        calls.set_zone(None);
        let requests = Arc::new(RequestMetrics::new(&metrics));
        let groups = StreamedGroupClient::new(table.clone(), backends.clone());

        Ok(Self {
            address: config.listen,
            final_tasks: TaskTracker::new(),
            audit: Audit::open(&config.audit, clock.clone())?,
            cluster_clock: ClusterClock::new(clock.clone()),
            groups: Arc::new(groups.with_local_reads(config.local_reads, requests.clone())),
            lifecycle: Lifecycle::of(name),
            requests,
            calls,
            metrics,
            store,
            clock,
            table,
            backends,
            guard,
            tls,
        })
    }
}

/// Keeps the distance in the latency goal current, forever.
async fn follow_distance(table: Arc<RoutingTable>, calls: Arc<CallMetrics>) {
    loop {
        calls.set_distance(table.view().farthest_round_trip());
        tokio::time::sleep(DISTANCE_EVERY).await;
    }
}

/// Makes the guard reject stored tokens until the shard-nodes have vouched for them. If the cluster uses tokens, waits
/// briefly for that, so that an ordinary restart rejects no client. The server then starts in any case, because a
/// recovery needs it.
async fn withhold_untrusted_tokens(guard: &Arc<Guard>, store: &ClusterStore, uses_tokens: bool) {
    let Some(metadata) = store.untyped().guarded() else { return };
    let admitted = task::spawn(guard.clone().withhold_tokens(metadata));
    if uses_tokens && tokio::time::timeout(FIRST_TRUST_TIMEOUT, admitted).await.is_err() {
        tracing::warn!("accepting only the root token until a majority of the shard-nodes vouches for the metadata");
    }
}

/// Completes when the calls in flight have had their time to finish after the start of a shutdown.
async fn drain_timeout(lifecycle: &Lifecycle) {
    lifecycle.stopped().await;
    tokio::time::sleep(DRAIN_TIMEOUT).await;
    tracing::warn!("shutdown timeout expired; aborting the calls that are still in flight");
}
