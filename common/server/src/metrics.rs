//! Metrics that follow the Prometheus conventions: a common prefix, a help text, and the unit in the name.
//!
//! Series with the label `keyspace` are removed with their keyspace. The first scrape after [`Metrics::keep_keyspaces`]
//! removes the series of keyspaces that no longer exist. A request that completes after that scrape can create such a
//! series again. The next scrape then removes the series without reporting it.

use fulcrum_metadata::error::StartError;
use prometheus::core::{Collector, Desc, MetricVec, MetricVecBuilder};
use prometheus::proto::{Metric, MetricFamily};
use prometheus::{GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, PoisonError, RwLock};
use thiserror::Error;

/// Histogram buckets for latencies, in seconds: from 50 microseconds to 10 seconds.
pub const LATENCY_BUCKETS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

const PREFIX: &str = "fulcrum_";
const KEYSPACE: &str = "keyspace";
/// Value of the label `keyspace` for a keyspace that is not in the cluster map.
pub const UNKNOWN_KEYSPACE: &str = "unknown";
/// Allowed name suffixes of histograms: base units, or counts of items.
const UNITS: &[&str] = &["_seconds", "_bytes", "_entries", "_events", "_operations", "_rounds", "_groups"];

/// Why a metric cannot be registered. This is a programming error.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("metric {name}: {reason}")]
pub struct MetricError {
    /// The name of the metric.
    pub name: String,
    /// What is wrong.
    pub reason: String,
}

impl From<MetricError> for StartError {
    fn from(error: MetricError) -> Self {
        StartError::Config(error.to_string())
    }
}

fn wrong(name: &str, reason: impl ToString) -> MetricError {
    MetricError { name: name.to_owned(), reason: reason.to_string() }
}

/// The metrics of one service.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    registry: Registry,
    keyspaces: Arc<Keyspaces>,
}

/// The names of all keyspaces, or `None` before the first cluster map.
#[derive(Debug, Default)]
struct Keyspaces(RwLock<Option<BTreeSet<String>>>);

impl Keyspaces {
    fn has(&self, name: &str) -> bool {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        name == UNKNOWN_KEYSPACE || known.as_ref().is_none_or(|names| names.contains(name))
    }
}

/// A metric that keeps only the series of existing keyspaces.
struct ByKeyspace<T: MetricVecBuilder> {
    series: MetricVec<T>,
    keyspaces: Arc<Keyspaces>,
}

impl<T: MetricVecBuilder> ByKeyspace<T> {
    /// Removes a series if its keyspace no longer exists. Returns whether the series stays.
    fn keep(&self, metric: &Metric) -> bool {
        let labels: HashMap<&str, &str> = metric.get_label().iter().map(|pair| (pair.name(), pair.value())).collect();
        let stays = labels.get(KEYSPACE).is_none_or(|name| self.keyspaces.has(name));
        if !stays {
            // Ignore the error: a concurrent scrape may already have removed the series.
            let _ = self.series.remove(&labels);
        }
        stays
    }
}

impl<T: MetricVecBuilder> Collector for ByKeyspace<T> {
    fn desc(&self) -> Vec<&Desc> {
        self.series.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.series.collect();
        for family in &mut families {
            let mut metrics = family.take_metric();
            metrics.retain(|metric| self.keep(metric));
            family.set_metric(metrics);
        }
        families
    }
}

impl Metrics {
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the registry that `/metrics` serves.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Sets the existing keyspaces. The series of all other keyspaces are removed.
    pub fn keep_keyspaces<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let names = names.map(str::to_owned).collect();
        *self.keyspaces.0.write().unwrap_or_else(PoisonError::into_inner) = Some(names);
    }

    /// Registers a counter. Its name must end with `_total`.
    pub fn counter(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec, MetricError> {
        check(name, help)?;
        if !name.ends_with("_total") {
            return Err(wrong(name, "the name of a counter must end with _total"));
        }
        self.add(name, IntCounterVec::new(Opts::new(name, help), labels))
    }

    /// Registers a gauge.
    pub fn gauge(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntGaugeVec, MetricError> {
        check(name, help)?;
        if name.ends_with("_total") {
            return Err(wrong(name, "only the name of a counter may end with _total"));
        }
        self.add(name, IntGaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers a gauge with floating-point values.
    pub fn float_gauge(&self, name: &str, help: &str, labels: &[&str]) -> Result<GaugeVec, MetricError> {
        check(name, help)?;
        self.add(name, GaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers a histogram. Its name must end with a unit.
    pub fn histogram(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        buckets: &[f64],
    ) -> Result<HistogramVec, MetricError> {
        check(name, help)?;
        if !UNITS.iter().any(|unit| name.ends_with(unit)) {
            return Err(wrong(name, format!("the name of a histogram must end with a unit: {}", UNITS.join(", "))));
        }
        self.add(name, HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets.to_vec()), labels))
    }

    /// Registers a gauge without labels. `read` returns its value whenever the metrics are collected.
    pub fn gauge_read_by(
        &self,
        name: &str,
        help: &str,
        read: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Result<(), MetricError> {
        check(name, help)?;
        let gauge = IntGauge::new(name, help).map_err(|error| wrong(name, error))?;
        let collector = ReadGauge { gauge, read: Box::new(read) };
        let registered = self.registry.register(Box::new(collector));
        registered.map_err(|error| wrong(name, error))
    }

    fn add<T: MetricVecBuilder + 'static>(
        &self,
        name: &str,
        metric: prometheus::Result<MetricVec<T>>,
    ) -> Result<MetricVec<T>, MetricError> {
        let series = metric.map_err(|error| wrong(name, error))?;
        let collector = ByKeyspace { series: series.clone(), keyspaces: self.keyspaces.clone() };
        let registered = self.registry.register(Box::new(collector));
        registered.map_err(|error| wrong(name, error)).map(|()| series)
    }
}

/// A collector that calls `read` at each scrape to get the gauge's value. See [`Metrics::gauge_read_by`].
struct ReadGauge {
    gauge: IntGauge,
    read: Box<dyn Fn() -> i64 + Send + Sync>,
}

impl Collector for ReadGauge {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.gauge.set((self.read)());
        self.gauge.collect()
    }
}

fn check(name: &str, help: &str) -> Result<(), MetricError> {
    if !name.starts_with(PREFIX) {
        return Err(wrong(name, "the name must begin with fulcrum_"));
    }
    if help.trim().is_empty() {
        return Err(wrong(name, "the help text is missing"));
    }
    if name.ends_with("_ms") || name.ends_with("_milliseconds") || name.ends_with("_us") {
        return Err(wrong(name, "times must be in seconds"));
    }
    Ok(())
}

/// Registers the metrics that show whether a metadata store is rolled back, and whether this process reaches it.
///
/// # Errors
/// The metric is already registered.
pub fn register_metadata(metadata: Arc<dyn fulcrum_metadata::Metadata>, metrics: &Metrics) -> Result<(), MetricError> {
    let guarded = metadata.guarded();
    metrics.gauge_read_by(
        "fulcrum_metadata_disconnected",
        "1 while this process has no connection of its own to the metadata store.",
        move || i64::from(guarded.as_ref().and_then(fulcrum_metadata::GuardedMetadata::connection_problem).is_some()),
    )?;
    metrics.gauge_read_by(
        "fulcrum_metadata_rolled_back",
        "1 while the metadata store holds an older state than this process has seen. Keyspaces, tokens and placement \
         cannot change.",
        move || i64::from(metadata.rollback().is_some()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_outside_the_conventions_are_rejected() {
        let metrics = Metrics::new();
        assert!(metrics.counter("fulcrum_requests_total", "Requests.", &["level"]).is_ok());
        assert!(metrics.gauge("fulcrum_in_sync_replicas", "In-sync replicas.", &[]).is_ok());
        assert!(metrics.histogram("fulcrum_fsync_seconds", "Time of an fsync.", &[], LATENCY_BUCKETS).is_ok());

        assert!(metrics.counter("fulcrum_requests", "Requests.", &[]).is_err());
        assert!(metrics.counter("requests_total", "Requests.", &[]).is_err());
        assert!(metrics.counter("fulcrum_other_total", " ", &[]).is_err());
        assert!(metrics.counter("fulcrum_requests_total", "Twice.", &["level"]).is_err());
        assert!(metrics.gauge("fulcrum_things_total", "Things.", &[]).is_err());
        assert!(metrics.gauge("fulcrum_lag_ms", "Lag.", &[]).is_err());
        assert!(metrics.histogram("fulcrum_latency", "Latency.", &[], LATENCY_BUCKETS).is_err());
    }

    #[test]
    fn series_are_removed_with_their_keyspace() {
        let metrics = Metrics::new();
        let requests = metrics.counter("fulcrum_requests_total", "Requests.", &["level", "keyspace"]).unwrap();
        let latency = metrics.histogram("fulcrum_request_seconds", "Time.", &["keyspace"], LATENCY_BUCKETS).unwrap();
        let nodes = metrics.gauge("fulcrum_nodes", "Nodes.", &["zone"]).unwrap();
        nodes.with_label_values(&["old"]).set(1);
        let series = || {
            let families = metrics.registry().gather();
            families.iter().map(|family| family.get_metric().len()).sum::<usize>()
        };
        let count = |keyspace: &str| {
            requests.with_label_values(&["none", keyspace]).inc();
            latency.with_label_values(&[keyspace]).observe(0.1);
        };
        ["old", "new", UNKNOWN_KEYSPACE].into_iter().for_each(count);
        assert_eq!(series(), 7, "without a cluster map, no series may be removed");
        metrics.keep_keyspaces(["new"].into_iter());
        assert_eq!(series(), 5);
        count("old");
        assert_eq!(series(), 5, "a late request must not restore the series");
        metrics.keep_keyspaces(["new", "old"].into_iter());
        count("old");
        assert_eq!(series(), 7);
        assert_eq!(requests.with_label_values(&["none", "old"]).get(), 1, "a new series must start at 0");
    }
}
