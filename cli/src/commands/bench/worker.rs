//! A benchmark worker. It runs one client, or one of the concurrent operation loops of a pipelined client.
//!
//! In a leaderless keyspace, each put carries a context. It replaces the siblings that earlier puts have left.

use crate::args::ReadArgs;
use crate::context::{at_levels, scan_at_levels};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_client::{Error, Keyspace, Pipeline, Range, Receipt, SiblingsResult, Write, WriteResult};
use fulcrum_lab::ycsb::{KeyChooser, Mix, WorkloadOperation, key_name, random_text};
use fulcrum_types::Mono;
use futures::TryStreamExt;
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Pause after a failed operation. It keeps clients from flooding a cluster that rejects requests.
const PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of rows per scan, as in YCSB.
const SCAN_ROWS: u64 = 100;

/// Settings and state that all clients share.
pub(super) struct BenchPlan {
    pub(super) mix: Mix,
    pub(super) chooser: KeyChooser,
    /// Number of records. Inserts increase it.
    pub(super) records: AtomicU64,
    pub(super) value_size: usize,
    pub(super) until: Mono,
    pub(super) read: ReadArgs,
}

/// Maximum duration that a histogram records. Longer durations are clamped to it, which bounds the histogram's memory.
const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);

/// Histogram of times in microseconds, with three significant digits.
pub(super) struct Latency(pub(super) Histogram<u64>);

impl Default for Latency {
    fn default() -> Self {
        let grown = Histogram::<u64>::new(3);
        // The constructor fails only for more than five significant digits.
        Latency(grown.unwrap_or_else(|error| unreachable!("{error}")))
    }
}

impl Latency {
    fn record(&mut self, time: Duration) {
        // Use `record`, because `saturating_record` does not grow the histogram and would clamp all latencies to 2 us.
        let recorded = self.0.record(time.min(LONGEST).as_micros() as u64);
        assert!(recorded.is_ok(), "a resizable histogram accepts every time");
    }

    fn merge(&mut self, other: &Latency) {
        // Adding fails only if the target cannot grow. These histograms resize automatically.
        let _ = self.0.add(&other.0);
    }

    pub(super) fn at(&self, quantile: f64) -> Duration {
        Duration::from_micros(self.0.value_at_quantile(quantile))
    }

    pub(super) fn max(&self) -> Duration {
        Duration::from_micros(self.0.max())
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len()
    }
}

/// Measurements of one client, or of all clients after merging.
#[derive(Default)]
pub(super) struct Measurements {
    pub(super) latencies: BTreeMap<WorkloadOperation, Latency>,
    pub(super) errors: BTreeMap<(WorkloadOperation, &'static str), u64>,
    /// Staleness bounds from the receipts of reads.
    pub(super) staleness: Latency,
    /// Number of reads without a staleness bound.
    pub(super) unproved: u64,
    /// Number of read-modify-writes that failed or left siblings, because the key had changed in between.
    pub(super) conflicts: u64,
}

impl Measurements {
    pub(super) fn operations(&self) -> u64 {
        self.latencies.values().map(Latency::count).sum()
    }

    pub(super) fn merge(&mut self, other: &Measurements) {
        for (step, latency) in &other.latencies {
            self.latencies.entry(*step).or_default().merge(latency);
        }
        for (error, count) in &other.errors {
            *self.errors.entry(*error).or_default() += count;
        }
        self.staleness.merge(&other.staleness);
        self.unproved += other.unproved;
        self.conflicts += other.conflicts;
    }

    fn read(&mut self, receipt: &Receipt) {
        match receipt.staleness {
            Some(bound) => self.staleness.record(bound),
            None => self.unproved += 1,
        }
    }
}

pub(super) struct BenchWorker {
    plan: Arc<BenchPlan>,
    keyspace: Keyspace,
    pipeline: Option<Pipeline>,
    rng: Rng,
    chooser: KeyChooser,
    measurements: Measurements,
}

impl BenchWorker {
    pub(super) fn new(plan: Arc<BenchPlan>, keyspace: Keyspace, pipeline: Option<Pipeline>, rng: Rng) -> Self {
        BenchWorker {
            chooser: plan.chooser.clone(),
            plan,
            keyspace,
            pipeline,
            rng,
            measurements: Measurements::default(),
        }
    }

    pub(super) async fn run(mut self) -> Measurements {
        loop {
            let began = SystemClock.now().mono;
            if began >= self.plan.until {
                return self.measurements;
            }
            let step = self.plan.mix.draw(&mut self.rng);
            let done = self.step(step).await;
            let took = SystemClock.now().mono.since(began);
            match done {
                Ok(()) => self.measurements.latencies.entry(step).or_default().record(took),
                Err(error) => {
                    *self.measurements.errors.entry((step, error.code())).or_default() += 1;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    async fn step(&mut self, step: WorkloadOperation) -> Result<(), Error> {
        match step {
            WorkloadOperation::Read => {
                let key = self.key();
                self.get(key).await.map(drop)
            }
            WorkloadOperation::Update => {
                let (key, value) = (self.key(), self.value());
                self.send(self.keyspace.put(key, value)).await.map(drop)
            }
            WorkloadOperation::Insert => {
                let record = self.plan.records.fetch_add(1, Ordering::Relaxed);
                let value = self.value();
                self.send(self.keyspace.put(key_name(record), value)).await?;
                self.chooser.grow(record + 1);
                Ok(())
            }
            WorkloadOperation::Scan => self.scan().await,
            WorkloadOperation::ReadModifyWrite => self.read_modify_write().await,
        }
    }

    fn key(&mut self) -> Bytes {
        key_name(self.chooser.choose(&mut self.rng))
    }

    fn value(&mut self) -> Bytes {
        random_text(&mut self.rng, self.plan.value_size)
    }

    async fn get(&mut self, key: Bytes) -> Result<SiblingsResult, Error> {
        let get = at_levels(self.keyspace.get(key), &self.plan.read).siblings();
        let got = match &self.pipeline {
            Some(pipeline) => get.submit(pipeline).await?.await?,
            None => get.send().await?,
        };
        self.measurements.read(&got.receipt);
        Ok(got)
    }

    async fn send(&self, write: Write<'_>) -> Result<WriteResult, Error> {
        match &self.pipeline {
            Some(pipeline) => write.submit(pipeline).await?.await,
            None => write.send().await,
        }
    }

    async fn scan(&mut self) -> Result<(), Error> {
        let start = self.key();
        let rows = self.rng.u64(1..=SCAN_ROWS);
        let scan = self.keyspace.scan(Range::from(start)).limit(rows);
        let scan = scan_at_levels(scan, &self.plan.read);
        let mut pages = std::pin::pin!(scan.pages());
        while let Some(page) = pages.try_next().await? {
            page.receipts.iter().for_each(|receipt| self.measurements.read(receipt));
        }
        Ok(())
    }

    /// Reads a key and writes a new value if the key is unchanged. A conflict counts as a successful operation and is
    /// also counted separately.
    async fn read_modify_write(&mut self) -> Result<(), Error> {
        let (key, value) = (self.key(), self.value());
        let got = self.get(key.clone()).await?;
        let written = self.send(self.keyspace.put(key, value).replacing(&got)).await?;
        self.measurements.conflicts += u64::from(!written.applied() || written.siblings() > Some(1));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_from_microseconds_to_hours_are_recorded() {
        let ms = Duration::from_millis;
        let (mut one, mut other) = (Latency::default(), Latency::default());
        (0..98).for_each(|_| one.record(ms(3)));
        one.record(Duration::from_micros(40));
        other.record(Duration::MAX);
        one.merge(&other);
        let about = |found: Duration, expected: Duration| found.abs_diff(expected) <= expected / 500;
        assert_eq!(one.count(), 100);
        assert!(about(one.at(0.001), Duration::from_micros(40)), "{:?}", one.at(0.001));
        assert!(about(one.at(0.5), ms(3)), "{:?}", one.at(0.5));
        assert!(about(one.max(), LONGEST), "{:?}", one.max());
    }
}
