//! Reads the router's metrics, as totals since the router started.

use crate::model::{Buckets, ReadCounts, Rejections};
use fulcrum_api::wire::v1::status_response::Node;
use prometheus::proto::{Metric, MetricFamily};
use std::collections::BTreeMap;
use std::time::Duration;

/// Causes of errors for which the client is responsible.
const CLIENT_CAUSES: [&str; 4] = ["request", "aborted", "locked", "compacted"];

/// The totals at one moment.
#[derive(Default)]
pub(super) struct Counters {
    /// By keyspace and level. The level of writes is `write`, and that of transactions is `transaction`.
    pub(super) calls: BTreeMap<(String, String), CallCounters>,
    /// By keyspace and cause.
    pub(super) errors: BTreeMap<(String, String), u64>,
    /// By keyspace and zone.
    pub(super) visibility: BTreeMap<(String, String), Buckets>,
    /// By keyspace and achieved level.
    pub(super) weak_reads: BTreeMap<(String, String), ReadCounts>,
    /// By node.
    pub(super) commit_waits: BTreeMap<u64, u64>,
    pub(super) latency_goal: Duration,
    pub(super) rejections: Rejections,
    pub(super) receipts_violated: u64,
    pub(super) tokens_unreadable: bool,
    pub(super) tls_expires: Option<u64>,
    pub(super) restorable_seconds: u64,
}

#[derive(Clone, Default)]
pub(super) struct CallCounters {
    pub(super) all: u64,
    /// The times that a call began to fail, including the calls that have recovered.
    pub(super) failures: u64,
    pub(super) recovered: u64,
    pub(super) slow: u64,
    pub(super) latencies: Buckets,
    pub(super) staleness: Buckets,
}

impl Counters {
    pub(super) fn read(families: &[MetricFamily], nodes: &[Node]) -> Self {
        let mut counters =
            Self { commit_waits: nodes.iter().map(|node| (node.id, node.commit_waits)).collect(), ..Self::default() };

        for family in families {
            for metric in family.get_metric() {
                counters.add(family.name(), metric);
            }
        }
        counters
    }

    /// Adds one series of the metric `name`.
    fn add(&mut self, name: &str, metric: &Metric) {
        let count = metric.get_counter().get_value() as u64;
        let gauge = metric.get_gauge().get_value() as u64;
        let buckets = || Buckets::of(metric.get_histogram());

        match name {
            "fulcrum_router_calls_total" => self.calls_of(metric).all += count,
            "fulcrum_router_calls_failed_total" => self.calls_of(metric).failures += count,
            "fulcrum_router_calls_recovered_total" => self.calls_of(metric).recovered += count,
            "fulcrum_router_calls_slow_total" => self.calls_of(metric).slow += count,
            "fulcrum_router_latency_goal_seconds" => {
                self.latency_goal =
                    Duration::try_from_secs_f64(metric.get_gauge().get_value()).unwrap_or(Duration::MAX);
            }
            "fulcrum_router_request_duration_seconds" => self.calls_of(metric).latencies.add(&buckets()),
            "fulcrum_router_served_staleness_seconds" => self.calls_of(metric).staleness.add(&buckets()),
            "fulcrum_router_visibility_delay_seconds" => {
                self.visibility.entry(keyspace_and(metric, "zone")).or_default().add(&buckets());
            }
            "fulcrum_router_read_samples_total" => self.weak_reads_of(metric).samples += count,
            "fulcrum_router_weak_reads_total" => match label(metric, "freshness") {
                "current" => self.weak_reads_of(metric).current += count,
                "stale" => self.weak_reads_of(metric).stale += count,
                _ => self.weak_reads_of(metric).unknown += count,
            },
            "fulcrum_router_errors_total" if !CLIENT_CAUSES.contains(&label(metric, "cause")) => {
                *self.errors.entry(keyspace_and(metric, "cause")).or_default() += count;
            }

            // The remaining metrics concern the router as a whole.
            "fulcrum_router_receipts_violated_total" => self.receipts_violated += count,
            "fulcrum_tls_refused_total" if label(metric, "reason") != "hung_up" => self.rejections.handshakes += count,
            "fulcrum_auth_refused_total" => self.rejections.calls += count,
            "fulcrum_connections_refused_total" => self.rejections.connections += count,
            "fulcrum_auth_tokens_unreadable" => self.tokens_unreadable = gauge > 0,
            "fulcrum_tls_certificate_expires_seconds" => self.tls_expires = Some(gauge),
            "fulcrum_router_restorable_timestamp_seconds" => self.restorable_seconds = gauge,
            _ => {}
        }
    }

    /// The failed requests to a keyspace for which the cluster is responsible.
    pub(super) fn errors_in(&self, keyspace: &str) -> u64 {
        let from_keyspace = self.errors.range((keyspace.to_owned(), String::new())..);
        from_keyspace.take_while(|((name, _), _)| name == keyspace).map(|(_, count)| count).sum()
    }

    fn calls_of(&mut self, metric: &Metric) -> &mut CallCounters {
        self.calls.entry(keyspace_and(metric, "level")).or_default()
    }

    fn weak_reads_of(&mut self, metric: &Metric) -> &mut ReadCounts {
        self.weak_reads.entry(keyspace_and(metric, "level")).or_default()
    }
}

impl ReadCounts {
    /// The reads since an earlier reading.
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            samples: self.samples.saturating_sub(earlier.samples),
            current: self.current.saturating_sub(earlier.current),
            stale: self.stale.saturating_sub(earlier.stale),
            unknown: self.unknown.saturating_sub(earlier.unknown),
        }
    }
}

impl CallCounters {
    /// The calls that have failed and not recovered. A failure and its recovery can lie in different windows.
    pub(super) fn failed(&self) -> u64 {
        self.failures.saturating_sub(self.recovered).min(self.all)
    }

    /// The calls that have got an answer, including those that had failed before the window.
    pub(super) fn answered(&self) -> u64 {
        (self.all + self.recovered).saturating_sub(self.failures)
    }

    /// The calls since an earlier reading. `None` means that there had been none.
    pub(super) fn since(&self, earlier: Option<&Self>) -> Self {
        let Some(earlier) = earlier else { return self.clone() };
        Self {
            all: self.all.saturating_sub(earlier.all),
            failures: self.failures.saturating_sub(earlier.failures),
            recovered: self.recovered.saturating_sub(earlier.recovered),
            slow: self.slow.saturating_sub(earlier.slow),
            latencies: self.latencies.since(&earlier.latencies),
            staleness: self.staleness.since(&earlier.staleness),
        }
    }
}

fn keyspace_and(metric: &Metric, other: &str) -> (String, String) {
    (label(metric, "keyspace").to_owned(), label(metric, other).to_owned())
}

/// The value of a label. Empty if the metric has no such label.
fn label<'a>(metric: &'a Metric, name: &str) -> &'a str {
    let pair = metric.get_label().iter().find(|pair| pair.name() == name);
    pair.map_or("", |pair| pair.value())
}
