//! Sends a request to a group until it is answered, fails with a final error, or its deadline passes.
//!
//! [`Dispatch::submit`] takes a [`RoutedRequest`] through these steps:
//!
//! 1. [`admission`] rejects it if the router is full, and delays it if its keyspace floods the router.
//! 2. A write without an idempotency key gets one from the [`key_issuer`], so that it can be retried.
//! 3. A [`Requester`] waits for the result of its attempts. [`levels`] runs the reads that accept several levels.
//! 4. [`proof`] checks that the receipt of the response proves the requested guarantees.

pub(crate) mod key_issuer;

mod admission;
mod applied;
mod levels;
mod proof;
mod released;
mod requester;

pub(crate) use applied::KnownPositions;
pub(crate) use fulcrum_routing::{RoutedRequest, find_keyspace, validate_bound};

use crate::metrics::{CompletedRequest, Metrics};
use crate::staleness::Sampler;
use admission::{Admission, Permit};
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::levels::ReadHistory;
use fulcrum_routing::{Attempts, Backends, RequestKind, RoutingTable, RoutingView, StreamedGroupClient};
use fulcrum_server::log_rate_limiter::LogRateLimiter;
use fulcrum_server::telemetry::in_trace;
use fulcrum_types::{Answered, GroupId, MapVersion, Mode, Mono, NodeId, RequestError, TraceContext};
use key_issuer::KeyIssuer;
use parking_lot::Mutex;
use proof::Violation;
use requester::Requester;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Sends decoded requests to the groups and checks the responses.
pub(crate) struct Dispatch {
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) backends: Backends,
    pub(crate) key_issuer: Arc<KeyIssuer>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) sampler: Arc<Sampler>,
    pub(crate) positions: Arc<KnownPositions>,
    /// Whether the requests count as the traffic of clients.
    pub(crate) is_counted: bool,
    /// Makes the attempts, with `table` and `backends`.
    groups: Arc<StreamedGroupClient>,
    admission: Arc<Admission>,
    /// Whether near backups may serve linearizable gets.
    local_reads: bool,
    /// Counts the requests, to spread them over equally good replicas.
    rotation: AtomicU64,
    /// The recent latencies by which reads choose their levels.
    read_history: Mutex<ReadHistory>,
    /// The origin of the times in `admission` and `read_history`.
    started: Instant,
    /// Limits the log lines about violated receipts.
    log_limiter: Mutex<LogRateLimiter>,
}

/// Callback for the result of a request. It is called exactly once, with the original request and the result.
pub(crate) trait RequestCallback: FnOnce(RoutedRequest, Result<Reply, RequestError>) + Send + 'static {}

impl<D: FnOnce(RoutedRequest, Result<Reply, RequestError>) + Send + 'static> RequestCallback for D {}

/// The result of [`Dispatch::run_part`].
pub(crate) struct PartResult {
    pub(crate) result: Result<Reply, RequestError>,
    /// Whether an attempt may have been applied.
    pub(crate) in_doubt: bool,
}

impl Dispatch {
    pub(crate) fn new(
        table: Arc<RoutingTable>,
        backends: Backends,
        key_issuer: Arc<KeyIssuer>,
        metrics: Metrics,
        in_flight_max: u32,
    ) -> Self {
        let admission = Admission::new(in_flight_max as usize, metrics.requests_in_flight.clone(), backends.contact());
        Self {
            is_counted: true,
            groups: Arc::new(StreamedGroupClient::new(table.clone(), backends.clone())),
            admission: Arc::new(admission),
            table,
            backends,
            key_issuer,
            metrics: Arc::new(metrics),
            sampler: Arc::default(),
            positions: Arc::default(),
            local_reads: true,
            rotation: AtomicU64::new(0),
            read_history: Mutex::default(),
            started: Instant::now(),
            log_limiter: Mutex::default(),
        }
    }

    pub(crate) fn with_local_reads(self, local_reads: bool) -> Self {
        Self { local_reads, ..self }
    }

    /// Returns a sender with the same connections and limits, whose requests do not count as the traffic of clients.
    pub(crate) fn uncounted(&self) -> Self {
        Self {
            table: self.table.clone(),
            backends: self.backends.clone(),
            key_issuer: self.key_issuer.clone(),
            metrics: self.metrics.clone(),
            sampler: self.sampler.clone(),
            positions: self.positions.clone(),
            is_counted: false,
            groups: self.groups.clone(),
            admission: self.admission.clone(),
            rotation: AtomicU64::new(0),
            read_history: Mutex::default(),
            log_limiter: Mutex::default(),
            ..*self
        }
    }

    /// Sends a request until it is answered, fails with a final error, or its deadline passes. Calls `callback` with
    /// the result. A request needs its own task and timer only if an attempt fails. `trace` is the caller's span, if
    /// the trace is recorded.
    pub(crate) fn submit(
        self: &Arc<Self>,
        view: &RoutingView,
        now: Instant,
        mut request: RoutedRequest,
        trace: Option<TraceContext>,
        callback: impl RequestCallback,
    ) {
        let permit = match self.admit(now, &mut request) {
            Ok(permit) => permit,
            Err(error) => {
                let rejection = Err(self.new_attempts(&request).finally(error));
                self.metrics.request(&CompletedRequest::of(&request, 0), &rejection);
                return callback(request, rejection);
            }
        };

        let mut requester = Requester::new(permit, now, &mut request, trace, callback);
        let has_started = self.admission.start(requester.as_mut());
        if has_started {
            requester.send(request, self, view, now);
        } else {
            let time_left = request.until - now;
            self.admission.queue(time_left, requester, move |requester, released_at| {
                requester.send_after_wait(request, released_at, released_at - now);
            });
        }
    }

    /// Checks a request, and counts it as in flight.
    fn admit(self: &Arc<Self>, now: Instant, request: &mut RoutedRequest) -> Result<Permit, RequestError> {
        request.check_limits()?;
        request.adapt_to_mode()?;
        Permit::acquire(self, now, request)
    }

    /// Like [`Self::submit`], but waits for the result. The caller can split the request again after `WrongGroup`.
    pub(crate) async fn run_part(self: &Arc<Self>, request: RoutedRequest, trace: Option<TraceContext>) -> PartResult {
        let (sender, receiver) = oneshot::channel();
        let kind = request.kind;
        self.submit(&self.table.view(), Instant::now(), request, trace, move |request, result| {
            // The caller may have dropped the receiver.
            let _ = sender.send(PartResult { result, in_doubt: request.in_doubt });
        });

        receiver.await.unwrap_or_else(|_| {
            let error = RequestError::Unknown { reason: "the router is shutting down".into() };
            PartResult { result: Err(kind.final_error(error)), in_doubt: true }
        })
    }

    /// Like [`Self::run_part`], but returns only the response.
    pub(crate) async fn ask(
        self: &Arc<Self>,
        request: RoutedRequest,
        trace: Option<TraceContext>,
    ) -> Result<Answered, RequestError> {
        Ok(*self.run_part(request, trace).await.result?)
    }

    /// Runs a request that the router itself originates, until it completes. It is not counted as a client request.
    pub(crate) async fn run_uncounted(&self, request: &RoutedRequest, started: Instant) -> Result<Reply, RequestError> {
        request.check_limits()?;
        let mut attempts = Attempts::new(request.group, request.kind, 0).with_replica_wait(request.replica_wait);
        let reply = self.groups.run(request, &mut attempts, started).await?;
        self.check_receipt(request, reply)
    }

    /// Returns the keyspace with this name in the current view.
    pub(crate) fn keyspace(&self, name: &str) -> Result<Arc<Keyspace>, RequestError> {
        find_keyspace(&self.table.view(), name).cloned()
    }

    /// Waits until the router's cluster map has at least version `seen`, the newest version that the session has seen.
    /// An older map can lack a keyspace that the session has used.
    pub(crate) async fn catch_up(&self, seen: MapVersion, until: Instant) -> Result<(), RequestError> {
        self.table.catch_up_briefly(seen, until).await
    }

    /// Returns the node that a request to a group would ask first.
    pub(crate) fn first_node(&self, view: &RoutingView, group: GroupId, kind: RequestKind) -> Option<NodeId> {
        self.groups.first_node(view, group, kind, self.rotation.fetch_add(1, Ordering::Relaxed))
    }

    /// Whether more than half of the allowed requests are in flight.
    pub(crate) fn is_crowded(&self) -> bool {
        self.admission.is_crowded()
    }

    /// Reads the monotonic clock that continues during a suspend, unlike that of [`Instant`].
    pub(crate) fn now(&self) -> Mono {
        self.key_issuer.clock().now().mono
    }

    /// Converts an instant to the time of the pure components.
    fn mono(&self, now: Instant) -> Mono {
        Mono(0) + (now - self.started)
    }

    /// Makes a get a local read if its group has a near backup.
    fn choose_backup(&self, request: &mut RoutedRequest, view: &RoutingView) {
        if request.may_be_local && self.local_reads && request.keyspace.options.mode == Mode::Sync {
            request.set_backup(view.near_backup(request.group, self.rotation.load(Ordering::Relaxed)));
        }
    }

    /// Returns the retry state of a request before its first attempt.
    fn new_attempts(&self, request: &RoutedRequest) -> Attempts {
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let attempts = Attempts::new(request.group, request.kind, rotation)
            .of_doubt(request.in_doubt)
            .with_replica_wait(request.replica_wait);
        if let Some(node) = request.only_node {
            return attempts.only_at(node);
        }
        if let Some(node) = request.failed_attempt.as_ref().and_then(|failed| failed.silent_node) {
            return attempts.after_silence_of(node);
        }
        if request.is_coalesced() { attempts.coalesced() } else { attempts }
    }

    /// Returns the response if its receipt proves the requested guarantees. Otherwise discards it and returns an error.
    fn check_receipt(&self, request: &RoutedRequest, reply: Reply) -> Result<Reply, RequestError> {
        let Err(violation) = in_trace(request.trace, || proof::check(&self.table, request, &reply)) else {
            return Ok(reply);
        };
        self.metrics.receipt_violated(violation.reason);
        in_trace(request.trace, || self.log_violation(request, &violation));

        let reason = violation.to_string();
        match request.kind {
            RequestKind::Read(_) | RequestKind::ReadAtPrimary(_) | RequestKind::LocalRead(_) => {
                Err(RequestError::ReceiptViolated { reason })
            }
            RequestKind::Write { .. } => Err(RequestError::Unknown { reason }),
        }
    }

    fn log_violation(&self, request: &RoutedRequest, violation: &Violation) {
        let (may_log, suppressed) = self.log_limiter.lock().one_more(self.now());
        if suppressed > 0 {
            tracing::error!(suppressed, "suppressed earlier log lines about invalid receipts");
        }

        if may_log {
            let (replica, position) = violation.responder;
            tracing::error!(
                keyspace = request.keyspace.name,
                group = %request.group,
                replica = replica.0,
                epoch = position.epoch.0,
                index = position.index.0,
                operation = request.purpose.name(),
                reason = %violation.reason,
                "withheld a response: its receipt does not prove the requested guarantees; see docs/runbooks/receipt-violated.md"
            );
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
