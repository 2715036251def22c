//! A row of the results table: what the clients of one keyspace and read level observed.

use super::incident::Incident;
use crate::recorded::judge::KeyspaceChecks;
use crate::recorded::{BOUND, ClientRecords, OperationKind, Sample, between, nanos};
use fulcrum_checker::ClientLog;
use fulcrum_checker::staleness::Served;
use fulcrum_types::{ClientId, Level, Mode};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// An operation that takes longer than this counts as downtime, even if it succeeds.
pub(super) const SLOW: Duration = Duration::from_millis(250);
/// Period after the crash for which availability is reported separately.
pub(super) const AFTER_CRASH: Duration = Duration::from_secs(5);

/// The clients of one keyspace that read at one level.
#[derive(Clone, Copy)]
pub(super) struct Series {
    pub(super) mode: Mode,
    pub(super) level: Level,
}

/// Returns all rows of the results table. `raft` has only a linearizable row, because its weaker levels work as in
/// `sync`.
pub(super) fn all_series() -> Vec<Series> {
    let weaker = |mode| [Level::Bounded(BOUND), Level::Session, Level::Eventual].map(|level| Series { mode, level });
    let linearizable = |mode| [Series { mode, level: Level::Linearizable }];
    [&linearizable(Mode::Sync)[..], &weaker(Mode::Sync), &weaker(Mode::Async), &linearizable(Mode::Raft)].concat()
}

/// Latencies of successful operations.
#[derive(Clone, Copy)]
pub(super) struct Latencies {
    pub(super) count: u64,
    pub(super) p50: Duration,
    pub(super) p99: Duration,
}

impl Latencies {
    pub(super) fn of(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        let quantile = |percent: usize| {
            let rank = (times.len() * percent).div_ceil(100).saturating_sub(1);
            times.get(rank).copied().unwrap_or_default()
        };
        Latencies { count: times.len() as u64, p50: quantile(50), p99: quantile(99) }
    }

    pub(super) fn as_json(self) -> Value {
        json!({"count": self.count, "p50": micros(self.p50), "p99": micros(self.p99)})
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    nanos(time) / 1_000
}

/// What the clients of a series measured, and what the checkers found.
pub(super) struct SeriesResults {
    pub(super) series: Series,
    clients: u64,
    sessions: Vec<ClientId>,
    pub(super) reads: Latencies,
    pub(super) writes: Latencies,
    available: f64,
    pub(super) available_after_crash: f64,
    errors: BTreeMap<&'static str, u64>,
    pub(super) served: Served,
    lost: usize,
}

impl SeriesResults {
    pub(super) fn of(series: Series, clients: u64, records: &ClientRecords, incident: &Incident) -> Self {
        let latencies = |kind| {
            let successful = records.samples.iter().filter(|sample| sample.kind == kind && sample.error.is_none());
            Latencies::of(successful.map(|sample| between(sample.began, sample.ended)).collect())
        };
        let after_crash = incident.crash.at..incident.load.end.min(incident.crash.at + nanos(AFTER_CRASH));
        SeriesResults {
            series,
            clients,
            sessions: records.logs.values().flatten().map(ClientLog::client).collect(),
            reads: latencies(OperationKind::Read),
            writes: latencies(OperationKind::Write),
            available: availability(&records.samples, clients, &incident.load),
            available_after_crash: availability(&records.samples, clients, &after_crash),
            errors: records.failures.by_code.clone(),
            served: Served::default(),
            lost: 0,
        }
    }

    /// Adds the share of this series in the results of its keyspace.
    pub(super) fn add_checks(&mut self, judged: &KeyspaceChecks) {
        self.served = judged.served.get(self.series.level.name()).cloned().unwrap_or_default();
        self.lost = judged.lost.iter().filter(|client| self.sessions.contains(client)).count();
    }

    pub(super) fn successful(&self) -> u64 {
        self.reads.count + self.writes.count
    }

    /// `seconds` is the duration of the load.
    pub(super) fn as_json(&self, seconds: f64) -> Value {
        let served = &self.served;
        json!({
            "mode": self.series.mode.name(),
            "level": self.series.level.to_string(),
            "clients": self.clients,
            "operations": self.successful(),
            "operations_per_second": self.successful() as f64 / seconds,
            "read_us": self.reads.as_json(),
            "write_us": self.writes.as_json(),
            "available": self.available,
            "available_after_crash": self.available_after_crash,
            "served_staleness_us": {"p50": micros(served.p50), "p99": micros(served.p99), "max": micros(served.max)},
            "proved_staleness_us": {"p50": micros(served.bound_p50), "max": micros(served.bound_max)},
            "stale_reads": served.stale,
            "acknowledged_writes_lost": self.lost,
            "errors": self.errors,
        })
    }
}

/// Share of the clients' time within the window that was not spent in operations that failed or took longer than
/// [`SLOW`].
///
/// Availability is measured by time, because the share of successful operations would overstate it. A blocked client
/// sends no other requests, so many fast responses would hide a few long failures.
fn availability(samples: &[Sample], clients: u64, window: &Range<u64>) -> f64 {
    let down = samples.iter().filter(|sample| sample.error.is_some() || between(sample.began, sample.ended) > SLOW);
    let lost: u64 =
        down.map(|sample| sample.ended.min(window.end).saturating_sub(sample.began.max(window.start))).sum();
    1.0 - lost as f64 / (window.end.saturating_sub(window.start) * clients).max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::super::incident::Crash;
    use super::*;
    use fulcrum_types::GroupId;

    const MS: u64 = 1_000_000;

    fn sample(began: u64, ended: u64, error: Option<&'static str>) -> Sample {
        let (began, ended) = (began * MS, ended * MS);
        Sample { kind: OperationKind::Read, group: GroupId(1), began, ended, replica: None, error }
    }

    #[test]
    fn availability_measures_lost_time_instead_of_operations() {
        let quick: Vec<Sample> = (0..100).map(|n| sample(n * 10, n * 10 + 10, None)).collect();
        let blocked = vec![sample(0, 500, Some("NOT_READY")), sample(500, 1_000, None)];
        let run = 0..1_000 * MS;
        assert_eq!(availability(&quick, 1, &run), 1.0);
        assert_eq!(availability(&blocked, 1, &run), 0.0, "one operation failed and one was too slow");
        assert_eq!(availability(&[quick, blocked].concat(), 2, &run), 0.5);
    }

    #[test]
    fn only_the_part_within_the_window_counts() {
        assert_eq!(availability(&[sample(0, 1_000, Some("X"))], 1, &(500 * MS..2_500 * MS)), 0.75);
        assert_eq!(availability(&[], 0, &(0..0)), 1.0);
    }

    #[test]
    fn a_series_counts_only_successful_operations() {
        let samples = vec![sample(0, 10, None), sample(10, 30, None), sample(30, 40, Some("FENCED"))];
        let records = ClientRecords { samples, ..ClientRecords::default() };
        let crash = Crash { at: 50 * MS, ..Crash::default() };
        let incident = Incident { load: 0..100 * MS, crash, ..Incident::default() };
        let seen = SeriesResults::of(all_series()[0], 1, &records, &incident);
        assert_eq!((seen.successful(), seen.reads.count, seen.reads.p50.as_millis()), (2, 2, 10));
        assert_eq!((seen.available, seen.available_after_crash), (0.9, 1.0));
    }
}
