//! Keeps the node's own records in the metadata store: its address, its lease and its disk version.
//!
//! The *disk version* is a number that the node increments on its disk and then in the store. A higher number in the
//! store reveals that the disk is an older copy.

use super::{BACKOFF, RETRY_PAUSE, outcome_of, when_open, with_deadline};
use crate::telemetry::metrics::NodeMetrics;
use crate::timers::RENEWALS_PER_LEASE;
use backon::BackoffBuilder;
use fulcrum_cluster::NodeInfo;
use fulcrum_metadata::ClusterStore;
use fulcrum_metadata::NodeLease;
use fulcrum_types::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How often an idle node checks that the store still has its disk version. A restored store has an older one.
const DISK_VERSION_CHECK_EVERY: Duration = Duration::from_secs(10);

/// The data with which this node registers in the metadata store.
pub(crate) struct Membership {
    pub(crate) node: NodeId,
    pub(crate) info: NodeInfo,
    /// Duration of the node's lease.
    pub(crate) lease: Duration,
}

/// The task that keeps the node registered until it leaves.
pub(super) struct Registration {
    pub(super) membership: Membership,
    /// Publishes the node's lease, while it has one.
    pub(super) lease: watch::Sender<Option<NodeLease>>,
    /// Cancelled when the node shuts down.
    pub(super) leaving: CancellationToken,
    pub(super) metrics: Arc<NodeMetrics>,
}

impl Registration {
    /// Registers the node again whenever its lease has expired. Cancels `left` at the end.
    pub(super) async fn run(self, mut store: watch::Receiver<Option<ClusterStore>>, left: CancellationToken) {
        let _cancel_on_exit = left.drop_guard();
        let Some(store) = self.leaving.run_until_cancelled(when_open(&mut store)).await.flatten() else {
            return;
        };

        let mut is_first = true;
        while let Some(lease) = self.register(&store).await {
            self.lease.send_replace(Some(lease));
            if std::mem::take(&mut is_first)
                && let Err(error) = with_deadline(store.end_stop_reservation(self.membership.node)).await
            {
                tracing::warn!(%error, "cannot end the reserved stop of this node; it will expire on its own");
            }
            self.renew_until_ended(&store, lease).await;
        }
    }

    /// Retries until the node has a lease. Returns `None` if the node is leaving.
    async fn register(&self, store: &ClusterStore) -> Option<NodeLease> {
        let Membership { node, info, lease: duration } = &self.membership;
        for pause in BACKOFF.build() {
            if self.leaving.is_cancelled() {
                break;
            }

            match with_deadline(store.register_node(*node, info.clone(), *duration)).await {
                Ok(lease) => {
                    tracing::info!(%node, address = %info.address, "registered this node in the metadata store");
                    return Some(lease);
                }
                Err(error) => {
                    tracing::warn!(%node, %error, "cannot register this node in the metadata store; retrying");
                    self.leaving.run_until_cancelled(tokio::time::sleep(pause)).await;
                }
            }
        }
        None
    }

    /// Renews a lease until it has expired, or revokes it when the node leaves.
    async fn renew_until_ended(&self, store: &ClusterStore, lease: NodeLease) {
        let node = self.membership.node;
        let interval = self.membership.lease / RENEWALS_PER_LEASE;

        // Only the store's answer ends a lease. After a failed call, the lease may still be valid.
        while let Some(()) = self.leaving.run_until_cancelled(tokio::time::sleep(interval)).await {
            let is_alive = with_deadline(store.keep_node_alive(lease)).await;
            self.metrics.metadata_call("renew_lease", outcome_of(&is_alive));
            match is_alive {
                Ok(true) => {}
                Ok(false) => {
                    self.lease.send_replace(None);
                    return;
                }
                Err(error) => {
                    tracing::warn!(%node, %error, "cannot renew the node lease in the metadata store; still serving");
                }
            }
        }

        // The node is leaving. Revoking the lease tells the cluster at once.
        self.lease.send_replace(None);
        if let Err(error) = with_deadline(store.leave_node(lease)).await {
            tracing::warn!(%node, %error, "cannot revoke the node lease; it will expire on its own");
        }
    }
}

/// Writes the newest disk version to the store, and retries until the store has it.
pub(super) async fn record_disk_versions(
    mut store: watch::Receiver<Option<ClusterStore>>,
    node: NodeId,
    mut versions: watch::Receiver<u64>,
    metrics: Arc<NodeMetrics>,
) {
    let Some(store) = when_open(&mut store).await else {
        return;
    };

    loop {
        // A timeout also leads to a write, in case the store was restored.
        let change = tokio::time::timeout(DISK_VERSION_CHECK_EVERY, versions.changed()).await;
        if let Ok(Err(_closed)) = change {
            return;
        }

        let version = *versions.borrow_and_update();
        let result = with_deadline(store.record_disk_version(node, version)).await;
        metrics.metadata_call("record_disk_version", outcome_of(&result));
        if let Err(error) = result {
            tracing::debug!(version, %error, "cannot record the disk version; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
            versions.mark_changed();
        }
    }
}
