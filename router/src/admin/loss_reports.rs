//! Collects the loss certificates of the nodes, for reports and for the ledger of losses (module `losses`).

use super::{AdminService, invalid, store_error, timed};
use fulcrum_common::routing::RoutingView;
use fulcrum_common::wire::v1::failover_report_response::Certificate;
use fulcrum_common::wire::{internal, v1};
use fulcrum_types::{GroupId, NodeId};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// How long a report waits for the metadata store. After that, it uses the losses that this router knows.
const REPORT_WAIT: Duration = Duration::from_millis(500);
/// How long the background task waits for the metadata store.
const CHECK_WAIT: Duration = Duration::from_secs(10);

impl AdminService {
    /// Returns the certificates of all keyspaces, and the nodes that did not answer.
    pub(super) async fn loss_report(&self, request: v1::FailoverReportRequest) -> v1::FailoverReportResponse {
        let ask = internal::CertificatesRequest {
            group: request.group,
            with_entries: request.with_entries,
        };
        let view = &self.dispatch.table.view();
        let asked = view.map.nodes().keys().map(|&node| async move {
            let answer = async { self.client(view, node).ok()?.certificates(timed(ask)).await.ok() };
            (node, answer.await)
        });
        let (mut answers, mut unreachable) = (Vec::new(), Vec::new());
        for (node, answer) in join_all(asked).await {
            match answer {
                Some(answer) => answers.push(answer.into_inner()),
                None => unreachable.push(node.0),
            }
        }
        self.losses.learn(&view.map, &answers);
        self.synchronize_losses(view, REPORT_WAIT).await;
        let only = (request.group != 0).then_some(GroupId(request.group));
        v1::FailoverReportResponse {
            certificates: self.losses.certificates(&view.map, only, answers),
            unreachable,
        }
    }

    pub(super) async fn close(&self, request: &v1::CloseLossesRequest) -> Result<v1::CloseLossesResponse, Status> {
        let group = GroupId(request.group);
        if !self.losses.close(group, &request.loss_ids).await.map_err(store_error)? {
            return Err(invalid(format!(
                "{group} has no such loss; nothing was closed; see `fulcrum failover report {group}`"
            )));
        }
        self.losses
            .measure(&self.dispatch.table.view().map, &self.dispatch.metrics);
        Ok(v1::CloseLossesResponse {})
    }

    /// Runs forever, and keeps the ledger and its metrics current. Reads the certificates only after they have changed,
    /// because a node decodes them in its event loop.
    pub(crate) async fn follow_losses(self) {
        let mut read = BTreeMap::new();
        loop {
            let view = self.dispatch.table.view();
            let mut versions = self.certificate_versions(&view).await;
            if versions.iter().any(|(node, version)| read.get(node) != Some(version)) {
                let report = self.loss_report(v1::FailoverReportRequest::default()).await;
                versions.retain(|node, _| !report.unreachable.contains(&node.0));
                // The ledger ignores a group that this router's map does not have yet. The next check reads it again.
                let is_unknown = |one: &Certificate| one.acknowledged_lost > 0 && one.keyspace.is_empty();
                if !report.certificates.iter().any(is_unknown) {
                    read = versions;
                }
            }
            self.synchronize_losses(&view, CHECK_WAIT).await;
            sleep(CHECK_EVERY).await;
        }
    }

    /// The version of the certificates of each node that answers.
    async fn certificate_versions(
        &self,
        view: &RoutingView,
    ) -> BTreeMap<NodeId, internal::CertificatesVersionResponse> {
        let asked = view.map.nodes().keys().map(|&node| async move {
            let request = timed(internal::CertificatesVersionRequest {});
            let answer = self.client(view, node).ok()?.certificates_version(request).await.ok()?;
            Some((node, answer.into_inner()))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn synchronize_losses(&self, view: &RoutingView, wait: Duration) {
        if let Ok(Err(error)) = timeout(wait, self.losses.synchronize(&view.map)).await {
            tracing::debug!(%error, "cannot copy the loss certificates to the metadata store; retrying");
        }
        self.losses.measure(&view.map, &self.dispatch.metrics);
    }
}
