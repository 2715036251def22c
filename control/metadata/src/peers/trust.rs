//! Decides when a process that has just started may accept stored tokens and change the cluster.
//!
//! Such a process cannot tell a restored store from a current one. It **trusts** its metadata once a majority of the
//! nodes has vouched for it, or one node that trusts its own. Trust is final, because the process's copy then reveals
//! every later restore. In both cases, every node that responds must vouch.
//!
//! A node **vouches** for a copy that has the node's newest keys. The revision of the copy proves nothing, because that
//! of a restored store can be higher. The map is among those keys, so a node never counts in a map older than its own.

use super::Network;
use crate::rollback::CopySource;
use crate::timers::{ROUND_EVERY, TRUST_RETRY};
use crate::{GuardedMetadata, Metadata, MetadataError};
use backon::{BackoffBuilder, ExponentialBuilder};
use fulcrum_api::task;
use fulcrum_api::wire::internal::{DescribeRequest, DescribeResponse};
use fulcrum_types::{NodeId, RequestError};
use std::collections::BTreeMap;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pauses between two rounds.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(TRUST_RETRY).with_max_delay(ROUND_EVERY).without_max_times();

/// Whether a process trusts its metadata. Only this module sets it.
#[derive(Default)]
pub(super) struct Trust(watch::Sender<bool>);

/// Too few shard-nodes have vouched for the metadata of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "too few shard-nodes have vouched for the metadata since this server started; the request was not applied; start a \
     majority of the nodes and retry, or replace lost ones with the root token (docs/runbooks/majority-lost.md)"
)]
pub struct UntrustedMetadata;

impl From<UntrustedMetadata> for RequestError {
    fn from(error: UntrustedMetadata) -> Self {
        Self::Unreachable { reason: error.to_string() }
    }
}

impl GuardedMetadata {
    /// Returns when the shard-nodes have vouched for this process's copy. [`Self::follow_peers`] must be running.
    pub async fn wait_for_trust(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.relay().trust.0.subscribe().wait_for(|is_trusted| *is_trusted).await;
    }

    pub(crate) fn is_trusted(&self) -> bool {
        *self.relay().trust.0.borrow()
    }

    /// Asks the nodes until enough of them vouch.
    pub(super) async fn establish_trust(&self, network: &dyn Network) {
        while !self.has_read_store() && !self.serves_from_copy() {
            sleep(TRUST_RETRY).await;
        }

        // The pauses have no jitter. Without a seed, the builder would still draw a random number.
        let mut pauses = BACKOFF.with_jitter_seed(0).build();
        while !self.has_enough_vouchers(network).await {
            sleep(pauses.next().unwrap_or(ROUND_EVERY)).await;
        }
        tracing::info!("the shard-nodes have vouched for the metadata");
        self.relay().trust.0.send_replace(true);
    }

    /// Asks all nodes once.
    pub(super) async fn has_enough_vouchers(&self, network: &dyn Network) -> bool {
        let nodes = self.describe_nodes(network).await;
        if !self.can_establish_trust(&nodes) {
            return false;
        }

        // A listing after the responses has all that they name, unless the store was restored.
        let Ok(source) = self.refresh_copy().await else { return false };

        // Nothing overrules a node that knows more. The others may have been cut off, or have lost their disks.
        if !nodes.values().all(|node| self.includes_copy_of(node, source)) {
            return false;
        }

        // Count again, because the listing can have changed the map.
        self.can_establish_trust(&nodes)
    }

    /// Whether it suffices that these nodes vouch.
    fn can_establish_trust(&self, nodes: &BTreeMap<NodeId, DescribeResponse>) -> bool {
        nodes.values().any(|node| node.is_trusted) || self.is_majority(&nodes.keys().copied().collect())
    }

    /// Updates the copy from the store, if this process reaches it.
    async fn refresh_copy(&self) -> Result<CopySource, MetadataError> {
        if self.relay().is_offline() {
            return Ok(CopySource::Processes);
        }
        self.list(&self.relay().root).await?;
        Ok(if self.rollback().is_some() { CopySource::Processes } else { CopySource::Store })
    }

    /// Returns the descriptions of the other nodes that respond, and that have a copy of this cluster's metadata.
    async fn describe_nodes(&self, network: &dyn Network) -> BTreeMap<NodeId, DescribeResponse> {
        let (_, others) = self.node_addresses();
        let responses = others.into_iter().map(|(node, address)| async move {
            let peer = self.connect(network, Some(node), &address)?;
            let described = peer.describe_with(DescribeRequest { wants_newest_keys: true }).await?;
            self.has_copy_of_cluster(&described).then_some((node, described))
        });
        task::join_all(responses).await.into_iter().flatten().collect()
    }
}
