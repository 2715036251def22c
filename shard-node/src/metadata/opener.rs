//! Opens the metadata store at the start of a node. If the store is down, the node may start from its last copy.
//!
//! The *disk version* is a number that the node increments on its disk and then in the store. A higher number in the
//! store reveals that the disk is an older copy. The event loop must therefore learn that number, or that it is
//! unknown, before the first cluster map starts any replica.

use super::{BACKOFF, with_deadline};
use crate::runtime::inbox::Inbox;
use crate::stop_signals::StopSignals;
use crate::timers::STORE_PAUSE_MAX;
use backon::BackoffBuilder;
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::GuardedMetadata;
use fulcrum_metadata::{ClusterStore, Metadata, StoreError};
use fulcrum_node::event::Event;
use fulcrum_types::NodeId;
use std::sync::Arc;
use tokio::sync::watch;

/// Opens the metadata store, and decides when the node may start its replicas.
pub(super) struct Opener {
    pub(super) metadata: Arc<dyn Metadata>,
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) inbox: Arc<Inbox>,
    pub(super) signals: StopSignals,
}

impl Opener {
    /// Retries until the store is open, and then publishes it in `opened`. Sets `may_start` at that moment, or earlier
    /// if the node can start from its copy.
    pub(super) async fn run(self, opened: watch::Sender<Option<ClusterStore>>, may_start: watch::Sender<bool>) {
        let mut pauses = BACKOFF.build();
        let (store, recorded) = loop {
            // A store that Fulcrum does not support is fatal. Any other failure may pass.
            match self.open().await {
                Ok(open) => break open,
                Err(StoreError::Unsupported(error)) => return self.signals.fail(error.to_string()),
                Err(error) if *may_start.borrow() => tracing::warn!(%error, "cannot open the metadata store; retrying"),
                Err(error) => tracing::warn!(
                    %error,
                    "cannot open the metadata store; retrying; a start without it needs a majority of the shard-nodes, \
                     and no other process at this node's last address"
                ),
            }

            // A node that can start from its copy keeps trying to open the store.
            if !*may_start.borrow() && self.may_start_from_copy() {
                tracing::warn!("starting from the last copy of the metadata; restarted voters wait for each other");
                self.inbox.event(Event::DiskVersionUnknown);
                may_start.send_replace(true);
            }
            tokio::time::sleep(pauses.next().unwrap_or(STORE_PAUSE_MAX)).await;
        };

        // The event loop must get the disk version before the replicas may start.
        self.inbox.event(Event::DiskVersion { recorded });
        opened.send_replace(Some(store));
        may_start.send_replace(true);
    }

    /// Returns the store, and the disk version that it has recorded for this node.
    async fn open(&self) -> Result<(ClusterStore, u64), StoreError> {
        let opening = ClusterStore::open(self.metadata.clone(), self.cluster.clone());
        let store = with_deadline(opening).await?;
        let recorded = with_deadline(store.disk_version(self.node)).await?;
        Ok((store, recorded))
    }

    /// Whether the store is unreachable, and a confirmed copy lists this process's address for the node. A process with
    /// another address would receive no messages. It may also be a second process on a copy of the data directory.
    fn may_start_from_copy(&self) -> bool {
        let Some(guarded) = self.metadata.guarded().filter(GuardedMetadata::serves_from_copy) else { return false };
        let (own_address, _) = guarded.node_addresses();
        own_address.as_ref() == Some(&self.address)
    }
}
