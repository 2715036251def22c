//! Metrics that follow the Prometheus conventions: a common prefix, a help text, and the unit in the name.
//!
//! Series with the label `keyspace` are removed with their keyspace. The first scrape after [`Metrics::keep_keyspaces`]
//! removes the series of keyspaces that no longer exist. A request that completes after that scrape can create such a
//! series again. The next scrape then removes the series without reporting it.

mod calls;
mod declaration;
mod outcomes;
mod pauses;
mod requests;
mod weighted;

pub use calls::{CallMetrics, CallOutcome, CallProgress, CallSample, CallState, DEFAULT_LATENCY_GOAL};
pub use declaration::Declaration;
#[doc(hidden)]
pub use inventory::submit;
pub use outcomes::{action_name, cause};
pub use pauses::CallStep;
pub use requests::{RequestMetrics, RequestSample};

/// The types that [`declare_metrics!`](crate::declare_metrics) accepts.
pub mod kinds {
    pub use super::weighted::{WeightedHistogram, WeightedHistogramVec};
    pub use prometheus::{
        Counter, Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    };
}

use crate::metric;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{MapVersion, Release};
use parking_lot::RwLock;
use prometheus::core::{Atomic, Collector, Desc, GenericGauge, GenericGaugeVec, MetricVec, MetricVecBuilder};
use prometheus::proto::{self, MetricFamily, MetricType};
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, PullingGauge, Registry};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Histogram buckets for latencies, in seconds: from 50 microseconds to 10 seconds.
///
/// Each bound is at most 28 % above the previous one. The middle of a bucket is therefore within 14 % of its values.
#[rustfmt::skip]
pub const LATENCY_BUCKETS: &[f64] = &[
    5e-5, 6.4e-5, 8e-5,
    1e-4, 1.25e-4, 1.6e-4, 2e-4, 2.5e-4, 3.2e-4, 4e-4, 5e-4, 6.4e-4, 8e-4,
    1e-3, 1.25e-3, 1.6e-3, 2e-3, 2.5e-3, 3.2e-3, 4e-3, 5e-3, 6.4e-3, 8e-3,
    1e-2, 1.25e-2, 1.6e-2, 2e-2, 2.5e-2, 3.2e-2, 4e-2, 5e-2, 6.4e-2, 8e-2,
    1e-1, 1.25e-1, 1.6e-1, 2e-1, 2.5e-1, 3.2e-1, 4e-1, 5e-1, 6.4e-1, 8e-1,
    1.0, 1.25, 1.6, 2.0, 2.5, 3.2, 4.0, 5.0, 6.4, 8.0, 10.0,
];
/// Histogram buckets for the staleness bounds of reads, in seconds.
pub const STALENESS_BUCKETS: &[f64] = &[0.0, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The label values of a metric without labels.
pub const NO_LABELS: &[&str] = &[];

const PREFIX: &str = "fulcrum_";
const KEYSPACE: &str = "keyspace";
/// Value of the label `keyspace` for a keyspace that is not in the cluster map.
pub const UNKNOWN_KEYSPACE: &str = "unknown";
/// Allowed name suffixes of histograms: base units, or counts of items.
const UNITS: &[&str] = &["_seconds", "_bytes", "_entries", "_operations", "_rounds", "_groups", "_attempts"];

/// Declares a struct of metrics, with a function `new` that registers them.
///
/// The name of a metric is the prefix followed by the name of its field. Labels are in square brackets. A histogram
/// uses [`LATENCY_BUCKETS`] unless other buckets follow in parentheses. The optional block `with` adds other fields,
/// and further arguments of `new`.
///
/// ```
/// fulcrum_server::declare_metrics! {
///     struct CacheMetrics("fulcrum_cache_") {
///         lookups_total: IntCounterVec[keyspace, outcome] = "Lookups, by outcome: hit or miss.",
///         value_bytes: Histogram([64.0, 4096.0]) = "Size of cached values.",
///     }
/// }
/// let metrics = CacheMetrics::new(&fulcrum_server::metrics::Metrics::new());
/// metrics.lookups_total.with_label_values(&["users", "hit"]).inc();
/// ```
#[macro_export]
macro_rules! declare_metrics {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident($prefix:literal) {
            $($access:vis $metric:ident: $kind:ident $([$($label:ident),+])? $(($buckets:expr))? = $help:literal,)*
        }
        $(with($registry:ident $(, $argument:ident: $argument_type:ty)*) { $($field:ident: $type:ty = $value:expr,)* })?
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $($access $metric: $crate::metrics::kinds::$kind,)*
            $($($field: $type,)*)?
        }

        impl $name {
            /// Registers the metrics.
            #[must_use]
            $visibility fn new(registry: &$crate::metrics::Metrics $($(, $argument: $argument_type)*)?) -> Self {
                $(let $registry = registry;)?
                Self {
                    $($metric: {
                        let declared =
                            $crate::metric!(concat!($prefix, stringify!($metric)), $kind $([$($label),+])?, $help);
                        let options = declared.options() $(.buckets($buckets.to_vec()))?;
                        $crate::metrics::Metric::register(registry, options, declared.labels)
                    },)*
                    $($($field: $value,)*)?
                }
            }
        }
    };
}

/// A type of metric that [`Metrics`] can register.
pub trait Metric {
    /// Creates and registers the metric. Only a histogram uses the buckets in `options`.
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self;
}

impl Metric for IntCounterVec {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        metrics.register_series(Self::new(options.common_opts, labels))
    }
}

impl<P: Atomic + 'static> Metric for GenericGaugeVec<P> {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        metrics.register_series(Self::new(options.common_opts, labels))
    }
}

impl Metric for HistogramVec {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        metrics.register_series(Self::new(options, labels))
    }
}

impl Metric for IntCounter {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        IntCounterVec::register(metrics, options, labels).with_label_values(NO_LABELS)
    }
}

impl Metric for prometheus::Counter {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        metrics.register_series(prometheus::CounterVec::new(options.common_opts, labels)).with_label_values(NO_LABELS)
    }
}

impl<P: Atomic + 'static> Metric for GenericGauge<P> {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        GenericGaugeVec::<P>::register(metrics, options, labels).with_label_values(NO_LABELS)
    }
}

impl Metric for Histogram {
    fn register(metrics: &Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        HistogramVec::register(metrics, options, labels).with_label_values(NO_LABELS)
    }
}

/// Converts a count to the value of a gauge. Saturates.
pub fn gauge(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// The metrics of one service.
///
/// Names and help texts are constants of the program. Registration therefore panics if a name is already registered or
/// breaks the conventions.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    registry: Registry,
    keyspaces: Arc<Keyspaces>,
}

/// The names of all keyspaces, or `None` before the first cluster map.
#[derive(Debug, Default)]
struct Keyspaces(RwLock<Option<BTreeSet<String>>>);

impl Keyspaces {
    /// Whether the series of this keyspace stay. Before the first cluster map, all do.
    fn keeps_series_of(&self, name: &str) -> bool {
        let known = self.0.read();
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
    fn prune_unless_current(&self, metric: &proto::Metric) -> bool {
        let labels: HashMap<&str, &str> = metric.get_label().iter().map(|pair| (pair.name(), pair.value())).collect();
        let stays = labels.get(KEYSPACE).is_none_or(|name| self.keyspaces.keeps_series_of(name));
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
            metrics.retain(|metric| self.prune_unless_current(metric));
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
        *self.keyspaces.0.write() = Some(names);
    }

    /// Registers a single metric. [`declare_metrics!`](crate::declare_metrics) registers several.
    #[must_use]
    pub fn add<M: Metric>(&self, declared: Declaration) -> M {
        M::register(self, declared.options(), declared.labels)
    }

    /// Registers a gauge without labels. `read` returns its value whenever the metrics are collected.
    pub fn gauge_read_by(&self, declared: Declaration, read: impl Fn() -> i64 + Send + Sync + 'static) {
        let gauge = PullingGauge::new(declared.name, declared.help, Box::new(move || read() as f64));
        self.register(gauge.expect("the metric must be valid"));
    }

    /// Registers a metric with labels, whose series are removed with their keyspaces.
    fn register_series<T: MetricVecBuilder + 'static>(&self, series: prometheus::Result<MetricVec<T>>) -> MetricVec<T> {
        let series = series.expect("the metric must be valid");
        self.register(ByKeyspace { series: series.clone(), keyspaces: self.keyspaces.clone() });
        series
    }

    /// Checks the conventions, and adds the collector to the registry.
    fn register(&self, collector: impl Collector + 'static) {
        for family in collector.collect() {
            let name = family.name();
            assert_eq!(check_conventions(name, family.help(), family.get_field_type()), Ok(()), "{name}");
        }
        self.registry.register(Box::new(collector)).expect("the metric must not be registered yet");
    }
}

/// Checks a metric against the naming conventions.
fn check_conventions(name: &str, help: &str, kind: MetricType) -> Result<(), &'static str> {
    let ends_with = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
    if !name.starts_with(PREFIX) {
        Err("the name must begin with fulcrum_")
    } else if help.trim().is_empty() {
        Err("the help text is missing")
    } else if ends_with(&["_ms", "_milliseconds", "_us"]) {
        Err("times must be in seconds")
    } else if name.ends_with("_total") != (kind == MetricType::COUNTER) {
        Err("counters, and only counters, must end with _total")
    } else if kind == MetricType::HISTOGRAM && !ends_with(UNITS) {
        Err("the name of a histogram must end with a unit")
    } else {
        Ok(())
    }
}

/// Registers the metrics that show whether a metadata store is rolled back, and whether this process reaches it.
pub fn register_metadata(metadata: Arc<dyn fulcrum_metadata::Metadata>, metrics: &Metrics) {
    let guarded = metadata.guarded();
    metrics.gauge_read_by(
        metric!(
            "fulcrum_metadata_disconnected",
            IntGauge,
            "1 while this process has no connection of its own to the metadata store."
        ),
        move || i64::from(guarded.as_ref().and_then(fulcrum_metadata::GuardedMetadata::connection_problem).is_some()),
    );
    metrics.gauge_read_by(
        metric!(
            "fulcrum_metadata_rolled_back",
            IntGauge,
            "1 while the metadata store holds an older state than this process has seen. Keyspaces, tokens and \
             placement cannot change."
        ),
        move || i64::from(metadata.rollback().is_some()),
    );
}

declare_metrics! {
    struct ReleaseMetrics("fulcrum_") {
        release_info: IntGaugeVec[version, oldest_cluster_version, newest_cluster_version] =
            "Always 1. The labels name the release of this process, and the cluster versions that it supports.",
    }
}

/// Registers the metrics that show the release of this process, and the active version in its cluster map.
pub fn register_release(current_map: impl Fn() -> Arc<ClusterMap> + Send + Sync + 'static, metrics: &Metrics) {
    let Release { name, oldest, newest } = Release::current();
    ReleaseMetrics::new(metrics).release_info.with_label_values(&[name, oldest.to_string(), newest.to_string()]).set(1);
    metrics.gauge_read_by(
        metric!(
            "fulcrum_cluster_version",
            IntGauge,
            "The active cluster version in the cluster map of this process. 0 until the process has a map."
        ),
        move || {
            let map = current_map();
            if map.version() == MapVersion::ZERO { 0 } else { map.cluster_version.0.into() }
        },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_outside_the_conventions_are_rejected() {
        use MetricType::{COUNTER, GAUGE, HISTOGRAM};
        assert!(check_conventions("fulcrum_requests_total", "Requests.", COUNTER).is_ok());
        assert!(check_conventions("fulcrum_in_sync_replicas", "In-sync replicas.", GAUGE).is_ok());
        assert!(check_conventions("fulcrum_fsync_seconds", "Time of an fsync.", HISTOGRAM).is_ok());

        assert!(check_conventions("fulcrum_requests", "Requests.", COUNTER).is_err());
        assert!(check_conventions("requests_total", "Requests.", COUNTER).is_err());
        assert!(check_conventions("fulcrum_other_total", " ", COUNTER).is_err());
        assert!(check_conventions("fulcrum_things_total", "Things.", GAUGE).is_err());
        assert!(check_conventions("fulcrum_lag_ms", "Lag.", GAUGE).is_err());
        assert!(check_conventions("fulcrum_latency", "Latency.", HISTOGRAM).is_err());
    }

    #[test]
    #[should_panic(expected = "must end with _total")]
    fn registration_checks_the_conventions() {
        let _: IntCounterVec = Metrics::new().add(metric!("fulcrum_requests", IntCounterVec[level], "Requests."));
    }

    #[test]
    #[should_panic(expected = "must not be registered yet")]
    fn a_name_cannot_be_registered_twice() {
        let metrics = Metrics::new();
        let _: [IntCounter; 2] =
            [metric!("fulcrum_requests_total", IntCounter, "Requests."); 2].map(|declared| metrics.add(declared));
    }

    #[test]
    fn series_are_removed_with_their_keyspace() {
        let metrics = Metrics::new();
        let requests: IntCounterVec =
            metrics.add(metric!("fulcrum_requests_total", IntCounterVec[level, keyspace], "Requests."));
        let latency: HistogramVec = metrics.add(metric!("fulcrum_request_seconds", HistogramVec[keyspace], "Time."));
        let nodes: prometheus::IntGaugeVec = metrics.add(metric!("fulcrum_nodes", IntGaugeVec[zone], "Nodes."));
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
