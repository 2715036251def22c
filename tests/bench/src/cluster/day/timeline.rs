//! Runs all phases in turn, beside clients with transactions, watches and locks.

use super::clients::{Clients, Workload};
use super::control::LightLoad;
use super::observations::{RequestKind, Sample, stall_rows, summary};
use super::phases::{GROUPS, Operator, Phase, Scope, Throughput};
use super::plot::{self, PhaseRecord};
use super::site::{NODES, REPLICAS, Site, bytes_on};
use super::{DayOptions, Report, name_of};
use crate::Plan;
use crate::cluster::zones::{B, zone_name};
use crate::report::{Bar, Row};
use crate::scenario;
use anyhow::{Context, Result, ensure};
use fulcrum_client::{GroupStatus, KeyspaceSpec, Mode};
use fulcrum_test_support::process::Signal;
use fulcrum_types::SLOTS;
use futures::future::try_join_all;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const MODES: [Mode; 5] = [Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Async, Mode::Leaderless];
/// An odd number, so that each connection gets all kinds of watches and writes.
const CONNECTIONS: usize = 9;
/// The keyspace that fills the nodes.
const ARCHIVE: &str = "archive";
const ARCHIVE_GROUPS: u32 = 8;
const ARCHIVE_VALUE_BYTES: u64 = 8_000;
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn run(
    site: &Site<'_>,
    control: &LightLoad<'_>,
    plan: Plan,
    options: &DayOptions,
    report: &mut Report,
) -> Result<()> {
    let rows = fill_archive(site, plan, options.node_mb, report).await?;
    try_join_all(MODES.map(|mode| scenario::keyspace_with(&site.client, mode.name(), spec(mode)))).await?;
    let scope = Scope { live: MODES.map(Mode::name).into(), archive: Some((ARCHIVE, rows)), signal: Signal::KILL };
    let mut operator = Operator::new(site, plan, scope, options.import_mb).await?;
    let DayOptions { watches, locks, .. } = *options;
    let clients =
        Clients::start(site, Workload { modes: MODES.into(), connections: CONNECTIONS, watches, locks }).await?;
    let observations = clients.observations.clone();
    let control = control.start().await?;
    let rows_of = async |name: &str, period: &Range<Instant>| {
        let samples = observations.samples(period).await;
        let control = control.observations.samples(period).await;
        let mut rows = vec![latency_row(name, &samples, &control)];
        rows.extend(stall_rows(name, period.start, &samples, &control));
        rows
    };

    let begun = Instant::now();
    sleep(5 * plan.round).await;
    report.extend(rows_of("quiet", &(begun..Instant::now())).await)?;
    let mut records = Vec::new();
    let phases = async {
        for &phase in &options.phases {
            let (record, done) = run_phase(&mut operator, phase).await?;
            report.add(work_row(phase, done))?;
            report.extend(rows_of(&record.name, &record.period).await)?;
            records.push(record);
            sleep(plan.round).await;
        }
        anyhow::Ok(())
    };
    let performed = phases.await;
    let day = begun..Instant::now();
    let audited = clients.finish().await;

    let samples = observations.samples(&day).await;
    std::fs::write(options.out.join("day.svg"), plot::draw(&day, &records, &samples))?;
    let mut rows = rows_of("whole day", &day).await;
    rows[0].detail += &format!(", {} events at {watches} watches, {locks} locks", observations.lock().events());
    report.extend(rows)?;
    performed.and(audited)?;
    control.finish().await.context("the control failed")?;
    operator.check().await
}

fn spec(mode: Mode) -> KeyspaceSpec {
    // An `async` group may lose writes with its primary, and the day kills a node in zone a.
    let primary_zone = (mode == Mode::Async).then(|| zone_name(B));
    KeyspaceSpec { primary_zone, ..scenario::spec(mode, REPLICAS, GROUPS) }
}

/// Writes so many rows that each node holds at least `megabytes`. Returns their number.
async fn fill_archive(site: &Site<'_>, plan: Plan, megabytes: u64, report: &mut Report) -> Result<u64> {
    // The larger groups would otherwise split, and drop their foreign keys during the measurements of other work.
    let spec = KeyspaceSpec { max_groups: Some(ARCHIVE_GROUPS), ..scenario::spec(plan.mode, REPLICAS, ARCHIVE_GROUPS) };
    let archive = scenario::keyspace_with(&site.client, ARCHIVE, spec).await?;
    let groups = site.groups().await?;
    let slots = (1..=NODES).map(|node| slots_on(&groups, node)).min().unwrap_or(0);
    ensure!(slots > 0, "a node has received no replica");
    let exact = megabytes * 1_000_000 * u64::from(SLOTS) / slots / ARCHIVE_VALUE_BYTES;
    // The keys do not spread evenly over the slots.
    let rows = exact + 5 * exact.isqrt();
    let total = rows * ARCHIVE_VALUE_BYTES / 1_000_000;
    eprintln!("writing {total} MB ...");
    let begun = Instant::now();
    scenario::fill_random(&archive, rows, ARCHIVE_VALUE_BYTES).await?;

    let groups = site.groups().await?;
    let least = (1..=NODES).map(|node| bytes_on(&groups, node)).min().unwrap_or(0);
    let detail = format!("{total} MB written in {:.1} s", begun.elapsed().as_secs_f64());
    report.add(Row::new("smallest node", least as f64 / 1e6, "MB", detail).bar(Bar::AtLeast(megabytes as f64)))?;
    Ok(rows)
}

fn slots_on(groups: &[GroupStatus], node: u64) -> u64 {
    groups.iter().filter(|group| group.in_sync.contains(&node)).map(|group| u64::from(group.slots)).sum()
}

/// Runs a phase and samples its progress. Its period includes the preparation, in which a node may be down.
async fn run_phase(operator: &mut Operator<'_>, phase: Phase) -> Result<(PhaseRecord, Throughput)> {
    let begun = Instant::now();
    operator.prepare(phase, 0).await?;
    let mut progress = vec![(Instant::now(), 0.0)];
    let sample = async {
        let mut most = 0;
        loop {
            sleep(PROGRESS_EVERY).await;
            match operator.progress(phase).await {
                Ok(bytes) => most = bytes.max(most),
                Err(error) => return error,
            }
            progress.push((Instant::now(), most as f64 / 1e6));
        }
    };
    let done = tokio::select! {
        done = operator.perform(phase, 0) => done?,
        error = sample => return Err(error.context("cannot read the progress")),
    };

    // A phase that reports no progress shows its mean rate.
    if progress.iter().all(|(_, megabytes)| *megabytes == 0.0) {
        progress.truncate(1);
    }
    // A very short last interval would show a meaningless rate.
    progress.pop_if(|(at, megabytes)| *megabytes > 0.0 && at.elapsed() < PROGRESS_EVERY / 2);
    progress.push((Instant::now(), done.megabytes));
    Ok((PhaseRecord { name: name_of(&phase), period: begun..Instant::now(), progress }, done))
}

fn work_row(phase: Phase, done: Throughput) -> Row {
    if phase == Phase::Restart {
        return Row::new("restart, time", done.seconds, "s", "from SIGTERM until all replicas are in sync".into());
    }
    let detail = format!("{:.0} MB in {:.1} s", done.megabytes, done.seconds);
    Row::new(&format!("{}, rate", name_of(&phase)), done.rate(), "MB/s", detail)
}

fn latency_row(phase: &str, samples: &[Sample], control: &[Sample]) -> Row {
    let control = summary(control).p99_us / 1e3;
    let all = summary(samples);
    let [get, put, transaction] = [RequestKind::Get, RequestKind::Put, RequestKind::Transaction]
        .map(|kind| summary(samples.iter().filter(|sample| sample.kind == kind)).p99_us / 1e3);
    let [p50, max] = [all.p50_us, all.slowest_us].map(|us| us / 1e3);
    let detail = format!(
        "get {get:.1}, put {put:.1}, transaction {transaction:.1}, control {control:.1}; p50 {p50:.1}, max {max:.1}; \
         {} requests",
        all.answered
    );
    Row::new(&format!("{phase}, p99"), all.p99_us / 1e3, "ms", detail)
}
