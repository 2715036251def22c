//! Measures how the cost of reads, starts and writes grows with the data of one node.
//!
//! The scenario loads random keys up to each size, kills the node, and starts it again. Before the start and before each
//! read, it removes the node's files from the page cache. It needs Linux, and TMPDIR on a disk.
//!
//! At the last size, it also times the [commands](bulk) that handle all keys.

mod bulk;

use super::processes::Processes;
use super::sandbox::until_ready;
use super::{ClusterOptions, in_sandbox};
use crate::Plan;
use crate::process::{io_counter, peak_mib_of, threads_named};
use crate::report::{self, Row, median};
use crate::scenario::{self, annotate, scattered_key};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{Args, value_parser};
use fastrand::Rng;
use fulcrum_client::{Keyspace, Range};
use fulcrum_test_support::cluster::Member;
use futures::TryStreamExt;
use std::path::{Path, PathBuf};
use tokio::time::Instant;

const NODE: Member = Member::Node(1);
const KEYSPACE: &str = "growth";
const GROUPS: u32 = 8;
const READS: usize = 31;
const SCAN_ROWS: u64 = 10;
/// One lookup for so many stored keys loads nearly all filters, because a block of them covers over 2,000 keys.
const KEYS_PER_LOOKUP: u64 = 400;
const LOOKUP_BATCH: u64 = 100;

/// Options of the scenario `growth`.
#[derive(Args)]
#[command(next_help_heading = "Options of the scenario `growth`")]
pub(crate) struct GrowthOptions {
    /// The ascending sizes at which the node is measured, in MB of keys and values.
    #[arg(long, value_name = "SIZES", value_delimiter = ',', default_value = "1000,6000")]
    #[arg(value_parser = value_parser!(u64).range(100..=100_000_000))]
    sizes_mb: Vec<u64>,
    /// Size of a key with its value.
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u64).range(32..=10_000))]
    record_bytes: u64,
}

pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &GrowthOptions) -> Result<Vec<Row>> {
    ensure!(options.sizes_mb.is_sorted_by(|smaller, larger| smaller < larger), "--sizes-mb must ascend");
    let program = cluster.programs()?.join("fulcrum");
    ensure!(program.is_file(), "cannot find {}; build it with `cargo programs`", program.display());
    in_sandbox(async |sandbox| {
        let processes = &mut Processes::start(sandbox, cluster, 1).await?;
        let keyspace = scenario::keyspace(&processes.client, KEYSPACE, plan.mode, 1, GROUPS).await?;
        let mut rows = Vec::new();
        let mut loaded = 0;
        for megabytes in &options.sizes_mb {
            eprintln!("loading up to {megabytes} MB ...");
            let keys = megabytes * 1_000_000 / options.record_bytes;
            let mut of_size = measure_load(processes, &keyspace, loaded..keys, options.record_bytes).await?;
            of_size.push(measure_start(processes, &keyspace).await?);
            of_size.extend(measure_reads(processes, &keyspace, keys).await?);

            // A run can take an hour, so a late failure must not lose these results.
            eprint!("{}", report::table(&of_size));
            rows.extend(of_size.into_iter().map(|row| Row { name: format!("{megabytes} MB, {}", row.name), ..row }));
            loaded = keys;
        }

        eprintln!("counting, scanning, deleting and backing up ...");
        rows.extend(bulk::measure(processes, &program, sandbox.path(), loaded, options.record_bytes).await?);
        Ok(rows)
    })
}

async fn measure_load(
    processes: &Processes,
    keyspace: &Keyspace,
    numbers: std::ops::Range<u64>,
    record_bytes: u64,
) -> Result<Vec<Row>> {
    let bytes = ((numbers.end - numbers.start) * record_bytes) as f64;
    let cost = processes.cost_of(scenario::fill_scattered(keyspace, numbers, record_bytes)).await?;
    let rate = format!("since the previous size, at {:.1} MB/s", bytes / 1e6 / cost.seconds);

    let files = files_of_node(processes)?;
    let lengths = files.iter().filter_map(|file| file.metadata().ok()).map(|file| file.len());
    let disk = format!("{} MB on disk, in {} files", lengths.sum::<u64>() / 1_000_000, files.len());
    Ok(vec![
        Row::new("CPU time per GB", cost.cpu_seconds * 1e9 / bytes, "s", rate),
        Row::new("disk writes per byte", cost.written_bytes / bytes, "x", disk),
        Row::new("peak memory", peak_mib_of(pid(processes)?)?, "MiB", String::new()),
    ])
}

async fn measure_start(processes: &mut Processes, keyspace: &Keyspace) -> Result<Row> {
    processes.cluster.kill(NODE);
    evict(processes)?;

    let began = Instant::now();
    processes.cluster.start(NODE)?;
    until_ready("the node", async || scan(keyspace, Bytes::new()).await).await?;
    let detail = "from a kill under load until all groups serve".to_owned();
    Ok(Row::new("start", began.elapsed().as_secs_f64(), "s", detail).at_most(15.0))
}

async fn measure_reads(processes: &Processes, keyspace: &Keyspace, keys: u64) -> Result<[Row; 2]> {
    load_filters(keyspace, keys).await?;

    let mut random = Rng::with_seed(keys);
    let mut stored_key = || scattered_key(random.u64(..keys));
    let gets = measure_cold(processes, "cold get", async || get(keyspace, stored_key()).await).await?;
    let scans = measure_cold(processes, "cold scan", async || scan(keyspace, stored_key()).await).await?;
    Ok([gets.at_most(3.0), scans])
}

/// Looks up absent keys, which loads filters and no data.
async fn load_filters(keyspace: &Keyspace, keys: u64) -> Result<()> {
    for first in (keys..keys + keys / KEYS_PER_LOOKUP).step_by(LOOKUP_BATCH as usize) {
        let found = keyspace.batch_get((first..first + LOOKUP_BATCH).map(scattered_key)).await.map_err(annotate)?;
        found.items.into_iter().try_for_each(|item| item.map(drop))?;
    }
    Ok(())
}

/// Returns the median number of times that `read` makes the node wait for the disk.
async fn measure_cold(processes: &Processes, name: &str, mut read: impl AsyncFnMut() -> Result<()>) -> Result<Row> {
    let pid = pid(processes)?;
    let mut reads = Vec::new();
    let mut kilobytes = Vec::new();
    let mut milliseconds = Vec::new();
    for _ in 0..READS {
        evict(processes)?;
        let reads_before = reads_of_pool(pid);
        let bytes_before = bytes_read_for_requests(pid)?;
        let began = Instant::now();
        read().await?;
        milliseconds.push(began.elapsed().as_secs_f64() * 1e3);
        kilobytes.push(bytes_read_for_requests(pid)?.saturating_sub(bytes_before) as f64 / 1e3);
        reads.push(reads_of_pool(pid).saturating_sub(reads_before) as f64);
    }
    let detail = format!("{:.0} kB in {:.1} ms, medians of {READS}", median(kilobytes), median(milliseconds));
    Ok(Row::new(name, median(reads), "reads", detail))
}

async fn get(keyspace: &Keyspace, key: Bytes) -> Result<()> {
    let got = keyspace.get(key).send().await.map_err(annotate)?;
    ensure!(got.value.is_some(), "a loaded key has no value");
    Ok(())
}

async fn scan(keyspace: &Keyspace, start: Bytes) -> Result<()> {
    let rows: Vec<_> =
        keyspace.scan(Range::from(start)).limit(SCAN_ROWS).rows().try_collect().await.map_err(annotate)?;
    ensure!(!rows.is_empty(), "a scan of loaded keys returned no rows");
    Ok(())
}

fn pid(processes: &Processes) -> Result<u32> {
    processes.cluster.pid(NODE).context("the shard-node has stopped")
}

/// The bytes that a node has read from the disk, without those of merges and the scrub.
fn bytes_read_for_requests(pid: u32) -> Result<u64> {
    let background = threads_named(pid, "storage-tables").find_map(|thread| io_counter(&thread, "read_bytes"));
    let all = io_counter(Path::new(&format!("/proc/{pid}")), "read_bytes");
    let (all, background) = all.zip(background).context("the system does not count read bytes")?;
    Ok(all.saturating_sub(background))
}

/// The read calls of the threads that wait for the disk on behalf of requests.
fn reads_of_pool(pid: u32) -> u64 {
    threads_named(pid, "storage-reader").filter_map(|thread| io_counter(&thread, "syscr")).sum()
}

fn list(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

fn files_of_node(processes: &Processes) -> Result<Vec<PathBuf>> {
    let folder = &processes.cluster.config(NODE).data;
    Ok([list(folder)?, list(&folder.join("tables"))?].concat())
}

/// Removes the files of the node from the page cache.
fn evict(processes: &Processes) -> Result<()> {
    // A merge may have deleted a file since it was listed.
    let files = files_of_node(processes)?;
    files.iter().filter_map(|path| std::fs::File::open(path).ok()).try_for_each(|file| evict_file(&file))
}

#[cfg(target_os = "linux")]
fn evict_file(file: &std::fs::File) -> Result<()> {
    Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
}

#[cfg(not(target_os = "linux"))]
fn evict_file(_: &std::fs::File) -> Result<()> {
    anyhow::bail!("the scenario `growth` needs Linux")
}
