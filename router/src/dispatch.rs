//! Sends a request to a group until it is answered, fails with a final error, or its deadline passes.
//!
//! If the slot of a one-key request moves, the request continues at the new owner, with the same idempotency key. Other
//! requests then end with `WrongGroup`, and their callers split them again.
//!
//! Requests of a keyspace that floods the router wait in a [`FairQueue`] before their first attempt.

mod levels;
mod released;

use crate::key_issuer::{IdempotencyKeyGuard, KeyIssuer};
use crate::metrics::{CompletedRequest, Metrics};
use crate::proof::{self, Violation};
use crate::requests::RoutedRequest;
use fulcrum_api::trace::{self, Span};
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::key::{LimitError, validate_keys, validate_writes};
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use fulcrum_server::fair_queue::{FairQueue, Response, Ticket, reply_cost};
use fulcrum_server::log_rate_limiter::LogRateLimiter;
use fulcrum_server::pools::Account;
use fulcrum_server::routing::levels::ReadHistory;
use fulcrum_server::routing::{
    AttemptError, Attempts, Backends, InFlightRequest, RequestKind, RequestOwner, RoutedRequestRef, RoutingTable,
    RoutingView, has_moved, requires_split, understood,
};
use fulcrum_server::threads::PerThread;
use fulcrum_types::{
    Answered, Mono, NodeId, Operation, Participant, Query, ReadRequest, RequestError, Slot, TraceContext, WriteRequest,
};
use parking_lot::Mutex;
use released::ReleasedRequests;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Sends decoded requests to the groups and checks the responses.
pub(crate) struct Dispatch {
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) backends: Backends,
    pub(crate) key_issuer: Arc<KeyIssuer>,
    pub(crate) metrics: Arc<Metrics>,
    released: PerThread<Arc<ReleasedRequests>>,
    rotation: AtomicU64,
    read_history: Mutex<ReadHistory>,
    in_flight_max: u32,
    waiting: Mutex<WaitingRequests>,
    /// Wakes [`Dispatch::release_waiting`] when a request has left its window.
    completed: Notify,
    /// The origin of the times in `waiting` and `read_history`.
    started: Instant,
    /// Limits the log lines about violated receipts.
    log_limiter: Mutex<LogRateLimiter>,
}

/// Passes a request that has waited to its thread.
type Start = Box<dyn FnOnce(Instant, Ticket) + Send>;

/// The requests that wait before their first attempt.
#[derive(Default)]
struct WaitingRequests {
    queue: FairQueue<Start>,
    /// Whether [`Dispatch::release_waiting`] runs.
    has_task: bool,
}

/// Callback for the result of a request. It is called exactly once, with the original request and the result.
pub(crate) trait RequestCallback: FnOnce(RoutedRequest, Result<Reply, RequestError>) + Send + 'static {}

impl<D: FnOnce(RoutedRequest, Result<Reply, RequestError>) + Send + 'static> RequestCallback for D {}

/// A client request in flight.
struct ClientRequest<D> {
    in_flight: InFlightGuard,
    request: RoutedRequest,
    account: Account,
    span: Span,
    /// The idempotency key that the router issued if the write had no key.
    _key_guard: Option<Box<IdempotencyKeyGuard>>,
    /// Time spent at earlier owners of the request's slot.
    earlier_time: Duration,
    /// Number of attempts at earlier owners of the request's slot.
    earlier_attempts: u32,
    /// Whether the response has a weaker level than the read asked for.
    is_lowered: bool,
    done: D,
}

/// Counts client requests as in flight until dropped.
struct InFlightGuard {
    dispatch: Arc<Dispatch>,
    requests: i64,
    ticket: Ticket,
    /// Set once the request has succeeded.
    response: Option<Response>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.dispatch.metrics.requests_in_flight.sub(self.requests);
        let now = self.dispatch.mono(Instant::now());
        let mut waiting = self.dispatch.waiting.lock();
        waiting.queue.complete(now, &self.ticket, self.response);
        if waiting.has_task {
            self.dispatch.completed.notify_one();
        }
    }
}

impl<D: RequestCallback> RequestOwner for ClientRequest<D> {
    fn request(&self) -> RoutedRequestRef<'_> {
        self.request.borrowed(self.span.context())
    }

    fn account(&self) -> &Account {
        &self.account
    }

    fn routes(&self) -> (&RoutingTable, &Backends) {
        let dispatch = &self.in_flight.dispatch;
        (&dispatch.table, &dispatch.backends)
    }

    fn check(&self, reply: Reply) -> Result<Reply, RequestError> {
        self.in_flight.dispatch.proved(&self.request, reply)
    }

    fn first_failed(&mut self, node: NodeId, failure: &AttemptError) {
        self.span.event(|| format!("{node} failed: {failure:?}").into());
    }

    fn complete(mut self, mut result: Result<Reply, RequestError>, attempts: &Attempts, first: NodeId, took: Duration) {
        let (took, count) = (self.earlier_time + took, self.earlier_attempts + attempts.count());
        let mut is_split_again = self.request.must_split(&result);
        if !is_split_again && matches!(result, Err(RequestError::WrongGroup { .. })) {
            let view = self.in_flight.dispatch.table.view();
            if self.request.follow_slot(&view) {
                (self.earlier_time, self.earlier_attempts) = (took, count);
                self.request.in_doubt = attempts.is_in_doubt();
                match self.request.adapt_to_mode() {
                    Ok(()) => return self.resubmit(&view),
                    Err(error) => result = Err(error),
                }
            } else {
                is_split_again = self.request.has_moved(&view);
            }
            if !is_split_again {
                result = result.map_err(|error| attempts.finally(error));
            }
        }
        let mut request = self.request;
        let result = result.map_err(|error| request.retryable_after_mode_change(error));
        if !is_split_again {
            let view = self.in_flight.dispatch.table.view();
            let left_zone = attempts.last_node().is_some_and(|node| view.is_outside_zone(node));
            let completed =
                CompletedRequest { left_zone, is_lowered: self.is_lowered, ..request.completed(took, count) };
            self.in_flight.dispatch.metrics.request(&completed, &result);
        }
        request.trace(self.span, first, count, &result);
        request.in_doubt = attempts.is_in_doubt();
        let node = attempts.last_node();
        self.in_flight.response = result.as_ref().ok().map(|reply| Response { cost: reply_cost(reply), node });
        // Release the in-flight count before calling `done`. `done` may split the request and resend its operations,
        // and they must not be counted twice.
        drop(self.in_flight);
        (self.done)(request, result);
    }
}

impl<D: RequestCallback> ClientRequest<D> {
    /// Starts the request again at the new owner of its slot.
    fn resubmit(mut self, view: &RoutingView) {
        let (dispatch, group) = (self.in_flight.dispatch.clone(), self.request.group);
        self.span.event(|| format!("the slot moved to {group}").into());
        let attempts = dispatch.attempts(&self.request);
        self.send(&dispatch.backends, view, Instant::now(), attempts);
    }

    /// Starts the first attempt. Only a read that accepts several levels needs a task for that.
    fn send(self, backends: &Backends, view: &RoutingView, now: Instant, attempts: Attempts) {
        let (Some(fallback), Operation::Read(read)) = (self.request.fallback.clone(), &self.request.operation) else {
            return InFlightRequest::submit(backends, view, now, attempts, self);
        };
        let read = read.clone();
        self.account.clone().spawn(self.read_at_best_level(read, fallback, now));
    }
}

impl RoutedRequest {
    /// Returns whether `view` assigns a slot of the request to another group.
    fn has_moved(&self, view: &RoutingView) -> bool {
        has_moved(&view.map, Participant::new(self.keyspace.id, self.group), &self.operation)
    }

    /// Returns the slot of a request for one key.
    fn slot(&self) -> Option<Slot> {
        match &self.operation {
            Operation::Read(ReadRequest { query: Query::Get { keys, .. }, .. }) if keys.len() == 1 => {
                Some(self.keyspace.slot_of(&keys[0]))
            }
            Operation::Write(requests) => match &requests[..] {
                [WriteRequest { ops, .. }] if ops.len() == 1 => Some(self.keyspace.slot_of(&ops[0].key)),
                _ => None,
            },
            Operation::Outcome { slot, .. } => Some(*slot),
            _ => None,
        }
    }

    /// Addresses a one-key request to the owner of its slot in `view`. Returns whether that is another group.
    pub(crate) fn follow_slot(&mut self, view: &RoutingView) -> bool {
        let Some((slot, keyspace)) = self.slot().zip(view.map.keyspace(self.keyspace.id)) else {
            return false;
        };
        let group = keyspace.slots.group_of(slot);
        if group == self.group {
            return false;
        }
        (self.keyspace, self.group) = (keyspace.clone(), group);
        let seen = self.session.as_ref().and_then(|token| token.groups.get(&group).copied());
        match &mut self.operation {
            Operation::Read(read) => {
                let clock = self.session.as_ref().and_then(|token| token.clocks.get(&group));
                (read.seen, read.seen_clock) = (seen, clock.cloned().unwrap_or_default());
                self.kind = RequestKind::of_read(read.level, seen);
            }
            Operation::Write(requests) => requests.iter_mut().for_each(|request| request.seen = seen),
            _ => {}
        }
        true
    }

    /// Rejects a request that the mode of its group cannot serve. Forbids retries that a `leaderless` group could
    /// apply again.
    fn adapt_to_mode(&mut self) -> Result<(), RequestError> {
        self.keyspace.check_operation(&self.operation)?;
        let options = &self.keyspace.options;
        if options.mode.is_ordered() || self.operation.write_ops().all(|op| options.may_repeat(op)) {
            return Ok(());
        }
        self.kind = RequestKind::Write { idempotent: false };
        if self.in_doubt {
            // The slot's earlier owner may have applied the write. The client is told that the outcome is unknown.
            Err(RequestError::SlotMoving)
        } else {
            Ok(())
        }
    }

    /// Returns the number of client requests that this request contains.
    fn requests(&self) -> usize {
        self.operation.requests()
    }

    /// Returns whether this is a coalesced request that must be split after this result. Its operations are then sent
    /// alone.
    pub(crate) fn must_split(&self, result: &Result<Reply, RequestError>) -> bool {
        self.requests() > 1 && result.as_ref().is_err_and(requires_split)
    }

    /// Converts `IllegalLevel` to a retryable error if the keyspace's mode has changed since the router chose the read
    /// level. If the client relies on the default level, its retry uses the new default. If the client specified the
    /// level explicitly, its retry fails with a final error.
    fn retryable_after_mode_change(&self, error: RequestError) -> RequestError {
        match error {
            RequestError::IllegalLevel { level, mode } if mode != self.keyspace.options.mode => {
                let (bound, hint) = (None, None);
                RequestError::CannotServe { level, bound, hint }
            }
            error => error,
        }
    }

    fn completed(&self, took: Duration, attempts: u32) -> CompletedRequest<'_> {
        CompletedRequest {
            keyspace: &self.keyspace,
            group: self.group,
            left_zone: false,
            is_lowered: false,
            kind: self.kind,
            operation: self.name,
            requests: self.requests(),
            took,
            attempts,
        }
    }

    /// Records the result in the span and ends it.
    fn trace(&self, mut span: Span, node: NodeId, attempts: u32, result: &Result<Reply, RequestError>) {
        if span.is_recorded() {
            span.set_rpc("fulcrum.internal.v1.Shard", "Exchange");
            span.set("db.operation.name", self.name);
            span.set("fulcrum.keyspace", self.keyspace.name.clone());
            span.set("fulcrum.group", self.group.number());
            span.set("fulcrum.first_node", node.0);
            span.set("fulcrum.attempts", u64::from(attempts));
        }
        span.end(result.as_ref().err());
    }

    fn borrowed(&self, trace: Option<TraceContext>) -> RoutedRequestRef<'_> {
        RoutedRequestRef {
            to: Participant::new(self.keyspace.id, self.group),
            operation: &self.operation,
            kind: self.kind,
            until: self.until,
            passthrough: self.passthrough,
            trace,
        }
    }
}

impl Dispatch {
    pub(crate) fn new(
        table: Arc<RoutingTable>,
        backends: Backends,
        key_issuer: Arc<KeyIssuer>,
        metrics: Metrics,
        in_flight_max: u32,
    ) -> Self {
        Self {
            table,
            backends,
            key_issuer,
            metrics: Arc::new(metrics),
            released: PerThread::default(),
            rotation: AtomicU64::new(0),
            read_history: Mutex::default(),
            in_flight_max,
            waiting: Mutex::default(),
            completed: Notify::new(),
            started: Instant::now(),
            log_limiter: Mutex::default(),
        }
    }

    /// Sends a request until it is answered, fails with a final error, or its deadline passes. Calls `done` with the
    /// result. A request needs its own task and timer only if an attempt fails.
    /// `asked_by` is the caller's span, if the trace is recorded.
    pub(crate) fn submit(
        self: &Arc<Self>,
        view: &RoutingView,
        now: Instant,
        mut request: RoutedRequest,
        asked_by: Option<TraceContext>,
        done: impl RequestCallback,
    ) {
        let valid = within_limits(&request.operation).and_then(|()| request.adapt_to_mode());
        let attempts = self.attempts(&request);
        let admitted = valid.and_then(|()| self.admit(now, &request));
        let in_flight = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                let refused = Err(attempts.finally(error));
                self.metrics.request(&request.completed(Duration::ZERO, 0), &refused);
                return done(request, refused);
            }
        };
        let key_guard = self.key_for(&mut request.operation);
        let attempts = match request.requests() {
            1 => attempts,
            _ => attempts.coalesced(),
        };
        let mut submitted = ClientRequest {
            in_flight,
            request,
            account: Account::current(),
            span: trace::follow(trace::SpanSide::Client, "forward", asked_by),
            _key_guard: key_guard.map(Box::new),
            earlier_time: Duration::ZERO,
            earlier_attempts: 0,
            is_lowered: false,
            done,
        };
        let (ticket, deadline) = (submitted.in_flight.ticket, submitted.request.until - now);
        let mut waiting = self.waiting.lock();
        if waiting.queue.start(&mut submitted.in_flight.ticket) {
            drop(waiting);
            if let Some(released) = self.released.existing() {
                released.send_all();
            }
            return submitted.send(&self.backends, view, now, attempts);
        }
        let released = self.released.local(ReleasedRequests::new).clone();
        let start = move |later: Instant, started: Ticket| {
            submitted.in_flight.ticket = started;
            let dispatch = submitted.in_flight.dispatch.clone();
            submitted.earlier_time = later - now;
            released.push(move || submitted.send(&dispatch.backends, &dispatch.table.view(), later, attempts));
        };
        waiting.queue.push(&ticket, deadline, Box::new(start));
        if !std::mem::replace(&mut waiting.has_task, true) {
            drop(waiting);
            tokio::spawn(self.clone().release_waiting());
        }
    }

    /// Sends the waiting requests when their time has come. Ends when none is left.
    async fn release_waiting(self: Arc<Self>) {
        loop {
            let now = Instant::now();
            let pause = {
                let mut waiting = self.waiting.lock();
                while let Some((ticket, start)) = waiting.queue.pop(self.mono(now)) {
                    start(now, ticket);
                }
                let pause = waiting.queue.idle_for(self.mono(now));
                waiting.has_task = pause.is_some();
                pause
            };
            let Some(pause) = pause else { return };
            let _ = tokio::time::timeout_at(now + pause, self.completed.notified()).await;
        }
    }

    /// Whether more than half of the allowed requests are in flight.
    pub(crate) fn is_crowded(&self) -> bool {
        self.metrics.requests_in_flight.get() > i64::from(self.in_flight_max / 2)
    }

    fn mono(&self, now: Instant) -> Mono {
        Mono(0) + (now - self.started)
    }

    fn attempts(&self, request: &RoutedRequest) -> Attempts {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        Attempts::new(request.group, request.kind, rotation).of_doubt(request.in_doubt)
    }

    /// Like [`Self::submit`], but waits for the result.
    pub(crate) async fn run(
        self: &Arc<Self>,
        request: RoutedRequest,
        asked_by: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        self.run_part(request, asked_by).await.0
    }

    /// Like [`Self::run`], for a request that the caller splits again after `WrongGroup`. Also returns whether an
    /// attempt may have been applied.
    pub(crate) async fn run_part(
        self: &Arc<Self>,
        request: RoutedRequest,
        asked_by: Option<TraceContext>,
    ) -> (Result<Reply, RequestError>, bool) {
        let (answer, answered) = oneshot::channel();
        let kind = request.kind;
        let done = move |request: RoutedRequest, result| {
            // The caller may have dropped the receiver.
            let _ = answer.send((result, request.in_doubt));
        };
        self.submit(&self.table.view(), Instant::now(), request, asked_by, done);
        answered.await.unwrap_or_else(|_| {
            let reason = "the router is shutting down".into();
            (Err(kind.final_error(RequestError::Unknown { reason })), true)
        })
    }

    /// Like [`Self::run`], for a response that the router decodes itself.
    pub(crate) async fn ask(
        self: &Arc<Self>,
        request: RoutedRequest,
        asked_by: Option<TraceContext>,
    ) -> Result<Answered, RequestError> {
        understood(self.run(request, asked_by).await?)
    }

    /// Adds the router's own idempotency key to a write that has no key, so that the write can be repeated safely.
    fn key_for(&self, operation: &mut Operation) -> Option<IdempotencyKeyGuard> {
        let Operation::Write(requests) = operation else {
            return None;
        };
        // Only a single write can lack an idempotency key. Coalesced writes got their keys when they were buffered.
        let [WriteRequest { idempotency, .. }] = &mut requests[..] else {
            return None;
        };
        if idempotency.is_some() {
            return None;
        }
        let key_guard = self.key_issuer.next();
        *idempotency = Some(key_guard.key);
        Some(key_guard)
    }

    /// Counts the requests as in flight. Above the in-flight limit, rejects them at once instead of letting them queue.
    fn admit(self: &Arc<Self>, now: Instant, request: &RoutedRequest) -> Result<InFlightGuard, RequestError> {
        let (keyspace, requests) = (request.keyspace.id, i64::try_from(request.requests()).unwrap_or(i64::MAX));
        let others = usize::try_from(self.metrics.requests_in_flight.get().saturating_add(requests - 1)).unwrap_or(0);
        let mut waiting = self.waiting.lock();
        if waiting.queue.is_full(keyspace, others, self.in_flight_max as usize) {
            return Err(RequestError::Overloaded);
        }
        self.metrics.requests_in_flight.add(requests);
        Ok(InFlightGuard {
            dispatch: self.clone(),
            requests,
            ticket: waiting.queue.arrive(self.mono(now), keyspace, &request.operation),
            response: None,
        })
    }

    /// Runs a request that the router itself originates, until it completes. It is not counted as a client request.
    pub(crate) async fn run_uncounted(&self, request: &RoutedRequest, started: Instant) -> Result<Reply, RequestError> {
        within_limits(&request.operation)?;
        let mut attempts = Attempts::new(request.group, request.kind, 0);
        let routed = request.borrowed(None);
        let next = routed.next(&self.table, &self.backends, &mut attempts);
        let reply = routed.run(&self.table, &self.backends, &mut attempts, next, started).await?;
        self.proved(request, reply)
    }

    /// Returns the response if its receipt proves the requested guarantees. Otherwise discards it and returns an error.
    fn proved(&self, request: &RoutedRequest, reply: Reply) -> Result<Reply, RequestError> {
        match proof::check(&self.table, request, &reply) {
            Ok(()) => Ok(reply),
            Err(violation) => Err(self.violated(request, &violation)),
        }
    }

    /// Counts and logs a violated receipt. Returns the error for the client.
    fn violated(&self, request: &RoutedRequest, violation: &Violation) -> RequestError {
        self.metrics.receipt_violated(violation.reason);
        let now = self.key_issuer.clock().now().mono;
        let (shown, suppressed) = {
            let mut limiter = self.log_limiter.lock();
            limiter.one_more(now)
        };
        if suppressed > 0 {
            tracing::error!(suppressed, "suppressed earlier log lines about invalid receipts");
        }
        if shown {
            let (replica, at) = violation.by.unzip();
            tracing::error!(
                keyspace = request.keyspace.name,
                group = %request.group,
                replica = replica.map(|node| node.0),
                epoch = at.map(|at| at.epoch.0),
                index = at.map(|at| at.index.0),
                operation = request.name,
                reason = %violation.reason,
                "withheld a response: its receipt does not prove the requested guarantees; see docs/runbooks/receipt-violated.md"
            );
        }
        let reason = violation.to_string();
        match request.kind {
            RequestKind::Read(_) | RequestKind::ReadAtPrimary(_) => RequestError::ReceiptViolated { reason },
            RequestKind::Write { .. } => RequestError::Unknown { reason },
        }
    }
}

/// Rejects a request that exceeds a size limit. Every group would reject it, so it is not sent.
fn within_limits(operation: &Operation) -> Result<(), RequestError> {
    match operation {
        Operation::Write(requests) => validate_writes(requests.iter().flat_map(|request| &request.ops))?,
        Operation::Read(read) => match &read.query {
            Query::Get { keys, .. } => validate_keys(keys)?,
            Query::Scan(scan) | Query::Current(scan) => {
                validate_bound(&scan.range.start).and(validate_bound(&scan.range.end))?;
            }
            Query::Changes(_) => {}
        },
        Operation::Transaction(_) | Operation::Outcome { .. } | Operation::Cut(_) | Operation::Move(_) => {}
    }
    Ok(())
}

/// Checks an end of a range, which goes to every group. The successor of the longest key is one byte longer.
pub(crate) fn validate_bound(bound: &[u8]) -> Result<(), LimitError> {
    if bound.len() > MAX_KEY_BYTES + 1 { Err(LimitError::KeyTooLong(bound.len())) } else { Ok(()) }
}

#[cfg(test)]
pub(crate) mod tests;
