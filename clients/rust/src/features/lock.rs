//! Locks and elections. A [`Lease`] renews the lock. The router orders the clients that wait for it.
//!
//! 1. The client waits on an `AwaitLock` stream for its **turn**: it is first, and the lock is free.
//! 2. It acquires the lock with `WriteLock`, and then closes the stream to end its turn.
//! 3. If another client was faster, it waits again. Only that write makes the lock exclusive.

use crate::connection::rpc;
use crate::connection::transport::Transport;
use crate::dispatch::backoff;
use crate::features::lease::{Content, Lease};
use crate::handles::keyspace::Keyspace;
use crate::handles::options::into_future;
use crate::timers::OUTAGE_GAP;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_api::wire::v1;
use fulcrum_keys::IntoBytes;
use fulcrum_os::machine::host_name;
use fulcrum_types::{AttemptError, ErrorAction, RequestError, Version};
use futures::future::BoxFuture;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Streaming};

/// A shorter wait may end before the router has given the client its turn, although the lock is free.
const QUEUE_TIME_MIN: Duration = Duration::from_secs(1);
/// Time limit for reading the holder after a timeout.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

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
    pub(crate) name: Bytes,
    token: Version,
    lease: Lease,
}

impl Lock {
    /// The fencing token. Each holder has a higher token than all earlier holders.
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

    /// Releases the lock, which wakes one waiting client. Returns false if it had expired.
    ///
    /// # Errors
    /// As for [`Write::send`](crate::Write::send). The lock then expires after its time to live.
    pub async fn release(self) -> Result<bool, Error> {
        self.lease.release().await
    }
}

/// A request for a [`Lock`]. Await it to wait without a time limit, also during outages.
///
/// It is safe to cancel. If its write is in flight, a background task releases the lock afterwards. The client's token
/// needs the rights `read` and `write`.
///
/// ```no_run
/// # async fn example(shop: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use std::time::Duration;
///
/// let request = shop.lock("billing").ttl(Duration::from_secs(30));
/// let lock = request.wait_at_most(Duration::from_secs(2)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "a request is sent when awaited"]
pub struct LockRequest<'a> {
    keyspace: &'a Keyspace,
    name: Bytes,
    holder: Option<String>,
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

    /// Names this client in [lists of locks](Keyspace::locks). Default: `HOST:PID`. It must contain no secret.
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.holder = Some(holder.into());
        self
    }

    /// Acquires the lock only if it is free now. It overtakes waiting clients.
    ///
    /// # Errors
    /// As for [`LockRequest::send`] and [`Write::send`](crate::Write::send). After an unknown outcome, the lock may
    /// stay taken for its time to live.
    pub async fn try_lock(self) -> Result<Option<Lock>, Error> {
        self.try_acquire(None).await
    }

    /// Waits for the lock for at most `limit`. A limit below 1 s begins with [`LockRequest::try_lock`], so even a limit
    /// of 0 acquires a free lock. A write in flight may outlast the limit.
    ///
    /// # Errors
    /// [`Error::LockTimeout`] names the holder, whose lookup takes up to 1 s more. If the limit ends during an outage,
    /// the first error of that outage. Otherwise as for [`LockRequest::send`].
    pub async fn wait_at_most(self, limit: Duration) -> Result<Lock, Error> {
        let until = self.keyspace.client.inner.until(Some(limit));
        if limit < QUEUE_TIME_MIN
            && let Some(lock) = self.clone().try_lock().await?
        {
            return Ok(lock);
        }
        if let Some(lock) = self.acquire(Some(until)).await? {
            return Ok(lock);
        }

        let holder = match tokio::time::timeout(HOLDER_TIMEOUT, self.keyspace.held_lock(self.name.clone())).await {
            Ok(Ok(Some(held))) => Some((held.holder, held.age)),
            _ => None,
        };
        Err(Error::LockTimeout { name: self.name, holder })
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

    /// Waits for turns and tries to acquire the lock, until that succeeds or `until` has passed.
    async fn acquire(&self, until: Option<Instant>) -> Result<Option<Lock>, Error> {
        Lease::check_ttl(self.ttl)?;

        let mut failures = 0;
        // The first error of the current outage, and when its last attempt failed.
        let mut outage: Option<(Error, Instant)> = None;
        while until.is_none_or(|until| Instant::now() < until) {
            // Wait for a turn, and then acquire the lock. The time limit ends only the wait.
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
                // A write with an unknown outcome needs no lookup. If it was applied, the lock expires.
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
            Request::new(v1::AwaitLockRequest { keyspace: self.keyspace.name.clone(), name: self.name.clone() });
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

    /// Makes one attempt. The write has its own task, so that it releases the lock if the caller is gone.
    async fn try_acquire(&self, turn: Option<Turn>) -> Result<Option<Lock>, Error> {
        let lease = Lease::start(self.keyspace.clone(), self.ttl, Content::Lock)?;
        let keyspace = self.keyspace.name.clone();
        let name = self.name.clone();
        let holder = self.holder.clone().unwrap_or_else(default_holder);
        let value = self.value.clone();

        let task = task::spawn(async move {
            let written = lease.acquire(name.clone(), holder, value).await;
            // The router may now give the next client a turn.
            drop(turn);

            let written = written?;
            if !written.applied() || lease.is_lost() {
                return Ok(None);
            }
            Ok(written.version().map(|token| Lock { keyspace, name, token, lease }))
        });
        task.await.unwrap_or_else(|error| Err(Error::Request(RequestError::Unknown { reason: error.to_string() })))
    }
}
into_future!(LockRequest -> Lock);

fn default_holder() -> String {
    static HOST: LazyLock<String> = LazyLock::new(|| host_name().unwrap_or_else(|_| "unknown".into()));
    format!("{}:{}", *HOST, std::process::id())
}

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
    /// Requests the [`Lock`] with this name. It never touches the record with the same key. Only `sync`, `raft` and
    /// `paxos` keyspaces have locks.
    ///
    /// # Errors
    /// See [`LockRequest::send`].
    pub fn lock(&self, name: impl IntoBytes) -> LockRequest<'_> {
        self.campaign(name, Bytes::new())
    }

    /// Requests the leadership of an election: a lock whose value names the leader. Release it to resign.
    ///
    /// ```no_run
    /// # async fn example(services: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// let leadership = services.campaign("scheduler", "10.0.0.7:8080").await?;
    /// assert!(services.held_lock("scheduler").await?.is_some());
    /// leadership.lost().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`LockRequest::send`].
    pub fn campaign(&self, name: impl IntoBytes, value: impl IntoBytes) -> LockRequest<'_> {
        let name = name.into_bytes();
        LockRequest { keyspace: self, name, holder: None, value: value.into_bytes(), ttl: Lease::DEFAULT_TTL }
    }
}
