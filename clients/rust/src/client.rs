//! The client: state shared by all its handles, and the loop that sends a request until it succeeds or fails.

use crate::admin::Admin;
use crate::answer::Outcome;
use crate::backoff::Backoff;
use crate::causal::KnownKeyspaces;
use crate::client_id::{self, CurrentId, IdempotencyKeyGuard, IssuedId};
use crate::config::Config;
use crate::error::{Error, UnfinishedWrite};
use crate::keyspace::Keyspace;
use crate::pipeline::Pipeline;
use crate::retry::{FinalError, Retries, RetryDecision};
use crate::routers::Routers;
use crate::rpc::Unary;
use crate::smart::{DirectError, SmartRouting};
use crate::transport::Transport;
use fulcrum_api::routing::AttemptError;
use fulcrum_api::trace::{self, Failed, Span, SpanSide};
use fulcrum_api::wire::v1;
use fulcrum_types::{ClientId, NodeId, RequestError, TransactionId};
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

pub(crate) struct ClientInner {
    pub(crate) config: Config,
    pub(crate) routers: Arc<Routers>,
    pub(crate) backoff: Backoff,
    pub(crate) current_id: CurrentId,
    pub(crate) keyspaces: KnownKeyspaces,
    pub(crate) smart: Option<SmartRouting>,
}

impl Client {
    /// Connects to a router. Every request goes through a router.
    ///
    /// # Errors
    /// An address is invalid, or no router answers before the default deadline.
    pub async fn connect(config: Config) -> Result<Self, Error> {
        Self::start(config, false).await
    }

    /// Connects to a router and keeps a copy of the cluster map up to date. Requests for one key then go directly to a
    /// shard-node that can serve them. All other requests go through a router.
    ///
    /// # Errors
    /// An address is invalid, or no router answers before the default deadline.
    pub async fn connect_smart(config: Config) -> Result<Self, Error> {
        Self::start(config, true).await
    }

    async fn start(config: Config, smart: bool) -> Result<Self, Error> {
        if config.routers().is_empty() {
            return Err(Error::Config {
                reason: "no router address configured; use Config::new(\"http://host:port\")".into(),
            });
        }
        let routers = Arc::new(Routers::new(&config)?);
        let until = Instant::now() + config.default_deadline();
        let smart = if smart { Some(SmartRouting::start(&config, routers.clone(), until).await?) } else { None };
        let inner = ClientInner {
            config,
            routers,
            backoff: Backoff::new(),
            current_id: CurrentId::default(),
            keyspaces: KnownKeyspaces::default(),
            smart,
        };
        inner.renew_client_id(until).await?;
        Ok(Self { inner: Arc::new(inner) })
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

    /// Opens a pipeline: a stream for many small requests. A pipeline is by far the fastest way to send such requests.
    /// See [`Pipeline`].
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        Pipeline::start(self.clone())
    }

    /// Returns the newest time of the cluster's groups, in milliseconds since the Unix epoch. Values expire by the time
    /// of their group, whatever the local wall clock shows.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no router answers before the deadline.
    pub async fn time_ms(&self) -> Result<u64, Error> {
        let issued = self.inner.client_id(self.inner.until(None)).await?;
        Ok(issued.time_ms(client_id::now()))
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
    /// Sends a request, directly to a shard-node if possible. Retries until the request succeeds, fails permanently or
    /// runs out of time.
    pub(crate) async fn call<Q: Unary>(&self, request: Q, until: Instant) -> Result<Q::Answer, FinalError> {
        self.call_borrowed(&request, until).await
    }

    /// Like [`Self::call`], for a request that the caller still needs.
    pub(crate) async fn call_borrowed<Q: Unary>(&self, request: &Q, until: Instant) -> Result<Q::Answer, FinalError> {
        let mut span = self.begin(Q::SPAN);
        let result = self.call_in(&mut span, request, until).await;
        end(span, result)
    }

    async fn call_in<Q: Unary>(&self, span: &mut Span, request: &Q, until: Instant) -> Result<Q::Answer, FinalError> {
        if let Some(smart) = &self.smart
            && let Some(route) = smart.route(request)
        {
            match smart.call(route, request, until, span).await {
                Ok(answer) => return Ok(answer),
                Err(DirectError::Final(final_error)) => return Err(final_error),
                Err(DirectError::AskRouter(retries)) => {
                    return self.call_router_in(span, request, until, retries).await;
                }
            }
        }
        let retries = Retries::new(request.is_write());
        self.call_router_in(span, request, until, retries).await
    }

    pub(crate) async fn call_router<Q: Unary>(
        &self,
        request: Q,
        until: Instant,
        retries: Retries,
    ) -> Result<Q::Answer, FinalError> {
        let mut span = self.begin(Q::SPAN);
        let result = self.call_router_in(&mut span, &request, until, retries).await;
        end(span, result)
    }

    async fn call_router_in<Q: Unary>(
        &self,
        span: &mut Span,
        request: &Q,
        until: Instant,
        mut retries: Retries,
    ) -> Result<Q::Answer, FinalError> {
        let mut failed_at = retries.is_in_doubt().then(Instant::now);
        loop {
            if let Some(failed_at) = failed_at
                && let Some(writes) = request.writes()
                && !self.may_repeat(writes, failed_at, until).await
            {
                return Err(retries.out_of_time());
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(retries.out_of_time());
            }
            let chosen = self.routers.choose();
            let failure = match request.clone().ask(&chosen.link, left, span.context()).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            span.event(|| format!("attempt failed: {failure:?}").into());
            match retries.after(failure) {
                RetryDecision::Again { elsewhere } => {
                    failed_at = retries.is_in_doubt().then(Instant::now);
                    if elsewhere {
                        self.routers.failed(&chosen);
                    }
                    let pause = self.backoff.pause(retries.failed());
                    if Instant::now() + pause >= until {
                        return Err(retries.out_of_time());
                    }
                    tokio::time::sleep(pause).await;
                }
                RetryDecision::Fail(final_error) => return Err(final_error),
            }
        }
    }

    /// Starts the span of a call, as a child of the caller's current span.
    pub(crate) fn begin(&self, name: Option<&'static str>) -> Span {
        match (name, self.config.trace_parent) {
            (Some(name), Some(parent)) => trace::follow(SpanSide::Client, name, parent()),
            _ => Span::none(),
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
        let mut renewed = false;
        loop {
            let key_guard = Arc::new(self.next_key(until).await?);
            match send(key_guard.key.into()).await {
                Ok(answer) => return Ok((answer, key_guard)),
                // The client id is too old, for example after the cluster's time jumped. Retry with a new id. This is
                // safe, because nothing was applied and no attempt has an unknown outcome.
                Err(FinalError::Rejected(RequestError::OutcomeExpired)) if !renewed => {
                    renewed = true;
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
        Ok(self.client_id(until).await?.next())
    }

    /// Returns the id of a transaction that begins now.
    pub(crate) async fn transaction_id(&self, until: Instant) -> Result<TransactionId, Error> {
        Ok(self.client_id(until).await?.begin(client_id::now()))
    }

    async fn client_id(&self, until: Instant) -> Result<Arc<IssuedId>, Error> {
        match self.current_id.current() {
            Some(issued) if !issued.aged(client_id::now()) => return Ok(issued),
            // Another task is already requesting a new id. Use the old id until the new one arrives.
            Some(issued) if self.current_id.opening.try_lock().is_err() => return Ok(issued),
            _ => {}
        }
        self.renew_client_id(until).await
    }

    async fn renew_client_id(&self, until: Instant) -> Result<Arc<IssuedId>, Error> {
        let _one_at_a_time = self.current_id.opening.lock().await;
        if let Some(issued) = self.current_id.current()
            && !issued.aged(client_id::now())
        {
            return Ok(issued);
        }
        let answer = self.call_router(v1::OpenSessionRequest {}, until, Retries::new(false)).await?;
        let issued = IssuedId::new(ClientId(answer.client), answer.issued_at_ms);
        self.current_id.set(issued.clone());
        Ok(issued)
    }

    /// A connection to a shard-node.
    pub(crate) fn node_channel(&self, node: NodeId) -> Result<Transport, AttemptError> {
        match &self.smart {
            Some(smart) => Ok(smart.link(node)?.transport.clone()),
            None => Err(AttemptError::NotSent("this client sends requests only to routers".into())),
        }
    }

    pub(crate) fn until(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + deadline.unwrap_or(self.config.default_deadline())
    }
}

/// Ends the span of a call with the result of the call.
fn end<T>(span: Span, result: Result<T, FinalError>) -> Result<T, FinalError> {
    match &result {
        Ok(_) => span.end(None),
        Err(final_error) => final_error.end(span),
    }
    result
}

impl FinalError {
    pub(crate) fn end(&self, span: Span) {
        let (code, reason) = match self {
            FinalError::Rejected(error) => return span.end(Some(error)),
            FinalError::Unknown(reason) => ("UNKNOWN", reason),
            FinalError::Unreachable(reason) => ("UNREACHABLE", reason),
        };
        let reason = reason.clone();
        span.end_badly(Failed { code, reason });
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
