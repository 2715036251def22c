//! Collects the loss certificates of the nodes, for reports and for the ledger of losses (module `losses`).
//!
//! A certificate lists the writes that a failover has lost. An operator's report asks all nodes at once. A background
//! task also asks them every second, so that the ledger still knows a loss after its node is gone.

use super::{AdminService, invalid, node_request, store_error};
use fulcrum_api::task;
use fulcrum_api::wire::{internal, v1};
use fulcrum_routing::RoutingView;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Interval between two checks of the nodes for new certificates.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a report waits for the metadata store. After that, it uses the losses that this router knows.
const REPORT_WAIT: Duration = Duration::from_millis(500);
/// How long the background task waits for the metadata store.
const CHECK_WAIT: Duration = Duration::from_secs(10);

/// Changes whenever the certificates of a node change.
type Version = internal::CertificatesVersionResponse;

/// The new certificates of one node.
struct CertificateUpdate {
    node: NodeId,
    version: Version,
    certificates: internal::CertificatesResponse,
}

impl AdminService {
    /// Returns the certificates of all keyspaces, and the nodes that did not answer.
    pub(super) async fn loss_report(&self, request: v1::FailoverReportRequest) -> v1::FailoverReportResponse {
        // Ask all nodes at once. Group 0 stands for all groups.
        let group = self.group_id(request.group);
        let query = internal::CertificatesRequest { group, with_entries: request.with_entries };
        let view = &self.dispatch.table.view();
        let calls = view.map.nodes().keys().map(|&node| async move {
            let answer = async { self.client(view, node).ok()?.certificates(node_request(query)).await.ok() };
            (node, answer.await)
        });

        let mut answers = Vec::new();
        let mut unreachable = Vec::new();
        for (node, answer) in task::join_all(calls).await {
            match answer {
                Some(answer) => answers.push(answer.into_inner()),
                None => unreachable.push(node.0),
            }
        }

        // The ledger adds the losses of nodes that did not answer, and knows which losses are closed.
        self.losses.learn(&view.map, answers.iter());
        self.synchronize_losses(view, REPORT_WAIT).await;
        let only = (group != 0).then_some(GroupId(group));
        v1::FailoverReportResponse { certificates: self.losses.certificates(&view.map, only, answers), unreachable }
    }

    /// Marks losses as replayed or dismissed.
    pub(super) async fn mark_losses_closed(
        &self,
        request: &v1::CloseLossesRequest,
    ) -> Result<v1::CloseLossesResponse, Status> {
        let group = GroupId(request.group);
        let is_closed = self.losses.close(group, &request.loss_ids).await.map_err(store_error)?;
        if !is_closed {
            return Err(invalid(format!(
                "{group} has no such loss; nothing was closed; see `fulcrum failover report {group}`"
            )));
        }

        self.losses.measure(&self.dispatch.table.view().map, &self.dispatch.metrics);
        Ok(v1::CloseLossesResponse {})
    }

    /// Runs forever, and keeps the ledger and its metrics current.
    pub(crate) async fn follow_losses(self) {
        let mut versions = BTreeMap::new();
        loop {
            // Read the certificates of the nodes whose version has changed since the last check.
            let view = self.dispatch.table.view();
            let nodes = view.map.nodes().keys();
            let reads = nodes.map(|node| self.read_if_changed(&view, *node, versions.get(node).copied()));
            let mut changed = Vec::new();
            for CertificateUpdate { node, version, certificates } in task::join_all(reads).await.into_iter().flatten() {
                versions.insert(node, version);
                changed.push((node, certificates));
            }

            self.losses.follow(&view.map, changed);
            self.synchronize_losses(&view, CHECK_WAIT).await;
            sleep(CHECK_EVERY).await;
        }
    }

    /// Returns `None` if the node does not answer, or if its certificates still have the version `known`. The check of
    /// the version spares the node from decoding them in its event loop.
    async fn read_if_changed(
        &self,
        view: &RoutingView,
        node: NodeId,
        known: Option<Version>,
    ) -> Option<CertificateUpdate> {
        let mut client = self.client(view, node).ok()?;
        let request = node_request(internal::CertificatesVersionRequest {});
        let version = client.certificates_version(request).await.ok()?.into_inner();
        if known == Some(version) {
            return None;
        }

        let answer = client.certificates(node_request(internal::CertificatesRequest::default()));
        Some(CertificateUpdate { node, version, certificates: answer.await.ok()?.into_inner() })
    }

    /// Merges the ledger with the metadata store for at most `wait`, and updates the metrics. After an error or a
    /// timeout, the next check tries again.
    async fn synchronize_losses(&self, view: &RoutingView, wait: Duration) {
        if let Ok(Err(error)) = timeout(wait, self.losses.synchronize(&view.map)).await {
            tracing::debug!(%error, "cannot copy the loss certificates to the metadata store; retrying");
        }
        self.losses.measure(&view.map, &self.dispatch.metrics);
    }
}
