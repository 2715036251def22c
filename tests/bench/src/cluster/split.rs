//! Measures the split of one large group, and the cost of a short scan by the number of groups.
//!
//! A failed request or a wrong row fails the scenario. It needs Linux, and TMPDIR on a disk.

use super::processes::Processes;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::process::cpu_seconds_of;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, PREFIX, RECORD_BYTES, REPLICAS, annotate, is_healthy};
use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use fulcrum_api::config::duration;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Mutation, Range, WriteOp};
use fulcrum_test_support::cluster::Member;
use futures::TryStreamExt;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SPLIT: &str = "split";
const SCANNED: &str = "scanned";
/// Each probe writes this many keys, so that it needs both halves.
const PROBE_KEYS: u64 = 32;
const PROBE_PAUSE: Duration = Duration::from_millis(10);
const SCAN_ROWS: u64 = 10;
/// Time limit for a scale, and for the removal of the foreign keys.
const TIME_LIMIT: Duration = Duration::from_secs(900);
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Options of the scenario `split`.
#[derive(Args)]
#[command(next_help_heading = "Options of the scenario `split`")]
pub(crate) struct SplitOptions {
    /// Size of the group that splits, in MB.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u64).range(1..=100_000))]
    split_mb: u64,
    /// Pause between the import and the split. With 0s, the import's last checkpoint counts for the split.
    #[arg(long, value_name = "TIME", default_value = "25s", value_parser = duration::parse)]
    rest: Duration,
    /// The ascending numbers of groups with which a keyspace of --keys is scanned.
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', default_value = "8,64,512")]
    #[arg(value_parser = value_parser!(u32).range(1..=1_024))]
    scan_groups: Vec<u32>,
}

pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &SplitOptions) -> Result<Vec<Row>> {
    ensure!(options.scan_groups.is_sorted(), "--scan-groups must ascend, because groups never merge");
    with_processes(cluster, REPLICAS, async |_, processes| {
        let mut rows = measure_split(processes, plan, options).await?;

        let keyspace = create(processes.client(), SCANNED, plan).await?;
        scenario::fill(&keyspace, plan.keys).await?;
        for &groups in &options.scan_groups {
            scale(processes.client(), SCANNED, groups).await?;
            until_no_foreign_keys(processes.client(), SCANNED).await?;
            processes.settle().await;
            rows.push(measure_scans(processes, &keyspace, plan, groups).await?);
        }
        Ok(rows)
    })
}

/// Creates a keyspace with one group that does not split by itself.
async fn create(client: &Client, name: &str, plan: Plan) -> Result<Keyspace> {
    let spec = KeyspaceSpec { max_groups: Some(1), ..scenario::spec(plan.mode, REPLICAS, 1) };
    scenario::keyspace_with(client, name, spec).await
}

/// Returns when the keyspace has this many groups, and all of them serve.
async fn scale(client: &Client, name: &str, groups: u32) -> Result<()> {
    eprintln!("splitting into {groups} groups ...");
    let admin = client.admin();
    admin.alter_keyspace(name, KeyspaceSpec { max_groups: Some(groups), ..KeyspaceSpec::default() }).await?;
    admin.scale_keyspace(name, groups).await?;

    let until = Instant::now() + TIME_LIMIT;
    loop {
        let serving = admin.status(Some(name)).await?.groups.into_iter().filter(is_healthy).count();
        if serving == groups as usize {
            return Ok(());
        }
        ensure!(Instant::now() < until, "only {serving} of {groups} groups serve after {TIME_LIMIT:?}");
        // The cost of a status grows with the number of groups.
        sleep(Duration::from_millis(5) * groups).await;
    }
}

/// Waits until all groups of a keyspace serve, and none of their replicas has foreign keys.
pub(super) async fn until_no_foreign_keys(client: &Client, name: &str) -> Result<()> {
    let until = Instant::now() + TIME_LIMIT;
    loop {
        // A replica knows its foreign keys only after it has settled the split.
        sleep(POLL_EVERY).await;
        let groups = client.admin().status(Some(name)).await?.groups;
        let left = groups.iter().flat_map(|group| &group.replicas).filter(|replica| replica.has_foreign_keys).count();
        if left == 0 && groups.iter().all(is_healthy) {
            return Ok(());
        }
        ensure!(Instant::now() < until, "{left} replicas of {name} still have foreign keys after {TIME_LIMIT:?}");
    }
}

async fn measure_split(processes: &Processes, plan: Plan, options: &SplitOptions) -> Result<Vec<Row>> {
    let megabytes = options.split_mb;
    let keyspace = create(processes.client(), SPLIT, plan).await?;
    let records = megabytes * 1_000_000 / RECORD_BYTES as u64;
    eprintln!("writing {megabytes} MB ...");
    scenario::fill_random(&keyspace, records, RECORD_BYTES as u64).await?;
    sleep(options.rest).await;
    processes.settle().await;

    let is_over = Cell::new(false);
    let split = async {
        let rows = follow_split(processes).await;
        is_over.set(true);
        rows
    };
    let (mut rows, pause) = tokio::try_join!(split, probe(&keyspace, &is_over))?;
    rows.push(pause);

    let wrong = scenario::wrong_rows(&keyspace, PREFIX, records, RECORD_BYTES as u64).await?;
    ensure!(wrong == 0, "{wrong} of {records} records are lost or wrong after the split");
    Ok(rows)
}

/// Splits the group. The written bytes include those of the probes.
async fn follow_split(processes: &Processes) -> Result<Vec<Row>> {
    let megabytes_per_node = || {
        let written = processes.written_bytes().filter(|bytes| *bytes > 0);
        anyhow::Ok(written.context("the system does not count written bytes")? as f64 / 1e6 / f64::from(REPLICAS))
    };
    let before = megabytes_per_node()?;
    let begun = Instant::now();

    scale(processes.client(), SPLIT, 2).await?;
    let detail = format!("{:.2} s after the request", begun.elapsed().as_secs_f64());
    let served = Row::new("written per node until both halves serve", megabytes_per_node()? - before, "MB", detail);

    until_no_foreign_keys(processes.client(), SPLIT).await?;
    let detail = format!("{:.0} MB written per node", megabytes_per_node()? - before);
    let cleaned = Row::new("time until the foreign keys are gone", begun.elapsed().as_secs_f64(), "s", detail);
    Ok(vec![served.bar(Bar::AtMost(20.0)), cleaned])
}

/// Writes to both halves until the split is over, and reports the slowest write.
async fn probe(keyspace: &Keyspace, is_over: &Cell<bool>) -> Result<Row> {
    let put = |number| WriteOp::new(format!("probe{number}"), Mutation::put("1"));
    let mut milliseconds = Vec::new();
    while !is_over.get() {
        let begun = Instant::now();
        let written = keyspace.batch_write((0..PROBE_KEYS).map(put)).await.map_err(annotate)?;
        written.items.into_iter().try_for_each(|item| item.map(drop)).context("a write failed during the split")?;
        milliseconds.push(begun.elapsed().as_secs_f64() * 1e3);
        sleep(PROBE_PAUSE).await;
    }

    let longest = milliseconds.iter().copied().fold(0.0, f64::max);
    let count = milliseconds.len();
    let detail = format!("slowest of {count} writes; median {:.1} ms", median(milliseconds));
    Ok(Row::new("longest pause of a key", longest, "ms", detail).bar(Bar::AtMost(300.0)))
}

/// Scans from random keys with one caller, for the time of all rounds.
async fn measure_scans(processes: &Processes, keyspace: &Keyspace, plan: Plan, groups: u32) -> Result<Row> {
    let cpu_seconds =
        || Some(processes.node_cpu_seconds()? + cpu_seconds_of(processes.cluster.pid(Member::Router(1))?)?);
    let before = cpu_seconds();
    let until = Instant::now() + plan.round * plan.rounds;
    let mut milliseconds = Vec::new();
    while Instant::now() < until {
        let first = fastrand::u64(..plan.keys - SCAN_ROWS);
        let begun = Instant::now();
        let rows = keyspace.scan(Range::from(scenario::key(first))).limit(SCAN_ROWS).rows();
        let keys: Vec<_> = rows.map_ok(|row| row.key).try_collect().await.map_err(annotate)?;
        milliseconds.push(begun.elapsed().as_secs_f64() * 1e3);
        ensure!(keys.into_iter().eq((first..first + SCAN_ROWS).map(scenario::key)), "a scan returned wrong keys");
    }

    let (before, after) = before.zip(cpu_seconds()).context("the system does not report CPU time")?;
    let count = milliseconds.len();
    let detail = format!("median of {count}; {:.2} ms of the servers' CPU each", (after - before) * 1e3 / count as f64);
    Ok(Row::new(&format!("scan of {SCAN_ROWS} rows in {groups} groups"), median(milliseconds), "ms", detail))
}
