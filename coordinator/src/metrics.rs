//! Metrics of a coordinator. Each service has its own registry, so that several can run in one process.

use fulcrum_server::metrics::{LATENCY_BUCKETS, MetricError, Metrics as Registry};
use fulcrum_two_phase::{Ended, Observation, Status};
use prometheus::{Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts};

const ROUND_BUCKETS: &[f64] = &[0.0, 1.0, 2.0, 3.0, 4.0, 8.0];
const GROUP_BUCKETS: &[f64] = &[1.0, 2.0, 3.0, 4.0, 8.0, 16.0, 32.0];

/// A coordinator's metrics.
#[derive(Debug)]
pub struct Metrics {
    ended: IntCounterVec,
    aborts: IntCounterVec,
    latency: HistogramVec,
    phases: HistogramVec,
    rounds: Histogram,
    groups: Histogram,
    read_restarts: IntCounter,
    abandoned: IntCounter,
    open: IntGaugeVec,
    reads: IntGauge,
    calls: IntGauge,
    oldest: Gauge,
}

impl Metrics {
    /// Registers the metrics.
    ///
    /// # Errors
    /// A name is already registered or breaks the naming conventions. Both are programming errors.
    pub fn new(registry: &Registry) -> Result<Self, MetricError> {
        let no_labels: &[&str] = &[];
        let oldest_name = "fulcrum_coordinator_undecided_oldest_seconds";
        let mistake =
            |error: prometheus::Error| MetricError { name: oldest_name.to_owned(), reason: error.to_string() };
        let oldest =
            Gauge::with_opts(Opts::new(oldest_name, "Age of the oldest undecided transaction at this coordinator."))
                .map_err(mistake)?;
        registry.registry().register(Box::new(oldest.clone())).map_err(mistake)?;
        Ok(Self {
            ended: registry.counter(
                "fulcrum_coordinator_transactions_total",
                "Completed commit requests, by outcome: committed, aborted, unknown, refused or cancelled.",
                &["outcome"],
            )?,
            aborts: registry.counter(
                "fulcrum_coordinator_aborts_total",
                "Aborted transactions, by cause.",
                &["cause"],
            )?,
            latency: registry.histogram(
                "fulcrum_coordinator_transaction_seconds",
                "Time from the commit request to its response.",
                &["outcome"],
                LATENCY_BUCKETS,
            )?,
            phases: registry.histogram(
                "fulcrum_coordinator_phase_seconds",
                "Duration of each phase of a transaction: prepare, decide, resolve or validate.",
                &["phase"],
                LATENCY_BUCKETS,
            )?,
            rounds: registry
                .histogram(
                    "fulcrum_coordinator_commit_rounds",
                    "Replication rounds that a committed transaction needed before the coordinator responded.",
                    no_labels,
                    ROUND_BUCKETS,
                )?
                .with_label_values(no_labels),
            groups: registry
                .histogram(
                    "fulcrum_coordinator_transaction_groups",
                    "Shard groups per transaction.",
                    no_labels,
                    GROUP_BUCKETS,
                )?
                .with_label_values(no_labels),
            read_restarts: registry
                .counter(
                    "fulcrum_coordinator_read_restarts_total",
                    "Consistent reads restarted because a concurrent write invalidated them.",
                    no_labels,
                )?
                .with_label_values(no_labels),
            abandoned: registry
                .counter(
                    "fulcrum_coordinator_transactions_abandoned_total",
                    "Transactions that the coordinator abandoned because a group did not respond. The \
                     participants resolve them.",
                    no_labels,
                )?
                .with_label_values(no_labels),
            open: registry.gauge(
                "fulcrum_coordinator_open_transactions",
                "Transactions in flight at this coordinator, by stage.",
                &["stage"],
            )?,
            reads: registry
                .gauge(
                    "fulcrum_coordinator_reads_in_flight",
                    "Reads, validations and outcome lookups in flight at this coordinator.",
                    no_labels,
                )?
                .with_label_values(no_labels),
            calls: registry
                .gauge("fulcrum_coordinator_calls_in_flight", "Calls in flight to shard groups.", no_labels)?
                .with_label_values(no_labels),
            oldest,
        })
    }

    /// Records an observation from the core in the metrics.
    pub(crate) fn observe(&self, observation: &Observation) {
        match observation {
            Observation::Passed { phase, took } => {
                self.phases.with_label_values(&[phase.name()]).observe(took.as_secs_f64());
            }
            Observation::Ended { how, participants, rounds, took, .. } => {
                let outcome = outcome(how);
                self.ended.with_label_values(&[outcome]).inc();
                self.latency.with_label_values(&[outcome]).observe(took.as_secs_f64());
                self.groups.observe(*participants as f64);
                match how {
                    Ended::Committed => self.rounds.observe(f64::from(*rounds)),
                    Ended::Aborted(cause) => self.aborts.with_label_values(&[cause.name()]).inc(),
                    Ended::Unknown | Ended::Refused | Ended::Cancelled => {}
                }
            }
            Observation::ReadRestarted { .. } => self.read_restarts.inc(),
            Observation::TransactionAbandoned { .. } => self.abandoned.inc(),
        }
    }

    /// Updates the gauges of work in flight.
    pub(crate) fn status(&self, status: &Status, calls: usize) {
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        for (stage, count) in
            [("preparing", status.preparing), ("deciding", status.deciding), ("resolving", status.resolving)]
        {
            self.open.with_label_values(&[stage]).set(gauge(count));
        }
        self.reads.set(gauge(status.reading));
        self.calls.set(gauge(calls));
        self.oldest.set(status.oldest_undecided.as_secs_f64());
    }
}

fn outcome(how: &Ended) -> &'static str {
    match how {
        Ended::Committed => "committed",
        Ended::Aborted(_) => "aborted",
        Ended::Unknown => "unknown",
        Ended::Refused => "refused",
        Ended::Cancelled => "cancelled",
    }
}
