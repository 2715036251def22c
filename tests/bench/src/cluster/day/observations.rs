//! Records the latencies and failures of the clients.

use crate::load::{Load, with_latencies};
use crate::report::Row;
use anyhow::{Result, bail};
use fulcrum_client::Mode;
use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

const FAILURES_SHOWN: usize = 10;
const STALLS_SHOWN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Get,
    Put,
    Transaction,
}

/// A request that has ended, with or without success.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) kind: RequestKind,
    /// The mode of the keyspace. `None` for a transaction, which spans two.
    pub(super) mode: Option<Mode>,
    pub(super) begun: Instant,
    pub(super) latency: Duration,
}

impl Sample {
    fn period(&self) -> Range<Instant> {
        self.begun..self.begun + self.latency
    }

    /// Whether the request was in flight at some time of a period.
    fn overlaps(&self, period: &Range<Instant>) -> bool {
        self.begun < period.end && self.begun + self.latency >= period.start
    }

    /// Describes the request, and the slowest ones in flight with it. Slow puts beside fast gets point to a journal,
    /// and a slow control to the machine.
    fn describe(&self, since: Instant, samples: &[Sample], control: &[Sample]) -> String {
        let slowest = |samples: &[Sample], kind| {
            let beside = samples.iter().filter(|other| other.kind == kind && other.overlaps(&self.period()));
            beside.map(|other| other.latency.as_millis()).max().map_or("-".to_owned(), |ms| ms.to_string())
        };
        let [here, control] = [samples, control].map(|samples| {
            format!("get {}, put {}", slowest(samples, RequestKind::Get), slowest(samples, RequestKind::Put))
        });
        let keyspace = self.mode.map_or("the bank", Mode::name);
        let seconds = self.begun.saturating_duration_since(since).as_secs_f64();
        format!("{:?} in {keyspace} after {seconds:.2} s; meanwhile {here}; control {control}", self.kind)
    }
}

/// Returns a row for each of the longest stalls of a phase. Their times count from `since`.
pub(super) fn stall_rows(phase: &str, since: Instant, samples: &[Sample], control: &[Sample]) -> Vec<Row> {
    let name = format!("{phase}, slow request");
    let row = |stall: Sample| {
        Row::new(&name, stall.latency.as_secs_f64() * 1e3, "ms", stall.describe(since, samples, control))
    };
    stalls(samples).into_iter().map(row).collect()
}

/// Returns the slowest request of each of the longest stalls. Requests that overlap belong to one stall.
fn stalls(samples: &[Sample]) -> Vec<Sample> {
    let mut sorted = samples.to_vec();
    sorted.sort_by_key(|sample| Reverse(sample.latency));

    let mut stalls: Vec<Sample> = Vec::new();
    for sample in sorted {
        if stalls.len() < STALLS_SHOWN && !stalls.iter().any(|stall| sample.overlaps(&stall.period())) {
            stalls.push(sample);
        }
    }
    stalls
}

/// Returns the number and the percentiles of samples.
pub(super) fn summary<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> Load {
    let latencies = Vec::from_iter(samples.into_iter().map(|sample| sample.latency.as_micros() as u32));
    with_latencies(Load { answered: latencies.len() as u64, ..Load::default() }, latencies)
}

/// The observations of all clients.
#[derive(Default)]
pub(super) struct Observations {
    samples: Vec<Sample>,
    /// When the requests in flight began, oldest first.
    in_flight: Vec<Instant>,
    /// Number of changes that all watches have reported.
    events: usize,
    failures: Vec<String>,
}

impl Observations {
    pub(super) fn begin_request(&mut self, now: Instant) {
        self.in_flight.push(now);
    }

    pub(super) fn end_request(&mut self, sample: Sample) {
        if let Ok(position) = self.in_flight.binary_search(&sample.begun) {
            self.in_flight.remove(position);
        }
        self.samples.push(sample);
    }

    pub(super) fn count_event(&mut self) {
        self.events += 1;
    }

    /// Records the error of a result. The day continues, so that one run shows all phases.
    pub(super) fn add_result(&mut self, result: Result<()>) {
        let Err(error) = result else { return };
        if self.failures.len() < FAILURES_SHOWN {
            eprintln!("failure: {error:#}");
        }
        self.failures.push(format!("{error:#}"));
    }

    /// Returns the requests that were in flight at some time of a period. Returns `None` until all of them have ended.
    pub(super) fn samples(&self, period: &Range<Instant>) -> Option<Vec<Sample>> {
        if self.in_flight.first().is_some_and(|begun| *begun < period.end) {
            return None;
        }
        Some(self.samples.iter().copied().filter(|sample| sample.overlaps(period)).collect())
    }

    pub(super) fn events(&self) -> usize {
        self.events
    }

    /// Fails if any recorded result was an error.
    pub(super) fn check_results(&self) -> Result<()> {
        let Some(first) = self.failures.first() else { return Ok(()) };
        bail!("{} failures at the clients, the first: {first}", self.failures.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_includes_a_request_that_outlasts_it() {
        let mut observations = Observations::default();
        let begun = Instant::now();
        let period = begun + Duration::from_secs(1)..begun + Duration::from_secs(2);
        observations.begin_request(begun);
        assert!(observations.samples(&period).is_none());
        observations.end_request(Sample { kind: RequestKind::Get, mode: None, begun, latency: Duration::from_secs(3) });
        assert_eq!(observations.samples(&period).unwrap().len(), 1);
    }

    #[test]
    fn a_stall_is_reported_once_with_the_control_of_its_time() {
        let start = Instant::now();
        let put = |(after, latency)| Sample {
            kind: RequestKind::Put,
            mode: Some(Mode::Raft),
            begun: start + Duration::from_millis(after),
            latency: Duration::from_millis(latency),
        };
        let samples = [(0, 50), (1_000, 300), (1_100, 200)].map(put);
        let stalls = stalls(&samples);
        assert_eq!(Vec::from_iter(stalls.iter().map(|stall| stall.latency.as_millis())), [300, 50]);
        assert_eq!(
            stalls[0].describe(start, &samples, &[(0, 40), (1_200, 7)].map(put)),
            "Put in raft after 1.00 s; meanwhile get -, put 300; control get -, put 7"
        );
    }

    #[test]
    fn one_failure_fails_the_run() {
        let mut observations = Observations::default();
        observations.add_result(Ok(()));
        assert!(observations.check_results().is_ok());
        observations.add_result(Err(anyhow::anyhow!("b/3 is lost")));
        observations.add_result(Ok(()));
        assert!(observations.check_results().unwrap_err().to_string().contains("b/3"));
    }
}
