//! The client: state shared by all its handles, and the loop that sends a request until it succeeds or fails.
//!
//! A request passes up to three layers:
//!
//! 1. [`ClientInner::write`] gives a write its idempotency key, by which the servers recognise a repetition.
//! 2. [`ClientInner::call`] opens the span, and runs an [`ActiveCall`].
//! 3. The [`ActiveCall`] sends attempts. After each failure, [`Retries`] decides whether and where to try again.
//!
//! Throughout the crate, `deadline` is a time limit, and `until` is the instant at which it ends.

use crate::admin::Admin;
use crate::answer::Outcome;
use crate::backoff;
use crate::causal::KnownKeyspaces;
use crate::client_id::{self, CurrentId, IdempotencyKeyGuard, IssuedId};
use crate::config::{Config, TIME_LIMIT_MAX};
use crate::error::{Error, UnfinishedWrite};
use crate::keyspace::Keyspace;
use crate::pipeline::Pipeline;
use crate::repeats::WriteKinds;
use crate::retry::{FinalError, Retries, RetryDecision};
use crate::routers::{ChosenRouter, Routers, TRIAL_TIME, may_be_router_fault};
use crate::rpc::{ItemErrors, Unary};
use fulcrum_api::error::AttemptError;
use fulcrum_api::trace::{self, Span, SpanError, SpanSide};
use fulcrum_api::wire::v1;
use fulcrum_types::{ClientId, RequestError, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A client. Clones are cheap and share connections and the client id. Works on any tokio runtime, including
/// `current_thread`.
///
/// ```no_run
/// use fulcrum_client::{Client, Config};
///
/// # async fn example() -> Result<(), fulcrum_client::Error> {
/// let client = Client::connect(Config::new("http://127.0.0.1:7400")).await?;
/// let orders = client.keyspace("orders");
/// orders.put("order:1", "paid").await?;
/// let got = orders.get("order:1").await?;
/// assert_eq!(got.value.unwrap().value, "paid");
/// println!("answered by {} at index {}", got.receipt.replica, got.receipt.index);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
}

/// The state that all clones of a client and all their handles share.
pub(crate) struct ClientInner {
    pub(crate) config: Config,
    pub(crate) routers: Routers,
    pub(crate) current_id: CurrentId,
    pub(crate) keyspaces: KnownKeyspaces,
}

impl Client {
    /// Creates a client that connects on first use. This call needs neither a cluster nor a runtime.
    ///
    /// ```
    /// use fulcrum_client::{Client, Config};
    /// use std::sync::LazyLock;
    ///
    /// static CLIENT: LazyLock<Client> = LazyLock::new(|| Client::new(Config::from_env()).expect("valid settings"));
    /// let orders = CLIENT.keyspace("orders");
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] if an address, a time limit or an environment variable is invalid.
    pub fn new(config: Config) -> Result<Self, Error> {
        let routers = Routers::new(&config)?;
        let inner =
            ClientInner { config, routers, current_id: CurrentId::default(), keyspaces: KnownKeyspaces::default() };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Like [`Client::new`], but connects now.
    ///
    /// # Errors
    /// As for [`Client::new`]. [`Error::Unreachable`] if no router answers before the default deadline.
    /// [`Error::Request`] if the token is rejected.
    pub async fn connect(config: Config) -> Result<Self, Error> {
        let client = Self::new(config)?;
        client.inner.renew_client_id(client.inner.until(None)).await?;
        Ok(client)
    }

    /// A handle to the keyspace with this name. The first request fails if the keyspace does not exist.
    #[must_use]
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace {
        Keyspace::new(self.clone(), name.into())
    }

    /// Operator requests: keyspaces, status, failovers.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Opens a pipeline: a stream on which one task can have many requests in flight. See [`Pipeline`].
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        Pipeline::new(self.inner.clone())
    }

    /// Returns the newest time of the cluster's groups, in milliseconds since the Unix epoch. Values expire by the time
    /// of their group, whatever the local wall clock shows.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no router answers before the deadline.
    pub async fn time_ms(&self) -> Result<u64, Error> {
        self.inner.time_ms(self.inner.until(None)).await
    }

    /// Looks up the outcome of a write whose response was lost.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// use fulcrum_client::{Error, Outcome};
    ///
    /// if let Err(Error::Unknown { write, .. }) = client.keyspace("orders").put("order:1", "paid").await {
    ///     let executed = matches!(client.outcome(&write).await?, Outcome::Known(_));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Request`] if the keyspace is leaderless, or if the group has no primary before the deadline.
    /// [`Error::Unreachable`] if no router answers before the deadline.
    pub async fn outcome(&self, write: &UnfinishedWrite) -> Result<Outcome, Error> {
        let request = v1::GetOutcomeRequest {
            keyspace: write.keyspace.clone(),
            key: write.key.clone(),
            idempotency: Some(write.key_guard.key.into()),
        };
        Outcome::from_wire(self.admin().call(request).await?)
    }
}

impl ClientInner {
    /// Sends a request. Retries until it succeeds, fails permanently or runs out of time.
    pub(crate) async fn call<Q: Unary>(&self, request: &Q, until: Instant) -> Result<Q::Answer, FinalError> {
        self.call_with(request, until, request.retries()).await
    }

    /// Like [`Self::call`], with other retry rules than those of the request's method.
    pub(crate) async fn call_with<Q: Unary>(
        &self,
        request: &Q,
        until: Instant,
        retries: Retries,
    ) -> Result<Q::Answer, FinalError> {
        let span = match Q::SPAN {
            Some(name) => self.start_span(name),
            None => Span::none(),
        };

        let mut call = ActiveCall::new(until, retries, span);
        let result = call.run(self, request).await;
        call.end_span(&result);
        result
    }

    /// Starts the span of a call, as a child of the caller's current span.
    pub(crate) fn start_span(&self, name: &'static str) -> Span {
        match self.config.trace_parent {
            Some(current_span) => trace::follow(SpanSide::Client, name, current_span()),
            None => Span::none(),
        }
    }

    /// Sends a write under a new idempotency key. All attempts use the same idempotency key. The closure `send` sends
    /// the request with a given idempotency key.
    pub(crate) async fn write<A, F: Future<Output = Result<A, FinalError>>>(
        &self,
        keyspace: &Keyspace,
        key: &bytes::Bytes,
        until: Instant,
        send: impl Fn(v1::IdempotencyKey) -> F,
    ) -> Result<(A, Arc<IdempotencyKeyGuard>), Error> {
        let mut has_renewed_id = false;
        loop {
            let key_guard = Arc::new(self.next_key(until).await?);
            match send(key_guard.key.into()).await {
                Ok(answer) => return Ok((answer, key_guard)),

                // The client id is too old, for example after the cluster's time jumped. Retry with a new id. This is
                // safe, because nothing was applied and no attempt has an unknown outcome.
                Err(FinalError::Rejected(RequestError::OutcomeExpired)) if !has_renewed_id => {
                    has_renewed_id = true;
                    self.current_id.retire(key_guard.key.client);
                }

                Err(FinalError::Unknown(reason)) => {
                    let write = UnfinishedWrite {
                        keyspace: keyspace.name.clone(),
                        key: key.clone(),
                        key_guard,
                        is_leaderless: keyspace.options.contexts.is_leaderless(),
                    };
                    return Err(Error::Unknown { reason, write });
                }
                Err(final_error) => return Err(final_error.into()),
            }
        }
    }

    /// Returns the next idempotency key. The client id in it is renewed periodically.
    pub(crate) async fn next_key(&self, until: Instant) -> Result<IdempotencyKeyGuard, Error> {
        Ok(self.client_id(until).await?.next_key())
    }

    /// Returns the id of a transaction that begins now.
    pub(crate) async fn transaction_id(&self, until: Instant) -> Result<TransactionId, Error> {
        Ok(self.client_id(until).await?.next_transaction(client_id::now()))
    }

    /// See [`Client::time_ms`].
    pub(crate) async fn time_ms(&self, until: Instant) -> Result<u64, Error> {
        Ok(self.client_id(until).await?.time_ms(client_id::now()))
    }

    /// Returns the current client id. Asks a router for a new one if there is none, or if it is due for renewal.
    async fn client_id(&self, until: Instant) -> Result<Arc<IssuedId>, Error> {
        if let Some(issued) = self.current_id.current() {
            // While another task requests a new id, the old one is still good.
            if !issued.needs_renewal(client_id::now()) || self.current_id.is_being_renewed() {
                return Ok(issued);
            }
        }
        self.renew_client_id(until).await
    }

    /// Asks a router for a new client id, unless another task has just done so.
    async fn renew_client_id(&self, until: Instant) -> Result<Arc<IssuedId>, Error> {
        let renewal = tokio::time::timeout_at(until, self.current_id.begin_renewal());
        let _one_at_a_time = renewal.await.map_err(|_| self.timeout_error())?;
        if let Some(issued) = self.current_id.current()
            && !issued.needs_renewal(client_id::now())
        {
            return Ok(issued);
        }

        let answer = self.call(&v1::OpenSessionRequest {}, until).await?;
        let issued = IssuedId::new(ClientId(answer.client), answer.issued_at_ms);
        self.current_id.set(issued.clone());
        Ok(issued)
    }

    /// Returns the time at which a request that starts now must end. `None` selects the default time limit.
    pub(crate) fn until(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + deadline.map_or(self.config.default_deadline(), |deadline| deadline.min(TIME_LIMIT_MAX))
    }

    /// The error of a request whose time ran out while it waited for another one, without an attempt of its own.
    pub(crate) fn timeout_error(&self) -> FinalError {
        let reasons: Option<Vec<String>> = self.routers.transports().map(|router| router.connect_error()).collect();
        match reasons {
            Some(reasons) => FinalError::Unreachable(reasons.join("; ")),
            None => FinalError::Rejected(RequestError::DeadlineExceeded),
        }
    }
}

/// The state of one call over all its attempts.
pub(crate) struct ActiveCall {
    until: Instant,
    retries: Retries,
    span: Span,
}

impl ActiveCall {
    pub(crate) fn new(until: Instant, retries: Retries, span: Span) -> Self {
        Self { until, retries, span }
    }

    pub(crate) fn until(&self) -> Instant {
        self.until
    }

    /// Sends attempts until one is answered, an error is final, or the time is up.
    async fn run<Q: Unary>(&mut self, client: &ClientInner, request: &Q) -> Result<Q::Answer, FinalError> {
        let mut other_routers = client.routers.count() - 1;
        while Instant::now() < self.until {
            let router = client.routers.choose();
            let link = client.routers.link(router);
            let mut answer = match request.clone().attempt(link, self.until, self.span.context()).await {
                Ok(answer) => answer,
                Err(failure) => {
                    self.prepare_retry(client, router, failure, request.writes()).await?;
                    continue;
                }
            };

            // The response to a batch reports its failures per item.
            let ItemErrors { errors, items } = Q::item_errors(&answer);
            Q::mark_in_doubt(&mut answer, &self.retries);
            let is_unreachable = |error: &RequestError| matches!(error, RequestError::Unreachable { .. });
            let has_reached_no_group = errors.len() == items && errors.iter().all(is_unreachable);
            let Some(failure) = errors.into_iter().map(AttemptError::Rejected).find(may_be_router_fault) else {
                return Ok(answer);
            };
            client.routers.observe_failure(router, &failure, self.until);

            // Each other router gets one attempt of a batch that had no effect.
            let has_time = Instant::now() + TRIAL_TIME < self.until;
            if !has_reached_no_group || other_routers == 0 || !has_time {
                return Ok(answer);
            }
            other_routers -= 1;
            self.prepare_retry(client, router, failure, request.writes()).await?;
        }

        // The time is up. The last failure explains that better than a timeout, if there was one.
        Err(if self.retries.failures() == 0 { client.timeout_error() } else { self.retries.last_error() })
    }

    /// Handles a failed attempt at `router`. Returns when the next attempt is due, or fails if there must be none.
    pub(crate) async fn prepare_retry(
        &mut self,
        client: &ClientInner,
        router: ChosenRouter,
        failure: AttemptError,
        writes: Option<WriteKinds<'_>>,
    ) -> Result<(), FinalError> {
        let failed_at = Instant::now();
        self.span.event(|| format!("attempt failed: {failure:?}").into());
        client.routers.observe_failure(router, &failure, self.until);
        if let RetryDecision::Fail(error) = self.retries.record_failure(failure) {
            return Err(error);
        }

        // Give up now if the pause would outlast the deadline.
        let pause = backoff::pause_after(self.retries.failures());
        if failed_at + pause >= self.until {
            return Err(self.retries.last_error());
        }
        tokio::time::sleep(pause).await;

        // Some keyspaces would apply a repeated write twice.
        if let Some(writes) = writes
            && self.retries.is_in_doubt()
        {
            let may_repeat = client.may_repeat(writes, failed_at, self.until).await;
            if !may_repeat {
                return Err(self.retries.last_error());
            }
        }
        Ok(())
    }

    /// Ends the span of the call.
    pub(crate) fn end_span<T>(self, result: &Result<T, FinalError>) {
        match result {
            Ok(_) => self.span.end(None),
            Err(error) => error.end_span(self.span),
        }
    }
}

impl FinalError {
    /// Ends the span of a call that has failed with this error.
    pub(crate) fn end_span(&self, span: Span) {
        let (code, reason) = match self {
            FinalError::Rejected(error) => return span.end(Some(error)),
            FinalError::Unknown(reason) => ("UNKNOWN", reason),
            FinalError::Unreachable(reason) => ("UNREACHABLE", reason),
        };
        let reason = reason.clone();
        span.end_with_error(SpanError { code, reason });
    }
}

impl From<FinalError> for Error {
    fn from(error: FinalError) -> Self {
        match error {
            FinalError::Rejected(error) => Error::Request(error),
            FinalError::Unknown(reason) => Error::Request(RequestError::Unknown { reason }),
            FinalError::Unreachable(reason) => Error::Unreachable { reason },
        }
    }
}
