//! Leases: keys with a time to live that a background task renews.
//!
//! The servers expire each key of a lease separately. Each renewal and delete has the condition that the key still has
//! the version which this lease wrote. All times count from the moment before a put or renewal was sent:
//!
//! | Time since `sent_at` | Event |
//! | --- | --- |
//! | a third of the time to live | The task renews all keys, and retries until that succeeds. |
//! | 90 % of it | The lease counts as lost. |
//! | all of it | The key can expire. |

use crate::dispatch::backoff;
use crate::handles::keyspace::Keyspace;
use crate::handles::options::Observers;
use crate::requests::outside::outside_transaction;
use crate::requests::write::Write;
use crate::timers;
use crate::values::answer::{ConditionalWriteResult, WriteResult};
use crate::values::client_id::now;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1::{self, write_lock_request as lock_request, write_lock_request::Action};
use fulcrum_cluster::limits::{LEASE_TTL, MAX_BATCH_OPS};
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Condition, Feature, Mono, Mutation, RequestError, Version, WriteOp, WriteOutcome};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};

/// A condition that always holds. Groups protect a put against steps of wall clocks only if it has a condition.
const ALWAYS: Condition = Condition::UnchangedSince(Version(u64::MAX));

/// A set of keys that exist while this process renews them. [`Keyspace::lease`] creates it.
///
/// A background task renews all keys in one batch, after a third of the time to live. The lease is **lost** if one of
/// its keys has changed, or if no renewal has succeeded 10 % before the expiry. It then stays lost. An outage of a
/// group that lasts longer than the time to live therefore ends its leases.
///
/// Dropping the lease deletes its keys in the background. If the process ends first, they expire.
///
/// ```no_run
/// # async fn example(services: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// let lease = services.lease(fulcrum_client::Lease::DEFAULT_TTL).await?;
/// lease.put("workers/7", "10.0.0.7:8080").await?;
/// lease.lost().await;
/// # Ok(()) }
/// ```
#[must_use = "dropping a lease deletes its keys"]
pub struct Lease {
    state: Arc<LeaseState>,
    /// Dropping it stops the renewals.
    _stop: oneshot::Sender<()>,
}

/// What a lease keeps alive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Keys,
    /// One lock. Its name and its fencing token take the place of a key and its version.
    Lock,
}

/// The state that a lease shares with its background task.
struct LeaseState {
    keyspace: Keyspace,
    ttl: Duration,
    content: Content,
    keys: Mutex<BTreeMap<Bytes, LeasedKey>>,
    /// Wakes the background task.
    key_added: Notify,
    is_lost: watch::Sender<bool>,
}

#[derive(Clone, Copy)]
struct LeasedKey {
    version: Version,
    /// When the last successful put or renewal was about to be sent. The key lives at least `ttl` longer.
    sent_at: Mono,
}

impl Keyspace {
    /// Creates a [`Lease`] without keys. `ttl` is the time to live of its keys, from 5 s to 10 minutes.
    ///
    /// # Errors
    /// [`Error::Config`] if `ttl` is out of range. [`RequestError::NotInMode`] in `async` and `leaderless` keyspaces.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let lease = Lease::start(self.clone(), ttl, Content::Keys)?;
        self.check_leases().await?;
        Ok(lease)
    }

    /// Fails unless the mode has leases. The other modes would apply a put, and reject only its renewal.
    async fn check_leases(&self) -> Result<(), Error> {
        match self.client.admin().show_keyspace(&self.name).await?.options.mode {
            mode if mode.is_strict() => Ok(()),
            mode => Err(Error::Request(RequestError::NotInMode { feature: Feature::Renewals, mode })),
        }
    }
}

impl Lease {
    /// The default time to live.
    pub const DEFAULT_TTL: Duration = timers::DEFAULT_LEASE_TTL;
    /// The shortest time to live. A shorter lease would not survive a failover.
    pub const MIN_TTL: Duration = *LEASE_TTL.start();

    pub(crate) fn check_ttl(ttl: Duration) -> Result<(), Error> {
        if LEASE_TTL.contains(&ttl) {
            return Ok(());
        }
        let reason = format!("a time to live of {ttl:?} is out of range; nothing was written; use 5s to 10m");
        Err(Error::Config { reason })
    }

    /// Creates a lease and starts its background task, without checking the keyspace's mode.
    pub(crate) fn start(keyspace: Keyspace, ttl: Duration, content: Content) -> Result<Self, Error> {
        Self::check_ttl(ttl)?;
        let is_lost = watch::Sender::new(false);
        let keys = Mutex::default();
        let state = Arc::new(LeaseState { keyspace, ttl, content, keys, key_added: Notify::new(), is_lost });

        let (stop, stopped) = oneshot::channel();
        task::spawn(state.clone().run(stopped));
        Ok(Self { state, _stop: stop })
    }

    /// Sets the value of a key, and adds the key to the lease. A lease has at most 1,024 keys.
    ///
    /// # Errors
    /// As for [`Write::send`]. The lease no longer renews the key after an error, or if this call
    /// is cancelled. [`Error::Config`] if the lease is lost or full.
    pub async fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<WriteResult, Error> {
        self.add(key.into_bytes(), value.into_bytes(), ALWAYS).await
    }

    /// Like [`Lease::put`], if the key has no value. [`WriteResult::applied`] tells whether the key was added.
    ///
    /// # Errors
    /// As for [`Lease::put`].
    pub async fn put_if_absent(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
    ) -> Result<ConditionalWriteResult, Error> {
        self.add(key.into_bytes(), value.into_bytes(), Condition::Absent).await.map(ConditionalWriteResult)
    }

    /// Acquires a lock if it is free, and starts to renew it.
    pub(crate) async fn acquire(&self, name: Bytes, holder: String, value: Bytes) -> Result<WriteResult, Error> {
        let acquire = lock_request::Acquire { ttl_ms: millis(self.state.ttl), holder, value };
        let write = self.state.write_lock(&name, Action::Acquire(acquire), None);
        self.renew_after(name.clone(), write).await
    }

    /// Puts a key with the lease's time to live.
    async fn add(&self, key: Bytes, value: Bytes, condition: Condition) -> Result<WriteResult, Error> {
        let state = &self.state;
        state.prepare_put(&key, &condition)?;
        let put = Write::from(state.keyspace.put(&key, value).only_if(condition)).expires_in(state.ttl);
        self.renew_after(key, outside_transaction(put.send())).await
    }

    /// Sends the first write of a key, and starts to renew the key if that write was applied.
    async fn renew_after(
        &self,
        key: Bytes,
        write: impl Future<Output = Result<WriteResult, Error>>,
    ) -> Result<WriteResult, Error> {
        let state = &self.state;
        let mut sent_at = now();
        let written = write.await?;
        let version = match written.version() {
            Some(version) if written.applied() => version,
            _ => return Ok(written),
        };

        // After a slow put, the first renewal is already due.
        if now().since(sent_at) > state.renewal_interval() {
            sent_at = state.renew_after_slow_put(&key, version).await.unwrap_or(sent_at);
        }

        state.insert(key, LeasedKey { version, sent_at });
        Ok(written)
    }

    /// Whether the lease is lost. This reads the clock, so it is also right after the process was paused.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.state.detect_loss()
    }

    /// Waits until the lease is lost.
    pub async fn lost(&self) {
        if !self.is_lost() {
            // This cannot fail, because `self` keeps the sender.
            let _ = self.state.is_lost.subscribe().wait_for(|is_lost| *is_lost).await;
        }
    }

    /// Deletes the keys that no other client has written since. Returns whether all keys were still unchanged.
    ///
    /// # Errors
    /// As for [`Write::send`]. Keys that remain expire after the time to live.
    pub async fn release(self) -> Result<bool, Error> {
        self.state.delete_keys().await
    }
}

type Outcome = Result<WriteOutcome, RequestError>;

fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(WriteOutcome::Applied { .. }))
}

/// Whether the key no longer has the version that this lease wrote.
fn is_replaced(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(WriteOutcome::ConditionFailed { .. }))
}

/// Returns one write for each key, on the condition that the key still has its version.
fn writes_if_unchanged(keys: &[(Bytes, Version)], mutation: &Mutation) -> Vec<WriteOp> {
    keys.iter()
        .map(|(key, version)| WriteOp {
            condition: Condition::VersionIs(*version),
            ..WriteOp::new(key.clone(), mutation.clone())
        })
        .collect()
}

impl LeaseState {
    /// The background task. It renews the keys until the lease is dropped, and then deletes them.
    async fn run(self: Arc<Self>, mut stopped: oneshot::Receiver<()>) {
        tokio::select! {
            // The caller may still be stopping its work, so the remaining keys stay until it drops the lease.
            () = self.renew_until_lost() => drop(stopped.await),
            _ = &mut stopped => {}
        }
        if let Err(error) = self.delete_keys().await {
            tracing::debug!(%error, "cannot delete the keys of a dropped lease; they will expire");
        }
    }

    /// Renews all keys whenever the oldest is due. Returns when the lease is lost.
    async fn renew_until_lost(&self) {
        let mut failures = 0;
        while !self.detect_loss() {
            let Some(sent_at) = self.oldest_sent_at() else {
                self.key_added.notified().await;
                continue;
            };

            // Renew when the oldest key is due. Stop waiting for that if the lease ends first.
            let pause = if failures == 0 { Duration::ZERO } else { backoff::pause_after(failures) };
            let renewal = async {
                let due_at = sent_at + self.renewal_interval();
                tokio::time::sleep(due_at.since(now()).max(pause)).await;
                self.renew_all().await
            };
            tokio::select! {
                is_renewed = renewal => failures = if is_renewed { 0 } else { failures + 1 },
                () = tokio::time::sleep(self.lost_at(sent_at).since(now())) => {}
                // The new key can be older than all others, if its put was slow.
                () = self.wait_for_key_older_than(sent_at) => {}
            }
        }
    }

    async fn wait_for_key_older_than(&self, sent_at: Mono) {
        while self.oldest_sent_at().is_none_or(|oldest| oldest >= sent_at) {
            self.key_added.notified().await;
        }
    }

    /// Renews a key whose put was so slow that the value may have expired already. Returns the new `sent_at` if the
    /// renewal succeeds. Marks the lease as lost if the value is gone.
    async fn renew_after_slow_put(&self, key: &Bytes, version: Version) -> Option<Mono> {
        let sent_at = now();
        // After an error, the background task tries again.
        let outcomes = self.send_renewals(&[(key.clone(), version)]).await.ok()?;
        if outcomes.iter().all(is_applied) {
            return Some(sent_at);
        }

        if outcomes.iter().any(is_replaced) {
            self.mark_lost();
        }
        None
    }

    /// Returns whether all keys were renewed.
    async fn renew_all(&self) -> bool {
        let keys = self.versions();
        let sent_at = now();
        if self.detect_loss() {
            return false;
        }
        let Ok(outcomes) = self.send_renewals(&keys).await else { return false };

        // A response after the end of the lease must not revive it.
        self.detect_loss();

        let mut current = self.keys.lock();
        for ((key, version), outcome) in keys.iter().zip(&outcomes) {
            // A put of this lease may have replaced the key meanwhile.
            match current.get_mut(key).filter(|leased| leased.version == *version) {
                Some(leased) if is_applied(outcome) => leased.sent_at = sent_at,
                Some(_) if is_replaced(outcome) => self.mark_lost(),
                _ => {}
            }
        }
        outcomes.iter().all(is_applied)
    }

    /// Sends one batch. Its short deadline leaves time to try another router if this one is silent.
    async fn send_renewals(&self, keys: &[(Bytes, Version)]) -> Result<Vec<Outcome>, Error> {
        let deadline = self.ttl / timers::RENEWAL_DEADLINE_DIVISOR;
        self.write_all(keys, &Mutation::Renew { ttl: self.ttl }, Some(deadline)).await
    }

    /// Returns whether all keys were unchanged.
    async fn delete_keys(&self) -> Result<bool, Error> {
        let outcomes = self.write_all(&self.versions(), &Mutation::Delete, None).await?;
        let is_unchanged = outcomes.iter().all(is_applied);
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            return Err(Error::Request(error));
        }

        self.keys.lock().clear();
        Ok(is_unchanged)
    }

    /// Renews or deletes each key that still has its version.
    async fn write_all(
        &self,
        keys: &[(Bytes, Version)],
        mutation: &Mutation,
        deadline: Option<Duration>,
    ) -> Result<Vec<Outcome>, Error> {
        let Some(&(ref name, Version(token))) = keys.first() else { return Ok(Vec::new()) };
        if self.content == Content::Lock {
            let action = match *mutation {
                Mutation::Renew { ttl } => Action::Renew(lock_request::Renew { token, ttl_ms: millis(ttl) }),
                _ => Action::Release(lock_request::Release { token }),
            };
            return Ok(vec![Ok(self.write_lock(name, action, deadline).await?.outcome)]);
        }

        let mut request = self.keyspace.batch_write(writes_if_unchanged(keys, mutation));
        if let Some(deadline) = deadline {
            request = request.within(deadline);
        }
        Ok(outside_transaction(request.outcomes()).await?.items)
    }

    async fn write_lock(&self, name: &Bytes, action: Action, deadline: Option<Duration>) -> Result<WriteResult, Error> {
        let keyspace = &self.keyspace;
        let client = &keyspace.client.inner;
        let until = client.until(deadline.or(keyspace.options.deadline));
        let send = |idempotency| {
            let request = v1::WriteLockRequest {
                keyspace: keyspace.name.clone(),
                name: name.clone(),
                action: Some(action.clone()),
                idempotency: Some(idempotency),
                session: keyspace.options.session_token(),
            };
            async move { client.call(&request, until).await }
        };

        let (response, key_guard) = keyspace.send_write(name, until, send).await?;
        let written = WriteResult::from_wire(response, key_guard.key)?;
        // A session read of the record with this name then sees what the previous holder has written.
        Observers::from(keyspace.options.clone()).observe(&written.receipt);
        Ok(written)
    }

    /// Checks that the lease can take a key. A put without a condition ends the renewal of the old version.
    fn prepare_put(&self, key: &Bytes, condition: &Condition) -> Result<(), Error> {
        let reject = |reason: &str| Err(Error::Config { reason: reason.into() });
        if self.detect_loss() {
            return reject("the lease is lost; the key was not written; create a new lease");
        }

        let mut keys = self.keys.lock();
        if keys.len() >= MAX_BATCH_OPS && !keys.contains_key(key) {
            return reject("the lease has 1,024 keys; the key was not written; create another lease");
        }
        if *condition == ALWAYS {
            keys.remove(key);
        }
        Ok(())
    }

    /// Starts to renew a key, unless a concurrent put has already added a newer version of it.
    fn insert(&self, key: Bytes, leased: LeasedKey) {
        let mut keys = self.keys.lock();
        if keys.get(&key).is_none_or(|known| known.version < leased.version) {
            keys.insert(key, leased);
        }
        self.key_added.notify_one();
    }

    fn versions(&self) -> Vec<(Bytes, Version)> {
        self.keys.lock().iter().map(|(key, leased)| (key.clone(), leased.version)).collect()
    }

    /// The `sent_at` of the key that expires first.
    fn oldest_sent_at(&self) -> Option<Mono> {
        self.keys.lock().values().map(|leased| leased.sent_at).min()
    }

    fn renewal_interval(&self) -> Duration {
        self.ttl / timers::RENEWAL_INTERVAL_DIVISOR
    }

    fn lost_at(&self, sent_at: Mono) -> Mono {
        sent_at + (self.ttl - self.ttl / timers::LEASE_MARGIN_DIVISOR)
    }

    /// Marks the lease as lost if a key is about to expire. Returns whether the lease is lost.
    fn detect_loss(&self) -> bool {
        if self.oldest_sent_at().is_some_and(|sent_at| now() >= self.lost_at(sent_at)) {
            self.mark_lost();
        }
        *self.is_lost.borrow()
    }

    fn mark_lost(&self) {
        self.is_lost.send_replace(true);
    }
}
