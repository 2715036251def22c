//! Lets a cluster grow without an operator: the data of a default keyspace grows, and 9 nodes join the first 3.
//!
//! The scenario lowers the thresholds and timers of placement at its start, and gives no command afterwards. A failed
//! request or a violation fails it, but a missed bound does not.
//!
//! Reading order: [`workload`] generates and checks the load, [`history`] follows the cluster, and [`results`] computes
//! the rows and the plot.

mod history;
mod results;
mod workload;

use super::processes::Processes;
use super::sandbox::{KeptLogs, Sandbox};
use super::{ClusterOptions, until_signal};
use crate::Plan;
use crate::report::Verdict;
use crate::scenario::{self, FEW_KEYS, annotate, numbered, random_value};
use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use fulcrum_api::config::duration;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Mutation, PlacementChange, WriteOp};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::process::wrapped;
use futures::{StreamExt, stream};
use history::History;
use std::cell::Cell;
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, sleep_until};
use workload::Workload;

const KEYSPACE: &str = "growing";
const FIRST_NODES: RangeInclusive<u64> = 1..=3;
const NEW_NODES: RangeInclusive<u64> = 4..=12;
/// The sizes that the disks have in turn, in percent of the smallest.
const DISK_PERCENTS: [u64; 3] = [100, 150, 200];
/// Mounts a file system of `$0` bytes at `$1`, and executes the other arguments.
const MOUNT_DISK: &str = r#"mount -t tmpfs -o "size=$0" tmpfs "$1" && shift && exec "$@""#;

/// The prefix of the records that make the data grow.
const RECORD_PREFIX: &str = "record";
const RECORD_BYTES: u64 = 4_000;
const BATCH_RECORDS: u64 = 50;
const BATCHES_IN_FLIGHT: usize = 4;
/// The cluster has settled after this many times `rebalance_after` without a change. Placement reacts to a
/// higher overhead of a disk after 9.
const SETTLED_PERIODS: u32 = 12;

/// Options of the scenario `scale-out`.
#[derive(Args)]
#[command(next_help_heading = "Options of the scenario `scale-out`")]
pub(crate) struct ScaleOutOptions {
    /// Final size of the keyspace, in MB. The disks keep its 3 copies in memory. With --short: 400.
    #[arg(long, default_value_t = 1_500, default_value_if("short", "true", "400"))]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000))]
    data_mb: u64,
    /// Size of the smallest disks, in MB. The others have 1.5 and 2 times as much. By default, twice --data-mb.
    #[arg(long, value_parser = value_parser!(u64).range(32..=1_000_000))]
    disk_mb: Option<u64>,
    /// How long the data grows. The nodes join after half of this time. With --short: 90s.
    #[arg(long, value_name = "TIME", default_value = "360s", default_value_if("short", "true", "90s"))]
    #[arg(value_parser = duration::parse)]
    grow_for: Duration,
    /// Longest wait for the last splits and relocations afterwards. With --short: 240s.
    #[arg(long, value_name = "TIME", default_value = "480s", default_value_if("short", "true", "240s"))]
    #[arg(value_parser = duration::parse)]
    settle_within: Duration,
    /// The setting of placement. Its other timers and the polls of the status follow it. Raise it for debug programs.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = duration::parse)]
    rebalance_after: Duration,
    /// Checked and watched writes per second.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Transfers per second, in addition to the writes.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=100_000))]
    transfers: u32,
    /// Directory for scale-out.svg and the logs of the processes.
    #[arg(long, value_name = "DIR", default_value = "target/scale-out")]
    plot_dir: PathBuf,
}

impl ScaleOutOptions {
    fn records(&self) -> u64 {
        self.data_mb * 1_000_000 / RECORD_BYTES
    }

    fn settled_after(&self) -> Duration {
        SETTLED_PERIODS * self.rebalance_after
    }

    /// The size from which groups may split is so low that the number of nodes decides about the number of groups.
    fn placement(&self) -> PlacementChange {
        let after_ms = self.rebalance_after.as_millis() as u64;
        PlacementChange {
            rebalance_after_ms: Some(after_ms),
            rebalance_interval_ms: Some(after_ms / 6),
            failover_cooldown_ms: Some(after_ms),
            split_min_bytes: Some(self.data_mb * 1_000_000 / 64),
            ..PlacementChange::default()
        }
    }
}

/// Runs the scenario. Stops all servers and removes their data before it returns.
pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &ScaleOutOptions) -> Result<Verdict> {
    ensure!(plan.mode.is_strict(), "the scenario `scale-out` needs transactions; use another --mode");
    ensure!(cluster.round_trips.is_none(), "the scenario `scale-out` has no delays; omit --round-trips");
    fs::create_dir_all(&options.plot_dir).with_context(|| format!("cannot create {}", options.plot_dir.display()))?;

    let scenario = until_signal(async |sandbox: &Sandbox| {
        let _logs = KeptLogs { sandbox, to: &options.plot_dir };
        let processes = Processes::start_store(sandbox, cluster, None, None).await?;
        GrowingCluster { sandbox, cluster, options, processes }.measure(plan).await
    });
    LocalSet::new().block_on(&crate::runtime()?, scenario)
}

struct GrowingCluster<'a> {
    sandbox: &'a Sandbox,
    cluster: &'a ClusterOptions,
    options: &'a ScaleOutOptions,
    processes: Processes,
}

impl GrowingCluster<'_> {
    async fn measure(&mut self, plan: Plan) -> Result<Verdict> {
        let options = self.options;
        self.start_nodes(FIRST_NODES).await?;
        let client = self.processes.add_router(self.sandbox, None).await?;
        client.admin().placement(options.placement()).await?;
        let spec = KeyspaceSpec { mode: Some(plan.mode.name().to_owned()), ..KeyspaceSpec::default() };
        let keyspace = scenario::keyspace_with(&client, KEYSPACE, spec).await?;
        scenario::fill(&keyspace, FEW_KEYS).await?;

        let workload = Workload::start(&client, FEW_KEYS as usize, options.rate, options.transfers).await?;
        let grown_at = Cell::new(None);
        let grow = async {
            let batches = write_records(&keyspace, options).await;
            grown_at.set(Some(Instant::now()));
            Ok(batches)
        };
        let join = async {
            sleep(options.grow_for / 2).await;
            self.start_nodes(NEW_NODES).await
        };
        let (batches, (), history) = tokio::try_join!(grow, join, follow(&client, &grown_at, options))?;

        eprintln!("checking ...");
        let mut observed = workload.finish().await?;
        let wrong = scenario::wrong_rows(&keyspace, RECORD_PREFIX, options.records(), RECORD_BYTES).await?;
        let records = Check::new("records lost or wrong", options.records() as usize, "records");
        observed.checks.extend([batches, Check { violations: wrong as usize, ..records }]);

        fs::write(options.plot_dir.join("scale-out.svg"), results::plot(&history, &observed))?;
        let rows = results::rows(&history, &observed, options.settled_after());
        Ok(Verdict { rows, is_correct: observed.checks.iter().all(Check::holds) })
    }

    /// Starts each node in its own mount namespace, so that its disk disappears with its process.
    async fn start_nodes(&mut self, numbers: RangeInclusive<u64>) -> Result<()> {
        let smallest = self.options.disk_mb.unwrap_or(2 * self.options.data_mb) * 1_000_000;
        for (number, percent) in numbers.zip(DISK_PERCENTS.into_iter().cycle()) {
            let config = self.processes.add_node(self.sandbox, self.cluster, number, number).await?;
            fs::create_dir_all(&config.data)?;
            let (bytes, folder) = ((smallest * percent / 100).to_string(), config.data.display().to_string());
            let mount = ["unshare", "--map-root-user", "--mount", "sh", "-c", MOUNT_DISK, &bytes, &folder];
            if number == *FIRST_NODES.start() {
                let works = wrapped(&mount, Command::new("true")).status().is_ok_and(|status| status.success());
                ensure!(works, "cannot mount a disk; install `unshare`, and run as root or permit user namespaces");
            }

            config.wrapper.splice(..0, mount.map(str::to_owned));
            self.processes.restart(Member::Node(number))?;
        }
        Ok(())
    }
}

/// Writes the records at an even rate, and repeats no request.
async fn write_records(keyspace: &Keyspace, options: &ScaleOutOptions) -> Check {
    let begun = Instant::now();
    let records = options.records();
    let put = |number| WriteOp::new(numbered(RECORD_PREFIX, number), Mutation::put(random_value(number, RECORD_BYTES)));
    let write = async |first: u64| -> Result<()> {
        sleep_until(begun + options.grow_for.mul_f64(first as f64 / records as f64)).await;
        let written = keyspace.batch_write((first..first + BATCH_RECORDS).map(put)).await.map_err(annotate)?;
        Ok(written.items.into_iter().try_for_each(|item| item.map(drop))?)
    };
    let batches = (0..records).step_by(BATCH_RECORDS as usize).map(&write);
    let results: Vec<_> = stream::iter(batches).buffered(BATCHES_IN_FLIGHT).collect().await;

    let mut check = Check::new("failed batches of records", results.len(), "batches");
    for error in results.into_iter().filter_map(Result::err) {
        check.add_violation(format!("a batch: {error}"));
    }
    workload::print_violations([&check]);
    check
}

/// Polls the status until the cluster has settled after the growth, or until the time for that is over.
async fn follow(client: &Client, grown_at: &Cell<Option<Instant>>, options: &ScaleOutOptions) -> Result<History> {
    let admin = client.admin();
    let mut history = History::new(Instant::now(), admin.status(None).await?);
    loop {
        // A status tests the connections between the nodes, so faster polls would be a load of their own.
        sleep(options.rebalance_after / 2).await;
        history.add(Instant::now(), admin.status(None).await?);
        let Some(waited) = grown_at.get().map(|at| at.elapsed()) else { continue };
        if waited >= options.settle_within || waited.min(history.unchanged_for()) >= options.settled_after() {
            return Ok(history);
        }
    }
}
