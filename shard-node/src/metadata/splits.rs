//! Stores the decisions and aborts of splits that this node requests.
//!
//! All of them change the cluster map, so concurrent transactions would fail each other while clients wait. One task
//! therefore stores all waiting requests in one transaction.
//!
//! Every replica learns the outcome from its watch, which reports the map and then the child's configuration. The node
//! repeats its request until then, so a failure needs no retry here.

use super::{outcome_of, with_deadline};
use crate::telemetry::metrics::NodeMetrics;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::{ClusterStore, SplitEnd};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Maximum number of waiting requests.
pub(super) const SPLIT_ENDS_MAX: usize = 64;

/// Stores the requests until their queue is closed.
pub(super) async fn end_splits(
    store: watch::Receiver<Option<ClusterStore>>,
    watched_map: watch::Receiver<Arc<ClusterMap>>,
    mut waiting: mpsc::Receiver<SplitEnd>,
    metrics: Arc<NodeMetrics>,
) {
    let mut known = watched_map.borrow().clone();
    loop {
        let mut ends = Vec::new();
        if waiting.recv_many(&mut ends, SPLIT_ENDS_MAX).await == 0 {
            return;
        }
        let Some(store) = store.borrow().clone() else { continue };

        // The watch may not have reported the previous transaction yet.
        known = std::cmp::max_by_key(known, watched_map.borrow().clone(), |map| map.version());
        let result = with_deadline(store.end_splits(&known, &ends)).await;
        metrics.metadata_call("end_split", outcome_of(&result));
        match result {
            Ok(stored) => known = stored,
            Err(error) => tracing::warn!(%error, "cannot store the end of a split; its sealed slots wait; retrying"),
        }
    }
}
