//! The API for operators. [`methods`] receives each gRPC call, checks the caller's rights and writes the audit log.
//!
//! - Keyspaces: [`alters`] and [`drops`] continue their changes. [`advice`] gathers the input of predictions.
//! - Nodes and groups: [`cluster_status`], [`placement`], [`primary_change`] and [`spares`].
//! - The rest of a status: [`routers`] lists the routers and their clients, and [`verdict`] names the problems.
//! - Lost writes: [`loss_reports`] asks the nodes, [`certificates`] combines their reports, and [`losses`] keeps them.
//! - Access: [`tokens`] manages tokens, and [`visible`] hides what a caller may not see.
//! - [`backup`] is a gRPC service of its own.
//!
//! Keyspaces are stored in the metadata store. For everything else the router asks the shard-nodes and merges their
//! answers. If a node does not answer, the response names it instead of failing.

pub(crate) mod alters;
pub(crate) mod backup;
pub(crate) mod cluster_status;
pub(crate) mod drops;
pub(crate) mod losses;
pub(crate) mod placement;

mod advice;
mod certificates;
mod loss_reports;
mod methods;
mod primary_change;
mod routers;
mod spares;
mod tokens;
pub(crate) mod verdict;
mod visible;

use crate::dispatch::Dispatch;
use drops::KeyspaceDrops;
use fulcrum_api::error::Unreachable;
use fulcrum_api::wire::{internal, map, status, v1};
use fulcrum_cluster::{ClusterMap, Keyspace, MapError};
use fulcrum_console::Verdicts;
use fulcrum_coordinator::TransactionsService;
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_os::Clock;
use fulcrum_routing::{NodeClient, RoutingView};
use fulcrum_server::audit::Audit;
use fulcrum_server::auth::Guard;
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::tls::Tls;
use fulcrum_types::{GroupId, NodeId, RequestError};
use losses::LossLedger;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Status};

/// Time limit for one node to answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The gRPC service `Admin`. Clones share their state.
#[derive(Clone)]
pub(crate) struct AdminService {
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) store: ClusterStore,
    pub(crate) drops: KeyspaceDrops,
    pub(crate) losses: Arc<LossLedger>,
    pub(crate) transactions: TransactionsService,
    pub(crate) verdicts: Arc<Verdicts>,
    /// This router, as a status lists it.
    pub(crate) router: Arc<v1::status_response::Router>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) audit: Audit,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) default_deadline: Duration,
    /// The router's lifecycle, used to end the streams of cluster maps when the router stops.
    pub(crate) lifecycle: Lifecycle,
}

/// Converts an error of the metadata store for the client.
pub(crate) fn store_error(error: StoreError) -> Status {
    let error = match error {
        StoreError::Map(MapError::NoSuchKeyspace(name)) => RequestError::UnknownKeyspace { keyspace: name },
        StoreError::Map(other) => RequestError::Invalid { reason: other.to_string() },
        StoreError::Token(other) => RequestError::Invalid { reason: other.to_string() },
        StoreError::RolledBack(_) => RequestError::Invalid { reason: error.to_string() },
        StoreError::Unknown(reason) => RequestError::Unknown { reason },
        other => RequestError::Unreachable { reason: other.to_string() },
    };
    status::error_to_status(&error)
}

/// Makes a change only if this router trusts the metadata, because the repair of a restored store would discard it.
/// The commands that recover from the loss of most nodes must not use this function.
async fn if_trusted<T>(store: &ClusterStore, change: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    store.check_trusted().map_err(|error| status::error_to_status(&error.into()))?;
    change.await
}

pub(crate) fn invalid(reason: impl Into<String>) -> Status {
    status::error_to_status(&RequestError::Invalid { reason: reason.into() })
}

impl AdminService {
    /// Returns the current view, and its keyspace with this name.
    fn keyspace(&self, name: &str) -> Result<(Arc<RoutingView>, Arc<Keyspace>), Status> {
        let view = self.dispatch.table.view();
        let found = view.map.keyspace_by_name(name).cloned();
        let keyspace = found.ok_or_else(|| status::error_to_status(&view.map.missing_keyspace(name)))?;
        Ok((view, keyspace))
    }

    fn client(&self, view: &RoutingView, node: NodeId) -> Result<NodeClient, Unreachable> {
        self.dispatch.backends.client(view, node)
    }

    /// Asks a node for its status. The error says why it did not answer.
    pub(crate) async fn node_status(
        &self,
        view: &RoutingView,
        node: NodeId,
    ) -> Result<internal::NodeStatusResponse, Unreachable> {
        let mut client = self.client(view, node)?;
        let asked_ms = self.clock.now().wall_ms;
        let mut report = client.node_status(node_request(internal::NodeStatusRequest {})).await?.into_inner();
        if let Some(node) = &mut report.node {
            node.clock_offset_seconds =
                cluster_status::clock_offset(report.wall_ms, asked_ms, self.clock.now().wall_ms);
        }
        Ok(report)
    }

    /// Returns the id of the group that an operator has named by its id or number. An unknown group stays as it is.
    fn group_id(&self, given: u64) -> u64 {
        let given = GroupId(given);
        let current = self.dispatch.table.view().map.group_named(given);
        current.or_else(|| self.losses.group_named(given)).unwrap_or(given).0
    }

    /// Waits until this router uses the `changed` map, and describes one of its keyspaces.
    async fn changed_keyspace(&self, changed: &ClusterMap, name: &str, until: Instant) -> Result<v1::Keyspace, Status> {
        self.wait_for_map(changed.version(), until).await;
        let keyspace = changed.keyspace_by_name(name);
        let keyspace = keyspace.ok_or_else(|| store_error(MapError::NoSuchKeyspace(name.to_owned()).into()))?;
        Ok(map::keyspace_to_wire(keyspace, changed.groups_of(keyspace.id)))
    }

    /// Waits until this router uses a map of at least this version. A new keyspace can then be used immediately.
    async fn wait_for_map(&self, version: fulcrum_types::MapVersion, until: Instant) {
        let mut changes = self.dispatch.table.changes();
        while self.dispatch.table.view().map.version() < version {
            let changed = tokio::time::timeout_at(until, changes.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return;
            }
        }
    }
}

/// Creates a request to a node, with [`NODE_TIMEOUT`].
pub(crate) fn node_request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(NODE_TIMEOUT);
    request
}

/// Waits for a call to the metadata store until the deadline.
async fn in_time<T>(until: Instant, call: impl Future<Output = T>) -> Result<T, Status> {
    let reason = "the metadata store did not respond before the deadline".to_owned();
    tokio::time::timeout_at(until, call).await.map_err(|_| status::error_to_status(&RequestError::Unknown { reason }))
}
