//! Availability and latency of calls, as the application sees them.
//!
//! A call can take many requests, at several routers. No router knows whether a failed request is the last one, because
//! the application can cancel its call at any time. Each request therefore carries the [`CallState`] that the last
//! response has left, and a router counts only the changes of that state:
//!
//! | state of the call | the request is answered | the request fails |
//! | --- | --- | --- |
//! | new | calls + 1 | calls + 1, failed + 1 |
//! | answered so far | nothing | failed + 1 |
//! | failed | recovered + 1 | nothing |
//!
//! Summed over all routers, `failed - recovered` is the number of calls whose last response was a failure. A stand-alone
//! coordinator exports the same names as a router, so that one query covers both.
//!
//! The state is the caller's own claim, so one request adds at most 1 to a counter. A query must limit the difference
//! for each keyspace and level before it adds them up. Otherwise, false recoveries would hide the failures of others.

use super::outcomes::is_failure;
use super::pauses::{CallStep, LongestPause};
use super::requests::SeriesKey;
use super::weighted::WeightedHistogram;
use foldhash::HashMap;
use fulcrum_api::wire::v1::CallHistory;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{GroupId, RequestError};
use parking_lot::Mutex;
use prometheus::IntCounter;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub use fulcrum_api::wire::v1::call_history::State as CallState;

/// The default of the setting `latency_goal`.
pub const DEFAULT_LATENCY_GOAL: Duration = Duration::from_millis(100);

/// The gauge of the longest pause covers one to two such periods, so a scrape at this interval sees every pause.
const PAUSE_PERIOD: Duration = Duration::from_secs(30);
/// Limits the age of a call, which is the client's own statement.
const ELAPSED_MAX: Duration = Duration::from_secs(600);
const ATTEMPT_BUCKETS: &[f64] = &[1.0, 2.0, 3.0, 5.0, 10.0, 20.0];
/// Limits the attempts of a transaction, which are the client's own statement too. It is just above the last bucket.
const ATTEMPTS_MAX: u32 = 21;

crate::declare_metrics! {
    /// The metrics of the calls at one router or coordinator.
    pub struct CallMetrics("fulcrum_router_") {
        calls_total: IntCounterVec[keyspace, mode, level, operation] =
            "Calls of applications. A batch, a scan or a transaction is one call, and its retries are no new calls.",
        calls_failed_total: IntCounterVec[keyspace, mode, level, operation] =
            "Times that a call began to fail. Subtract the recovered calls of all routers to get the failed calls.",
        calls_recovered_total: IntCounterVec[keyspace, mode, level, operation] =
            "Times that a call got an answer after a failure at any router.",
        calls_slow_total: IntCounterVec[keyspace, mode, level, operation] =
            "Answered calls that took longer than latency_goal plus the round trips that they need.",
        call_attempts_total: IntCounterVec[keyspace, mode, level, operation] =
            "Attempts of calls: the first one, and each retry of the client.",
        request_duration_seconds: WeightedHistogramVec[keyspace, mode, level, operation] =
            "Latency of answered calls, including their earlier attempts. That of a scan ends with its first page.",
        longest_pause_seconds: GaugeVec[keyspace, mode, level, operation] =
            "Longest time without an answer in the last 30 to 60 s. Consecutive failed calls count as one pause.",
        transaction_attempts: HistogramVec[keyspace, mode](ATTEMPT_BUCKETS) =
            "Attempts per committed transaction. More than 20 count as 21.",
        commit_duration_seconds: HistogramVec[keyspace, mode] =
            "Latency of the successful commit requests with writes. It omits the reads and earlier attempts.",
        latency_goal_seconds: Gauge = "The setting latency_goal.",
        farthest_zone_round_trip_seconds: Gauge =
            "Shortest round-trip time ever measured to the farthest shard-node. The goal of a call grows with it.",
        info: IntGaugeVec[router_zone] = "Always 1. Dashboards take the zone of the clients from its label.",
    }
    with(_registry) {
        // Saves the lookup of each series for every call. Entries are removed with their keyspaces.
        series_by_kind: Mutex<HashMap<SeriesKey, Series>> = Mutex::default(),
    }
}

/// What a request says about its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallProgress {
    /// When the application made the call.
    pub began: Instant,
    /// When this request arrived.
    pub arrived: Instant,
    /// The state before this request.
    pub state: CallState,
}

impl CallProgress {
    /// Reads the history of a request that has arrived at `now`. A request without one begins a call.
    #[must_use]
    #[inline]
    pub fn of(history: Option<&CallHistory>, now: Instant) -> Self {
        let Some(history) = history else { return Self { began: now, arrived: now, state: CallState::Unspecified } };
        let elapsed = Duration::from_micros(history.elapsed_us).min(ELAPSED_MAX);
        Self { began: now.checked_sub(elapsed).unwrap_or(now), arrived: now, state: history.state() }
    }
}

/// What a response means for its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// A result, or an error that the caller has caused.
    Answered,
    /// The cluster has not served the request.
    Failed,
    /// The transaction must run again. It fails unless it does, but its groups have not paused.
    Conflict,
}

impl CallOutcome {
    /// Classifies a response. Returns `None` for that of a stopping process: a scrape would miss its failure, and see
    /// only the recovery at another router. Clients ignore that response too.
    #[must_use]
    pub fn of(error: Option<&RequestError>) -> Option<Self> {
        match error {
            Some(RequestError::Stopped { .. } | RequestError::Reconnect) => None,
            Some(error) if is_failure(error) => Some(Self::Failed),
            _ => Some(Self::Answered),
        }
    }
}

/// The response to one call, or to several coalesced ones with the same progress.
pub struct CallSample<'a> {
    /// The keyspace. A transaction counts in its first one.
    pub keyspace: &'a Keyspace,
    /// The groups for which the request has waited, as far as they are known.
    pub groups: &'a [GroupId],
    /// The requested read level, `write` or `transaction`.
    pub level: &'static str,
    /// The value of the label `operation`.
    pub operation: &'static str,
    /// Number of calls.
    pub calls: u64,
    /// The state before this response.
    pub state: CallState,
    /// The role of the request.
    pub step: CallStep,
    /// What the response means.
    pub outcome: CallOutcome,
    /// Time since the application made the call.
    pub latency: Duration,
    /// The part of `latency` that counts for the goal. It omits the function of a transaction.
    pub waited: Duration,
    /// The time since this request arrived. Only this counts as a pause, because one claim would set a maximum.
    pub took: Duration,
}

/// The series of one kind of call.
struct Series {
    calls: IntCounter,
    failed: IntCounter,
    recovered: IntCounter,
    slow: IntCounter,
    attempts: IntCounter,
    latency: WeightedHistogram,
    longest_pause: LongestPause,
}

impl CallMetrics {
    /// Sets the time within which a call should be answered, beyond its round trips.
    pub fn set_latency_goal(&self, latency_goal: Duration) {
        self.latency_goal_seconds.set(latency_goal.as_secs_f64());
    }

    /// Sets the round-trip time to the farthest shard-node.
    pub fn set_distance(&self, round_trip: Duration) {
        self.farthest_zone_round_trip_seconds.set(round_trip.as_secs_f64());
    }

    /// Sets the zone of this process.
    pub fn set_zone(&self, zone: Option<&str>) {
        self.info.reset();
        self.info.with_label_values(&[zone.unwrap_or_default()]).set(1);
    }

    /// Expires old pauses, forever.
    pub async fn expire_pauses(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PAUSE_PERIOD).await;
            self.series_by_kind.lock().values_mut().for_each(|series| series.longest_pause.next_period());
        }
    }

    /// Forgets the keyspaces that no longer exist.
    pub fn follow(&self, map: &ClusterMap) {
        self.series_by_kind.lock().retain(|key, _| key.exists_in(map));
    }

    /// Whether a call with these labels has missed its goal after this wait.
    #[must_use]
    pub fn is_slow(&self, level: &str, operation: &str, waited: Duration) -> bool {
        let excess = waited.as_secs_f64() - self.latency_goal_seconds.get();
        excess > 0.0 && excess > round_trips(level, operation) * self.farthest_zone_round_trip_seconds.get()
    }

    /// Records a response.
    pub fn record(&self, sample: &CallSample<'_>) {
        let CallSample { keyspace, groups, level, operation, calls, state, step, outcome, latency, waited, took } =
            *sample;
        if state == CallState::Concurrent {
            return;
        }

        let mut series_by_kind = self.series_by_kind.lock();
        let key = SeriesKey::new(keyspace, level, operation);
        let series = series_by_kind.entry(key).or_insert_with(|| self.create_series(sample));
        series.count(calls, state, outcome);
        series.longest_pause.observe(step, groups, took, outcome == CallOutcome::Failed);

        if step == CallStep::Main && outcome == CallOutcome::Answered {
            series.latency.observe(latency.as_secs_f64(), calls);
            if self.is_slow(level, operation, waited) {
                series.slow.inc_by(calls);
            }
        }
    }

    /// Records how many attempts a transaction has needed to commit.
    pub fn record_commit(&self, keyspace: &Keyspace, attempts: u32) {
        let labels = [keyspace.name.as_str(), keyspace.options.mode.name()];
        self.transaction_attempts.with_label_values(&labels).observe(attempts.min(ATTEMPTS_MAX).into());
    }

    /// Records the latency of a commit request that has written.
    pub fn record_commit_duration(&self, keyspace: &Keyspace, took: Duration) {
        let labels = [keyspace.name.as_str(), keyspace.options.mode.name()];
        self.commit_duration_seconds.with_label_values(&labels).observe(took.as_secs_f64());
    }

    /// Creates all series at once. If one appeared with its first failures, `rate()` would miss a short outage.
    #[cold]
    fn create_series(&self, sample: &CallSample<'_>) -> Series {
        let CallSample { keyspace, level, operation, .. } = *sample;
        let labels = [keyspace.name.as_str(), keyspace.options.mode.name(), level, operation];
        Series {
            calls: self.calls_total.with_label_values(&labels),
            failed: self.calls_failed_total.with_label_values(&labels),
            recovered: self.calls_recovered_total.with_label_values(&labels),
            slow: self.calls_slow_total.with_label_values(&labels),
            attempts: self.call_attempts_total.with_label_values(&labels),
            latency: self.request_duration_seconds.with_label_values(&labels),
            longest_pause: LongestPause::new(self.longest_pause_seconds.with_label_values(&labels)),
        }
    }
}

impl Series {
    /// Counts a change of state, by the table of this module.
    fn count(&self, calls: u64, state: CallState, outcome: CallOutcome) {
        if state == CallState::Unspecified {
            self.calls.inc_by(calls);
        }
        if state != CallState::Answered {
            self.attempts.inc_by(calls);
        }

        let had_failed = state == CallState::Failed;
        let has_failed = outcome != CallOutcome::Answered;
        if has_failed && !had_failed {
            self.failed.inc_by(calls);
        } else if had_failed && !has_failed {
            self.recovered.inc_by(calls);
        }
    }
}

/// The round trips between zones that a healthy cluster can need for a call.
fn round_trips(level: &str, operation: &str) -> f64 {
    // One replica serves the weakest reads. Otherwise, that replica can have to ask its peers.
    let per_round = if matches!(level, "eventual" | "bounded" | "snapshot") { 1.0 } else { 2.0 };
    let rounds = match operation {
        "commit" | "scan" => 2.0,
        "delete_range" => 3.0,
        _ => 1.0,
    };
    rounds * per_round
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    #[test]
    fn the_goal_grows_with_the_round_trips_that_a_call_needs() {
        let metrics = CallMetrics::new(&Metrics::new());
        metrics.set_latency_goal(DEFAULT_LATENCY_GOAL);
        let has_goal = |level, operation, ms: u64| {
            [ms - 1, ms + 1].map(|ms| metrics.is_slow(level, operation, Duration::from_millis(ms))) == [false, true]
        };
        assert!(has_goal("transaction", "commit", 100));

        metrics.set_distance(Duration::from_millis(150));
        assert!(has_goal("eventual", "get", 250));
        assert!(has_goal("write", "write", 400));
        assert!(has_goal("transaction", "commit", 700));
    }

    #[test]
    fn a_hostile_history_has_a_limited_age_and_begins_a_call() {
        let now = Instant::now() + ELAPSED_MAX;
        let history = CallHistory { elapsed_us: u64::MAX, state: 99, ..CallHistory::default() };
        let expected = CallProgress { began: now - ELAPSED_MAX, arrived: now, state: CallState::Unspecified };
        assert_eq!(CallProgress::of(Some(&history), now), expected);
    }
}
