//! Records the latencies and failures of the clients.

use crate::load::{Load, with_latencies};
use anyhow::{Result, bail};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

const FAILURES_SHOWN: usize = 10;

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
    pub(super) begun: Instant,
    pub(super) latency: Duration,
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
        let overlaps = |sample: &Sample| sample.begun < period.end && sample.begun + sample.latency >= period.start;
        Some(self.samples.iter().copied().filter(overlaps).collect())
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
        observations.end_request(Sample { kind: RequestKind::Get, begun, latency: Duration::from_secs(3) });
        assert_eq!(observations.samples(&period).unwrap().len(), 1);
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
