//! Metadata store for a single process. `fulcrum demo` and tests use it.
//!
//! Changes run one at a time. A store with a file writes each change to the file before making it visible. Readers and
//! watchers therefore never see a change that a crash could undo.
//!
//! Watchers read from a bounded history. A slow watcher uses no extra memory. If it falls too far behind, it receives
//! an error and must list the keys again.
//!
//! [`EmbeddedMetadata::stop`] simulates an outage. To its callers, the store then looks like an etcd that is down.

use super::state::{MetadataChange, MetadataState};
use super::store_file::StoreFile;
use super::{
    Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, TxnOutcome, WatchError, WatchEvent,
    WatchStream, check_txn,
};
use crate::error::StartError;
use async_trait::async_trait;
use fulcrum_api::platform;
use fulcrum_api::task;
use fulcrum_cluster::map::ClusterId;
use fulcrum_os::clock::Clock;
use futures::stream::{self, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Number of changes that a watcher reads before it releases the lock.
const WATCH_BATCH: usize = 128;
/// The error message of all calls during a simulated outage.
const STOPPED: &str = "the embedded metadata store is stopped";

/// The embedded metadata store. Clones share it.
#[derive(Clone)]
pub struct EmbeddedMetadata {
    inner: Arc<Inner>,
    has_random_ids: bool,
}

/// The state that the clones of a store share. Watches and the expiry task refer to it weakly.
struct Inner {
    cluster_id: ClusterId,
    clock: Arc<dyn Clock>,
    /// `None` if the store exists only in memory.
    file: Option<StoreFile>,
    /// Locked while a change is decided, written and applied, so changes run one at a time.
    writer: Mutex<()>,
    state: Mutex<MetadataState>,
    /// Whether an outage is simulated. Every call reads this flag while holding the lock of `state`.
    stopped: AtomicBool,
    /// Wakes the watches after each change, and when an outage begins.
    changed: watch::Sender<Revision>,
}

/// How to handle a write request: apply a change and then respond, or respond at once without a change.
enum Decision<T> {
    Write(MetadataChange, T),
    Respond(Result<T, MetadataError>),
}

impl EmbeddedMetadata {
    /// Opens the store in a directory, or creates it. Reads and writes the disk, and thus blocks.
    ///
    /// `expected` is the cluster that the store must belong to. Without it, any cluster is accepted, and a new store
    /// receives a random cluster id.
    pub fn open(directory: &Path, expected: Option<&ClusterId>, clock: Arc<dyn Clock>) -> Result<Self, StartError> {
        let (file, snapshot) = StoreFile::open(directory, expected)?;
        let state = MetadataState::restore(snapshot, clock.now().mono);
        Ok(Self::from_state(file.cluster_id().clone(), clock, Some(file), state))
    }

    /// Creates a store that exists only in memory.
    #[must_use]
    pub fn in_memory(cluster_id: ClusterId, clock: Arc<dyn Clock>) -> Self {
        Self::from_state(cluster_id, clock, None, MetadataState::new())
    }

    fn from_state(cluster_id: ClusterId, clock: Arc<dyn Clock>, file: Option<StoreFile>, state: MetadataState) -> Self {
        let inner = Inner {
            cluster_id,
            clock,
            file,
            writer: Mutex::new(()),
            changed: watch::Sender::new(state.revision()),
            state: Mutex::new(state),
            stopped: AtomicBool::new(false),
        };
        Self { inner: Arc::new(inner), has_random_ids: false }
    }

    /// Sets whether new keyspaces and groups get random ids, as with etcd. By default, the ids count from 1.
    #[must_use]
    pub fn with_random_ids(self, has_random_ids: bool) -> Self {
        Self { has_random_ids, ..self }
    }

    /// The name of the cluster that the store belongs to.
    #[must_use]
    pub fn cluster_id(&self) -> &ClusterId {
        &self.inner.cluster_id
    }

    /// Simulates an outage until [`Self::resume`]. All calls fail as unreachable, all watches end with an error, and no
    /// lease expires. Waits for a change that is being written to the file.
    ///
    /// Every watch first reports all earlier changes, so that the services agree on one cluster map. Separate processes
    /// achieve that by exchanging their copies.
    pub fn stop(&self) {
        let _no_change = self.inner.writer.lock();
        self.inner.stopped.store(true, Ordering::SeqCst);
        // Wake the watchers, so that they notice the outage and end with an error.
        self.inner.changed.send_modify(|_| {});
    }

    /// Ends a simulated outage. The store still has all its data. As in etcd, leases start again with their full
    /// duration, because their holders could not renew them in the meantime.
    pub fn resume(&self) {
        let now = self.inner.clock.now().mono;
        let mut state = self.inner.state.lock();
        for (lease, _) in state.snapshot().leases {
            state.keep_alive(lease, now);
        }
        self.inner.stopped.store(false, Ordering::SeqCst);
    }

    /// Ends all expired leases. Returns their number.
    pub async fn expire_leases(&self) -> Result<usize, MetadataError> {
        let now = self.inner.clock.now().mono;
        let any_expired = self.inner.lock_if_running().is_ok_and(|state| !state.expired(now).is_empty());
        if !any_expired {
            return Ok(0);
        }

        // Decide again under the writer's lock, because a holder may have renewed its lease meanwhile.
        self.run_blocking(|inner| {
            let now = inner.clock.now().mono;
            inner.write(|state| {
                let expired = state.expired(now);
                if expired.is_empty() {
                    return Decision::Respond(Ok(0));
                }
                let count = expired.len();
                Decision::Write(state.plan_end_of_leases(expired), count)
            })
        })
        .await
    }

    /// Starts a task that ends expired leases. It checks at the interval `every` until the store is dropped. Must be
    /// called within a Tokio runtime.
    pub fn spawn_expiry(&self, every: Duration) {
        let weak: Weak<Inner> = Arc::downgrade(&self.inner);
        task::spawn(async move {
            loop {
                tokio::time::sleep(every).await;
                let Some(inner) = weak.upgrade() else { return };
                if let Err(error) = (Self { inner, has_random_ids: false }).expire_leases().await {
                    tracing::warn!(%error, "cannot end expired leases; retrying");
                }
            }
        });
    }

    /// Runs `work` on the blocking thread pool if the store has a file, otherwise on the current thread.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Inner) -> Result<T, MetadataError> + Send + 'static,
    ) -> Result<T, MetadataError> {
        if self.inner.file.is_none() {
            return work(&self.inner);
        }
        let inner = Arc::clone(&self.inner);
        let done = platform::run_blocking(move || work(&inner)).await;
        done.unwrap_or_else(|error| Err(MetadataError::Unknown(error.to_string())))
    }
}

impl Inner {
    /// Locks the state for a call. Fails during a simulated outage.
    fn lock_if_running(&self) -> Result<MutexGuard<'_, MetadataState>, MetadataError> {
        let state = self.state.lock();
        if self.stopped.load(Ordering::SeqCst) {
            Err(MetadataError::Unavailable(STOPPED.to_owned()))
        } else {
            Ok(state)
        }
    }

    /// Decides on a change, makes it durable, and only then shows it to readers and watchers.
    fn write<T>(&self, decide: impl FnOnce(&MetadataState) -> Decision<T>) -> Result<T, MetadataError> {
        let _writing = self.writer.lock();
        let (change, answer) = match decide(&*self.lock_if_running()?) {
            Decision::Write(change, answer) => (change, answer),
            Decision::Respond(answer) => return answer,
        };

        // Readers can use the old state during the write to the disk.
        if let Some(file) = &self.file {
            let next = self.state.lock().snapshot_after(&change);
            file.write(&next)?;
        }

        let revision = {
            let mut state = self.state.lock();
            state.apply(change, self.clock.now().mono);
            state.revision()
        };
        self.changed.send_replace(revision);
        Ok(answer)
    }

    fn txn(&self, compare: &[Compare], ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        self.write(|state| {
            if let Some(lease) = ops.iter().filter_map(lease_of).find(|lease| !state.has_lease(*lease)) {
                return Decision::Respond(Err(MetadataError::NoSuchLease { lease }));
            }
            if !state.holds(compare) {
                return Decision::Respond(Ok(TxnOutcome::Failed { revision: state.revision() }));
            }

            // A transaction that changes nothing creates no revision.
            match state.plan_transaction(ops, Vec::new()) {
                MetadataChange::Transaction { revision, ops, .. } if ops.is_empty() => {
                    Decision::Respond(Ok(TxnOutcome::Succeeded { revision }))
                }
                change => {
                    let revision = state.revision().next();
                    Decision::Write(change, TxnOutcome::Succeeded { revision })
                }
            }
        })
    }
}

fn lease_of(op: &Op) -> Option<LeaseId> {
    match op {
        Op::Put { lease, .. } => *lease,
        Op::Delete { .. } => None,
    }
}

#[async_trait]
impl Metadata for EmbeddedMetadata {
    fn needs_random_ids(&self) -> bool {
        self.has_random_ids
    }

    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        Ok(self.inner.lock_if_running()?.get(key).cloned())
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        Ok(self.inner.lock_if_running()?.list(prefix))
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        check_txn(&compare, &ops)?;
        self.run_blocking(move |inner| inner.txn(&compare, ops)).await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        // A new watch fails during an outage.
        drop(self.inner.lock_if_running()?);

        let watch = Watch {
            store: Arc::downgrade(&self.inner),
            changed: self.inner.changed.subscribe(),
            prefix: prefix.to_owned(),
            from,
            ready: Vec::new().into_iter(),
            ended: false,
        };
        Ok(stream::unfold(watch, Watch::next).boxed())
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        if ttl.is_zero() {
            return Err(MetadataError::Invalid("the duration of a lease must not be 0".to_owned()));
        }

        self.run_blocking(move |inner| {
            inner.write(|state| {
                let lease = state.next_lease();
                Decision::Write(MetadataChange::Grant { lease, ttl }, lease)
            })
        })
        .await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let now = self.inner.clock.now().mono;
        if self.inner.lock_if_running()?.keep_alive(lease, now) {
            return Ok(());
        }
        Err(MetadataError::NoSuchLease { lease })
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.run_blocking(move |inner| {
            inner.write(|state| {
                if state.has_lease(lease) {
                    Decision::Write(state.plan_end_of_leases(vec![lease]), ())
                } else {
                    Decision::Respond(Err(MetadataError::NoSuchLease { lease }))
                }
            })
        })
        .await
    }
}

/// State of one watch.
struct Watch {
    store: Weak<Inner>,
    changed: watch::Receiver<Revision>,
    prefix: String,
    /// The first revision that the watch has not fetched yet.
    from: Revision,
    /// Events that are fetched but not delivered.
    ready: std::vec::IntoIter<WatchEvent>,
    /// Whether the watch has delivered its error, which is its last item.
    ended: bool,
}

impl Watch {
    /// Waits for the next event. Returns `None` after an error, or if the store is dropped.
    async fn next(mut self) -> Option<(Result<WatchEvent, WatchError>, Self)> {
        loop {
            if let Some(event) = self.ready.next() {
                return Some((Ok(event), self));
            }
            if self.ended {
                return None;
            }

            // Mark the current revision as seen before reading the state, so that any change after this point wakes the
            // wait below.
            self.changed.borrow_and_update();
            let fetched = {
                let store = self.store.upgrade()?;
                let state = store.state.lock();
                match state.events_from(&self.prefix, self.from, WATCH_BATCH) {
                    Ok((events, _)) if events.is_empty() && store.stopped.load(Ordering::SeqCst) => {
                        Err(WatchError::Unavailable(STOPPED.to_owned()))
                    }
                    fetched => fetched,
                }
            };

            match fetched {
                Err(error) => {
                    self.ended = true;
                    return Some((Err(error), self));
                }
                Ok((events, from)) => {
                    self.from = from;
                    self.ready = events.into_iter();
                }
            }

            // Sleep only if the history had nothing for this watch.
            if self.ready.len() == 0 {
                self.changed.changed().await.ok()?;
            }
        }
    }
}
