//! Measures how the cost of reads, starts and writes grows with the number of keys on one node.
//!
//! The scenario loads keys up to each size, kills the node, and starts it again. Before the start and before each read,
//! it removes the node's files from the page cache. It needs Linux, and TMPDIR on a disk.

use super::processes::Processes;
use super::sandbox::until_ready;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::process::resident_mib_of;
use crate::report::{Row, median};
use crate::scenario::{self, annotate};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_client::{Keyspace, Mutation, Range, WriteOp};
use fulcrum_test_support::cluster::Member;
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::path::{Path, PathBuf};
use tokio::time::Instant;

/// The sizes are `--keys` divided by these numbers.
const SIZE_DIVISORS: [u64; 4] = [30, 10, 3, 1];
const NODE: Member = Member::Node(1);
const GROUPS: u32 = 8;
const KEY_BYTES: usize = 16;
const VALUE_BYTES: usize = 100;
const LOADERS: u64 = 8;
const BATCH: u64 = 1_000;
/// So many consecutive keys ascend through the whole key space. The tables of all checkpoints thus overlap as with
/// random keys, but the load finds most index blocks in the cache.
const SWEEP_KEYS: u64 = 50_000;
const READS: usize = 31;
const SCAN_ROWS: u64 = 10;

pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    with_processes(options, 1, async |_, processes| {
        let keyspace = scenario::keyspace(processes.client(), "growth", plan.mode, 1, GROUPS).await?;
        let mut rows = Vec::new();
        let mut loaded = 0;
        for size in SIZE_DIVISORS.map(|divisor| plan.keys / divisor) {
            eprintln!("loading up to {size} keys ...");
            let mut of_size = measure_load(processes, &keyspace, loaded..size).await?;
            of_size.push(measure_start(processes, &keyspace).await?);
            of_size.extend(measure_reads(processes, &keyspace, size).await?);

            rows.extend(of_size.into_iter().map(|row| Row { name: format!("{size} keys, {}", row.name), ..row }));
            loaded = size;
        }
        Ok(rows)
    })
}

fn key(number: u64) -> Bytes {
    let suffix = Rng::with_seed(number).u64(..1 << 48);
    format!("{:04x}{suffix:012x}", number % SWEEP_KEYS).into()
}

async fn measure_load(processes: &Processes, keyspace: &Keyspace, numbers: std::ops::Range<u64>) -> Result<Vec<Row>> {
    let written_before = processes.written_bytes().context("the system does not count written bytes")?;
    let began = Instant::now();
    try_join_all((0..LOADERS).map(|loader| load(keyspace, numbers.start + loader * BATCH, numbers.end))).await?;

    let count = (numbers.end - numbers.start) as f64;
    let rate = count / began.elapsed().as_secs_f64();
    let written = processes.written_bytes().unwrap_or_default().saturating_sub(written_before) as f64;
    let per_byte = written / count / (KEY_BYTES + VALUE_BYTES) as f64;
    let files = files_of_node(processes)?;
    let lengths = files.iter().filter_map(|file| file.metadata().ok()).map(|file| file.len());
    let disk = format!("{} MiB on disk", lengths.sum::<u64>() >> 20);
    Ok(vec![
        Row::new("disk writes per byte", per_byte, "x", format!("since the previous size, at {rate:.0} keys/s")),
        Row::new("memory", resident_mib_of(pid(processes)?)?, "MiB", disk),
    ])
}

/// Writes one loader's share of the keys from `start` to `end`. The values do not compress.
async fn load(keyspace: &Keyspace, start: u64, end: u64) -> Result<()> {
    let mut random = Rng::with_seed(start);
    for first in (start..end).step_by((LOADERS * BATCH) as usize) {
        let mut values = vec![0; BATCH as usize * VALUE_BYTES];
        random.fill(&mut values);
        let mut values = Bytes::from(values);

        let put = |number| WriteOp::new(key(number), Mutation::put(values.split_to(VALUE_BYTES)));
        scenario::write_batch(keyspace, (first..end.min(first + BATCH)).map(put).collect()).await?;
    }
    Ok(())
}

async fn measure_start(processes: &mut Processes, keyspace: &Keyspace) -> Result<Row> {
    processes.cluster.kill(NODE);
    evict(processes)?;

    let began = Instant::now();
    processes.restart(NODE)?;
    until_ready("the node", async || scan(keyspace, Bytes::new()).await).await?;
    Ok(Row::new("start", began.elapsed().as_secs_f64(), "s", "from a kill under load until all groups serve".into()))
}

async fn measure_reads(processes: &Processes, keyspace: &Keyspace, size: u64) -> Result<[Row; 2]> {
    processes.settle().await;
    let mut random = Rng::with_seed(size);
    let gets = measure_cold(processes, "cold get", async || get(keyspace, key(random.u64(..size))).await).await?;
    let scans = measure_cold(processes, "cold scan", async || scan(keyspace, key(random.u64(..size))).await).await?;
    Ok([gets, scans])
}

/// Returns the median of the bytes that `read` makes the node read from the disk.
async fn measure_cold(processes: &Processes, name: &str, mut read: impl AsyncFnMut() -> Result<()>) -> Result<Row> {
    let mut kilobytes = Vec::new();
    let mut milliseconds = Vec::new();
    for _ in 0..READS {
        evict(processes)?;
        let before = bytes_read_for_requests(pid(processes)?)?;
        let began = Instant::now();
        read().await?;
        milliseconds.push(began.elapsed().as_secs_f64() * 1e3);
        kilobytes.push(bytes_read_for_requests(pid(processes)?)?.saturating_sub(before) as f64 / 1e3);
    }
    Ok(Row::new(name, median(kilobytes), "kB", format!("in {:.1} ms, medians of {READS}", median(milliseconds))))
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
    let read_bytes = |folder: &Path| -> Option<u64> {
        let counters = std::fs::read_to_string(folder.join("io")).ok()?;
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
    };
    let is_maintenance =
        |thread: &PathBuf| std::fs::read_to_string(thread.join("comm")).is_ok_and(|name| name == "storage-tables\n");

    let process = PathBuf::from(format!("/proc/{pid}"));
    let maintenance = list(&process.join("task"))?.into_iter().find(is_maintenance);
    let background = maintenance.and_then(|thread| read_bytes(&thread));
    let (all, background) = read_bytes(&process).zip(background).context("the system does not count read bytes")?;
    Ok(all.saturating_sub(background))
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
