//! Rate, latency and availability of client requests, including transactions.
//!
//! A stand-alone coordinator exports these metrics under the same names as a router, so that one query covers both.

use super::outcomes::{Cause, FAILED_OUTCOMES, cause, outcome};
use super::pauses::LongestPause;
use super::{Metrics, STALENESS_BUCKETS};
use foldhash::fast::RandomState;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{GroupId, KeyspaceId, RequestError};
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use strum::VariantNames;

/// The default of the setting `latency_goal`.
pub const DEFAULT_LATENCY_GOAL: Duration = Duration::from_millis(100);

/// The gauge of the longest pause covers one to two such periods, so a scrape at this interval sees every pause.
const PAUSE_PERIOD: Duration = Duration::from_secs(30);

/// Identifies one kind of request.
#[derive(PartialEq, Eq, Hash)]
struct RequestKey {
    keyspace: KeyspaceId,
    mode: &'static str,
    level: &'static str,
    operation: &'static str,
}

crate::declare_metrics! {
    /// The metrics of the client requests at one router or coordinator.
    pub struct RequestMetrics("fulcrum_router_") {
        request_duration_seconds: HistogramVec[keyspace, mode, level, operation] =
            "Time to the response or final error, including retries. A coalesced request counts once.",
        requests_total: IntCounterVec[keyspace, mode, level, operation, outcome] =
            "Requests, including those of transactions, by outcome: ok, or the action that the error requires.",
        requests_within_goal_total: IntCounterVec[keyspace, mode, level, operation] =
            "Requests that got a result, or an error that the caller caused, within the setting latency_goal.",
        latency_goal_seconds: Gauge = "The setting latency_goal.",
        longest_pause_seconds: GaugeVec[keyspace, mode, level, operation] =
            "Longest wait for a group in the last 30 to 60 s. Consecutive failed requests count as one wait.",
        cross_zone_requests_total: IntCounterVec[keyspace, mode, level, operation] =
            "Requests whose last attempt went to a node outside the router's zone. 0 if the router has no zone.",
        errors_total: IntCounterVec[keyspace, mode, cause] = "Requests that failed after all retries, by cause.",
        served_staleness_seconds: HistogramVec[keyspace, mode, level](STALENESS_BUCKETS) =
            "Staleness bound of reads, as proved by their receipts, or else infinite. A coalesced request counts once.",
    }
    with(registry) {
        registry: Metrics = registry.clone(),
        latency_goal: Duration = DEFAULT_LATENCY_GOAL,
        // Saves the lookup of each series for every request. Entries are removed with their keyspaces.
        series_by_kind: Mutex<HashMap<RequestKey, Series, RandomState>> = Mutex::default(),
    }
}

/// A completed client request, or several coalesced ones with the same result.
pub struct RequestSample<'a> {
    /// The keyspace. A transaction has one sample for each of its keyspaces.
    pub keyspace: &'a Keyspace,
    /// The groups for which the request waited, as far as they are known.
    pub groups: &'a [GroupId],
    /// The requested read level, `write` or `transaction`.
    pub level: &'static str,
    /// The value of the label `operation`.
    pub operation: &'static str,
    /// Number of client requests.
    pub requests: u64,
    /// Time to the response or final error.
    pub took: Duration,
    /// The final error.
    pub error: Option<&'a RequestError>,
    /// Whether the last attempt went to a node in another zone. `None` for transactions.
    pub left_zone: Option<bool>,
    /// The staleness bound that the receipt of a read proves, in seconds. Infinite if it proves none.
    pub staleness: Option<f64>,
}

/// The series of one kind of request.
struct Series {
    latency: Histogram,
    ok: IntCounter,
    within_goal: IntCounter,
    longest_pause: LongestPause,
    cross_zone: Option<IntCounter>,
    staleness: Option<Histogram>,
}

impl RequestMetrics {
    /// Sets the time within which a request should be answered.
    #[must_use]
    pub fn with_latency_goal(self, latency_goal: Duration) -> Self {
        self.latency_goal_seconds.set(latency_goal.as_secs_f64());
        Self { latency_goal, ..self }
    }

    /// Expires old pauses, forever.
    pub async fn expire_pauses(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PAUSE_PERIOD).await;
            self.series_by_kind.lock().values_mut().for_each(|series| series.longest_pause.next_period(PAUSE_PERIOD));
        }
    }

    /// Removes the series of keyspaces that no longer exist, from all metrics of the registry.
    pub fn follow(&self, map: &ClusterMap) {
        self.registry.keep_keyspaces(map.keyspaces().values().map(|keyspace| keyspace.name.as_str()));
        self.series_by_kind.lock().retain(|key, _| map.keyspaces().contains_key(&key.keyspace));
    }

    /// Counts each request of a sample, but observes duration and staleness only once. Returns whether this is the
    /// first sample with its keyspace, mode, level and operation.
    pub fn record(&self, sample: &RequestSample<'_>) -> bool {
        // Find the series of this kind of request. The first such request creates them.
        let RequestSample { keyspace, level, operation, requests, took, .. } = *sample;
        let name = keyspace.name.as_str();
        let mode = keyspace.options.mode.name();
        let mut series_by_kind = self.series_by_kind.lock();
        let kinds_before = series_by_kind.len();
        let key = RequestKey { keyspace: keyspace.id, mode, level, operation };
        let series = series_by_kind.entry(key).or_insert_with(|| self.create_series(sample));

        // Latency and availability. An error that the caller has caused counts as an answer.
        let has_failed = sample.error.is_some_and(|error| FAILED_OUTCOMES.contains(&outcome(error)));
        series.latency.observe(took.as_secs_f64());
        series.longest_pause.observe(sample.groups, took, has_failed);
        if !has_failed && took <= self.latency_goal {
            series.within_goal.inc_by(requests);
        }

        // Properties that only some requests have.
        if let (Some(counter), Some(true)) = (&series.cross_zone, sample.left_zone) {
            counter.inc_by(requests);
        }
        if let Some(bound) = sample.staleness {
            let create = || self.served_staleness_seconds.with_label_values(&[name, mode, level]);
            series.staleness.get_or_insert_with(create).observe(bound);
        }

        // The outcome. Errors are rare, so their series are not cached.
        if let Some(error) = sample.error {
            self.requests_total.with_label_values(&[name, mode, level, operation, outcome(error)]).inc_by(requests);
            self.errors_total.with_label_values(&[name, mode, cause(error)]).inc_by(requests);
        } else {
            series.ok.inc_by(requests);
        }
        series_by_kind.len() > kinds_before
    }

    /// Looks up the series for the kind of request in `sample`.
    fn create_series(&self, sample: &RequestSample<'_>) -> Series {
        let RequestSample { keyspace, level, operation, .. } = *sample;
        let name = keyspace.name.as_str();
        let mode = keyspace.options.mode.name();

        // If a series appeared with its first errors, `rate()` would miss them, and a short outage would not show.
        for failed in FAILED_OUTCOMES {
            self.requests_total.with_label_values(&[name, mode, level, operation, failed]);
        }
        for &cause in Cause::VARIANTS {
            self.errors_total.with_label_values(&[name, mode, cause]);
        }

        let labels = [name, mode, level, operation];
        Series {
            latency: self.request_duration_seconds.with_label_values(&labels),
            ok: self.requests_total.with_label_values(&[name, mode, level, operation, "ok"]),
            within_goal: self.requests_within_goal_total.with_label_values(&labels),
            longest_pause: LongestPause::new(self.longest_pause_seconds.with_label_values(&labels)),
            cross_zone: sample.left_zone.is_some().then(|| self.cross_zone_requests_total.with_label_values(&labels)),
            staleness: None,
        }
    }
}
