//! Scales a keyspace of real processes up and down under load, and checks every response.
//!
//! The scenario `scale` measures the load before, between and after the two scales, and compares these baselines with
//! the load during each scale. The scenario `copy` measures the rate of a move between idle groups. A violation fails a
//! scenario, but a missed goal does not.
//!
//! Reading order: [`workload`] generates and checks the load, [`moves`] runs one scale, and [`rows`]
//! computes the results.

mod copy;
pub(super) mod moves;
mod rows;
mod workload;

use super::processes::Processes;
use super::sandbox::until_ready;
use super::{ClusterOptions, with_processes};
use crate::report::Row;
use crate::{Plan, Scenario, scenario};
use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use fulcrum_api::config::duration;
use fulcrum_client::Client;
use moves::ScaleRequest;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use workload::Workload;

const KEYSPACE: &str = "scaled";
const REPLICAS: u32 = 3;

/// Options of the scenarios `scale` and `copy`.
#[derive(Args)]
#[command(next_help_heading = "Scenarios `scale` and `copy`")]
pub(crate) struct ScaleOptions {
    /// Number of shard-nodes. Each group has 3 replicas.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(3..=32))]
    nodes: u32,
    /// Number of groups at the start and at the end.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=127))]
    groups: u32,
    /// Number of groups between the two scales.
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u32).range(1..=127))]
    scale_to: u32,
    /// Writes per second.
    #[arg(long, default_value_t = 5_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Transfers per second, in addition to the writes.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(0..=100_000))]
    transfers: u32,
    /// Duration of each of the three measurements without a move.
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration::parse)]
    baseline: Duration,
    /// During a scale, kill the node of a primary at this interval and restart it. A kill waits until all replicas have
    /// recovered from the previous one.
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    kill_every: Option<Duration>,
    /// Fail if one scale takes longer than this.
    #[arg(long, value_name = "TIME", default_value = "600s", value_parser = duration::parse)]
    scale_limit: Duration,
    /// Approximate amount of data that the scenario `copy` moves, in MB. It stores twice as much on each replica.
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u64).range(1..=100_000))]
    copy_mb: u64,
    /// Size of a value in the scenario `copy`, in bytes.
    #[arg(long, default_value_t = 4_096, value_parser = value_parser!(u64).range(8..=262_144))]
    value_bytes: u64,
}

impl ScaleOptions {
    fn request(&self, groups: u32) -> ScaleRequest {
        ScaleRequest { keyspace: KEYSPACE, groups, kill_every: self.kill_every, time_limit: self.scale_limit }
    }
}

/// The result of a scenario.
pub(crate) struct Verdict {
    pub(crate) rows: Vec<Row>,
    /// Whether no check has found a violation.
    pub(crate) is_correct: bool,
}

/// Runs the scenario `scale` or `copy`. Stops all servers and removes their data before it returns.
pub(crate) fn run(which: Scenario, plan: Plan, cluster: &ClusterOptions, options: &ScaleOptions) -> Result<Verdict> {
    ensure!(options.groups != options.scale_to, "--scale-to must differ from --groups");
    ensure!(
        plan.mode.is_strict() || which == Scenario::Copy,
        "the scenario `scale` needs transactions; use another --mode"
    );
    with_processes(cluster, options.nodes, async |sandbox, processes| match which {
        Scenario::Copy => copy::run(sandbox, processes, plan.mode, options).await,
        _ => under_load(processes, plan, options).await,
    })
}

async fn under_load(processes: &mut Processes, plan: Plan, options: &ScaleOptions) -> Result<Verdict> {
    let client = processes.client().clone();
    let keyspace = scenario::keyspace(&client, KEYSPACE, plan.mode, REPLICAS, options.groups).await?;
    eprintln!("writing {} keys ...", plan.keys);
    scenario::fill(&keyspace, plan.keys).await?;
    let workload = Workload::start(&client, plan.keys as usize, options.rate, options.transfers).await?;
    let mut baselines = vec![baseline(&client, options.baseline).await?];
    let mut scales = Vec::new();
    for (from, to) in [(options.groups, options.scale_to), (options.scale_to, options.groups)] {
        let scaled = moves::scale(processes, options.request(to)).await?;
        scales.push((format!("{from} to {to} groups"), scaled));
        baselines.push(baseline(&client, options.baseline).await?);
    }
    eprintln!("checking ...");
    let observed = workload.finish().await?;
    let mut rows = Vec::new();
    for ((name, scaled), around) in scales.iter().zip(baselines.windows(2)) {
        rows.extend(rows::of_scale(name, scaled, around, &observed));
    }
    rows.extend(rows::of_checks(&observed.checks));
    let is_correct = observed.checks.iter().all(|check| check.holds());
    Ok(Verdict { rows, is_correct })
}

/// Lets the load run without a move. Returns the measured period. It starts after a warm-up of a third of its length.
async fn baseline(client: &Client, length: Duration) -> Result<Range<Instant>> {
    until_ready("the keyspace", async || {
        let groups = client.admin().status(Some(KEYSPACE)).await?.groups;
        ensure!(groups.iter().all(moves::is_healthy), "replicas are recovering");
        Ok(())
    })
    .await?;
    eprintln!("measuring the baseline ...");
    sleep(length / 3).await;
    let begun = Instant::now();
    sleep(length).await;
    Ok(begun..Instant::now())
}
