//! Records what the clients have observed, and finds lost writes and events.

use crate::load::{Load, with_latencies};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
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

/// The keys that a watch has reported.
struct WatchHistory {
    keyspace: String,
    prefix: String,
    keys: Vec<Bytes>,
}

/// The observations of all clients. They write each key once.
#[derive(Default)]
pub(super) struct Ledger {
    samples: Vec<Sample>,
    /// When the requests in flight began, oldest first.
    in_flight: Vec<Instant>,
    /// The keys of the acknowledged puts, by keyspace.
    written: BTreeMap<String, BTreeSet<Bytes>>,
    watches: Vec<WatchHistory>,
    failures: Vec<String>,
}

impl Ledger {
    pub(super) fn begin_request(&mut self, now: Instant) {
        self.in_flight.push(now);
    }

    pub(super) fn end_request(&mut self, sample: Sample) {
        if let Ok(position) = self.in_flight.binary_search(&sample.begun) {
            self.in_flight.remove(position);
        }
        self.samples.push(sample);
    }

    pub(super) fn add_write(&mut self, keyspace: &str, key: Bytes) {
        self.written.entry(keyspace.to_owned()).or_default().insert(key);
    }

    /// Returns the number of the new watch.
    pub(super) fn add_watch(&mut self, keyspace: &str, prefix: String) -> usize {
        self.watches.push(WatchHistory { keyspace: keyspace.to_owned(), prefix, keys: Vec::new() });
        self.watches.len() - 1
    }

    pub(super) fn add_event(&mut self, watch: usize, key: &[u8]) {
        self.watches[watch].keys.push(Bytes::copy_from_slice(key));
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
        self.watches.iter().map(|watch| watch.keys.len()).sum()
    }

    /// Fails unless `stored` has each acknowledged key of the keyspace.
    pub(super) fn check_writes(&self, keyspace: &str, stored: &BTreeSet<Bytes>) -> Result<()> {
        let lost = Vec::from_iter(self.written_to(keyspace).filter(|key| !stored.contains(*key)));
        ensure!(lost.is_empty(), "{keyspace} has lost {} writes, such as {:?}", lost.len(), lost[0]);
        Ok(())
    }

    /// Fails unless each watch has reported each acknowledged put of its prefix exactly once, and nothing else.
    pub(super) fn check_events(&self) -> Result<()> {
        for WatchHistory { keyspace, prefix, keys } in &self.watches {
            let expected = Vec::from_iter(self.written_to(keyspace).filter(|key| key.starts_with(prefix.as_bytes())));
            let mut reported = Vec::from_iter(keys);
            reported.sort();
            ensure!(
                reported == expected,
                "the {} events of a watch of {prefix} in {keyspace} differ from the {} acknowledged writes",
                reported.len(),
                expected.len()
            );
        }
        Ok(())
    }

    /// Fails if any recorded result was an error.
    pub(super) fn check_results(&self) -> Result<()> {
        let Some(first) = self.failures.first() else { return Ok(()) };
        bail!("{} failures at the clients, the first: {first}", self.failures.len())
    }

    fn written_to(&self, keyspace: &str) -> impl Iterator<Item = &Bytes> {
        self.written.get(keyspace).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        for (keyspace, key) in [("sync", "a/1"), ("sync", "a/2"), ("sync", "b/3"), ("raft", "a/4")] {
            ledger.add_write(keyspace, key.into());
        }
        ledger
    }

    #[test]
    fn a_period_includes_a_request_that_outlasts_it() {
        let mut ledger = Ledger::default();
        let begun = Instant::now();
        let period = begun + Duration::from_secs(1)..begun + Duration::from_secs(2);
        ledger.begin_request(begun);
        assert!(ledger.samples(&period).is_none());
        ledger.end_request(Sample { kind: RequestKind::Get, begun, latency: Duration::from_secs(3) });
        assert_eq!(ledger.samples(&period).unwrap().len(), 1);
    }

    #[test]
    fn a_missing_repeated_or_foreign_event_fails() {
        let passes = |events: &[&str]| {
            let mut ledger = ledger();
            let watch = ledger.add_watch("sync", "a/".into());
            events.iter().for_each(|key| ledger.add_event(watch, key.as_bytes()));
            ledger.check_events().is_ok()
        };
        assert!(passes(&["a/2", "a/1"]));
        assert!(!passes(&["a/1"]));
        assert!(!passes(&["a/1", "a/2", "a/2"]));
        assert!(!passes(&["a/1", "a/2", "b/3"]));
    }

    #[test]
    fn a_lost_write_fails_the_run() {
        let mut ledger = ledger();
        let stored = BTreeSet::from(["a/1", "a/2", "a/4"].map(Bytes::from));
        ledger.add_result(ledger.check_writes("raft", &stored));
        assert!(ledger.check_results().is_ok());
        ledger.add_result(ledger.check_writes("sync", &stored));
        assert!(ledger.check_results().unwrap_err().to_string().contains("b/3"));
    }
}
