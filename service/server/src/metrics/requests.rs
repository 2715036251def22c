//! Outcomes of the requests that calls cause: one for each attempt and group, or for each read and commit of a
//! transaction. They explain the figures of [`CallMetrics`](super::CallMetrics).
//!
//! A stand-alone coordinator exports these metrics under the same names as a router, so that one query covers both.

use super::outcomes::{Cause, FAILED_OUTCOMES, cause, outcome};
use super::weighted::WeightedHistogram;
use super::{Metrics, STALENESS_BUCKETS};
use foldhash::fast::FixedState;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{KeyspaceId, RequestError};
use parking_lot::Mutex;
use prometheus::IntCounter;
use std::collections::HashMap;
use strum::VariantNames;

/// Identifies one kind of request or call.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct SeriesKey {
    keyspace: KeyspaceId,
    mode: &'static str,
    level: &'static str,
    operation: &'static str,
}

impl SeriesKey {
    pub(super) fn new(keyspace: &Keyspace, level: &'static str, operation: &'static str) -> Self {
        Self { keyspace: keyspace.id, mode: keyspace.options.mode.name(), level, operation }
    }

    pub(super) fn exists_in(&self, map: &ClusterMap) -> bool {
        map.keyspaces().contains_key(&self.keyspace)
    }
}

crate::declare_metrics! {
    /// The metrics of the client requests at one router or coordinator.
    pub struct RequestMetrics("fulcrum_router_") {
        requests_total: IntCounterVec[keyspace, mode, level, operation, outcome] =
            "Requests, one for each attempt and group of a call, by outcome: ok, or the action that the error requires.",
        cross_zone_requests_total: IntCounterVec[keyspace, mode, level, operation] =
            "Requests whose last attempt went to a node outside the router's zone. 0 if the router has no zone.",
        errors_total: IntCounterVec[keyspace, mode, cause] = "Requests that failed after the router's retries, by cause.",
        local_reads_total: IntCounterVec[keyspace, outcome] =
            "Linearizable gets and reads of transactions sent to a near backup, by outcome: served, or else dirty, \
             no_lease or failed.",
        served_staleness_seconds: WeightedHistogramVec[keyspace, mode, level](STALENESS_BUCKETS) =
            "Staleness bound of reads, as proved by their receipts, or else infinite.",
    }
    with(registry) {
        registry: Metrics = registry.clone(),
        // Saves the lookup of each series for every request. Entries are removed with their keyspaces.
        series_by_kind: Mutex<HashMap<SeriesKey, Series, FixedState>> = Mutex::default(),
    }
}

/// A completed client request, or several coalesced ones with the same result.
pub struct RequestSample<'a> {
    /// The keyspace. A transaction has one sample for each of its keyspaces.
    pub keyspace: &'a Keyspace,
    /// The requested read level, `write` or `transaction`.
    pub level: &'static str,
    /// The value of the label `operation`.
    pub operation: &'static str,
    /// Number of client requests.
    pub requests: u64,
    /// The final error.
    pub error: Option<&'a RequestError>,
    /// Whether the last attempt went to a node in another zone. `None` for transactions.
    pub left_zone: Option<bool>,
    /// The staleness bound that the receipt of a read proves, in seconds. Infinite if it proves none.
    pub staleness: Option<f64>,
}

/// The series of one kind of request.
struct Series {
    ok: IntCounter,
    cross_zone: Option<IntCounter>,
    staleness: Option<WeightedHistogram>,
}

impl RequestMetrics {
    /// Removes the series of keyspaces that no longer exist, from all metrics of the registry.
    pub fn follow(&self, map: &ClusterMap) {
        self.registry.keep_keyspaces(map.keyspaces().values().map(|keyspace| keyspace.name.as_str()));
        self.series_by_kind.lock().retain(|key, _| key.exists_in(map));
    }

    /// Counts reads that went to a near backup.
    pub fn record_local_reads(&self, keyspace: &Keyspace, outcome: &str, reads: u64) {
        self.local_reads_total.with_label_values(&[keyspace.name.as_str(), outcome]).inc_by(reads);
    }

    /// Counts each request of a sample. Returns whether this is the first sample with its labels.
    pub fn record(&self, sample: &RequestSample<'_>) -> bool {
        // Find the series of this kind of request. The first such request creates them.
        let RequestSample { keyspace, level, operation, requests, .. } = *sample;
        let name = keyspace.name.as_str();
        let mode = keyspace.options.mode.name();
        let mut series_by_kind = self.series_by_kind.lock();
        let kinds_before = series_by_kind.len();
        let key = SeriesKey::new(keyspace, level, operation);
        let series = series_by_kind.entry(key).or_insert_with(|| self.create_series(sample));

        // Properties that only some requests have.
        if let (Some(counter), Some(true)) = (&series.cross_zone, sample.left_zone) {
            counter.inc_by(requests);
        }
        if let Some(bound) = sample.staleness {
            let create = || self.served_staleness_seconds.with_label_values(&[name, mode, level]);
            series.staleness.get_or_insert_with(create).observe(bound, requests);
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
            ok: self.requests_total.with_label_values(&[name, mode, level, operation, "ok"]),
            cross_zone: sample.left_zone.is_some().then(|| self.cross_zone_requests_total.with_label_values(&labels)),
            staleness: None,
        }
    }
}
