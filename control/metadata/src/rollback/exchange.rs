//! Passes copies of the metadata between processes.
//!
//! A process takes a copy only if that copy could be a later state of its own. The test is the one that detects a
//! rollback of the store. A process that has followed a restored store therefore cannot pass that state on.
//!
//! 1. Two processes compare their [`Stamp`]s.
//! 2. The one that is ahead encodes what the other lacks ([`GuardedMetadata::copy_for`]).
//! 3. The other checks and installs it ([`GuardedMetadata::learn_copy`]).
//!
//! Both must belong to the same **instance**: a random id distinguishes clusters with the same name.

use super::copy::{CopyVersion, StoreCopy};
use super::guard::keeper::{save_copy, stated_cluster_size};
use super::guard::{GuardedMetadata, KnownState};
use crate::format::tokens_from;
use crate::peers::Relay;
use crate::stored_map::MapKeys;
use crate::{Compare, KeyValue, Listing, Revision, StoreError, TokenTable};
use bytes::Bytes;
use fulcrum_api::recipient::ClusterCredentials;
use fulcrum_api::secret::Internal;
use fulcrum_api::wire::internal::{CopyStamp, DescribeResponse, MetadataCopy};
use fulcrum_cluster::map::ClusterMap;
use fulcrum_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;

/// Where the copy of a process gets its changes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopySource {
    /// The store, which is current.
    Store,
    /// The copies of other processes, because the store is unreachable or rolled back. The canaries and the revision
    /// can then be old, because processes exchange no copies that differ only in those.
    Processes,
}

/// Orders copies of the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    /// Number of completed repairs of the store. Revisions are comparable only if it is equal.
    repairs: u64,
    revision: Revision,
    /// Sum of the revisions of the keys that processes act on. It also orders two copies of one revision, if one of
    /// them has received only a part of the last transaction.
    sum: u64,
}

impl Stamp {
    pub(crate) fn of(described: &DescribeResponse) -> Self {
        described.stamp.unwrap_or_default().into()
    }

    /// Whether this copy is newer in a key that processes act on.
    pub(crate) fn is_ahead_of(self, other: Self) -> bool {
        self > other && self.sum != other.sum
    }
}

impl From<Stamp> for CopyStamp {
    fn from(stamp: Stamp) -> Self {
        Self { repairs: stamp.repairs, revision: stamp.revision.0, sum: stamp.sum }
    }
}

impl From<CopyStamp> for Stamp {
    fn from(wire: CopyStamp) -> Self {
        Self { repairs: wire.repairs, revision: Revision(wire.revision), sum: wire.sum }
    }
}

impl GuardedMetadata {
    pub(crate) fn relay(&self) -> &Relay {
        &self.shared.store
    }

    /// Names the cluster instance that this node's data belongs to. Discards a copy of another instance, because its
    /// map would make the node delete that data.
    pub fn bind_to_instance(&self, instance: &str) {
        let mut memory = self.shared.memory.lock();
        let found = memory.copy.get(&self.shared.keys.cluster_instance());
        if found.is_some_and(|found| found.value != instance) {
            tracing::error!("the local copy of the metadata belongs to another cluster; ignoring it");
            *memory = KnownState::default();
        }
        memory.bound_instance = Bytes::from(instance.to_owned());
    }

    /// Returns the id of this process's cluster instance. It is empty if the process knows none.
    pub(crate) fn instance(&self) -> Bytes {
        self.instance_in(&self.shared.memory.lock())
    }

    /// Returns the credentials with which this process calls the shard-nodes of its cluster instance.
    pub(crate) fn credentials(&self, secret: Internal) -> ClusterCredentials {
        // The state owns the connection to its relay, so a strong reference would form a cycle.
        let shared = Arc::downgrade(&self.shared);
        let instance = move || shared.upgrade().map(|shared| Self { shared }.instance()).unwrap_or_default();
        ClusterCredentials::new(secret, self.shared.cluster.clone()).with_instance(instance)
    }

    /// Returns the id of this process, if it is a shard-node.
    pub(crate) fn own_node(&self) -> Option<NodeId> {
        self.shared.node.as_ref().map(|(node, _)| *node)
    }

    fn instance_in(&self, memory: &KnownState) -> Bytes {
        let found = memory.copy.get(&self.shared.keys.cluster_instance());
        found.map_or(&memory.bound_instance, |found| &found.value).clone()
    }

    /// Returns the stamp of this process's copy.
    pub(crate) fn stamp(&self) -> Stamp {
        let keys = &self.shared.keys;
        let memory = &mut *self.shared.memory.lock();
        let CopyVersion { repairs, revision } = memory.copy.version(keys);
        let sum = *memory.revision_sum.get_or_insert_with(|| memory.copy.revision_sum(keys));
        Stamp { repairs, revision, sum }
    }

    /// Returns the keys of this process's fence, the map and the tokens, each with its revision in the copy.
    pub(crate) fn newest_keys(&self) -> Vec<(String, Revision)> {
        let keys = &self.shared.keys;
        let memory = self.shared.memory.lock();
        let map_and_tokens = [memory.copy.get(MapKeys::new(&keys.root).head()), memory.copy.get(&keys.tokens())];
        let newest = self.shared.fenced_keys(&memory.copy).into_iter().chain(map_and_tokens).flatten();
        newest.map(|found| (found.key.clone(), found.mod_revision)).collect()
    }

    /// Whether this process's copy has the [newest keys](Self::newest_keys) of a node.
    pub(crate) fn includes_copy_of(&self, node: &DescribeResponse, source: CopySource) -> bool {
        let keys = &self.shared.keys;
        let memory = self.shared.memory.lock();
        let own = memory.copy.version(keys);
        let theirs = Stamp::of(node);
        if own.repairs != theirs.repairs {
            return own.repairs > theirs.repairs;
        }
        let follows_store = source == CopySource::Store;
        if follows_store && own.revision < theirs.revision {
            return false;
        }

        let mut newest = node.newest_keys.iter().filter(|(key, _)| follows_store || keys.is_cluster_state(key));
        newest.all(|(key, revision)| memory.copy.satisfies(&Compare::at_least(key, Revision(*revision))))
    }

    /// Returns the tokens in this process's copy. Without any, the empty table has the revision of the copy.
    ///
    /// # Errors
    /// The tokens cannot be read.
    pub fn tokens_in_copy(&self) -> Result<TokenTable, StoreError> {
        let memory = self.shared.memory.lock();
        match memory.copy.get(&self.shared.keys.tokens()) {
            Some(found) => tokens_from(found),
            None => Ok(TokenTable { revision: memory.copy.revision, ..TokenTable::default() }),
        }
    }

    /// Returns the revision of the token table in this process's copy.
    pub(crate) fn known_tokens(&self) -> Revision {
        self.shared.memory.lock().copy.tokens_revision(&self.shared.keys)
    }

    /// Returns the revision of the token table on this node's disk.
    pub(crate) fn saved_tokens(&self) -> Revision {
        self.shared.memory.lock().saved_tokens
    }

    /// Returns the addresses of the shard-nodes in this process's copy: its own, and all others.
    #[must_use]
    pub fn node_addresses(&self) -> (Option<String>, BTreeMap<NodeId, String>) {
        let map = self.map_head().and_then(Result::ok);
        let nodes = map.iter().flat_map(ClusterMap::nodes);
        let mut addresses: BTreeMap<_, _> = nodes.map(|(id, info)| (*id, info.address.clone())).collect();
        let own = self.own_node().and_then(|own| addresses.remove(&own));
        (own, addresses)
    }

    /// Returns each shard-node with its address, and the number of nodes in the copy on its disk. The number is at most
    /// the current one.
    pub(crate) fn saved_cluster_sizes(&self) -> Vec<(NodeId, String, usize)> {
        let Some(Ok(map)) = self.map_head() else { return Vec::new() };
        let current = map.nodes().len();

        let memory = self.shared.memory.lock();
        let mut sizes = Vec::new();
        for (node, info) in map.nodes() {
            let stated = memory.copy.get(&self.shared.keys.canary(*node)).and_then(stated_cluster_size);
            sizes.push((*node, info.address.clone(), stated.unwrap_or(current).min(current)));
        }
        sizes
    }

    /// Fails if this process's copy needs a newer release. A version that is too old proves nothing, because the copy
    /// may be outdated.
    pub(crate) fn check_version_of_copy(&self) -> Result<(), StoreError> {
        match self.map_head() {
            Some(Err(StoreError::Unsupported(error))) if error.version > error.release.newest => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Returns the cluster map in this process's copy, without its keyspaces. `None` if the copy has no map.
    fn map_head(&self) -> Option<Result<ClusterMap, StoreError>> {
        self.shared.memory.lock().copy.map_head(&self.shared.keys)
    }

    /// Returns this process's copy, which can be outdated. From now on the process counts as running, so it takes an
    /// empty store for a rollback instead of a wrong address.
    pub(crate) fn start_using_copy(&self) -> Listing {
        self.shared.has_used_copy.store(true, Ordering::Relaxed);
        self.shared.memory.lock().copy.listing()
    }

    /// Writes a node's copy to its disk, if it has changed.
    pub(crate) async fn save_copy(&self) {
        save_copy(&self.shared).await;
    }

    /// Returns the keys with a prefix in this process's copy.
    pub(crate) fn copy_of(&self, prefix: &str) -> Vec<KeyValue> {
        self.shared.memory.lock().copy.with_prefix(prefix).cloned().collect()
    }

    /// Returns a receiver that is notified when the copy may contain changes that the store's watch does not deliver.
    pub(crate) fn copy_changes(&self) -> watch::Receiver<()> {
        self.shared.copy_changed.subscribe()
    }

    /// Notifies the receivers of [`Self::copy_changes`].
    pub(crate) fn announce_copy(&self) {
        self.shared.copy_changed.send_replace(());
    }

    /// Encodes this process's copy for a process that has the copy `known`.
    pub(crate) fn copy_for(&self, known: Stamp) -> MetadataCopy {
        let memory = self.shared.memory.lock();
        // A repair gives all keys new revisions, which can be lower.
        let is_comparable = memory.copy.version(&self.shared.keys).repairs == known.repairs;
        let since = if is_comparable { known.revision } else { Revision::ABSENT };
        MetadataCopy { since: since.0, encoded: memory.copy.without_values_before(since).encode().into() }
    }

    /// Replaces this process's copy by that of another process, if that copy is a later state of the same store.
    pub(crate) async fn learn_copy(&self, offered: MetadataCopy) {
        let is_replaced = self.replace_copy(&offered);
        if !is_replaced {
            return;
        }
        self.announce_copy();
        self.save_copy().await;
        // The store's watch has missed these changes, so it is probably broken. End it only now, because a watch that
        // ends writes an unsaved copy on the event loop's thread.
        self.relay().end_watches();
    }

    /// Installs the offered copy if it is a later state of the same store. Returns whether it did.
    fn replace_copy(&self, offered: &MetadataCopy) -> bool {
        let keys = &self.shared.keys;
        let Some(partial) = StoreCopy::decode(&offered.encoded) else { return false };
        let mut memory = self.shared.memory.lock();
        let Some(copy) = partial.with_values_before(Revision(offered.since), &memory.copy) else { return false };

        let own_instance = self.instance_in(&memory);
        let is_same_cluster = if own_instance.is_empty() {
            // Only the store can tell a new node which cluster it joins.
            self.shared.node.is_none()
        } else {
            copy.get(&keys.cluster_instance()).is_some_and(|found| found.value == own_instance)
        };
        if !is_same_cluster {
            return false;
        }

        // The copy must be newer, and must not look like the state of a restored store.
        let order = |copy: &StoreCopy| (copy.version(keys), copy.revision_sum(keys));
        let is_newer = order(&copy) > order(&memory.copy);
        if !is_newer || self.shared.rollback_evidence(&memory, &copy.listing()).is_some() {
            return false;
        }

        self.shared.install(&mut memory, copy);
        true
    }
}
