//! Compares the rate of each phase beside a light keyspace with its rate in an idle cluster.

use super::clients::{Clients, Workload};
use super::observations::{RequestKind, Sample, summary};
use super::phases::{GROUPS, Operator, Phase, Scope, Throughput};
use super::site::{REPLICAS, Site};
use super::{DayOptions, Report, name_of};
use crate::Plan;
use crate::report::{Bar, Row, median};
use crate::scenario;
use anyhow::Result;
use fulcrum_client::Mode;
use fulcrum_test_support::process::Signal;
use futures::FutureExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RATIO_MIN: f64 = 0.7;
const ADDED_P99_MAX_MS: f64 = 20.0;
/// The p99 of the light keyspace alone is the lowest of this many rounds.
const ROUNDS_ALONE: usize = 3;
/// The pause before a measurement. It is longer than the time for which a keyspace counts as in use at a node,
/// plus the interval of the routers' probes.
pub(super) const REST: Duration = Duration::from_millis(2_200);

/// A keyspace that receives 10 requests/s during some measurements.
pub(super) struct LightKeyspace<'a> {
    site: &'a Site<'a>,
    mode: Mode,
    p99_alone_ms: f64,
    /// The requests since the last row.
    samples: Vec<Sample>,
    /// The requests since the last row that met a flood before the scheduler had adapted to them.
    onset_samples: Vec<Sample>,
}

impl<'a> LightKeyspace<'a> {
    /// Creates the keyspace, and measures it alone.
    pub(super) async fn create(site: &'a Site<'a>, plan: Plan) -> Result<Self> {
        let keyspace = scenario::keyspace(&site.client, plan.mode.name(), plan.mode, REPLICAS, GROUPS).await?;
        // The router connects to the primaries now, so that this does not raise the baseline.
        scenario::fill(&keyspace, 100).await?;
        let mut light =
            Self { site, mode: plan.mode, p99_alone_ms: 0.0, samples: Vec::new(), onset_samples: Vec::new() };

        // Stalls of the machine would otherwise raise the baseline, and thus lower every added p99.
        let mut p99s_ms = Vec::new();
        for _ in 0..ROUNDS_ALONE {
            light.beside(sleep(plan.round).map(Ok)).await?;
            p99s_ms.push(summary(&std::mem::take(&mut light.samples)).p99_us / 1e3);
        }
        light.p99_alone_ms = p99s_ms.into_iter().fold(f64::INFINITY, f64::min);
        Ok(light)
    }

    /// Sends requests while `work` runs.
    pub(super) async fn beside<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.beside_after(Duration::ZERO, work).await
    }

    /// Like [`Self::beside`], but begins `work` only after the requests of the `onset`. Those are reported separately.
    pub(super) async fn beside_after<T>(
        &mut self,
        onset: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let workload = Workload { modes: vec![self.mode], connections: 1, watches: 0, locks: 0 };
        let clients = Clients::start(self.site, workload).await?;
        let observations = clients.observations.clone();
        let started = Instant::now();
        sleep(onset).await;

        let begun = Instant::now();
        let result = work.await?;
        let period = begun..Instant::now();
        clients.finish().await?;
        self.samples.extend(observations.samples(&period).await);
        if !onset.is_zero() {
            self.onset_samples.extend(observations.samples(&(started..begun)).await);
        }
        Ok(result)
    }

    /// Returns the latency of the requests since the last call.
    pub(super) fn take_row(&mut self, work: &str) -> Row {
        let gets = summary(self.samples.iter().filter(|sample| sample.kind == RequestKind::Get));
        let load = summary(&std::mem::take(&mut self.samples));
        let [p50, p99, of_gets] = [load.p50_us, load.p99_us, gets.p99_us].map(|us| us / 1e3);
        let alone = self.p99_alone_ms;
        let mut detail = format!(
            "p99 {p99:.1} ms, {of_gets:.1} ms of gets, {alone:.1} ms alone; p50 {p50:.1} ms; {} requests",
            load.answered
        );
        if !self.onset_samples.is_empty() {
            let slowest_ms = summary(&std::mem::take(&mut self.onset_samples)).slowest_us / 1e3;
            detail += &format!("; slowest of the onset {slowest_ms:.1} ms");
        }
        Row::new(&format!("{work}, added p99"), p99 - alone, "ms", detail).bar(Bar::AtMost(ADDED_P99_MAX_MS))
    }
}

pub(super) async fn run(site: &Site<'_>, plan: Plan, options: &DayOptions, report: &mut Report) -> Result<()> {
    let scope = Scope { live: Vec::new(), archive: None, signal: Signal::TERM };
    let mut operator = Operator::new(site, plan, scope, options.import_mb).await?;
    let mut light = LightKeyspace::create(site, plan).await?;
    for &phase in options.phases.iter().filter(|phase| !matches!(phase, Phase::Backup | Phase::Restart)) {
        let mut idle = Vec::new();
        let mut beside = Vec::new();
        for run in 0..2 * plan.rounds {
            operator.prepare(phase, run).await?;
            sleep(REST).await;
            // Every second round begins beside the light keyspace, so that a trend favours neither side.
            match run % 4 {
                0 | 3 => idle.push(operator.perform(phase, run).await?),
                _ => beside.push(light.beside(operator.perform(phase, run)).await?),
            }
        }
        report.add(rate_row(&name_of(&phase), &idle, &beside))?;
        report.add(light.take_row(&name_of(&phase)))?;
    }
    operator.check().await
}

fn rate_row(phase: &str, idle: &[Throughput], beside: &[Throughput]) -> Row {
    let megabytes = idle[0].megabytes;
    let [idle, beside] = [idle, beside].map(|runs| median(runs.iter().map(|run| run.rate()).collect()));
    let detail = format!("{beside:.1} MB/s, {idle:.1} MB/s idle; {megabytes:.0} MB");
    Row::new(&format!("{phase}, rate"), beside / idle, "x", detail).bar(Bar::AtLeast(RATIO_MIN))
}
