//! Read-only access to the services of a running router, for the web console.
//!
//! Calls run on the router's thread and use its connections, so the caller may run on any thread.

use crate::admin::AdminService;
use crate::admin::cluster_status::status_response;
use crate::admin::placement::placement_status;
use crate::admin::verdict::list_in_doubt;
use crate::calls::request_from;
use crate::kv::KvService;
use crate::timers::CONSOLE_DEADLINE;
use async_trait::async_trait;
use bytes::Bytes;
use fulcrum_advice::Advice;
use fulcrum_api::error::Unreachable;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1::admin_server::Admin;
use fulcrum_api::wire::v1::kv_server::Kv;
use fulcrum_api::wire::{NodeAnswers, internal, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_console::Inspector;
use fulcrum_metadata::PlacementView;
use fulcrum_routing::{IsolatedNodes, RoutingView};
use fulcrum_server::auth::{Caller, Guard};
use fulcrum_server::tls::{Acceptor, Port};
use fulcrum_types::{NodeId, RequestError};
use futures::FutureExt;
use futures::StreamExt;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Response, Status};

/// Read-only access to a router. After the router has stopped, every call fails.
#[derive(Clone)]
pub struct RouterInspector {
    pub(crate) runtime: Handle,
    pub(crate) admin: AdminService,
    pub(crate) kv: KvService,
}

#[async_trait]
impl Inspector for RouterInspector {
    fn guard(&self) -> &Guard {
        &self.admin.guard
    }

    fn acceptor(&self) -> Option<Acceptor> {
        self.admin.tls.as_ref().map(|tls| tls.acceptor(Port::Console))
    }

    fn wall_ms(&self) -> u64 {
        self.admin.clock.now().wall_ms
    }

    fn view(&self) -> Arc<RoutingView> {
        self.admin.dispatch.table.view()
    }

    async fn node_status(&self, node: NodeId) -> Result<internal::NodeStatusResponse, Unreachable> {
        let admin = self.admin.clone();
        let view = self.view();
        let asked = self.run(async move { Ok(Response::new(admin.node_status(&view, node).await)) });
        asked.await.map_err(Unreachable::new)?
    }

    fn merge(&self, view: &RoutingView, answers: &NodeAnswers) -> v1::StatusResponse {
        v1::StatusResponse { metadata_rollback: self.admin.store.rollback(), ..status_response(view, None, answers) }
    }

    async fn placement(&self) -> Option<PlacementView> {
        let admin = self.admin.clone();
        self.run(async move { Ok(Response::new(admin.placement_view().await)) }).await.ok()?
    }

    fn add_placement(&self, status: &mut v1::StatusResponse, view: PlacementView, answers: &NodeAnswers) {
        // The console polls too often to look for isolated nodes.
        status.placement = Some(placement_status(view, &IsolatedNodes::new(), answers, &mut status.nodes));
    }

    fn certificates(&self, map: &ClusterMap) -> Vec<v1::failover_report_response::Certificate> {
        self.admin.losses.known_certificates(map)
    }

    async fn failover_report(
        &self,
        caller: Caller,
        request: v1::FailoverReportRequest,
    ) -> Result<v1::FailoverReportResponse, RequestError> {
        let admin = self.admin.clone();
        let request = request_from(caller, request, CONSOLE_DEADLINE);
        self.run(async move { admin.failover_report(request).await }).await
    }

    async fn advice(&self, caller: Caller, request: v1::AdviseRequest) -> Result<Advice, RequestError> {
        let admin = self.admin.clone();
        self.run(async move { admin.advice(&caller, &request).await.map(Response::new) }).await
    }

    async fn in_doubt(&self) -> Result<v1::ListInDoubtResponse, RequestError> {
        self.run(list_in_doubt(self.admin.transactions.clone())).await
    }

    async fn get(&self, caller: Caller, request: v1::GetRequest) -> Result<v1::GetResponse, RequestError> {
        let kv = self.kv.clone();
        let request = request_from(caller, request, CONSOLE_DEADLINE);
        self.run(async move { kv.get(request).await }).await
    }

    async fn scan(
        &self,
        caller: Caller,
        mut request: v1::ScanRequest,
        after: Option<Bytes>,
    ) -> Result<v1::ScanPage, RequestError> {
        // If the keyspace is missing, the scan reports that, after it has checked the caller's rights.
        if let (Some(key), Ok(keyspace)) = (after, self.admin.dispatch.keyspace(&request.keyspace)) {
            request.resume_token = crate::kv::scan::resume_token::after(keyspace.id, &key);
        }
        // Browsing must not pause transactions.
        request.options.get_or_insert_default().allow_torn = true;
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
}

impl RouterInspector {
    /// Runs a call on the router's thread. Dropping the future cancels the call.
    async fn run<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Result<T, RequestError> {
        let (sender, result) = oneshot::channel();
        let limited = async move { drop(sender.send(tokio::time::timeout(2 * CONSOLE_DEADLINE, call).await)) };
        let _task = AbortOnDropHandle::new(self.runtime.spawn(limited.boxed()));
        let Ok(in_time) = result.await else {
            return Err(RequestError::Stopped { reason: "the router has stopped".to_owned() });
        };
        let response = in_time.map_err(|_| RequestError::DeadlineExceeded)?;
        response.map(Response::into_inner).map_err(|status| error_from_status(&status))
    }
}
