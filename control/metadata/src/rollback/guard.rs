//! Metadata store that detects rollbacks and hides them from its callers.
//!
//! While the store is current, calls pass through, and their revisions are compared with this process's copy. A
//! response that looks too old starts a full comparison (`check`). If that proves a rollback, [`Rollback`] serves the
//! calls until the store is repaired. Each write has conditions that a restored store fails (`fence`).
//!
//! A **rollback** is a restore of the store from an older snapshot. The first process to notice it writes the **mark**,
//! a key that tells all other processes. A **canary** is a counter that a shard-node increments in the store, so a
//! lower value proves a rollback. A **claim** is the key that ties a node to its data directory.
//!
//! ```text
//! Unchecked --> Current <-- repair --+
//!     |            |                 |
//!     +------------+--> RolledBack --+
//! ```

mod check;
mod fence;
pub(super) mod keeper;

use super::copy::StoreCopy;
use super::frozen::Rollback;
use super::host::{Host, SystemHost};
use super::own_claim::OwnClaim;
use super::repair::repair;
use super::{Keys, find, revision_of};
use crate::peers::Relay;
use crate::timers::MARK_RETRY;
use crate::{
    Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Repair, Revision, StoreMember, StoreSpace,
    TxnOutcome, WatchError, WatchEvent, WatchStream,
};
use async_trait::async_trait;
use bytes::Bytes;
use fulcrum_cluster::map::ClusterId;
use fulcrum_types::NodeId;
use futures::StreamExt;
use futures::stream;
use keeper::Keeper;
use parking_lot::Mutex;
use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// A metadata store that is checked for rollbacks. Clones share their state.
#[derive(Clone)]
pub struct GuardedMetadata {
    pub(super) shared: Arc<GuardState>,
}

/// The state that the clones of a [`GuardedMetadata`] share with its background tasks.
pub(super) struct GuardState {
    pub(super) store: Arc<Relay>,
    pub(super) cluster: ClusterId,
    pub(super) keys: Keys,
    /// The shard-node and its data directory. `None` for routers and coordinators, which keep the copy only in memory.
    pub(super) node: Option<(NodeId, PathBuf)>,
    pub(super) host: Arc<dyn Host>,
    pub(super) memory: Mutex<KnownState>,
    mode: Mutex<Mode>,
    claim: Mutex<OwnClaim>,
    /// Whether this node must register again. A repair may have written back a cluster map that lacks the node or has
    /// its old address.
    must_register: AtomicBool,
    /// Whether the process has served from its copy. It then treats the store like a process that is already running.
    pub(super) has_used_copy: AtomicBool,
    /// Ensures that only one check runs at a time.
    checking: tokio::sync::Mutex<()>,
    /// Ensures that only one thread writes the copy to disk at a time.
    pub(super) writing: Mutex<()>,
    /// Requests an increment of the canary.
    pub(super) canary_due: Notify,
    /// Requests a write of the copy to disk.
    pub(super) save_due: Notify,
    /// See [`GuardedMetadata::copy_changes`].
    pub(super) copy_changed: watch::Sender<()>,
}

/// What this process knows about the store. Every listing must be at least as new.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownState {
    pub(super) copy: StoreCopy,
    /// The cached result of [`StoreCopy::revision_sum`].
    pub(super) revision_sum: Option<u64>,
    /// The value that this node's canary should have in the store. A lower value there proves a rollback.
    pub(super) canary: u64,
    /// Whether the copy in memory is newer than the one on disk.
    pub(super) is_unsaved: bool,
    /// The revision of the token table in the copy on disk.
    pub(super) saved_tokens: Revision,
    /// The number of nodes in the copy on disk.
    pub(super) saved_cluster_size: Option<usize>,
    /// See [`GuardedMetadata::bind_to_instance`].
    pub(super) bound_instance: Bytes,
}

impl KnownState {
    /// Reads what a node has saved in its data directory.
    fn read(host: &dyn Host, data_dir: &Path, keys: &Keys) -> Self {
        match host.read_copy(data_dir) {
            Ok(Some((canary, copy))) => {
                let saved_tokens = copy.tokens_revision(keys);
                let saved_cluster_size = copy.cluster_size(keys);
                Self { copy, canary, saved_tokens, saved_cluster_size, ..Self::default() }
            }
            Ok(None) => Self::default(),
            Err(error) => {
                let path = data_dir.display();
                tracing::error!(
                    %path,
                    %error,
                    "cannot read the local copy of the metadata; cannot detect a rollback that happened before \
                     this start"
                );
                Self::default()
            }
        }
    }
}

/// The result of the latest check. It decides what serves the calls.
#[derive(Clone)]
enum Mode {
    /// This process has not read the store yet.
    Unchecked,
    Current,
    RolledBack(Arc<Rollback>),
}

/// The result of comparing the store with this process's copy.
enum Verdict {
    Current(Listing),
    RolledBack(Arc<Rollback>),
}

impl GuardedMetadata {
    /// Wraps `store` for a router or coordinator.
    #[must_use]
    pub fn new(store: Arc<dyn Metadata>, cluster: &ClusterId) -> Self {
        Self::with_host(store, cluster, None, Arc::new(SystemHost))
    }

    /// Wraps `store` for a shard-node, which keeps a copy of the metadata in its data directory. Blocks while it reads
    /// the copy from disk.
    #[must_use]
    pub fn of_node(store: Arc<dyn Metadata>, cluster: &ClusterId, node: NodeId, data_dir: &Path) -> Self {
        Self::with_host(store, cluster, Some((node, data_dir.to_owned())), Arc::new(SystemHost))
    }

    /// Whether this process has compared its copy with the store.
    pub(crate) fn has_read_store(&self) -> bool {
        !matches!(*self.shared.mode.lock(), Mode::Unchecked)
    }

    /// Builds the state for both kinds of processes.
    pub(super) fn with_host(
        store: Arc<dyn Metadata>,
        cluster: &ClusterId,
        node: Option<(NodeId, PathBuf)>,
        host: Arc<dyn Host>,
    ) -> Self {
        let keys = Keys::of(cluster);
        let memory = node.as_ref().map(|(_, data_dir)| KnownState::read(&*host, data_dir, &keys)).unwrap_or_default();
        // Only a node has a claim. The empty key matches no key of the store.
        let claimed = node.as_ref().map_or_else(String::new, |(node, _)| keys.claim(*node));

        let shared = GuardState {
            store: Arc::new(Relay::new(store, keys.root.clone(), host.random())),
            cluster: cluster.clone(),
            keys,
            node,
            host,
            memory: Mutex::new(memory),
            mode: Mutex::new(Mode::Unchecked),
            claim: Mutex::new(OwnClaim::new(claimed)),
            must_register: AtomicBool::new(false),
            has_used_copy: AtomicBool::new(false),
            checking: tokio::sync::Mutex::default(),
            writing: Mutex::default(),
            canary_due: Notify::new(),
            save_due: Notify::new(),
            copy_changed: watch::Sender::new(()),
        };
        Self { shared: Arc::new(shared) }
    }
}

impl GuardState {
    /// Returns the current rollback, if there is one. If this process has never checked the store, or if the rollback
    /// mark may have changed, runs [`Self::check`] first.
    pub(super) async fn detect_rollback(&self) -> Result<Option<Arc<Rollback>>, MetadataError> {
        let mode = self.mode.lock().clone();
        match mode {
            Mode::Current => Ok(None),
            Mode::RolledBack(rollback) if !rollback.is_stale() => Ok(Some(rollback)),
            Mode::Unchecked | Mode::RolledBack(_) => match self.check().await? {
                Verdict::Current(_) => Ok(None),
                Verdict::RolledBack(rollback) => Ok(Some(rollback)),
            },
        }
    }

    /// Returns the store, unless it belongs to another cluster. Counters stay usable during a rollback.
    async fn own_store(&self) -> Result<&Relay, MetadataError> {
        match self.detect_rollback().await? {
            Some(other) if other.is_other_cluster => Err(MetadataError::RolledBack(other.explain())),
            _ => Ok(&self.store),
        }
    }

    /// The revision of this process's copy. A current store is never below it.
    fn known_revision(&self) -> Revision {
        self.memory.lock().copy.revision
    }

    /// Watches the keys that can change during a rollback, and adds their new values to this process's copy.
    async fn watch_during_rollback(
        self: Arc<Self>,
        rollback: Arc<Rollback>,
        from: Revision,
        keeper: Option<Keeper>,
    ) -> Result<WatchStream, MetadataError> {
        if !rollback.is_marked() {
            return Ok(Self::watch_until_retry());
        }

        let changes = rollback.watch(&*self.store, self.keys.clone(), from).await?;
        let learned = changes.inspect(move |change| {
            // The keeper writes the copy to disk for as long as the watch lasts.
            let _owned_by_stream = &keeper;
            if let Ok(WatchEvent::Put(found)) = change {
                self.learn_change(found);
            }
        });
        Ok(learned.boxed())
    }

    /// Returns a placeholder watch that ends with an error after 1 s. The error makes the caller read again, and that
    /// read retries writing the rollback mark.
    fn watch_until_retry() -> WatchStream {
        let end = async {
            tokio::time::sleep(MARK_RETRY).await;
            Err(WatchError::Unavailable("the rollback is not yet recorded in the metadata store".into()))
        };
        stream::once(end).boxed()
    }

    /// Lists keys during a rollback, and adds their new values to this process's copy.
    async fn list_during_rollback(&self, rollback: &Rollback, prefix: &str) -> Result<Listing, MetadataError> {
        let listing = rollback.list(&*self.store, &self.keys, prefix).await?;
        self.check_mark_unchanged(rollback).await?;
        for entry in &listing.entries {
            self.learn_change(entry);
        }
        Ok(listing)
    }

    /// Reads a key, and checks the store if the value is older than the known one.
    async fn read(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        if let Some(rollback) = self.detect_rollback().await? {
            let found = rollback.get(&*self.store, &self.keys, key).await?;
            self.check_mark_unchanged(&rollback).await?;
            return Ok(found);
        }

        // Note the known revision before the read. The watch can raise it while the read is in flight.
        let known = revision_of(self.memory.lock().copy.get(key));
        let found = self.store.get(key).await?;
        if revision_of(found.as_ref()) >= known {
            return Ok(found);
        }

        // Either the key was deleted, or the store was rolled back.
        match self.check().await? {
            Verdict::Current(listing) => Ok(find(&listing, key).cloned()),
            Verdict::RolledBack(rollback) => rollback.get(&*self.store, &self.keys, key).await,
        }
    }

    /// Applies a transaction to a current store, or to the overlay of a rolled-back one.
    async fn apply(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        if let Some(rollback) = self.detect_rollback().await? {
            // The transaction compares only the revision of the mark, which can recur after a second restore.
            self.check_mark_unchanged(&rollback).await?;
            let outcome = rollback.txn(&*self.store, &self.keys, compare, ops).await?;
            if let TxnOutcome::Failed { .. } = outcome {
                self.check_mark_unchanged(&rollback).await?;
            }
            return Ok(outcome);
        }
        self.apply_fenced(compare, ops).await
    }

    /// Fails if the rollback mark has changed, because the values that the caller just read could then be a mix of old
    /// and new state.
    async fn check_mark_unchanged(&self, rollback: &Rollback) -> Result<(), MetadataError> {
        if !rollback.is_marked() || rollback.has_mark(self.store.get(&self.keys.mark()).await?) {
            return Ok(());
        }
        rollback.set_stale();
        Err(MetadataError::Unavailable("the metadata store was just repaired, or is being repaired; retry".to_owned()))
    }

    /// Applies a watch event to this process's copy. Returns the event for the caller, or `None` if the key is internal
    /// to this module.
    fn learn_event(&self, event: WatchEvent) -> Option<Result<WatchEvent, WatchError>> {
        if event.key() == self.keys.mark() {
            return Some(Err(WatchError::Unavailable("the metadata store is rolled back".into())));
        }

        let mut memory = self.memory.lock();
        let must_save = memory.copy.apply(&self.keys, &event);
        if must_save {
            self.note_change(&mut memory);
        }
        if self.keys.is_internal(event.key()) {
            return None;
        }
        Some(Ok(event))
    }
}

impl dyn Metadata {
    /// Returns the process's copy of the metadata and its routes to the store. `None` for an embedded store, which no
    /// process can lose.
    #[must_use]
    pub fn guarded(&self) -> Option<GuardedMetadata> {
        let any: &dyn Any = self;
        any.downcast_ref().cloned().or_else(|| self.wrapped()?.guarded())
    }
}

#[async_trait]
impl Metadata for GuardedMetadata {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        let found = self.shared.read(key).await?;
        Ok(found.map(|found| self.shared.claim.lock().translate_read(found)))
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        let shared = &self.shared;
        if let Some(rollback) = shared.detect_rollback().await? {
            return shared.list_during_rollback(&rollback, prefix).await;
        }

        // A partial listing needs the full check only if its revision is too old.
        if prefix != shared.keys.root {
            let known = shared.known_revision();
            let listing = shared.store.list(prefix).await?;
            if listing.revision >= known {
                return Ok(listing);
            }
        }

        match shared.check().await? {
            Verdict::Current(mut listing) => {
                let is_wanted =
                    |entry: &KeyValue| entry.key.starts_with(prefix) && !shared.keys.is_internal(&entry.key);
                listing.entries.retain(is_wanted);
                Ok(listing)
            }
            Verdict::RolledBack(rollback) => shared.list_during_rollback(&rollback, prefix).await,
        }
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        let shared = &self.shared;
        // A repair changes the revision of the node's claim. Translate the revision that the node knows.
        let (compare, claimed) = {
            let claim = shared.claim.lock();
            let compare = compare.into_iter().map(|comparison| claim.translate_comparison(comparison)).collect();
            (compare, claim.value_written_by(&ops))
        };

        let outcome = shared.apply(compare, ops).await?;
        if let TxnOutcome::Succeeded { revision } = outcome {
            shared.claim.lock().record_write(claimed, revision);
        }
        Ok(outcome)
    }

    async fn counter(&self, name: &str) -> Result<u64, MetadataError> {
        self.shared.own_store().await?.counter(name).await
    }

    async fn raise_counter(&self, name: &str, value: u64) -> Result<(), MetadataError> {
        self.shared.own_store().await?.raise_counter(name, value).await
    }

    async fn voters(&self) -> Vec<StoreMember> {
        self.shared.store.voters().await
    }

    async fn space(&self) -> Result<Option<StoreSpace>, MetadataError> {
        self.shared.store.space().await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        // Only a watch of all keys can keep the copy current. Its keeper starts first, because the caller's listing
        // must reach the disk even if the watch cannot open.
        let shared = self.shared.clone();
        let is_of_all_keys = prefix == shared.keys.root;
        let keeper = if is_of_all_keys { Keeper::start(&shared) } else { None };
        if let Some(rollback) = shared.detect_rollback().await? {
            return shared.watch_during_rollback(rollback, from, keeper).await;
        }

        let changes = shared.store.watch(prefix, from).await?;
        if !is_of_all_keys {
            return Ok(changes);
        }

        // The stream owns the keeper, so the copy is written to disk for as long as the watch lasts.
        let learned = changes.filter_map(move |change| {
            let _owned_by_stream = &keeper;
            std::future::ready(match change {
                Ok(event) => shared.learn_event(event),
                Err(error) => Some(Err(error)),
            })
        });
        Ok(learned.boxed())
    }

    /// Grants a lease. A node requests a new lease when it registers, so this call means that the node is registering
    /// and `must_register` can be cleared.
    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.shared.must_register.store(false, Ordering::Relaxed);
        self.shared.store.grant_lease(ttl).await
    }

    /// Renews the lease. If `must_register` is set, returns `NoSuchLease` even for a valid lease, which makes the node
    /// register again.
    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.shared.store.keep_alive(lease).await?;
        if self.shared.must_register.load(Ordering::Relaxed) {
            Err(MetadataError::NoSuchLease { lease })
        } else {
            Ok(())
        }
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.shared.store.revoke_lease(lease).await
    }

    fn rollback(&self) -> Option<String> {
        match &*self.shared.mode.lock() {
            Mode::RolledBack(rollback) => Some(rollback.explain()),
            Mode::Unchecked | Mode::Current => None,
        }
    }

    fn needs_random_ids(&self) -> bool {
        true
    }

    async fn repair(&self, force: bool) -> Result<Repair, MetadataError> {
        // Check the store first, because this process may not have detected the rollback yet.
        match self.shared.check().await? {
            Verdict::RolledBack(other) if other.is_other_cluster => {
                return Err(MetadataError::RolledBack(other.explain()));
            }
            Verdict::RolledBack(rollback) if !rollback.is_marked() => {
                let reason =
                    "the store was restored from an older state and accepts no writes; make it writable, then retry";
                return Err(MetadataError::Unavailable(reason.to_owned()));
            }
            Verdict::RolledBack(_) | Verdict::Current(_) => {}
        }

        let repaired = repair(&*self.shared.store, &self.shared.keys, force).await?;
        self.shared.check().await?;
        Ok(repaired)
    }
}
