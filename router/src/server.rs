//! Starts a router: creates its services and background tasks, and hands them to a [`Server`].

use crate::admin::AdminService;
use crate::backup::BackupService;
use crate::config::RouterConfig;
use crate::dispatch::Dispatch;
use crate::drops::KeyspaceDrops;
use crate::inspector::Inspector;
use crate::key_issuer::KeyIssuer;
use crate::locks::queues::LockQueues;
use crate::losses::LossLedger;
use crate::metrics::Metrics;
use crate::service::KvService;
use fulcrum_api::Clock;
use fulcrum_api::wire::v1::admin_server::AdminServer;
use fulcrum_api::wire::v1::backup_server::BackupServer;
use fulcrum_api::wire::v1::kv_server::KvServer;
use fulcrum_api::wire::v1::transactions_server::TransactionsServer;
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_coordinator::TransactionsService;
use fulcrum_metadata::{ClusterStore, StartError};
use fulcrum_server::auth::AuthenticationCheck;
use fulcrum_server::server::{Server, ServerContext};
use fulcrum_server::tls::Port;
use std::sync::Arc;
use tokio::runtime::Handle;
use tonic::server::NamedService;
use tonic::service::Routes;

const SERVICES: &[&str] = &[
    KvServer::<KvService>::NAME,
    TransactionsServer::<TransactionsService>::NAME,
    AdminServer::<AdminService>::NAME,
    BackupServer::<BackupService>::NAME,
];

/// Starts routers.
pub struct Router;

/// A running router, with read-only access to its services.
pub type RunningRouter = Server<Inspector>;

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
        Server::start("router", Port::Clients, SERVICES, shared, store, clock, create).await
    }
}

fn create_services(config: &RouterConfig, context: ServerContext) -> (Routes, Inspector) {
    let transactions = TransactionsService::start(&context, config.transactions_max, config.default_deadline);
    let (table, key_issuer) = (context.table.clone(), KeyIssuer::new(context.cluster_clock.clone()));
    table.set_zone(config.zone.clone());
    let metrics = Metrics::new(&context.metrics, context.requests.clone());
    let dispatch = Arc::new(Dispatch::new(table, context.backends.clone(), key_issuer, metrics, config.requests_max));
    let metrics = dispatch.metrics.clone();
    tokio::spawn(metrics.clone().refresh_gauges(context.table.clone()));
    context.follow_metadata(move |map| metrics.follow(map));

    let ServerContext { store, clock, cluster_clock, table, groups, guard, audit, lifecycle, tls, .. } = context;
    let backup = BackupService {
        groups: groups.clone(),
        table: table.clone(),
        store: store.clone(),
        audit: audit.clone(),
        clock: clock.clone(),
    };
    tokio::spawn(crate::backup::follow_verified(store.clone(), dispatch.metrics.clone()));
    let drops = KeyspaceDrops { groups, table: table.clone(), store: store.clone() };
    tokio::spawn(drops.clone().follow());
    let losses = Arc::new(LossLedger::new(store.clone()));
    tokio::spawn(crate::retired::follow(drops.clone(), losses.clone()));
    tokio::spawn(crate::alters::follow(table, store.clone()));
    let default_deadline = config.default_deadline;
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
    let kv = KvService {
        dispatch,
        clock: cluster_clock,
        watches: Arc::default(),
        locks: LockQueues::new(),
        default_deadline,
        lifecycle,
    };

    let kv_server = KvServer::new(kv.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let backup_server = BackupServer::new(backup).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let routes = Routes::new(AuthenticationCheck::for_clients(&guard, kv_server))
        .add_service(AuthenticationCheck::for_clients(&guard, transactions.clone().into_server()))
        .add_service(AuthenticationCheck::for_clients(&guard, AdminServer::new(admin.clone())))
        .add_service(AuthenticationCheck::for_clients(&guard, backup_server));
    (routes, Inspector { runtime: Handle::current(), admin, kv, transactions, tls })
}
