//! The router's metrics. Each router has its own registry, so that several routers can run in one process.

mod watch_lag;

pub(crate) use watch_lag::WatchLag;

use crate::usage::Usage;
use crate::violation::ViolationReason;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_routing::{RequestKind, RoutedRequest, RoutingTable};
use fulcrum_server::metric;
use fulcrum_server::metrics::{CallMetrics, Metrics as Registry, RequestMetrics, RequestSample, gauge};
use fulcrum_types::{Answer, GroupId, Level, LoweredBy, RequestError};
use prometheus::{IntCounterVec, IntGauge};
use std::sync::Arc;
use std::time::Duration;
use watch_lag::WatchLags;

/// Interval between two updates of the round-trip times and the lags.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
const MIRROR_AGE_BUCKETS: &[f64] = &[0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 5.0, 10.0, 60.0, 300.0];

fulcrum_server::declare_metrics! {
    pub(crate) struct Metrics("fulcrum_router_") {
        round_trip_seconds: GaugeVec[peer] = "Round-trip time to each shard-node: the shortest of the last 8 calls.",
        retries_total: IntCounterVec[keyspace, mode] = "Retries of requests to groups.",
        lowered_reads_total: IntCounterVec[keyspace, mode, level, achieved, reason] =
            "Reads that got a weaker level which they accept, by reason: distance, silence or lag.",
        extra_reads_total: IntCounterVec[keyspace, mode] =
            "Reads at further levels that the router sent for reads that accept several: hedges and probes.",
        pub(crate) whole_reads_total: IntCounterVec[keyspace, way] =
            "Batches and scans at `linearizable`, by the way to whole transactions: one_round, repeated, pinned (no \
             pause), snapshot (with a pause), or failed.",
        range_deleted_keys_total: IntCounterVec[keyspace] = "Keys that range deletes have deleted.",
        watches: IntGaugeVec[keyspace] = "Open watches, including those of mirrors.",
        watch_lag_seconds: GaugeVec[keyspace] =
            "Age of the oldest change that an open watch has yet to send. It grows while a client does not read.",
        watch_changes_total: IntCounterVec[keyspace] = "Changes sent to watches, including initial values.",
        watches_ended_total: IntCounterVec[keyspace, cause] =
            "Watches that ended, by cause: client (disconnected), complete (at their snapshot), stopped (router \
             shutdown), retired (with their connection), or the error's cause.",
        mirrors: IntGaugeVec[keyspace] = "Mirrors that this router serves, until 4 s after their last call.",
        mirror_reads_total: IntCounterVec[keyspace, result] =
            "Reads that mirrors have reported, by result: hit (from memory), lowered (from memory, beyond \
             `max_stale`), or miss (sent to a router).",
        mirror_age_seconds: HistogramVec[keyspace](MIRROR_AGE_BUCKETS) =
            "Proven age of a mirror just before each response to it. It is infinite if this router knows no proof.",
        pub(crate) lock_waiters: IntGauge = "Clients that wait for a lock.",
        pub(crate) lock_turns_total: IntCounter = "Wake-ups of clients whose lock was free. Each causes one put.",
        pub(crate) lock_turns_expired_total: IntCounter = "Woken clients that did not finish their put within 1 s.",
        pub(crate) requests_in_flight: IntGauge = "In-flight requests from this router to shard groups.",
        pub(crate) restorable_timestamp_seconds: IntGauge =
            "Newest restorable moment that a continuous backup reported to this router, in Unix time. 0 before that.",
        pub(crate) keyspace_restorable_timestamp_seconds: IntGaugeVec[keyspace, mode] =
            "Time of each keyspace's data in that moment, in Unix time. It is older for an unavailable async keyspace, \
             and for a leaderless one. 0 if the continuous backup lacks the keyspace.",
        pub(crate) last_verified_backup_timestamp_seconds: IntGauge =
            "Start of the last verified backup of all keyspaces, in Unix time. 0 before the first one.",
        map_version: IntGauge = "Version of the cluster map that this router uses.",
        lost_writes: IntGaugeVec[keyspace, group] =
            "Writes that the loss certificates list as lost, and that were or may have been acknowledged.",
        open_lost_writes: IntGaugeVec[keyspace, group] = "Lost writes that no operator has replayed or dismissed yet.",
        unknown_losses: IntGaugeVec[keyspace] =
            "Open loss certificates whose old primary has not reported yet. Their lost writes are unknown.",
    }
    with(registry, calls: Arc<CallMetrics>, requests: Arc<RequestMetrics>) {
        receipts_violated_total: IntCounterVec = violation_counters(registry),
        calls: Arc<CallMetrics> = calls,
        requests: Arc<RequestMetrics> = requests,
        usage: Arc<Usage> = Arc::default(),
        watch_lags: WatchLags = WatchLags::default(),
    }
}

/// A completed request to a group. It contains one client request, or several coalesced ones with the same result.
pub(crate) struct CompletedRequest<'a> {
    pub(crate) keyspace: &'a Keyspace,
    /// Whether the last attempt went to a node outside the router's zone.
    pub(crate) left_zone: bool,
    /// Whether a read got a weaker level than it asked for.
    pub(crate) is_lowered: bool,
    pub(crate) kind: RequestKind,
    pub(crate) operation: &'static str,
    /// Number of client requests.
    pub(crate) requests: usize,
    pub(crate) attempts: u32,
}

impl<'a> CompletedRequest<'a> {
    /// Describes a request that stayed in the router's zone and was not lowered.
    pub(crate) fn of(request: &'a RoutedRequest, attempts: u32) -> Self {
        Self {
            keyspace: &request.keyspace,
            left_zone: false,
            is_lowered: false,
            kind: request.kind,
            operation: request.purpose.name(),
            requests: request.operation.requests(),
            attempts,
        }
    }
}

impl Metrics {
    #[cfg(test)]
    pub(crate) fn for_test(registry: &Registry) -> Self {
        Self::new(registry, Arc::new(CallMetrics::new(registry)), Arc::new(RequestMetrics::new(registry)))
    }

    pub(crate) fn calls(&self) -> &Arc<CallMetrics> {
        &self.calls
    }

    /// The recent traffic of each keyspace.
    pub(crate) fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    /// Updates the round-trip times and the lags of watches, forever.
    pub(crate) async fn refresh_gauges(self: Arc<Self>, table: Arc<RoutingTable>) {
        loop {
            tokio::time::sleep(REFRESH_EVERY).await;
            let view = table.view();
            for node in view.map.nodes().keys() {
                if let Some(round_trip) = view.round_trip(*node) {
                    self.round_trip_seconds.with_label_values(&[node.to_string()]).set(round_trip.as_secs_f64());
                }
            }

            let lags = self.watch_lags.longest();
            for (id, keyspace) in view.map.keyspaces() {
                let seconds = lags.get(id).map_or(0.0, Duration::as_secs_f64);
                self.watch_lag_seconds.with_label_values(&[keyspace.name.as_str()]).set(seconds);
                // If this series appeared with its first error, the alert would miss that error.
                self.watches_ended_total.with_label_values(&[keyspace.name.as_str(), "compacted"]);
            }
        }
    }

    /// Sets the number of a group's lost writes, and the number of those that are open.
    pub(crate) fn lost_writes(&self, keyspace: &str, group: GroupId, lost: u64, open: u64) {
        let labels = [keyspace, &group.to_string()];
        self.lost_writes.with_label_values(&labels).set(gauge(lost));
        self.open_lost_writes.with_label_values(&labels).set(gauge(open));
    }

    /// Sets the number of a keyspace's open loss certificates whose extent is unknown.
    pub(crate) fn unknown_losses(&self, keyspace: &str, certificates: u64) {
        self.unknown_losses.with_label_values(&[keyspace]).set(gauge(certificates));
    }

    /// Applies a newer cluster map.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        self.map_version.set(gauge(map.version().0));
        self.usage.follow(map);
        // Removes the series of removed nodes. The next refresh restores the others.
        self.round_trip_seconds.reset();
        // The same for dropped keyspaces, and the next report of the continuous backup.
        self.keyspace_restorable_timestamp_seconds.reset();
    }

    /// Records a completed request.
    pub(crate) fn request(&self, completed: &CompletedRequest<'_>, result: &Result<Reply, RequestError>) {
        let CompletedRequest { keyspace, kind, operation, .. } = *completed;
        let level = kind.read_level().map_or("write", Level::name);
        // The reads of snapshots do not count for the staleness.
        let is_read = kind.read_level().is_some_and(|level| level != Level::Snapshot);
        let staleness = match result {
            Ok(reply) if is_read => Some(staleness_seconds(completed, reply)),
            _ => None,
        };

        // Failed operations of a coalesced request are resent individually and counted then. The subtraction saturates,
        // because a malformed response may report more errors than operations.
        let requests = completed.requests as u64;
        let resent = result.as_ref().map_or(0, |reply| failed_writes(&reply.answer));
        let is_first = self.requests.record(&RequestSample {
            keyspace,
            level,
            operation,
            requests: requests.saturating_sub(resent),
            error: result.as_ref().err(),
            left_zone: Some(completed.left_zone),
            staleness,
        });

        let name = keyspace.name.as_str();
        let mode = keyspace.options.mode.name();
        if is_first && is_read && kind.read_level() != Some(Level::Eventual) {
            self.create_lowered_series(name, mode, level);
        }
        if completed.attempts > 1 {
            self.retries_total.with_label_values(&[name, mode]).inc_by(u64::from(completed.attempts - 1) * requests);
        }
    }

    /// Counts the gets of a local read. After an error, they continue at the primary.
    pub(crate) fn local_read(&self, request: &RoutedRequest, error: Option<&RequestError>) {
        request.count_local_read(&self.requests, error);
    }

    /// Counts reads that got a weaker level.
    pub(crate) fn lowered(&self, keyspace: &Keyspace, asked: Level, achieved: Level, reason: LoweredBy, reads: usize) {
        let labels =
            [keyspace.name.as_str(), keyspace.options.mode.name(), asked.name(), achieved.name(), reason.name()];
        self.lowered_reads_total.with_label_values(&labels).inc_by(reads as u64);
    }

    /// Counts reads beyond the first level that a request has sent.
    pub(crate) fn extra_reads(&self, keyspace: &Keyspace, reads: usize) {
        let labels = [keyspace.name.as_str(), keyspace.options.mode.name()];
        self.extra_reads_total.with_label_values(&labels).inc_by(reads as u64);
    }

    /// If a series appeared with its first lowered reads, `rate()` would miss those of a short failover.
    fn create_lowered_series(&self, keyspace: &str, mode: &str, level: &str) {
        for achieved in [Level::Bounded(Duration::ZERO), Level::Session, Level::Eventual] {
            for reason in [LoweredBy::Distance, LoweredBy::Lag, LoweredBy::Silence] {
                self.lowered_reads_total.with_label_values(&[keyspace, mode, level, achieved.name(), reason.name()]);
            }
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

    /// Like [`Self::watch_begins`], for a mirror.
    pub(crate) fn mirror_begins(&self, keyspace: &str) -> IntGauge {
        let open = self.mirrors.with_label_values(&[keyspace]);
        open.inc();
        open
    }

    /// Counts the reads that a mirror reports. The limit keeps a client from overflowing a counter.
    pub(crate) fn mirror_reads(&self, keyspace: &str, request: &v1::MirrorRequest) {
        for (result, reads) in [("hit", request.hits), ("lowered", request.lowered), ("miss", request.misses)] {
            self.mirror_reads_total.with_label_values(&[keyspace, result]).inc_by(reads.min(u32::MAX.into()));
        }
    }

    /// Records the proven age of a mirror.
    pub(crate) fn mirror_age(&self, keyspace: &str, age: Option<Duration>) {
        let seconds = age.map_or(f64::INFINITY, |age| age.as_secs_f64());
        self.mirror_age_seconds.with_label_values(&[keyspace]).observe(seconds);
    }

    /// Returns the lag of a new watch, which counts until it is dropped.
    pub(crate) fn new_watch_lag(&self, keyspace: &Keyspace) -> Arc<WatchLag> {
        self.watch_lags.add(keyspace.id)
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
}

fn failed_writes(answer: &Answer) -> u64 {
    let Answer::Written(results) = answer else { return 0 };
    results.iter().filter(|result| result.is_err()).count() as u64
}

/// A read without a bound counts as infinitely stale. Otherwise, a replica that is cut off would not show.
fn staleness_seconds(completed: &CompletedRequest<'_>, reply: &Reply) -> f64 {
    // A linearizable read is never stale. The bound in its receipt only covers the duration of the read.
    if completed.kind.read_level() == Some(Level::Linearizable) && !completed.is_lowered {
        return 0.0;
    }
    let seconds = |bound: Option<Duration>| bound.map_or(f64::INFINITY, |bound| bound.as_secs_f64());
    match &reply.answer {
        Answer::Pages(pages) => {
            pages.iter().map(|page| seconds(page.receipt(&reply.receipt).staleness)).fold(0.0, f64::max)
        }
        _ => seconds(reply.receipt.staleness),
    }
}

/// Creates a series for every reason. If a series appeared with its first event, `rate()` would miss that event.
fn violation_counters(registry: &Registry) -> IntCounterVec {
    let counters: IntCounterVec = registry.add(metric!(
        "fulcrum_router_receipts_violated_total",
        IntCounterVec[reason],
        "Responses withheld because of an invalid receipt, by reason. A coalesced request counts once."
    ));
    for reason in ViolationReason::ALL {
        counters.with_label_values(&[reason.name()]);
    }
    counters
}
