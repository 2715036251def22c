//! Metrics of a coordinator. Each service has its own registry, so that several can run in one process.

use fulcrum_server::metrics::gauge;
use fulcrum_two_phase::{Ending, Observation, Schedule, Status};
use fulcrum_types::AbortCause;

/// Histogram buckets for the replication rounds of a commit.
const ROUND_BUCKETS: &[f64] = &[0.0, 1.0, 2.0, 3.0, 4.0, 8.0];
/// Histogram buckets for the groups of a transaction.
const GROUP_BUCKETS: &[f64] = &[1.0, 2.0, 3.0, 4.0, 8.0, 16.0, 32.0];

fulcrum_server::declare_metrics! {
    /// A coordinator's metrics.
    #[derive(Debug)]
    pub struct Metrics("fulcrum_coordinator_") {
        transactions_total: IntCounterVec[outcome] =
            "Completed commit requests, by outcome: committed, aborted, unknown, refused or cancelled.",
        commits_total: IntCounterVec[schedule] =
            "Committed transactions on several groups, by the order of their votes: parallel or home_last.",
        aborts_total: IntCounterVec[cause] = "Aborted transactions, by cause.",
        phase_seconds: HistogramVec[phase] =
            "Duration of each phase of a transaction: prepare, decide, resolve or validate.",
        commit_rounds: Histogram(ROUND_BUCKETS) =
            "Replication rounds that a committed transaction needed before the coordinator responded.",
        transaction_groups: Histogram(GROUP_BUCKETS) = "Shard groups per transaction.",
        read_restarts_total: IntCounter = "Consistent reads restarted because a concurrent write invalidated them.",
        transactions_abandoned_total: IntCounter =
            "Transactions that the coordinator abandoned because a group did not respond. The participants resolve \
             them.",
        open_transactions: IntGaugeVec[stage] = "Transactions in flight at this coordinator, by stage.",
        calls_in_flight: IntGauge = "Calls in flight to shard groups.",
        undecided_oldest_seconds: Gauge = "Age of the oldest undecided transaction at this coordinator.",
    }
}

impl Metrics {
    /// Begins the series of aborts and commits at 0, so that the first ones show as an increase.
    pub(crate) fn with_zero_counts(self) -> Self {
        for cause in AbortCause::NAMES {
            self.aborts_total.with_label_values(&[cause]);
        }
        for schedule in Schedule::NAMES {
            self.commits_total.with_label_values(&[schedule]);
        }
        self
    }

    /// Records an observation from the core in the metrics.
    pub(crate) fn observe(&self, observation: &Observation) {
        match observation {
            Observation::Passed { phase, took } => {
                self.phase_seconds.with_label_values(&[phase.name()]).observe(took.as_secs_f64());
            }
            Observation::Ended { how, participants, rounds, .. } => {
                self.transactions_total.with_label_values(&[how.name()]).inc();
                self.transaction_groups.observe(*participants as f64);
                match how {
                    Ending::Committed => self.commit_rounds.observe(f64::from(*rounds)),
                    Ending::Aborted(cause) => self.aborts_total.with_label_values(&[cause.name()]).inc(),
                    Ending::Unknown | Ending::Refused | Ending::Cancelled => {}
                }
            }
            Observation::Committed { schedule } => self.commits_total.with_label_values(&[schedule.name()]).inc(),
            Observation::ReadRestarted { .. } => self.read_restarts_total.inc(),
            Observation::TransactionAbandoned { .. } => self.transactions_abandoned_total.inc(),
        }
    }

    /// Updates the gauges of work in flight.
    pub(crate) fn set_gauges(&self, status: &Status, calls: usize) {
        for (stage, count) in
            [("preparing", status.preparing), ("deciding", status.deciding), ("resolving", status.resolving)]
        {
            self.open_transactions.with_label_values(&[stage]).set(gauge(count));
        }
        self.calls_in_flight.set(gauge(calls));
        self.undecided_oldest_seconds.set(status.oldest_undecided.as_secs_f64());
    }
}
