//! One node's view of the clock and of the metadata store, with faults that affect only this node.

use crate::message_recorder::PartyTap;
use async_trait::async_trait;
use fulcrum_metadata::{
    Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, TxnOutcome, WatchError, WatchStream,
};
use fulcrum_os::clock::Clock;
use fulcrum_shard_node::Network;
use fulcrum_types::Now;
use futures::StreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

const PARTITIONED: &str = "this node is partitioned from the metadata store";

/// The clock and the metadata store of one node. Both pass every call through until a fault is set.
pub struct NodeFaults {
    metadata: Arc<dyn Metadata>,
    partitioned: Arc<AtomicBool>,
    partitions_before_split: AtomicBool,
    clock: Arc<dyn Clock>,
    ahead_ms: AtomicI64,
    tap: Option<Arc<PartyTap>>,
}

impl NodeFaults {
    pub(crate) fn new(metadata: Arc<dyn Metadata>, clock: Arc<dyn Clock>, tap: Option<Arc<PartyTap>>) -> Self {
        Self {
            metadata,
            partitioned: Arc::default(),
            partitions_before_split: AtomicBool::new(false),
            clock,
            ahead_ms: AtomicI64::new(0),
            tap,
        }
    }

    /// The handle of `network` for this node. It carries the node's tap, if there is one.
    pub(crate) fn network(&self, network: &Network) -> Network {
        match &self.tap {
            Some(tap) => network.with_tap(tap.clone()),
            None => network.clone(),
        }
    }

    /// Sets the node's wall clock ahead, or behind if `ahead_ms` is negative. The monotonic clock does not change.
    pub fn shift_wall_clock(&self, ahead_ms: i64) {
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }

    /// Partitions the node from the metadata store, or ends the partition. During a partition, the node's calls fail,
    /// its watches deliver no changes, and its node lease expires.
    pub fn partition_metadata(&self, partitioned: bool) {
        self.partitions_before_split.store(false, Ordering::SeqCst);
        self.partitioned.store(partitioned, Ordering::SeqCst);
    }

    /// Begins that partition when the node tries to decide a split. The slots of the split then stay sealed.
    pub fn partition_before_split(&self) {
        self.partitions_before_split.store(true, Ordering::SeqCst);
    }

    /// Whether the node is partitioned from the metadata store.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::SeqCst)
    }

    /// Whether a transaction stores the first configuration of a group.
    async fn adds_group(&self, ops: &[Op]) -> Result<bool, MetadataError> {
        for op in ops {
            if let Op::Put { key, .. } = op
                && key.ends_with("/configuration")
            {
                return Ok(self.get(key).await?.is_none());
            }
        }
        Ok(false)
    }

    fn store(&self) -> Result<&dyn Metadata, MetadataError> {
        if self.is_partitioned() {
            Err(MetadataError::Unavailable(PARTITIONED.to_owned()))
        } else {
            Ok(&*self.metadata)
        }
    }
}

impl Clock for NodeFaults {
    fn now(&self) -> Now {
        let now = self.clock.now();
        Now { wall_ms: now.wall_ms.saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed)), ..now }
    }
}

#[async_trait]
impl Metadata for NodeFaults {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        self.store()?.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        self.store()?.list(prefix).await
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        if self.partitions_before_split.load(Ordering::SeqCst) && self.adds_group(&ops).await? {
            self.partition_metadata(true);
        }
        let group = PartyTap::configured_group(&ops);
        let outcome = self.store()?.txn(compare, ops).await?;
        if let Some(tap) = &self.tap
            && let Some(group) = group
        {
            tap.swap_decided(group, &outcome);
        }
        Ok(outcome)
    }

    /// During a partition, the watch ends with an error in place of its next change.
    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let partitioned = self.partitioned.clone();
        let changes = self.store()?.watch(prefix, from).await?;
        let changes = changes.scan(false, move |ended, change| {
            let change = if partitioned.load(Ordering::SeqCst) {
                Err(WatchError::Unavailable(PARTITIONED.to_owned()))
            } else {
                change
            };
            let had_ended = std::mem::replace(ended, change.is_err());
            std::future::ready((!had_ended).then_some(change))
        });
        Ok(changes.boxed())
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.store()?.grant_lease(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.store()?.keep_alive(lease).await
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.store()?.revoke_lease(lease).await
    }
}
