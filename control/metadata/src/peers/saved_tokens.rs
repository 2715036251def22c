//! Waits until a majority of the shard-nodes has a change of the tokens on disk.
//!
//! Any majority of the nodes can start without the metadata store, from the newest copy among them. A revocation that
//! only the store and a minority have would then be undone.
//!
//! Nodes count that majority in their own copies. If two of three nodes are down while two more join, the two still take
//! themselves for a majority. The wait then needs one of them, too.

use crate::{GuardedMetadata, Metadata, Revision, TokenStore};
use fulcrum_types::NodeId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::time::Duration;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout_at};

/// Pause between two requests to a node that lacks the change.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Too few shard-nodes have saved a change of the tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("only {saved} of {nodes} shard-nodes have stored the change")]
pub struct UnsavedTokens {
    /// Number of nodes that have the change on disk.
    pub saved: usize,
    /// Number of nodes in the cluster map.
    pub nodes: usize,
}

impl TokenStore {
    /// Waits until a majority of the shard-nodes has saved the token table of this revision, or a later one.
    ///
    /// # Errors
    /// That has not happened by `until`. The other nodes save the table when they reach the store or a peer.
    pub async fn wait_until_saved(&self, revision: Revision, until: Instant) -> Result<(), UnsavedTokens> {
        // The nodes of an embedded store keep no copies.
        let Some(guarded) = self.metadata.guarded() else { return Ok(()) };
        if revision == Revision::ABSENT {
            return Ok(());
        }

        // `lacking` has the size of the cluster according to each node that has not saved the table.
        let nodes = guarded.saved_cluster_sizes();
        let mut lacking = BTreeMap::new();
        let mut waits = FuturesUnordered::new();
        for (index, (node, address, cluster_size)) in nodes.iter().enumerate() {
            lacking.insert(index, *cluster_size);
            let wait = guarded.wait_until_saved(*node, address, revision);
            waits.push(async move {
                wait.await;
                index
            });
        }

        // Wait until a majority has saved the table, and the other nodes are no majority in any of their own copies.
        while let Some(smallest) = lacking.values().copied().min() {
            let saved = nodes.len() - lacking.len();
            let can_start_alone = 2 * lacking.len() > smallest;
            if saved > lacking.len() && !can_start_alone {
                break;
            }
            let Ok(Some(index)) = timeout_at(until, waits.next()).await else {
                return Err(UnsavedTokens { saved, nodes: nodes.len() });
            };
            lacking.remove(&index);
        }
        Ok(())
    }
}

impl GuardedMetadata {
    /// Returns only when `node` has saved the token table of this revision, or a later one.
    async fn wait_until_saved(&self, node: NodeId, address: &str, revision: Revision) {
        // A node that cannot be asked never counts. The caller's deadline ends the wait.
        let network = self.relay().network.get();
        let Some(peer) = network.and_then(|network| self.connect(&**network, Some(node), address)) else {
            return std::future::pending().await;
        };

        loop {
            if let Some(described) = peer.describe().await
                && described.instance == self.instance()
                && self.includes_change(Revision(described.saved_tokens), revision)
            {
                return;
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Whether the token table of revision `saved` includes the change of revision `change`. A higher revision counts
    /// only if this process has seen the store reach it. Otherwise, it may predate a restore of the store.
    fn includes_change(&self, saved: Revision, change: Revision) -> bool {
        let is_later = change < saved && saved <= self.known_tokens() && self.rollback().is_none();
        saved == change || is_later
    }
}
