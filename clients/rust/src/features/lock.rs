//! Locks and elections. A lock is a put with the condition `absent` under a [`Lease`]. The router orders the clients
//! that wait for it.
//!
//! 1. The client waits on an `AwaitLock` stream for its **turn**: it is first, and the lock is free.
//! 2. It puts the key, and then closes the stream to end its turn.
//! 3. If another client was faster, it waits again. Only the put's condition makes the lock exclusive.

use crate::connection::rpc;
use crate::connection::transport::Transport;
use crate::dispatch::backoff;
use crate::features::lease::Lease;
use crate::features::watch::{WatchEvent, WatchEvents};
use crate::handles::keyspace::Keyspace;
use crate::handles::options::into_future;
use crate::timers::OUTAGE_GAP;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_api::wire::v1;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{AttemptError, ErrorAction, Level, RequestError, Version, VersionedValue};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Streaming};

/// A shorter wait may end before the router has given the client its turn, although the lock is free.
const QUEUE_TIME_MIN: Duration = Duration::from_secs(1);

/// An acquired lock. It renews itself like a [`Lease`], and dropping it releases it in the background.
///
/// A process can pause after any check, and lose the lock meanwhile. [`Transaction::fence`](crate::Transaction::fence)
/// makes writes safe despite that: a fenced transaction never commits after the next holder has the lock.
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// let lock = client.keyspace("shop").lock("billing").await?;
/// let done = client.commit().fence(&lock).put("shop", "invoice/7", "sent").await?;
/// println!("committed with token {}: {}", lock.token().0, done.committed());
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    pub(crate) keyspace: String,
    pub(crate) key: Bytes,
    token: Version,
    lease: Lease,
}

impl Lock {
    /// The fencing token: the version of the lock's key. Each holder has a higher token than all earlier holders.
    #[must_use]
    pub fn token(&self) -> Version {
        self.token
    }

    /// Whether the lock is lost. See [`Lease::is_lost`].
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// Waits until the lock is lost. Use it in `select!` beside the work that the lock protects.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Releases the lock, which wakes one waiting client. Returns false if the key had expired or changed.
    ///
    /// # Errors
    /// As for [`Write::send`](crate::Write::send). The lock then expires after its time to live.
    pub async fn release(self) -> Result<bool, Error> {
        self.lease.release().await
    }
}

/// A request for a [`Lock`]. Await it to wait without a time limit, also during outages.
///
/// It is safe to cancel. If its put is in flight, a background task releases the lock afterwards. The client's token
/// needs the rights `read` and `write`.
///
/// ```no_run
/// # async fn example(shop: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use std::time::Duration;
///
/// let request = shop.lock("billing").ttl(Duration::from_secs(30));
/// let Some(lock) = request.wait_at_most(Duration::from_secs(2)).await? else { return Ok(()) };
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "a request is sent when awaited"]
pub struct LockRequest<'a> {
    keyspace: &'a Keyspace,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
}

/// The stream on which a router has given this client its turn. The turn lasts until the stream is dropped.
type Turn = Streaming<v1::AwaitLockResponse>;

impl LockRequest<'_> {
    /// Sets the time to live: how long the lock outlives a holder that has crashed. Default: 10 s. Range: 5 to 600 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Acquires the lock only if it is free now. It overtakes waiting clients.
    ///
    /// # Errors
    /// As for [`LockRequest::send`] and [`Write::send`](crate::Write::send). After an unknown outcome, the lock may
    /// stay taken for its time to live.
    pub async fn try_lock(self) -> Result<Option<Lock>, Error> {
        self.keyspace.check_leases().await?;
        self.try_acquire(None).await
    }

    /// Waits for the lock. Returns `None` if it was not free within `limit`. A limit below 1 s begins with
    /// [`LockRequest::try_lock`], so even a limit of 0 acquires a free lock. A put in flight may outlast the limit.
    ///
    /// # Errors
    /// As for [`LockRequest::send`]. If the limit ends during an outage, the first error of that outage.
    pub async fn wait_at_most(self, limit: Duration) -> Result<Option<Lock>, Error> {
        let until = self.keyspace.client.inner.until(Some(limit));
        if limit < QUEUE_TIME_MIN
            && let Some(lock) = self.clone().try_lock().await?
        {
            return Ok(Some(lock));
        }
        self.acquire(Some(until)).await
    }

    /// Waits for the lock. Same as awaiting the request, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Config`] if the time to live is invalid. [`Error::Request`] if the keyspace does not exist, if its
    /// mode is `async` or `leaderless`, or if a right is missing.
    pub async fn send(self) -> Result<Lock, Error> {
        // Without a time limit, the result is never `None`.
        self.acquire(None).await?.ok_or(Error::Request(RequestError::DeadlineExceeded))
    }

    /// Waits for turns and puts the key, until that succeeds or `until` has passed.
    async fn acquire(&self, until: Option<Instant>) -> Result<Option<Lock>, Error> {
        Lease::check_ttl(self.ttl)?;

        let mut failures = 0;
        // The first error of the current outage, and when its last attempt failed.
        let mut outage: Option<(Error, Instant)> = None;
        while until.is_none_or(|until| Instant::now() < until) {
            // Wait for a turn, and then put the key. The time limit ends only the wait.
            let turn = match until {
                Some(until) => tokio::time::timeout_at(until, self.await_turn()).await,
                None => Ok(self.await_turn().await),
            };
            let attempt = match turn {
                Ok(Ok(turn)) => self.try_acquire(Some(turn)).await,
                Ok(Err(error)) => Err(error),
                Err(_) => break,
            };

            match attempt {
                Ok(Some(lock)) => return Ok(Some(lock)),
                // Another client was faster. The router has answered, so any outage is over.
                Ok(None) => (failures, outage) = (0, None),
                // A put with an unknown outcome needs no lookup. If it was applied, its value expires.
                Err(error) if is_temporary(&error) => {
                    tracing::debug!(%error, "cannot acquire the lock; retrying");
                    failures += 1;
                    outage = Some((outage.and_then(current_cause).unwrap_or(error), Instant::now()));
                    tokio::time::sleep(backoff::pause_after(failures)).await;
                }
                Err(error) => return Err(error),
            }
        }

        // The time is up. Report an outage that still lasts, because the lock may have been free.
        outage.and_then(current_cause).map_or(Ok(None), Err)
    }

    /// Waits at a router until this client is first in the queue and the lock is free.
    async fn await_turn(&self) -> Result<Turn, Error> {
        let inner = &self.keyspace.client.inner;
        let span = inner.start_span("fulcrum.v1.Kv/AwaitLock");
        let mut request =
            Request::new(v1::AwaitLockRequest { keyspace: self.keyspace.name.clone(), key: self.key.clone() });
        into_metadata(span.context(), request.metadata_mut());

        let router = inner.routers.choose();
        let result = wait_in_queue(inner.routers.transport(router), request).await.map_err(|failure| match failure {
            AttemptError::Rejected(error) => error,
            AttemptError::NotSent(reason) | AttemptError::Lost(reason) => RequestError::Unreachable { reason },
        });

        // A router can also be cut off from the group, or have too many waiting clients.
        if let Err(error) = &result
            && error.action() != ErrorAction::FixRequest
        {
            let failure = AttemptError::Rejected(RequestError::Unreachable { reason: error.why() });
            inner.observe_failure(router, &failure, Instant::now() + OUTAGE_GAP);
        }
        span.end(result.as_ref().err());
        result.map_err(Error::Request)
    }

    /// Puts the key once. The put has its own task, so that it releases the lock if the caller is gone.
    async fn try_acquire(&self, turn: Option<Turn>) -> Result<Option<Lock>, Error> {
        let lease = Lease::start(self.keyspace.clone(), self.ttl)?;
        let keyspace = self.keyspace.name.clone();
        let key = self.key.clone();
        let value = self.value.clone();

        let task = task::spawn(async move {
            let written = lease.put_if_absent(key.clone(), value).await;
            // The router may now give the next client a turn.
            drop(turn);

            let written = written?;
            if !written.applied() || lease.is_lost() {
                return Ok(None);
            }
            Ok(written.version().map(|token| Lock { keyspace, key, token, lease }))
        });
        task.await.unwrap_or_else(|error| Err(Error::Request(RequestError::Unknown { reason: error.to_string() })))
    }
}
into_future!(LockRequest -> Lock);

/// Opens an `AwaitLock` stream, and waits for the message that gives this client its turn.
async fn wait_in_queue(router: Transport, request: Request<v1::AwaitLockRequest>) -> Result<Turn, AttemptError> {
    let mut turn = rpc::kv(router).await_lock(request).await.map_err(|status| rpc::call_failure(&status))?.into_inner();
    match turn.message().await.map_err(|status| rpc::stream_failure(&status))? {
        Some(_) => Ok(turn),
        None => Err(AttemptError::Lost("the router ended the stream".into())),
    }
}

/// Returns the first error of an outage, unless the client has since waited in a queue without a failure.
fn current_cause((error, last_failed_at): (Error, Instant)) -> Option<Error> {
    if last_failed_at.elapsed() < OUTAGE_GAP { Some(error) } else { None }
}

fn is_temporary(error: &Error) -> bool {
    matches!(error.action(), ErrorAction::Retry | ErrorAction::Redirect | ErrorAction::CheckOutcome)
}

impl Keyspace {
    /// Requests the lock with this key. Only `sync`, `raft` and `paxos` keyspaces have locks. See [`Lock`].
    ///
    /// # Errors
    /// See [`LockRequest::send`].
    pub fn lock(&self, key: impl IntoBytes) -> LockRequest<'_> {
        self.campaign(key, Bytes::new())
    }

    /// Requests the leadership of an election: a lock whose value names the leader. Release it to resign.
    ///
    /// ```no_run
    /// # async fn example(services: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// let leadership = services.campaign("scheduler", "10.0.0.7:8080").await?;
    /// assert!(services.leader("scheduler").await?.is_some());
    /// leadership.lost().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`LockRequest::send`].
    pub fn campaign(&self, key: impl IntoBytes, value: impl IntoBytes) -> LockRequest<'_> {
        LockRequest { keyspace: self, key: key.into_bytes(), value: value.into_bytes(), ttl: Lease::DEFAULT_TTL }
    }

    /// Returns the value of an election's leader. Its version is the leader's fencing token.
    ///
    /// # Errors
    /// As for [`Get::send`](crate::Get::send).
    pub async fn leader(&self, key: impl IntoBytes) -> Result<Option<VersionedValue>, Error> {
        Ok(self.get(key).at(Level::Linearizable).send().await?.value)
    }

    /// Returns the current [leader](Keyspace::leader), and then the leader after each change. A slow reader skips
    /// leaders that are no longer current. The stream ends only with an error, as a [watch](crate::Watch) does.
    ///
    /// # Errors
    /// As for [`Watch::events`](crate::Watch::events) and [`Keyspace::leader`].
    pub fn observe_leader(&self, key: impl IntoBytes) -> BoxStream<'static, Result<Option<VersionedValue>, Error>> {
        let key = key.into_bytes();
        let events = self.watch().key(&key).events();
        let observer = LeaderObserver { keyspace: self.clone(), key, events, has_reported: false, last_token: None };
        stream::try_unfold(observer, LeaderObserver::next).boxed()
    }
}

/// The state of [`Keyspace::observe_leader`].
struct LeaderObserver {
    keyspace: Keyspace,
    key: Bytes,
    events: WatchEvents,
    has_reported: bool,
    /// The fencing token in the last report. `None` if there was no leader.
    last_token: Option<Version>,
}

impl LeaderObserver {
    /// Waits until the leader differs from the last report. Returns it with the observer, as `try_unfold` requires.
    async fn next(mut self) -> Result<Option<(Option<VersionedValue>, Self)>, Error> {
        while let Some(event) = self.events.try_next().await? {
            // The first read waits for any event, which proves that the watch is open and will miss no later change.
            // After that, only a change calls for another read.
            if self.has_reported && !matches!(event, WatchEvent::Change { .. }) {
                continue;
            }

            let leader = self.keyspace.leader(self.key.clone()).await?;
            let token = leader.as_ref().map(|leader| leader.version);
            if !self.has_reported || token != self.last_token {
                self.has_reported = true;
                self.last_token = token;
                return Ok(Some((leader, self)));
            }
        }
        Ok(None)
    }
}
