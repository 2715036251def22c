//! Read-only access to the services of a running router, for the web console.
//!
//! No method changes anything in the cluster. Calls run on the router's thread and use its connections, so the caller
//! may run on any thread. A method with a [`Caller`] checks rights as the gRPC API does. All other methods return the
//! data of all keyspaces.

use crate::admin::AdminService;
use crate::admin::cluster_status::{NodeAnswers, status_response};
use crate::kv::KvService;
use crate::timers::CONSOLE_DEADLINE;
use bytes::Bytes;
use fulcrum_advice::Advice;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1::admin_server::Admin;
use fulcrum_api::wire::v1::kv_server::Kv;
use fulcrum_api::wire::v1::transactions_server::Transactions;
use fulcrum_api::wire::{internal, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_coordinator::TransactionsService;
use fulcrum_metadata::PlacementView;
use fulcrum_routing::RoutingView;
use fulcrum_server::auth::{Caller, Guard};
use fulcrum_server::tls::{Acceptor, Port, Tls};
use fulcrum_types::{NodeId, RequestError};
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

/// Deadline of a list of transactions. A group without a primary delays the list by half of this time.
const LIST_DEADLINE: Duration = Duration::from_secs(1);

/// Read-only access to a router. After the router has stopped, every call fails.
#[derive(Clone)]
pub struct Inspector {
    pub(crate) runtime: Handle,
    pub(crate) admin: AdminService,
    pub(crate) kv: KvService,
    pub(crate) transactions: TransactionsService,
    pub(crate) tls: Option<Arc<Tls>>,
}

impl Inspector {
    /// The guard that authenticates the router's clients.
    #[must_use]
    pub fn guard(&self) -> &Guard {
        &self.admin.guard
    }

    /// The TLS acceptor for the console's port, if the router uses TLS.
    #[must_use]
    pub fn acceptor(&self) -> Option<Acceptor> {
        self.tls.as_ref().map(|tls| tls.acceptor(Port::Console))
    }

    /// The router's time of day, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.admin.clock.now().wall_ms
    }

    /// The router's current cluster map and known primaries.
    #[must_use]
    pub fn view(&self) -> Arc<RoutingView> {
        self.admin.dispatch.table.view()
    }

    /// Asks one node for its status.
    ///
    /// # Errors
    /// Why the node did not answer.
    pub async fn node_status(&self, node: NodeId) -> Result<internal::NodeStatusResponse, String> {
        let admin = self.admin.clone();
        let view = self.view();
        let asked = self.run(async move { Ok(Response::new(admin.node_status(&view, node).await)) });
        asked.await.map_err(|error| error.to_string())?
    }

    /// Merges the answers of the nodes as `Admin.Status` does. The result lacks the data of [`Self::placement`].
    #[must_use]
    pub fn merge(&self, view: &RoutingView, answers: &NodeAnswers) -> v1::StatusResponse {
        v1::StatusResponse { metadata_rollback: self.admin.store.rollback(), ..status_response(view, None, answers) }
    }

    /// Reads the state of placement from the metadata store. Returns `None` if the store does not answer within 2 s.
    pub async fn placement(&self) -> Option<PlacementView> {
        let admin = self.admin.clone();
        self.run(async move { Ok(Response::new(admin.placement_view().await)) }).await.ok()?
    }

    /// The loss certificates of the keyspaces in `map`, as the router has last read them. They lack the lost entries.
    #[must_use]
    pub fn certificates(&self, map: &ClusterMap) -> Vec<v1::failover_report_response::Certificate> {
        self.admin.losses.known_certificates(map)
    }

    /// Calls `Admin.FailoverReport`.
    ///
    /// # Errors
    /// The error of that call.
    pub async fn failover_report(
        &self,
        caller: Caller,
        request: v1::FailoverReportRequest,
    ) -> Result<v1::FailoverReportResponse, RequestError> {
        let admin = self.admin.clone();
        let request = request_from(caller, request, CONSOLE_DEADLINE);
        self.run(async move { admin.failover_report(request).await }).await
    }

    /// Returns the advice of `Admin.Advise`.
    ///
    /// # Errors
    /// The error of that call.
    pub async fn advice(&self, caller: Caller, request: v1::AdviseRequest) -> Result<Advice, RequestError> {
        let admin = self.admin.clone();
        self.run(async move { admin.advice(&caller, &request).await.map(Response::new) }).await
    }

    /// Calls `Transactions.ListInDoubt` for all keyspaces.
    ///
    /// # Errors
    /// The error of that call.
    pub async fn in_doubt(&self) -> Result<v1::ListInDoubtResponse, RequestError> {
        let request = request_from(Caller::anyone(), v1::ListInDoubtRequest::default(), LIST_DEADLINE);
        let transactions = self.transactions.clone();
        self.run(async move { transactions.list_in_doubt(request).await }).await
    }

    /// Calls `Kv.Get`.
    ///
    /// # Errors
    /// The error of that call.
    pub async fn get(&self, caller: Caller, request: v1::GetRequest) -> Result<v1::GetResponse, RequestError> {
        let kv = self.kv.clone();
        let request = request_from(caller, request, CONSOLE_DEADLINE);
        self.run(async move { kv.get(request).await }).await
    }

    /// Returns the first page of `Kv.Scan` that has rows. If `after` is set, the page begins after that key.
    ///
    /// # Errors
    /// The error of that call.
    pub async fn scan(
        &self,
        caller: Caller,
        mut request: v1::ScanRequest,
        after: Option<Bytes>,
    ) -> Result<v1::ScanPage, RequestError> {
        // If the keyspace is missing, the scan reports that, after it has checked the caller's rights.
        if let (Some(key), Ok(keyspace)) = (after, self.kv.keyspace(&request.keyspace)) {
            request.resume_token = crate::kv::scan::resume_token::after(keyspace.id, &key);
        }
        let kv = self.kv.clone();
        let request = request_from(caller, request, CONSOLE_DEADLINE);

        // A scan sends empty pages while it passes deleted keys.
        let first_page = async move {
            let mut pages = kv.scan(request).await?.into_inner();
            while let Some(page) = pages.next().await.transpose()? {
                if !page.rows.is_empty() || page.resume_token.is_empty() {
                    return Ok(Response::new(page));
                }
            }
            Ok(Response::new(v1::ScanPage::default()))
        };
        self.run(first_page).await
    }

    /// Runs a call on the router's thread. Dropping the future cancels the call.
    async fn run<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Result<T, RequestError> {
        let limited = async { tokio::time::timeout(2 * CONSOLE_DEADLINE, call).await };
        let Ok(in_time) = AbortOnDropHandle::new(self.runtime.spawn(limited)).await else {
            return Err(RequestError::Stopped { reason: "the router has stopped".to_owned() });
        };
        let response = in_time.map_err(|_| RequestError::DeadlineExceeded)?;
        response.map(Response::into_inner).map_err(|status| error_from_status(&status))
    }
}

/// Creates a request as the authentication check would pass it on.
fn request_from<T>(caller: Caller, message: T, deadline: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(caller);
    request.set_timeout(deadline);
    request
}
