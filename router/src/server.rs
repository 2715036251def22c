//! Starts a router on its own thread, with a `current_thread` runtime. Keeping each request on one thread halves its
//! CPU time.

use crate::admin::AdminService;
use crate::backup::BackupService;
use crate::config::RouterConfig;
use crate::dispatch::Dispatch;
use crate::drops::KeyspaceDrops;
use crate::inspector::Inspector;
use crate::key_issuer::KeyIssuer;
use crate::losses::LossLedger;
use crate::metrics::Metrics;
use crate::service::KvService;
use crate::watch::WatchLimiter;
use fulcrum_api::clock::Clock;
use fulcrum_api::routing::RoutingTable;
use fulcrum_api::wire::v1::admin_server::AdminServer;
use fulcrum_api::wire::v1::backup_server::BackupServer;
use fulcrum_api::wire::v1::kv_server::KvServer;
use fulcrum_api::wire::v1::transactions_server::TransactionsServer;
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::limits;
use fulcrum_coordinator::{Bounds, Coordinator, Metrics as TransactionMetrics, TransactionsService};
use fulcrum_metadata::error::StartError;
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_server::audit::Audit;
use fulcrum_server::auth::{AuthenticationCheck, Guard};
use fulcrum_server::lifecycle::{Lifecycle, ServiceThread};
use fulcrum_server::listener::{self, CLIENT_WINDOW_BYTES, ConnectionLimits, DeadlineLayer, Health, MemoryLayer};
use fulcrum_server::memory;
use fulcrum_server::metrics::Metrics as Registry;
use fulcrum_server::metrics_server::MetricsServer;
use fulcrum_server::routing::{Backends, ClusterClock, StreamedGroupClient, follow};
use fulcrum_server::tls::{Dialer, Port, Tls, connections};
use prometheus::Registry as PrometheusRegistry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tonic::server::NamedService;
use tonic::service::Routes;

/// How long calls in flight may continue when the router shuts down. Pipelines and watches do not wait for this
/// timeout: they end themselves when the shutdown begins.
const DRAIN: Duration = Duration::from_secs(5);

const SERVICES: &[&str] = &[
    KvServer::<KvService>::NAME,
    TransactionsServer::<TransactionsService>::NAME,
    AdminServer::<AdminService>::NAME,
    BackupServer::<BackupService>::NAME,
];

/// How a router stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    InGoodOrder,
    AtOnce,
}

/// Starts routers.
pub struct Router;

/// A running router. It stops on request or when dropped.
pub struct RunningRouter {
    address: SocketAddr,
    metrics_server: Option<MetricsServer>,
    registry: PrometheusRegistry,
    /// `None` until the router's thread has created the services.
    inspector: watch::Receiver<Option<Inspector>>,
    lifecycle: Lifecycle,
    stop: Option<oneshot::Sender<Stop>>,
    thread: ServiceThread,
}

impl RunningRouter {
    /// Returns the address for client connections.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the router's metrics registry.
    #[must_use]
    pub fn registry(&self) -> &PrometheusRegistry {
        &self.registry
    }

    /// Returns read-only access to the router's services, or `None` if the router failed before it created them.
    pub async fn inspector(&self) -> Option<Inspector> {
        let mut inspector = self.inspector.clone();
        inspector.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Returns the address of the `/metrics` endpoint, if it is enabled.
    #[must_use]
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_server.as_ref().map(MetricsServer::address)
    }

    /// Waits until the router has ended.
    ///
    /// # Errors
    /// The failure that stopped the router. The caller should restart the router.
    pub async fn ended(&self) -> Result<(), String> {
        self.thread.ended().await
    }

    /// Shuts down gracefully: reports not ready, accepts no new requests, answers those in flight, and waits until the
    /// thread has ended.
    pub fn shutdown(mut self) {
        self.stop(Stop::InGoodOrder);
    }

    /// Stops immediately, like a killed process. Calls in flight break. The groups recover the transactions of this
    /// router's coordinator.
    pub fn crash(mut self) {
        self.stop(Stop::AtOnce);
    }

    fn stop(&mut self, how: Stop) {
        if how == Stop::InGoodOrder {
            self.lifecycle.stops();
        }
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(how);
        }
        self.thread.join();
    }
}

impl Drop for RunningRouter {
    fn drop(&mut self) {
        self.stop(Stop::InGoodOrder);
    }
}

impl Router {
    /// Starts a router. Returns when it listens and has the cluster map.
    ///
    /// # Errors
    /// The port is in use, or the metadata store cannot be read.
    pub async fn start(
        config: RouterConfig,
        store: ClusterStore,
        clock: Arc<dyn Clock>,
    ) -> Result<RunningRouter, StartError> {
        let registry = Registry::new();
        let tls = Tls::open(&config.tls, &registry)?;
        let (map, tokens) = store.load_at_start().await.map_err(|error| no_metadata(&error))?;
        let table = Arc::new(RoutingTable::new(map));
        let metrics = Metrics::new(&registry);
        let transactions = TransactionMetrics::new(&registry);
        fulcrum_server::metrics::register_metadata(store.untyped(), &registry);
        let guard = Guard::open(&config.auth, clock.clone(), &registry)?;
        guard.learn(&tokens);
        guard.warn_if_open(config.listen);
        let audit = Audit::open(&config.audit, clock.clone())?;
        let cluster_clock = ClusterClock::new(clock.clone());
        let key_issuer = KeyIssuer::new(cluster_clock.clone());
        let backends = Backends::new(Dialer::of(tls.as_ref()), guard.to_show());
        let dispatch = Arc::new(Dispatch::new(table, backends, key_issuer, metrics, config.requests_max));
        let cannot = |error| StartError::bind("the router", config.listen, error);
        let listener = std::net::TcpListener::bind(config.listen).map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        listener.set_nonblocking(true).map_err(cannot)?;
        let lifecycle = Lifecycle::of("router");
        let (scraped, ready) = (registry.registry().clone(), lifecycle.readiness());
        let metrics_server = MetricsServer::start_if(config.metrics_listen, tls.as_ref(), scraped, ready).await?;
        let limits = ConnectionLimits::of(&config.connections, memory::for_requests(config.memory), &registry);
        let (stop, stopped) = oneshot::channel::<Stop>();
        let (inspectors, inspector) = watch::channel(None);
        let parts = RouterParts {
            config,
            store,
            dispatch,
            clock,
            cluster_clock,
            transactions,
            guard,
            audit,
            lifecycle: lifecycle.clone(),
            tls,
            limits,
            inspectors,
        };
        let thread = ServiceThread::start("fulcrum-router".into(), move || run(parts, listener, stopped))?;
        Ok(RunningRouter {
            address,
            metrics_server,
            registry: registry.registry().clone(),
            inspector,
            lifecycle,
            stop: Some(stop),
            thread,
        })
    }
}

fn no_metadata(error: &StoreError) -> StartError {
    StartError::Config(format!("cannot read the cluster map from the metadata store: {error}"))
}

/// The values that are created at startup and then moved to the router's thread.
struct RouterParts {
    config: RouterConfig,
    store: ClusterStore,
    dispatch: Arc<Dispatch>,
    clock: Arc<dyn Clock>,
    cluster_clock: Arc<ClusterClock>,
    transactions: TransactionMetrics,
    guard: Arc<Guard>,
    audit: Audit,
    lifecycle: Lifecycle,
    tls: Option<Arc<Tls>>,
    limits: ConnectionLimits,
    inspectors: watch::Sender<Option<Inspector>>,
}

/// Runs the router until it stops. Returns an error if it stopped because of a failure.
fn run(parts: RouterParts, listener: std::net::TcpListener, stopped: oneshot::Receiver<Stop>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the router's runtime: {error}"))?;
    runtime.block_on(async {
        let metrics = parts.dispatch.metrics.clone();
        let newer = move |map: &ClusterMap| metrics.follow(map);
        let guard = parts.guard.clone();
        tokio::spawn(guard.clone().end_expired());
        tokio::spawn(follow(parts.store.clone(), parts.dispatch.table.clone(), Some(guard), newer));
        let cluster_clock = parts.cluster_clock.clone();
        let (table, backends) = (parts.dispatch.table.clone(), parts.dispatch.backends.clone());
        tokio::spawn(cluster_clock.follow(table, backends));
        let lifecycle = parts.lifecycle.clone();
        let served = serve(parts, listener, stopped).await;
        lifecycle.stops();
        served.map_err(|error| {
            tracing::error!(%error, "the router stopped after an error");
            format!("the router's gRPC server failed: {error}; restart the router")
        })
    })
}

async fn serve(
    parts: RouterParts,
    listener: std::net::TcpListener,
    stopped: oneshot::Receiver<Stop>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let RouterParts {
        config,
        store,
        dispatch,
        clock,
        cluster_clock,
        transactions,
        guard,
        audit,
        lifecycle,
        tls,
        limits,
        inspectors,
    } = parts;
    let default_deadline = config.default_deadline;
    let bounds = Bounds { transactions_max: config.transactions_max as usize };
    let table = dispatch.table.clone();
    // Transactions and backups use the same streams to the shard-nodes as all other requests.
    let groups = Arc::new(StreamedGroupClient::new(table.clone(), dispatch.backends.clone()));
    let backup =
        BackupService { groups: groups.clone(), table: table.clone(), store: store.clone(), audit: audit.clone() };
    let drops = KeyspaceDrops { groups: groups.clone(), table: table.clone(), store: store.clone() };
    tokio::spawn(drops.clone().follow());
    let losses = Arc::new(LossLedger::new(store.clone()));
    tokio::spawn(crate::retired::follow(drops.clone(), losses.clone()));
    tokio::spawn(crate::alters::follow(table.clone(), store.clone()));
    let coordinator = Coordinator::start(groups, table, cluster_clock.clone(), bounds, transactions);
    let transactions = TransactionsService::new(coordinator, audit.clone(), default_deadline, lifecycle.clone());
    let admin = AdminService {
        dispatch: dispatch.clone(),
        losses,
        store,
        drops,
        guard: guard.clone(),
        audit,
        clock,
        default_deadline,
        lifecycle: lifecycle.clone(),
    };
    tokio::spawn(admin.clone().follow_losses());
    let watches = WatchLimiter::new(dispatch.metrics.clone(), config.watched_groups_max);
    let kv =
        KvService { dispatch, clock: cluster_clock.clone(), watches, default_deadline, lifecycle: lifecycle.clone() };
    inspectors.send_replace(Some(Inspector {
        runtime: Handle::current(),
        admin: admin.clone(),
        kv: kv.clone(),
        transactions: transactions.clone(),
        tls: tls.clone(),
    }));
    let acceptor = tls.map(|tls| tls.acceptor(Port::Clients));
    let (health, health_service) = Health::serving(SERVICES).await;
    let (reflection, older_reflection) = listener::reflection(SERVICES)?;
    let incoming = connections(TcpListener::from_std(listener)?, acceptor, limits);
    let (drain, draining) = oneshot::channel::<()>();
    let services = Routes::new(health_service)
        .add_service(reflection)
        .add_service(older_reflection)
        .add_service(AuthenticationCheck::for_clients(
            &guard,
            KvServer::new(kv).max_decoding_message_size(limits::MAX_MESSAGE_BYTES),
        ))
        .add_service(AuthenticationCheck::for_clients(&guard, transactions.into_server()))
        .add_service(AuthenticationCheck::for_clients(&guard, AdminServer::new(admin)))
        .add_service(AuthenticationCheck::for_clients(
            &guard,
            BackupServer::new(backup).max_decoding_message_size(limits::MAX_MESSAGE_BYTES),
        ));
    let server = config.connections.server(CLIENT_WINDOW_BYTES);
    let services = DeadlineLayer::new(MemoryLayer::new(services.prepare(), CLIENT_WINDOW_BYTES));
    let serving = server.serve_with_incoming_shutdown(services, incoming, async {
        let _ = draining.await;
    });
    let stop = async {
        // If the sender was dropped without a message, shut down gracefully.
        if stopped.await == Ok(Stop::AtOnce) {
            return;
        }
        health.stops().await;
        let _ = drain.send(());
        tokio::time::sleep(DRAIN).await;
        tracing::warn!("shutdown timeout expired; aborting the calls that are still in flight");
    };
    cluster_clock.refreshed().await;
    lifecycle.serves();
    tokio::select! {
        served = serving => served?,
        () = stop => {}
    }
    Ok(())
}
