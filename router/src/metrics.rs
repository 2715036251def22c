//! The router's metrics. Each router has its own registry, so that several routers can run in one process.

mod pauses;

use crate::config::DEFAULT_LATENCY_GOAL;
use crate::proof::ViolationReason;
use foldhash::fast::RandomState;
use fulcrum_api::routing::{RequestKind, RoutingTable};
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_server::metrics::{Metrics as Registry, gauge};
use fulcrum_types::{ErrorAction, GroupId, KeyspaceId, Level, RequestError};
use parking_lot::Mutex;
use pauses::LongestPause;
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

const STALENESS_BUCKETS: &[f64] = &[0.0, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
/// The gauge of the longest pause covers one to two such periods, so a scrape at this interval sees every pause.
const PAUSE_PERIOD: Duration = Duration::from_secs(30);
/// Interval between two updates of the round-trip times.
const REFRESH_EVERY: Duration = Duration::from_secs(1);

/// Keyspace, mode, level and operation of a request.
type RequestKey = (KeyspaceId, &'static str, &'static str, &'static str);

fulcrum_server::declare_metrics! {
    pub(crate) struct Metrics("fulcrum_router_") {
        request_duration_seconds: HistogramVec[keyspace, mode, level, operation] =
            "Time to the response or final error, including retries. A coalesced request counts once.",
        requests_total: IntCounterVec[keyspace, mode, level, operation, outcome] =
            "Requests to groups, by outcome: ok, or the action that the error requires of the caller.",
        requests_within_goal_total: IntCounterVec[keyspace, mode, level, operation] =
            "Requests that got a result, or an error that the caller caused, within the setting latency_goal.",
        longest_pause_seconds: GaugeVec[keyspace, mode, level, operation] =
            "Longest wait for a group in the last 30 to 60 s. Consecutive failed requests count as one wait.",
        cross_zone_requests_total: IntCounterVec[keyspace, mode, level, operation] =
            "Requests whose last attempt went to a node outside the router's zone. 0 if the router has no zone.",
        round_trip_seconds: GaugeVec[peer] = "Round-trip time to each shard-node: the shortest of the last 8 calls.",
        errors_total: IntCounterVec[keyspace, mode, cause] = "Requests that failed after all retries, by cause.",
        retries_total: IntCounterVec[keyspace, mode] = "Retries of requests to groups.",
        served_staleness_seconds: HistogramVec[keyspace, mode, level](STALENESS_BUCKETS) =
            "Staleness bound of reads, as proved by their receipts. A coalesced request counts once.",
        downgrades_total: IntCounterVec[keyspace, mode, level] =
            "Reads served at a weaker consistency level than requested. Only reads that allow it are downgraded.",
        range_deleted_keys_total: IntCounterVec[keyspace] = "Keys that range deletes have deleted.",
        watches: IntGaugeVec[keyspace] = "Open watches.",
        watch_changes_total: IntCounterVec[keyspace] = "Changes sent to watches, including initial values.",
        watches_ended_total: IntCounterVec[keyspace, cause] =
            "Watches that ended, by cause: client (disconnected), stopped (router shutdown), or the error's cause.",
        pub(crate) watched_groups: IntGauge = "Number of groups being watched, summed over all open watches.",
        pub(crate) lock_waiters: IntGauge = "Clients that wait for a lock.",
        pub(crate) lock_turns_total: IntCounter = "Wake-ups of clients whose lock was free. Each causes one put.",
        pub(crate) lock_turns_expired_total: IntCounter = "Woken clients that did not finish their put within 1 s.",
        pub(crate) requests_in_flight: IntGauge = "In-flight requests from this router to shard groups.",
        pub(crate) last_verified_backup_timestamp_seconds: IntGauge =
            "Start of the last verified backup of all keyspaces, in Unix time. 0 before the first one.",
        map_version: IntGauge = "Version of the cluster map that this router uses.",
        lost_writes: IntGaugeVec[keyspace, group] =
            "Writes that the loss certificates list as lost, and that were or may have been acknowledged.",
        open_lost_writes: IntGaugeVec[keyspace, group] = "Lost writes that no operator has replayed or dismissed yet.",
    }
    with(registry) {
        receipts_violated_total: IntCounterVec = violation_counters(registry),
        registry: Registry = registry.clone(),
        latency_goal: Duration = DEFAULT_LATENCY_GOAL,
        // Metric handles by kind of request, so that they are not looked up for every request. Entries are removed with
        // their keyspaces.
        known: Mutex<HashMap<RequestKey, RequestMetrics, RandomState>> = Mutex::default(),
    }
}

/// A completed request to a group. It contains one client request, or several coalesced ones with the same result.
pub(crate) struct CompletedRequest<'a> {
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) group: GroupId,
    /// Whether the last attempt went to a node outside the router's zone.
    pub(crate) left_zone: bool,
    pub(crate) kind: RequestKind,
    pub(crate) operation: &'static str,
    pub(crate) requests: usize,
    pub(crate) took: Duration,
    pub(crate) attempts: u32,
}

/// The metric handles for answered requests of one kind.
struct RequestMetrics {
    latency: Histogram,
    ok: IntCounter,
    within_goal: IntCounter,
    cross_zone: IntCounter,
    longest_pause: LongestPause,
    /// Set for reads only.
    staleness: Option<Histogram>,
}

impl Metrics {
    pub(crate) fn with_latency_goal(self, latency_goal: Duration) -> Self {
        Self { latency_goal, ..self }
    }

    /// Updates the round-trip times and expires old pauses, forever.
    pub(crate) async fn refresh_gauges(self: Arc<Self>, table: Arc<RoutingTable>) {
        loop {
            for _ in 0..PAUSE_PERIOD.as_secs() / REFRESH_EVERY.as_secs() {
                tokio::time::sleep(REFRESH_EVERY).await;
                let view = table.view();
                for (node, time) in view.map.nodes().keys().filter_map(|node| Some((node, view.round_trip(*node)?))) {
                    self.round_trip_seconds.with_label_values(&[node.to_string()]).set(time.as_secs_f64());
                }
            }
            self.known.lock().values_mut().for_each(|metrics| metrics.longest_pause.next_period(PAUSE_PERIOD));
        }
    }

    /// Sets the number of a group's lost writes, and the number of those that are open.
    pub(crate) fn lost_writes(&self, keyspace: &str, group: GroupId, lost: u64, open: u64) {
        let labels = [keyspace, &group.to_string()];
        self.lost_writes.with_label_values(&labels).set(gauge(lost));
        self.open_lost_writes.with_label_values(&labels).set(gauge(open));
    }

    /// Applies a newer cluster map: updates its version and removes the series of keyspaces that no longer exist.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        self.map_version.set(gauge(map.version().0));
        // Removes the series of removed nodes. The next refresh restores the others.
        self.round_trip_seconds.reset();
        let names = map.keyspaces().values().map(|keyspace| keyspace.name.as_str());
        self.registry.keep_keyspaces(names);
        let mut known = self.known.lock();
        known.retain(|(keyspace, ..), _| map.keyspaces().contains_key(keyspace));
    }

    /// Records a completed request. Counts each client request, but observes duration and staleness only once per
    /// coalesced request.
    pub(crate) fn request(&self, completed: &CompletedRequest<'_>, result: &Result<Reply, RequestError>) {
        let (keyspace, kind, operation) = (completed.keyspace, completed.kind, completed.operation);
        let (name, mode) = (keyspace.name.as_str(), keyspace.options.mode.name());
        let level = kind.read_level().map_or("write", Level::name);
        let requests = completed.requests as u64;
        let mut known = self.known.lock();
        let request_metrics = known
            .entry((keyspace.id, mode, level, operation))
            .or_insert_with(|| self.request_metrics(keyspace, kind, level, operation));
        request_metrics.latency.observe(completed.took.as_secs_f64());
        // Failed operations of a coalesced request are resent individually and counted then. The subtraction saturates,
        // because a malformed response may report more errors than operations.
        let ended = requests.saturating_sub(result.as_ref().map_or(0, |reply| reply.errors().len() as u64));
        let has_failed = result.as_ref().is_err_and(is_unavailability);
        request_metrics.longest_pause.observe(completed.group, completed.took, has_failed);
        if !has_failed && completed.took <= self.latency_goal {
            request_metrics.within_goal.inc_by(ended);
        }
        if completed.left_zone {
            request_metrics.cross_zone.inc_by(ended);
        }
        match result {
            Ok(reply) => {
                request_metrics.ok.inc_by(ended);
                if let (Some(histogram), Some(bound)) = (&request_metrics.staleness, reply.staleness()) {
                    histogram.observe(bound.as_secs_f64());
                }
            }
            Err(error) => self.refused(completed, level, error),
        }
        drop(known);
        if completed.attempts > 1 {
            self.retries_total.with_label_values(&[name, mode]).inc_by(u64::from(completed.attempts - 1) * requests);
        }
        if let (Ok(reply), Some(_)) = (result, kind.read_level())
            && reply.is_weaker()
        {
            self.downgrades_total.with_label_values(&[name, mode, level]).inc_by(requests);
        }
    }

    fn request_metrics(&self, keyspace: &Keyspace, kind: RequestKind, level: &str, operation: &str) -> RequestMetrics {
        let (name, mode) = (keyspace.name.as_str(), keyspace.options.mode.name());
        let labels = [name, mode, level, operation];
        RequestMetrics {
            latency: self.request_duration_seconds.with_label_values(&labels),
            within_goal: self.requests_within_goal_total.with_label_values(&labels),
            cross_zone: self.cross_zone_requests_total.with_label_values(&labels),
            longest_pause: LongestPause::new(self.longest_pause_seconds.with_label_values(&labels)),
            ok: self.requests_total.with_label_values(&[name, mode, level, operation, "ok"]),
            staleness: kind.read_level().map(|_| self.served_staleness_seconds.with_label_values(&[name, mode, level])),
        }
    }

    /// Counts a withheld response.
    pub(crate) fn receipt_violated(&self, reason: ViolationReason) {
        self.receipts_violated_total.with_label_values(&[reason.name()]).inc();
    }

    /// Counts keys that a range delete has deleted.
    pub(crate) fn range_deleted(&self, keyspace: &str, keys: u64) {
        self.range_deleted_keys_total.with_label_values(&[keyspace]).inc_by(keys);
    }

    /// Counts a new watch and returns the incremented gauge. The caller must decrement that gauge when the watch ends.
    /// A new lookup could return another gauge, because the keyspace's metric series may be replaced in the meantime.
    pub(crate) fn watch_begins(&self, keyspace: &str) -> IntGauge {
        let open = self.watches.with_label_values(&[keyspace]);
        open.inc();
        open
    }

    /// Counts changes that were sent to a watch.
    pub(crate) fn watch_sent(&self, keyspace: &str, changes: usize) {
        self.watch_changes_total.with_label_values(&[keyspace]).inc_by(changes as u64);
    }

    /// Counts the end of a watch. `cause` is `"client"` if the client disconnected, and `"stopped"` if the router is
    /// stopping. Otherwise, it is the metric label of the error that ended the watch.
    pub(crate) fn watch_ended(&self, keyspace: &str, open: &IntGauge, cause: &str) {
        open.dec();
        self.watches_ended_total.with_label_values(&[keyspace, cause]).inc();
    }

    fn refused(&self, completed: &CompletedRequest<'_>, level: &str, error: &RequestError) {
        let (keyspace, requests) = (completed.keyspace, completed.requests as u64);
        let (name, mode) = (keyspace.name.as_str(), keyspace.options.mode.name());
        let outcome = action_name(error);
        self.requests_total.with_label_values(&[name, mode, level, completed.operation, outcome]).inc_by(requests);
        self.errors_total.with_label_values(&[name, mode, cause(error)]).inc_by(requests);
    }
}

/// Creates a series for every reason. If a series appeared with its first event, `rate()` would miss that event.
fn violation_counters(registry: &Registry) -> IntCounterVec {
    let help = "Responses withheld because of an invalid receipt, by reason. A coalesced request counts once.";
    let counters: IntCounterVec = registry.add("fulcrum_router_receipts_violated_total", help, &["reason"]);
    for reason in ViolationReason::ALL {
        counters.with_label_values(&[reason.name()]);
    }
    counters
}

/// Returns whether the cluster has failed to answer. Invalid requests and conflicts between transactions are answers.
fn is_unavailability(error: &RequestError) -> bool {
    !matches!(error.action(), ErrorAction::FixRequest | ErrorAction::RestartTransaction)
}

/// Returns the name of the action that an error requires of the caller.
pub(crate) fn action_name(error: &RequestError) -> &'static str {
    match error.action() {
        ErrorAction::Redirect => "redirect",
        ErrorAction::Retry => "retry",
        ErrorAction::RestartTransaction => "restart_transaction",
        ErrorAction::FixRequest => "fix_request",
        ErrorAction::CheckOutcome => "check_outcome",
        ErrorAction::Operator => "operator",
    }
}

/// Returns the `cause` label of an error, by which dashboards group errors. Errors that the caller must fix have the
/// cause `request`.
pub(crate) fn cause(error: &RequestError) -> &'static str {
    match error {
        RequestError::NotEnoughReplicas { .. }
        | RequestError::NoMajority { .. }
        | RequestError::NoQuorum { .. }
        | RequestError::NoDataLeft => "no_quorum",
        RequestError::NotPrimary { .. } | RequestError::NotReady | RequestError::Fenced => "fenced",
        RequestError::Overloaded | RequestError::Throttled { .. } => "overload",
        RequestError::WrongGroup { .. }
        | RequestError::SlotMoving
        | RequestError::Unreachable { .. }
        | RequestError::Stopped { .. } => "routing",
        RequestError::DeadlineExceeded => "deadline",
        RequestError::Unknown { .. } | RequestError::Unfinished { .. } => "unknown_outcome",
        RequestError::CannotServe { .. } => "too_stale",
        RequestError::HistoryLost { .. } => "history_lost",
        RequestError::ReceiptViolated { .. } => "receipt_violated",
        RequestError::Locked { .. } => "locked",
        RequestError::DiskFull { .. } => "disk_full",
        RequestError::PausedForBackup => "paused_for_backup",
        RequestError::Aborted { .. } => "aborted",
        RequestError::Compacted { .. } => "compacted",
        RequestError::IllegalLevel { .. }
        | RequestError::NotInMode { .. }
        | RequestError::TooManySiblings
        | RequestError::NotIncremented { .. }
        | RequestError::UnknownKeyspace { .. }
        | RequestError::Invalid { .. }
        | RequestError::TransactionIdReused { .. }
        | RequestError::NoTransactions { .. }
        | RequestError::Unauthenticated
        | RequestError::Denied { .. }
        | RequestError::BackupCutExpired { .. }
        | RequestError::TooManyBackups { .. }
        | RequestError::OutcomeExpired => "request",
    }
}
