//! Mirrors: `bounded` reads from a local copy of a prefix.
//!
//! [`MirrorState`] has the rules. [`follower`] keeps the copy current, and this module asks the copy or a router.

mod follower;
mod scan;

pub use scan::MirrorScan;

use crate::dispatch::mirrors::SharedMirror;
use crate::handles::keyspace::Keyspace;
use crate::requests::outside::note_plain_read;
use crate::requests::scan::Range;
use crate::timers::{LOWERED_READ_DEADLINE, MIRROR_STALE_MIN, TIME_LIMIT_MAX};
use crate::values::answer::{BatchGetResult, GetResult};
use crate::values::client_id;
use crate::values::error::Error;
use crate::values::mirror_state::{MirrorLimits, MirrorState, Miss, ReadKeys, Source};
use bytes::Bytes;
use follower::Follower;
use fulcrum_api::task;
use fulcrum_cluster::key::validate_key;
use fulcrum_keys::{IntoBytes, validate_within_prefix};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_types::{Mono, Receipt, VersionedValue};
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const DEFAULT_MAX_BYTES: usize = 64 * 1024 * 1024;

impl Keyspace {
    /// Loads a prefix into memory, and follows its changes. An empty prefix is the whole keyspace. See [`Mirror`].
    ///
    /// # Errors
    /// [`RequestError::Invalid`](crate::RequestError::Invalid) if `max_stale` is below 1 s, or if the prefix exceeds
    /// [`OpenMirror::max_bytes`]. [`Error::Request`] if the keyspace is leaderless, or if the load makes no progress
    /// within this handle's deadline.
    pub fn mirror(&self, prefix: impl IntoBytes, max_stale: Duration) -> OpenMirror {
        // The router counts in whole milliseconds.
        let max_stale = Duration::from_millis(max_stale.min(TIME_LIMIT_MAX).as_millis() as u64);
        let limits = MirrorLimits { max_stale, if_unreachable: None, max_bytes: DEFAULT_MAX_BYTES };
        OpenMirror { keyspace: self.clone(), prefix: prefix.into_bytes(), limits }
    }
}

/// The options of a [`Mirror`]. Await it to load the prefix.
#[must_use = "a mirror is opened when awaited"]
pub struct OpenMirror {
    keyspace: Keyspace,
    prefix: Bytes,
    limits: MirrorLimits,
}

impl OpenMirror {
    /// Answers from a copy of up to this age if the routers or the key's group do not respond. The receipt then has
    /// `lowered` and the true age. Such an answer can have an expired value.
    pub fn if_unreachable(mut self, age: Duration) -> Self {
        self.limits.if_unreachable = Some(age);
        self
    }

    /// Limits the copy. An entry counts with its key, its value and 100 bytes. Default: 64 MiB.
    ///
    /// A mirror that outgrows the limit frees its memory, logs a warning, and asks a router from then on.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.limits.max_bytes = bytes;
        self
    }

    async fn open(self) -> Result<Mirror, Error> {
        let Self { keyspace, prefix, limits } = self;
        if limits.max_stale < MIRROR_STALE_MIN {
            return Err(Error::invalid(
                "max_stale is below 1 s; no mirror was opened; raise it, or use a bounded read",
            ));
        }
        if limits.if_unreachable.is_some_and(|age| age < limits.max_stale) {
            return Err(Error::invalid(
                "if_unreachable is below max_stale; no mirror was opened; raise it, or omit it",
            ));
        }

        let shared = Arc::new(SharedMirror {
            keyspace: keyspace.name.clone(),
            prefix,
            state: RwLock::new(MirrorState::new(limits)),
            hits: AtomicU64::new(0),
            lowered: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        });
        keyspace.client.inner.mirrors.add(shared.clone());
        let follower = Follower { keyspace, shared, limits };
        let mirror = Mirror(Arc::new(MirrorInner { follower, task: Mutex::new(None) }));

        mirror.0.follower.load().await?;
        mirror.0.ensure_task();
        Ok(mirror)
    }
}

impl IntoFuture for OpenMirror {
    type Output = Result<Mirror, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.open())
    }
}

/// A local copy of a prefix. Clones are cheap and share it. Dropping the last one closes the mirror.
///
/// - Each answer has every write that was acknowledged `max_stale` before the call. If the mirror cannot prove that, it
///   asks a router.
/// - It shows the acknowledged writes of its own client, and never goes back to an older version of a key. The
///   exceptions are writes that an `async` failover loses, and a replaced keyspace.
/// - It can show a part of a transaction. Its reads belong to no session.
///
/// ```no_run
/// # async fn example(shop: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use std::time::Duration;
///
/// let flags = shop.mirror(("flag",), Duration::from_secs(2)).if_unreachable(Duration::from_secs(300)).await?;
/// let got = flags.get(("flag", "new-checkout")).await?;
/// println!("{:?} is at most {:?} old", got.value, got.receipt.staleness);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Mirror(Arc<MirrorInner>);

struct MirrorInner {
    follower: Follower,
    /// Runs the follower. `None` during the first load.
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Mirror {
    /// Reads a key. It is a whole key, which begins with the prefix.
    ///
    /// # Errors
    /// [`RequestError::Invalid`](crate::RequestError::Invalid) if the key lies outside the prefix, or if the mirror is
    /// closed. As for [`Get::send`](crate::Get::send) if the copy cannot answer.
    pub async fn get(&self, key: impl IntoBytes) -> Result<GetResult, Error> {
        let keys = [key.into_bytes()];
        let [key] = &keys;
        let from_copy = |state: &MirrorState, receipt| {
            let value = state.copy().get(key).cloned();
            GetResult { key: key.clone(), value, written_at_ms: 0, context: Bytes::new(), receipt }
        };
        let from_router = |keyspace: Keyspace, began| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let got = keyspace.get(key).await?;
                self.note_reads([(key, got.value.as_ref())], began);
                Ok(got)
            })
        };
        self.read(self.named(&keys)?, from_copy, from_router).await
    }

    /// Reads any number of keys. Either the copy or a router answers all of them.
    ///
    /// # Errors
    /// As for [`Mirror::get`]. The failure of one key fails the call.
    pub async fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> Result<BatchGetResult, Error> {
        self.read_batch(&Vec::from_iter(keys.into_iter().map(IntoBytes::into_bytes))).await
    }

    pub(crate) async fn read_batch(&self, keys: &[Bytes]) -> Result<BatchGetResult, Error> {
        let from_copy = |state: &MirrorState, receipt| {
            let items = keys.iter().map(|key| Ok(state.copy().get(key).cloned())).collect();
            BatchGetResult { items, receipts: vec![receipt] }
        };
        let from_router = |keyspace: Keyspace, began| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let batch = keyspace.batch_get(keys).await?;
                let values = batch.items.iter().map(|item| item.as_ref().map(Option::as_ref));
                let values: Vec<_> = values.collect::<Result<_, _>>().map_err(|error| Error::Request(error.clone()))?;
                self.note_reads(keys.iter().zip(values), began);
                Ok(batch)
            })
        };
        self.read(self.named(keys)?, from_copy, from_router).await
    }

    /// Reads or counts a range. A range without a prefix has that of the mirror. See [`MirrorScan`].
    ///
    /// # Errors
    /// As for [`Mirror::get`].
    pub fn scan(&self, range: Range) -> MirrorScan<'_> {
        MirrorScan::new(self, range)
    }

    /// Stops following, and frees the copy. Later reads of all clones fail.
    pub fn close(&self) {
        self.0.close();
    }

    fn shared(&self) -> &SharedMirror {
        &self.0.follower.shared
    }

    fn named<'k>(&self, keys: &'k [Bytes]) -> Result<ReadKeys<'k>, Error> {
        for key in keys {
            validate_within_prefix("key", key, &self.shared().prefix).map_err(Error::Request)?;
            validate_key(key).map_err(|error| Error::Request(error.into()))?;
        }
        note_plain_read(|reads| reads.add_keys(&self.shared().keyspace, keys));
        Ok(ReadKeys::Named(keys))
    }

    fn note_reads<'k>(&self, answers: impl IntoIterator<Item = (&'k Bytes, Option<&'k VersionedValue>)>, began: Mono) {
        let mut state = self.shared().state.write();
        let now = client_id::now();
        answers.into_iter().for_each(|(key, answer)| state.note_read(key, answer, began, now));
    }

    /// Answers from the copy or from a router. `from_router` gets the handle and the time for its read, and must note
    /// the answer. Its future is boxed, so that a hit moves few bytes.
    async fn read<'a, T>(
        &self,
        keys: ReadKeys<'_>,
        from_copy: impl Fn(&MirrorState, Receipt) -> T,
        from_router: impl FnOnce(Keyspace, Mono) -> BoxFuture<'a, Result<T, Error>>,
    ) -> Result<T, Error> {
        let shared = self.shared();
        let serve = |state: &MirrorState, receipt: Receipt| {
            let count = if receipt.lowered.is_none() { &shared.hits } else { &shared.lowered };
            count.fetch_add(1, Ordering::Relaxed);
            from_copy(state, receipt)
        };

        let began = SystemClock.now();
        let miss = {
            let state = shared.state.read();
            match state.source(keys, began)? {
                Source::Copy(receipt) => return Ok(serve(&state, receipt)),
                Source::Router(miss) => miss,
            }
        };

        self.0.ensure_task();
        let result = from_router(self.router_handle(&miss), began.mono).await;
        if let Err(error) = &result {
            let mut state = shared.state.write();
            if let Some(receipt) = state.fail_read(&miss, error, keys, SystemClock.now()) {
                return Ok(serve(&state, receipt));
            }
        }
        shared.misses.fetch_add(1, Ordering::Relaxed);
        result
    }

    fn router_handle(&self, miss: &Miss) -> Keyspace {
        let mut keyspace = self.0.follower.keyspace.clone();
        keyspace.options.session = None;
        keyspace.options.of_mirror = Some(miss.options.clone());
        if miss.may_lower {
            keyspace.options.deadline = Some(self.0.follower.deadline().min(LOWERED_READ_DEADLINE));
        }
        keyspace
    }
}

impl MirrorInner {
    /// Starts the task, also if its runtime has stopped.
    fn ensure_task(&self) {
        let mut task = self.task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) && self.follower.shared.state.read().is_following() {
            *task = Some(task::spawn(self.follower.clone().follow()));
        }
    }

    fn close(&self) {
        let Follower { keyspace, shared, .. } = &self.follower;
        shared.state.write().close();
        keyspace.client.inner.mirrors.remove(shared);
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}

impl Drop for MirrorInner {
    fn drop(&mut self) {
        self.close();
    }
}
