//! The state that all handles of a client share, and the loop that sends a request until it succeeds or fails.
//!
//! [`ClientInner::call`] opens the span, and runs an [`ActiveCall`]. The [`ActiveCall`] sends attempts. After each
//! failure, [`Retries`] decides whether and where to try again.

mod planned_changes;

use crate::connection::config::Config;
use crate::connection::routers::{ChosenRouter, Routers, may_be_router_fault};
use crate::connection::rpc::Telemetry;
use crate::dispatch::backoff;
use crate::dispatch::contexts::KnownKeyspaces;
use crate::dispatch::current_id::{CurrentId, IdState};
use crate::dispatch::history::CallHistory;
use crate::dispatch::mirrors::{Mirrors, WriteNotice};
use crate::dispatch::repeats::{RepeatRules, WriteKinds};
use crate::dispatch::retry::{FinalError, Retries, RetryDecision, describe_failure};
use crate::dispatch::unary::{ItemErrors, Unary};
use crate::timers::{TIME_LIMIT_MAX, TRIAL_TIME};
use crate::values::client_id::{self, IdempotencyKeyGuard, IssuedId};
use crate::values::error::Error;
use fulcrum_api::trace::{self, Span, SpanSide};
use fulcrum_api::wire::v1;
use fulcrum_types::{AttemptError, RequestError, TransactionId};
use futures::future::BoxFuture;
use planned_changes::PlannedChanges;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The state that all clones of a client and all their handles share.
pub(crate) struct ClientInner {
    pub(crate) config: Config,
    pub(crate) routers: Routers,
    pub(crate) current_id: CurrentId,
    pub(crate) keyspaces: KnownKeyspaces,
    pub(crate) mirrors: Mirrors,
    /// Each call that renews or ends the snapshot of a read holds a receiver.
    pub(crate) background_calls: watch::Sender<()>,
    planned: PlannedChanges,
    /// For the tasks in `planned`.
    this: Weak<Self>,
}

impl ClientInner {
    pub(crate) fn new(config: Config) -> Result<Arc<Self>, Error> {
        let routers = Routers::new(&config)?;
        Ok(Arc::new_cyclic(|this| Self {
            config,
            routers,
            current_id: CurrentId::default(),
            keyspaces: KnownKeyspaces::default(),
            mirrors: Mirrors::default(),
            background_calls: watch::Sender::new(()),
            planned: PlannedChanges::default(),
            this: this.clone(),
        }))
    }

    /// Sends a request. Retries until it succeeds, fails permanently or runs out of time.
    pub(crate) async fn call<Q: Unary>(&self, request: &Q, until: Instant) -> Result<Q::Answer, FinalError> {
        let notice = WriteNotice::new(|| request.note_writes(&self.mirrors));
        let result = self.call_with(request, until, request.retries(), &CallHistory::new()).await;
        notice.end(matches!(result, Ok(_) | Err(FinalError::Unknown(_))));
        result
    }

    /// Like [`Self::call`], with its own retry rules, or as a part of a longer call. It tells no mirror.
    pub(crate) async fn call_with<Q: Unary>(
        &self,
        request: &Q,
        until: Instant,
        retries: Retries,
        history: &CallHistory,
    ) -> Result<Q::Answer, FinalError> {
        let span = match Q::SPAN {
            Some(name) => self.start_span(name),
            None => Span::none(),
        };

        let mut call = ActiveCall::new(until, retries, span);
        let result = call.run(self, request, history).await;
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

    /// Returns the next idempotency key. The client id in it is renewed periodically.
    pub(crate) async fn next_key(&self, until: Instant) -> Result<IdempotencyKeyGuard, Error> {
        Ok(self.client_id(until).await?.next_key())
    }

    /// Returns the id of a transaction that begins now.
    pub(crate) async fn transaction_id(&self, until: Instant) -> Result<TransactionId, Error> {
        Ok(self.client_id(until).await?.next_transaction(client_id::now()))
    }

    /// See [`Client::time_ms`](crate::Client::time_ms).
    pub(crate) async fn time_ms(&self, until: Instant) -> Result<u64, Error> {
        Ok(self.client_id(until).await?.time_ms(client_id::now()))
    }

    /// Returns the current client id. Asks a router for a new one if there is none, or if it is due for renewal.
    async fn client_id(&self, until: Instant) -> Result<Arc<IssuedId>, Error> {
        match self.current_id.state() {
            IdState::Fresh(issued) => Ok(issued),
            IdState::Due(issued) => {
                self.renew_in_background();
                Ok(issued)
            }
            // The box keeps the futures of all writes small.
            IdState::Missing => Box::pin(self.renew_client_id(until)).await,
        }
    }

    /// Asks a router for a new client id, unless another task has just done so.
    pub(crate) async fn renew_client_id(&self, until: Instant) -> Result<Arc<IssuedId>, Error> {
        let renewal = tokio::time::timeout_at(until, self.current_id.begin_renewal());
        let _one_at_a_time = renewal.await.map_err(|_| self.timeout_error())?;
        if let IdState::Fresh(issued) = self.current_id.state() {
            return Ok(issued);
        }
        Ok(self.adopt_id(self.call(&v1::OpenSessionRequest {}, until).await?))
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

    /// Whether the writes may be repeated, according to a router that was asked after `failed_at`. Returns false if no
    /// router answers before `until`. The future is boxed, because the retry loop calls itself through it.
    fn may_repeat<'a>(&'a self, writes: WriteKinds<'a>, failed_at: Instant, until: Instant) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let known = self.keyspaces.contexts_of(writes.keyspace);
            let Ok(mut rules) = tokio::time::timeout_at(until, known.repeat_rules.lock()).await else { return false };

            // Another write may have asked while this one waited for the lock.
            if let Some(recent) = *rules
                && recent.apply_to_failure_at(failed_at)
            {
                return recent.allow(writes);
            }

            let Some(current) = self.fetch_repeat_rules(writes.keyspace, until).await else { return false };
            *rules = Some(current);
            current.allow(writes)
        })
    }

    async fn fetch_repeat_rules(&self, keyspace: &str, until: Instant) -> Option<RepeatRules> {
        let asked_at = Instant::now();
        let request = v1::GetKeyspaceRequest { name: keyspace.to_owned(), required: None };
        let keyspace = self.call(&request, until).await.ok()?;
        Some(RepeatRules::of(&keyspace, asked_at))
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

    /// Sends attempts until one is answered, an error is final, or the time is up.
    async fn run<Q: Unary>(
        &mut self,
        client: &ClientInner,
        request: &Q,
        history: &CallHistory,
    ) -> Result<Q::Answer, FinalError> {
        // A call without a span of its own, such as an operator's, still belongs to the caller's trace.
        let trace = match Q::SPAN {
            Some(_) => self.span.context(),
            None => client.config.trace_parent.and_then(|current_span| current_span()?.if_sampled()),
        };
        let mut other_routers = client.routers.count() - 1;
        while Instant::now() < self.until {
            let router = client.routers.choose();
            let link = client.routers.link(router);
            let (message, in_flight) = history.begin_request();
            let telemetry = Telemetry { trace, history: message };
            let mut answer = match request.clone().attempt(link, self.until, telemetry).await {
                Ok(answer) => answer,
                Err(failure) => {
                    in_flight.end(Some(&failure));
                    self.prepare_retry(client, router, failure, request.writes()).await?;
                    continue;
                }
            };
            in_flight.end(None);

            // The response to a batch reports its failures per item.
            let ItemErrors { errors, items } = Q::item_errors(&answer);
            Q::mark_in_doubt(&mut answer, &self.retries);
            let is_unreachable = |error: &RequestError| matches!(error, RequestError::Unreachable { .. });
            let has_reached_no_group = errors.len() == items && errors.iter().all(is_unreachable);
            let Some(failure) = errors.into_iter().map(AttemptError::Rejected).find(may_be_router_fault) else {
                return Ok(answer);
            };
            client.observe_failure(router, &failure, self.until);

            // Each other router gets one attempt of a batch that had no effect.
            let has_time = Instant::now() + TRIAL_TIME < self.until;
            if !has_reached_no_group || other_routers == 0 || !has_time {
                return Ok(answer);
            }
            other_routers -= 1;
            history.observe(Some(&failure));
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
        self.span.event(|| describe_failure(&failure).into());
        client.observe_failure(router, &failure, self.until);

        // Give up now if the pause would outlast the deadline.
        let pause = backoff::pause_after(self.retries.failures() + 1);
        if failed_at + pause >= self.until {
            return Err(self.retries.record_last_failure(failure));
        }
        if let RetryDecision::Fail(error) = self.retries.record_failure(failure) {
            return Err(error);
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
    pub(crate) fn end_span<T>(&mut self, result: &Result<T, FinalError>) {
        let span = std::mem::take(&mut self.span);
        match result {
            Ok(_) => span.end(None),
            Err(error) => error.end_span(span),
        }
    }
}
