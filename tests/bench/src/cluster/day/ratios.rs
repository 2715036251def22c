//! Compares the rate of each phase beside a light keyspace with its rate in an idle cluster.

use super::control::LightLoad;
use super::observations::{RequestKind, Sample, stall_rows, summary};
use super::phases::{Operator, Phase, Scope, Throughput};
use super::site::Site;
use super::{DayOptions, Report, name_of};
use crate::Plan;
use crate::report::{Bar, Row, median};
use anyhow::{Context, Result};
use fulcrum_test_support::process::Signal;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const RATIO_MIN: f64 = 0.7;
const ADDED_P99_MAX_MS: f64 = 20.0;
/// The pause before a measurement. It is longer than the time for which a keyspace counts as in use at a node,
/// plus the interval of the routers' probes.
pub(super) const REST: Duration = Duration::from_millis(2_200);

/// A keyspace that receives 10 requests/s during some measurements.
pub(super) struct LightKeyspace<'a> {
    load: LightLoad<'a>,
    control: &'a LightLoad<'a>,
    /// The requests since the last row.
    samples: Vec<Sample>,
    /// The requests of the control in the same periods.
    control_samples: Vec<Sample>,
    /// The requests since the last row that met a flood before the scheduler had adapted to them.
    onset_samples: Vec<Sample>,
}

impl<'a> LightKeyspace<'a> {
    pub(super) async fn create(site: &'a Site<'a>, control: &'a LightLoad<'a>, plan: Plan) -> Result<Self> {
        let load = LightLoad::create(site, plan.mode).await?;
        Ok(Self { load, control, samples: Vec::new(), control_samples: Vec::new(), onset_samples: Vec::new() })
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
        let control = self.control.start().await?;
        let clients = self.load.start().await?;
        let observations = clients.observations.clone();
        let started = Instant::now();
        sleep(onset).await;

        let begun = Instant::now();
        let result = work.await?;
        let period = begun..Instant::now();
        self.control_samples.extend(control.observations.samples(&period).await);
        clients.finish().await?;
        control.finish().await.context("the control failed")?;
        self.samples.extend(observations.samples(&period).await);
        if !onset.is_zero() {
            self.onset_samples.extend(observations.samples(&(started..begun)).await);
        }
        Ok(result)
    }

    /// Returns the slowest requests since the last row. Their times count from the first request.
    fn stall_rows(&self, work: &str) -> Vec<Row> {
        let Some(first) = self.samples.first() else { return Vec::new() };
        stall_rows(work, first.begun, &self.samples, &self.control_samples)
    }

    /// Returns the latency of the requests since the last call.
    pub(super) fn take_row(&mut self, work: &str) -> Row {
        let gets = summary(self.samples.iter().filter(|sample| sample.kind == RequestKind::Get));
        let load = summary(&std::mem::take(&mut self.samples));
        let [p50, p99, of_gets] = [load.p50_us, load.p99_us, gets.p99_us].map(|us| us / 1e3);
        let control = summary(&std::mem::take(&mut self.control_samples)).p99_us / 1e3;
        let mut detail = format!(
            "p99 {p99:.1} ms, {of_gets:.1} ms of gets, {control:.1} ms in the control; p50 {p50:.1} ms; {} requests",
            load.answered
        );
        if !self.onset_samples.is_empty() {
            let slowest_ms = summary(&std::mem::take(&mut self.onset_samples)).slowest_us / 1e3;
            detail += &format!("; slowest of the onset {slowest_ms:.1} ms");
        }
        Row::new(&format!("{work}, added p99"), p99 - control, "ms", detail).bar(Bar::AtMost(ADDED_P99_MAX_MS))
    }
}

pub(super) async fn run(
    site: &Site<'_>,
    control: &LightLoad<'_>,
    plan: Plan,
    options: &DayOptions,
    report: &mut Report,
) -> Result<()> {
    let scope = Scope { live: Vec::new(), archive: None, signal: Signal::TERM };
    let mut operator = Operator::new(site, plan, scope, options.import_mb).await?;
    let mut light = LightKeyspace::create(site, control, plan).await?;
    for &phase in options.phases.iter().filter(|phase| !matches!(phase, Phase::Backup | Phase::Restart)) {
        // The first drain gathers the replicas of its zone on one node. Only the later ones relocate equal data.
        if phase == Phase::Relocation {
            operator.prepare(phase, 0).await?;
            operator.perform(phase, 0).await?;
        }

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
        report.extend(light.stall_rows(&name_of(&phase)))?;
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
