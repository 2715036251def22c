//! Starts a router: creates its services and background tasks, and hands them to a [`Server`].

use crate::admin::backup::BackupService;
use crate::admin::drops::KeyspaceDrops;
use crate::admin::losses::LossLedger;
use crate::admin::{AdminService, alters, backup};
use crate::config::RouterConfig;
use crate::dispatch::Dispatch;
use crate::dispatch::key_issuer::KeyIssuer;
use crate::inspector::RouterInspector;
use crate::kv::KvService;
use crate::metrics::Metrics;
use crate::staleness::{Measurement, SampledGroups};
use crate::usage::TransactionUsage;
use fulcrum_api::task;
use fulcrum_api::wire::ProcessKind;
use fulcrum_api::wire::v1::admin_server::AdminServer;
use fulcrum_api::wire::v1::backup_server::BackupServer;
use fulcrum_api::wire::v1::kv_server::KvServer;
use fulcrum_api::wire::v1::status_response;
use fulcrum_api::wire::v1::transactions_server::TransactionsServer;
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_console::Verdicts;
use fulcrum_coordinator::TransactionsService;
use fulcrum_metadata::{ClusterStore, StartError};
use fulcrum_os::Clock;
use fulcrum_os::machine;
use fulcrum_routing::server::{Server, ServerContext};
use fulcrum_server::auth::{AuthenticationCheck, ClientMeter};
use fulcrum_server::tls::Port;
use futures::FutureExt;
use std::sync::Arc;
use tokio::runtime::Handle;
use tonic::server::NamedService;
use tonic::service::Routes;

/// The names of the gRPC services that a router offers.
const SERVICES: &[&str] = &[
    KvServer::<KvService>::NAME,
    TransactionsServer::<TransactionsService>::NAME,
    AdminServer::<AdminService>::NAME,
    BackupServer::<BackupService>::NAME,
];

/// Starts routers.
pub struct Router;

/// A running router, with read-only access to its services.
pub type RunningRouter = Server<RouterInspector>;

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
        let shared = config.server();
        let create = move |context: ServerContext| create_services(&config, context);
        Server::start(ProcessKind::Router, Port::Clients, SERVICES, shared, store, clock, create).await
    }
}

/// Creates the gRPC services, and starts their background tasks.
fn create_services(config: &RouterConfig, context: ServerContext) -> (Routes, RouterInspector) {
    let dispatch = start_dispatch(config, &context);
    let groups = Arc::new(SampledGroups::new(context.groups.clone(), &dispatch));
    let usage = TransactionUsage { usage: dispatch.metrics.usage().clone(), table: context.table.clone() };
    let transactions = TransactionsService::start(&context, groups, &config.server()).with_observer(Arc::new(usage));
    let backup = start_backup(&context, &dispatch);
    let admin = start_admin(config, &context, &dispatch, transactions.clone());
    let meter = Arc::new(ClientMeter::default());
    context.final_tasks.spawn(admin.clone().report_router(meter.clone()).boxed());
    let kv = KvService::new(
        dispatch,
        backup.cutter(),
        context.cluster_clock,
        config.default_deadline,
        context.lifecycle,
        context.audit,
    );

    // Every service requires a client's token.
    let guard = context.guard;
    let kv_server = KvServer::new(kv.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let backup_server = BackupServer::new(backup).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let routes = Routes::new(AuthenticationCheck::for_clients(&guard, kv_server).metered(&meter))
        .add_service(AuthenticationCheck::for_clients(&guard, transactions.into_server()).metered(&meter))
        .add_service(AuthenticationCheck::for_clients(&guard, AdminServer::new(admin.clone())))
        .add_service(AuthenticationCheck::for_clients(&guard, backup_server));

    let inspector = RouterInspector { runtime: Handle::current(), admin, kv: kv.uncounted() };
    (routes, inspector)
}

/// Creates the sender of requests to groups, and keeps its metrics current.
fn start_dispatch(config: &RouterConfig, context: &ServerContext) -> Arc<Dispatch> {
    let table = context.table.clone();
    table.set_zone(config.zone.clone());
    context.calls.set_zone(config.zone.as_deref());
    let key_issuer = KeyIssuer::new(context.cluster_clock.clone());
    let metrics = Metrics::new(&context.metrics, context.calls.clone(), context.requests.clone());
    let dispatch = Dispatch::new(table, context.backends.clone(), key_issuer, metrics, config.requests_max);
    let dispatch = Arc::new(dispatch.with_local_reads(config.local_reads));

    let metrics = dispatch.metrics.clone();
    task::spawn(metrics.clone().refresh_gauges(context.table.clone()));
    task::spawn(Measurement::new(context, dispatch.metrics.clone()).run(dispatch.sampler.clone()));
    let positions = dispatch.positions.clone();
    context.follow_metadata(move |map| {
        metrics.follow(map);
        positions.follow(map);
    });
    dispatch
}

/// Creates the `Backup` service, and follows the time of the last verified backup.
fn start_backup(context: &ServerContext, dispatch: &Dispatch) -> BackupService {
    task::spawn(backup::follow_verified(context.store.clone(), dispatch.metrics.clone()));
    BackupService {
        groups: context.groups.clone(),
        table: context.table.clone(),
        store: context.store.clone(),
        audit: context.audit.clone(),
        clock: context.clock.clone(),
        last_restricted_cut: Default::default(),
        metrics: dispatch.metrics.clone(),
    }
}

/// Creates the `Admin` service, and starts its background tasks.
fn start_admin(
    config: &RouterConfig,
    context: &ServerContext,
    dispatch: &Arc<Dispatch>,
    transactions: TransactionsService,
) -> AdminService {
    let ServerContext { store, table, groups, .. } = context;
    let address = machine::shown_address(context.address);
    let clock = context.clock.clone();
    let wall_ms = Box::new(move || clock.now().wall_ms);
    let admin = AdminService {
        dispatch: dispatch.clone(),
        losses: Arc::new(LossLedger::new(store.clone())),
        store: store.clone(),
        drops: KeyspaceDrops { groups: groups.clone(), table: table.clone(), store: store.clone() },
        transactions,
        verdicts: Verdicts::start(context.metrics.registry().clone(), table.clone(), address.clone(), wall_ms),
        router: Arc::new(status_response::Router {
            address,
            host: machine::host_name().unwrap_or_default(),
            zone: config.zone.clone().unwrap_or_default(),
            tls_transition: context.tls.as_ref().map(|tls| tls.transition()).unwrap_or_default(),
            are_tokens_optional: !config.auth.required,
            ..Default::default()
        }),
        guard: context.guard.clone(),
        tls: context.tls.clone(),
        audit: context.audit.clone(),
        clock: context.clock.clone(),
        default_deadline: config.default_deadline,
        lifecycle: context.lifecycle.clone(),
    };

    // Every router continues the operators' changes, so a change survives the router that began it.
    task::spawn(admin.drops.clone().follow());
    task::spawn(alters::follow(table.clone(), store.clone()));
    task::spawn(admin.clone().follow_losses());

    task::spawn(admin.clone().report_usage(config.zone.clone(), config.local_reads));
    admin
}
