//! Metadata store that detects rollbacks and hides them from its callers.

use super::super::peers::Relay;
use super::super::{
    Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, StoreSpace, TxnOutcome, WatchError,
    WatchEvent, WatchStream,
};
use super::copy::StoreCopy;
use super::frozen::Rollback;
use super::keeper::Keeper;
use super::own_claim::OwnClaim;
use super::repair::{Repair, repair};
use super::saved::{Saved, find_saved, mark_revision, save};
use super::{Keys, count, file, find, revision_of};
use async_trait::async_trait;
use bytes::Bytes;
use fulcrum_cluster::map::ClusterId;
use fulcrum_types::NodeId;
use futures::StreamExt;
use futures::stream;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Retry interval for writing the rollback mark to the store.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of attempts of one rollback check. The check starts over each time it has tried to save a metadata
/// copy in the store, even if another process saved its own copy first.
const ATTEMPTS: u32 = 5;

/// A metadata store that is checked for rollbacks. Clones share their state.
#[derive(Clone)]
pub struct GuardedMetadata {
    pub(super) shared: Arc<GuardState>,
}

pub(super) struct GuardState {
    pub(super) store: Arc<Relay>,
    pub(super) keys: Keys,
    /// The shard-node and its data directory. `None` for routers and coordinators, which keep the copy only in memory.
    pub(super) node: Option<(NodeId, PathBuf)>,
    pub(super) memory: Mutex<Memory>,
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
    /// Requests an increment of the witness.
    pub(super) changed: Notify,
    /// Requests a write of the copy to disk.
    pub(super) unsaved: Notify,
    /// See [`GuardedMetadata::copy_changes`].
    pub(super) copy_changed: watch::Sender<()>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    pub(super) copy: StoreCopy,
    /// The cached result of [`StoreCopy::sum`].
    pub(super) sum: Option<u64>,
    /// The value that this node's witness counter should have in the store. A lower value there proves a rollback.
    pub(super) witness: u64,
    /// Whether the copy in memory is newer than the one on disk.
    pub(super) is_unsaved: bool,
    /// See [`GuardedMetadata::bind_to_instance`].
    pub(super) bound_instance: Bytes,
}

#[derive(Clone)]
enum Mode {
    /// This process has not read the store yet.
    Unchecked,
    Current,
    RolledBack(Arc<Rollback>),
}

enum Checked {
    Current(Listing),
    RolledBack(Arc<Rollback>),
}

impl GuardedMetadata {
    /// Wraps `store` for a router or coordinator.
    #[must_use]
    pub fn new(store: Arc<dyn Metadata>, cluster: &ClusterId) -> Self {
        Self::with(store, cluster, None, Memory::default())
    }

    /// Wraps `store` for a shard-node, which keeps a copy of the metadata in its data directory. Blocks while it reads
    /// the copy from disk.
    #[must_use]
    pub fn of_node(store: Arc<dyn Metadata>, cluster: &ClusterId, node: NodeId, data_dir: &Path) -> Self {
        let memory = match file::read(data_dir) {
            Ok(Some((witness, copy))) => Memory { copy, witness, ..Memory::default() },
            Ok(None) => Memory::default(),
            Err(error) => {
                let path = data_dir.display();
                tracing::error!(
                    %path,
                    %error,
                    "cannot read the local copy of the metadata; cannot detect a rollback that happened before \
                     this start"
                );
                Memory::default()
            }
        };
        Self::with(store, cluster, Some((node, data_dir.to_owned())), memory)
    }

    /// Whether this process has compared its copy with the store.
    pub(crate) fn has_read_store(&self) -> bool {
        !matches!(*self.shared.mode.lock(), Mode::Unchecked)
    }

    fn with(store: Arc<dyn Metadata>, cluster: &ClusterId, node: Option<(NodeId, PathBuf)>, memory: Memory) -> Self {
        let keys = Keys::of(cluster);
        let claimed = node.as_ref().map_or_else(String::new, |(node, _)| keys.claim(*node));
        let shared = GuardState {
            store: Arc::new(Relay::new(store, keys.root.clone())),
            keys,
            node,
            memory: Mutex::new(memory),
            mode: Mutex::new(Mode::Unchecked),
            claim: Mutex::new(OwnClaim::new(claimed)),
            must_register: AtomicBool::new(false),
            has_used_copy: AtomicBool::new(false),
            checking: tokio::sync::Mutex::default(),
            writing: Mutex::default(),
            changed: Notify::new(),
            unsaved: Notify::new(),
            copy_changed: watch::Sender::new(()),
        };
        Self { shared: Arc::new(shared) }
    }
}

impl GuardState {
    /// Returns the current rollback, if there is one. If this process has never checked the store, or if the rollback
    /// mark may have changed, runs [`Self::check`] first.
    async fn rollback(&self) -> Result<Option<Arc<Rollback>>, MetadataError> {
        let mode = self.mode.lock().clone();
        match mode {
            Mode::Current => Ok(None),
            Mode::RolledBack(rollback) if !rollback.is_stale() => Ok(Some(rollback)),
            Mode::Unchecked | Mode::RolledBack(_) => match self.check().await? {
                Checked::Current(_) => Ok(None),
                Checked::RolledBack(rollback) => Ok(Some(rollback)),
            },
        }
    }

    /// Returns the store, unless it belongs to another cluster. Counters stay usable during a rollback.
    async fn own_store(&self) -> Result<&Relay, MetadataError> {
        match self.rollback().await? {
            Some(other) if other.is_other_cluster => Err(MetadataError::RolledBack(other.explain())),
            _ => Ok(&self.store),
        }
    }

    /// Lists all keys in the store and compares them with this process's copy of the metadata. If the comparison
    /// reveals a rollback, saves the copy in the store and marks the store as rolled back.
    async fn check(&self) -> Result<Checked, MetadataError> {
        let _one = self.checking.lock().await;
        for _ in 0..ATTEMPTS {
            // Read this process's metadata copy before listing the store. This order guarantees that the listing is at
            // least as new as the copy, unless the store was rolled back.
            let known = self.memory.lock().clone();
            let listing = self.store.list(&self.keys.root).await?;
            let (store, keys, now) = (&*self.store, &self.keys, listing.revision);
            let saved = find_saved(keys, &listing)?;
            if self.is_other_cluster(&known.copy, &listing, saved.as_ref()) {
                return Ok(self.reject(known.copy, listing));
            }
            let proof = self.proof(&known, &listing);
            match (saved, proof) {
                (None, None) => return Ok(self.accept(listing)),
                (None, Some(reason)) => {
                    if let Err(error) = save(store, keys, &known.copy, &reason, now, None).await {
                        tracing::warn!(
                            %error,
                            "cannot save this process's newer metadata copy to the rolled-back metadata store; retrying"
                        );
                        return Ok(self.enter(Rollback::unmarked(reason, known.copy)));
                    }
                }
                (Some(saved), proof) => {
                    let current = saved.current(keys, &listing);
                    if let Some(reason) = proof {
                        let merged = current.merge(keys, &known.copy);
                        if merged != current {
                            save(store, keys, &merged, &reason, now, Some(&saved)).await?;
                            continue;
                        }
                    }
                    self.report(&saved, &listing).await?;
                    self.adopt(current);
                    return Ok(self.enter(Rollback::of(saved)));
                }
            }
        }
        Err(MetadataError::Unavailable(
            "other processes are saving their metadata copies to the rolled-back store; retry".to_owned(),
        ))
    }

    /// Compares the listing with this process's copy and witness counter. If the listing shows an older state, returns
    /// a description of the evidence.
    pub(super) fn proof(&self, known: &Memory, listing: &Listing) -> Option<String> {
        if known.copy.is_empty() {
            return None;
        }
        if find(listing, &self.keys.cluster_instance()).is_none()
            && known.copy.get(&self.keys.cluster_instance()).is_some()
        {
            return Some("it has lost this cluster's metadata".to_owned());
        }
        let contradiction = known.copy.contradiction(&self.keys, listing);
        let is_repaired = count(find(listing, &self.keys.repairs())) > count(known.copy.get(&self.keys.repairs()));
        let witness = self.node.as_ref().filter(|_| !is_repaired).and_then(|(node, _)| {
            let found = count(find(listing, &self.keys.witness(*node)));
            (found < known.witness).then(|| format!("the store is missing the latest changes that {node} has seen"))
        });
        contradiction.or(witness)
    }

    /// Whether this is a shard-node that has used neither the store nor its copy yet.
    fn is_starting(&self) -> bool {
        let is_unchecked = matches!(*self.mode.lock(), Mode::Unchecked);
        self.node.is_some() && is_unchecked && !self.has_used_copy.load(Ordering::Relaxed)
    }

    /// Whether the store belongs to another cluster with the same name. During start-up, an empty store also counts as
    /// another cluster's, because the configured address may be wrong.
    fn is_other_cluster(&self, known: &StoreCopy, listing: &Listing, saved: Option<&Saved>) -> bool {
        let key = self.keys.cluster_instance();
        let Some(own) = known.get(&key) else { return false };
        let found = match saved {
            Some(saved) => saved.copy.get(&key),
            None => find(listing, &key),
        };
        match found {
            Some(found) => found.value != own.value,
            None => self.is_starting(),
        }
    }

    /// Handles a store that belongs to another cluster, without writing to it. During start-up, the listing is passed
    /// through unchanged, so that the caller detects the mismatch.
    fn reject(&self, known: StoreCopy, listing: Listing) -> Checked {
        if self.is_starting() {
            return Checked::Current(listing);
        }
        self.enter(Rollback::other_cluster(&self.keys, known))
    }

    /// Records that the copy has changed in a key that processes act on.
    fn note_change(&self, memory: &mut Memory) {
        memory.is_unsaved = true;
        memory.sum = None;
        self.changed.notify_one();
        self.unsaved.notify_one();
    }

    /// Replaces this process's copy by a later state of the store. Ignores an older state.
    pub(super) fn install(&self, memory: &mut Memory, copy: StoreCopy) {
        let (found, known) = (copy.version(&self.keys), memory.copy.version(&self.keys));
        if found < known {
            return;
        }
        let is_important = |entry: &&KeyValue| self.keys.is_important(&entry.key);
        let previous = memory.copy.entries().filter(is_important);
        if copy.entries().filter(is_important).ne(previous) {
            self.note_change(memory);
        }
        if found.0 > known.0
            && let Some((node, _)) = &self.node
        {
            // Reload the witness counter from the store, because the repair may have restored an older value.
            memory.witness = count(copy.get(&self.keys.witness(*node)));
            self.note_change(memory);
            self.must_register.store(true, Ordering::Relaxed);
        }
        memory.copy = copy;
    }

    fn accept(&self, listing: Listing) -> Checked {
        let copy = StoreCopy::of(&self.keys, &listing);
        self.install(&mut self.memory.lock(), copy);
        let before = std::mem::replace(&mut *self.mode.lock(), Mode::Current);
        if let Mode::RolledBack(_) = before {
            tracing::info!("the metadata store was repaired");
            let mut claim = self.claim.lock();
            if let Some(found) = find(&listing, claim.key()) {
                claim.moved(found);
            }
        }
        Checked::Current(listing)
    }

    /// Replaces this process's copy with `current`: the copy saved in the rolled-back store, plus later changes. The
    /// process needs these changes if the store is restored a second time.
    fn adopt(&self, current: StoreCopy) {
        let mut claim = self.claim.lock();
        if let Some(found) = current.get(claim.key()) {
            claim.moved(found);
        }
        drop(claim);
        let mut memory = self.memory.lock();
        if memory.copy != current {
            memory.copy = current;
            self.note_change(&mut memory);
        }
    }

    /// Adds a value that was written during a rollback to this process's copy of the metadata.
    fn learn_change(&self, found: &KeyValue) {
        let mut memory = self.memory.lock();
        if self.keys.change(&found.key).is_some() && memory.copy.put_newer(found) {
            self.note_change(&mut memory);
        }
    }

    fn enter(&self, found: Rollback) -> Checked {
        let mut mode = self.mode.lock();
        let is_known = matches!(&*mode, Mode::RolledBack(known) if known.reason == found.reason);
        if !is_known {
            tracing::error!(reason = %found.explain(), "metadata store rolled back");
        }
        let rollback = Arc::new(found);
        *mode = Mode::RolledBack(rollback.clone());
        Checked::RolledBack(rollback)
    }

    /// Records in the store that the saved metadata copy includes everything this node knows. A repair waits for this
    /// report from every node.
    async fn report(&self, saved: &Saved, listing: &Listing) -> Result<(), MetadataError> {
        let Some((node, _)) = &self.node else { return Ok(()) };
        let node = node.0.to_string();
        if !saved.mark.has_report(&self.keys, listing, &node) {
            let unchanged = Compare::new(self.keys.mark(), saved.at);
            let put = Op::put(format!("{}{node}", self.keys.reports()), "{}");
            self.store.txn(vec![unchanged], vec![put]).await?;
        }
        Ok(())
    }

    fn known_revision(&self) -> Revision {
        self.memory.lock().copy.revision
    }

    /// Returns the comparison that holds while the store is not marked as rolled back.
    pub(super) fn unmarked(&self) -> Compare {
        Compare::new(self.keys.mark(), Revision::ABSENT)
    }

    /// Returns a placeholder watch that ends with an error after 1 s. The error makes the caller read again, and that
    /// read retries writing the rollback mark.
    fn look_again(rollback: Arc<Rollback>) -> WatchStream {
        let end = async move {
            tokio::time::sleep(LOOK_EVERY).await;
            rollback.expire();
            Err(WatchError::Unavailable("the rollback is not yet recorded in the metadata store".into()))
        };
        stream::once(end).boxed()
    }

    async fn read(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        if let Some(rollback) = self.rollback().await? {
            let found = rollback.get(&*self.store, &self.keys, key).await?;
            return self.confirm(&rollback).await.map(|()| found);
        }
        let known = revision_of(self.memory.lock().copy.get(key));
        let found = self.store.get(key).await?;
        if revision_of(found.as_ref()) >= known {
            return Ok(found);
        }
        match self.check().await? {
            Checked::Current(listing) => Ok(find(&listing, key).cloned()),
            Checked::RolledBack(rollback) => rollback.get(&*self.store, &self.keys, key).await,
        }
    }

    async fn apply(&self, mut compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        if let Some(rollback) = self.rollback().await? {
            let outcome = rollback.txn(&*self.store, &self.keys, compare, ops).await?;
            if let TxnOutcome::Failed { .. } = outcome {
                self.confirm(&rollback).await?;
            }
            return Ok(outcome);
        }
        let known = self.known_revision();
        compare.push(self.unmarked());
        let outcome = self.store.txn(compare, ops).await?;
        let is_suspect = match outcome {
            TxnOutcome::Succeeded { revision } => revision < known,
            TxnOutcome::Failed { revision } => {
                revision < known || mark_revision(&*self.store, &self.keys).await? != Revision::ABSENT
            }
        };
        if is_suspect
            && let Ok(Checked::RolledBack(rollback)) = self.check().await
            && let TxnOutcome::Failed { .. } = outcome
        {
            return Err(MetadataError::RolledBack(rollback.explain()));
        }
        Ok(outcome)
    }

    /// Fails if the rollback mark has changed, because the values that the caller just read could then be a mix of old
    /// and new state.
    async fn confirm(&self, rollback: &Rollback) -> Result<(), MetadataError> {
        let marked_at = rollback.marked_at();
        if marked_at == Revision::ABSENT || mark_revision(&*self.store, &self.keys).await? == marked_at {
            return Ok(());
        }
        rollback.expire();
        Err(MetadataError::Unavailable("the metadata store was just repaired, or is being repaired; retry".to_owned()))
    }

    /// Applies a watch event to this process's copy. Returns the event for the caller, or `None` if the key is internal
    /// to this module.
    fn learn(&self, event: WatchEvent) -> Option<Result<WatchEvent, WatchError>> {
        if event.key() == self.keys.mark() {
            return Some(Err(WatchError::Unavailable("the metadata store is rolled back".into())));
        }
        let mut memory = self.memory.lock();
        if memory.copy.apply(&self.keys, &event) {
            self.note_change(&mut memory);
        }
        (!self.keys.is_internal(event.key())).then_some(Ok(event))
    }
}

#[async_trait]
impl Metadata for GuardedMetadata {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        let found = self.shared.read(key).await?;
        Ok(found.map(|found| self.shared.claim.lock().read(found)))
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        let shared = &self.shared;
        if let Some(rollback) = shared.rollback().await? {
            let listing = rollback.list(&*shared.store, &shared.keys, prefix).await?;
            shared.confirm(&rollback).await?;
            listing.entries.iter().for_each(|found| shared.learn_change(found));
            return Ok(listing);
        }
        if prefix != shared.keys.root {
            let known = shared.known_revision();
            let listing = shared.store.list(prefix).await?;
            if listing.revision >= known {
                return Ok(listing);
            }
        }
        match shared.check().await? {
            Checked::Current(mut listing) => {
                let is_wanted =
                    |entry: &KeyValue| entry.key.starts_with(prefix) && !shared.keys.is_internal(&entry.key);
                listing.entries.retain(is_wanted);
                Ok(listing)
            }
            Checked::RolledBack(rollback) => rollback.list(&*shared.store, &shared.keys, prefix).await,
        }
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        let shared = &self.shared;
        let (compare, claimed) = {
            let claim = shared.claim.lock();
            let compare = compare.into_iter().map(|one| claim.compare(one)).collect();
            (compare, claim.written(&ops))
        };
        let outcome = shared.apply(compare, ops).await?;
        if let TxnOutcome::Succeeded { revision } = outcome {
            shared.claim.lock().wrote(claimed, revision);
        }
        Ok(outcome)
    }

    async fn counter(&self, name: &str) -> Result<u64, MetadataError> {
        self.shared.own_store().await?.counter(name).await
    }

    async fn raise_counter(&self, name: &str, value: u64) -> Result<(), MetadataError> {
        self.shared.own_store().await?.raise_counter(name, value).await
    }

    async fn space(&self) -> Result<Option<StoreSpace>, MetadataError> {
        self.shared.store.space().await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let shared = self.shared.clone();
        if let Some(rollback) = shared.rollback().await? {
            if rollback.marked_at() == Revision::ABSENT {
                return Ok(GuardState::look_again(rollback));
            }
            let changes = rollback.watch(&*shared.store, shared.keys.clone(), from).await?;
            let keeper = Keeper::start(&shared);
            let learned = changes.inspect(move |change| {
                let _kept = &keeper;
                if let Ok(WatchEvent::Put(found)) = change {
                    shared.learn_change(found);
                }
            });
            return Ok(learned.boxed());
        }
        let changes = shared.store.watch(prefix, from).await?;
        if prefix != shared.keys.root {
            return Ok(changes);
        }
        let keeper = Keeper::start(&shared);
        let learned = changes.filter_map(move |change| {
            let _kept = &keeper;
            std::future::ready(match change {
                Ok(event) => shared.learn(event),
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

    fn can_roll_back(&self) -> bool {
        true
    }

    fn guarded(&self) -> Option<GuardedMetadata> {
        Some(self.clone())
    }

    async fn repair(&self, force: bool) -> Result<Repair, MetadataError> {
        // Check the store first, because this process may not have detected the rollback yet.
        match self.shared.check().await? {
            Checked::RolledBack(other) if other.is_other_cluster => {
                return Err(MetadataError::RolledBack(other.explain()));
            }
            Checked::RolledBack(unmarked) if unmarked.marked_at() == Revision::ABSENT => {
                let reason =
                    "the store was restored from an older state and accepts no writes; make it writable, then retry";
                return Err(MetadataError::Unavailable(reason.to_owned()));
            }
            Checked::RolledBack(_) | Checked::Current(_) => {}
        }
        let repaired = repair(&*self.shared.store, &self.shared.keys, force).await?;
        self.shared.check().await?;
        Ok(repaired)
    }
}
