//! Measures the rate of a move between two idle groups, beside the rate of the disk.

use super::rows::ms;
use super::{KEYSPACE, REPLICAS, ScaleOptions, Verdict, moves};
use crate::cluster::processes::Processes;
use crate::cluster::sandbox::Sandbox;
use crate::report::{Bar, Row};
use crate::scenario::{self, annotate, random_value};
use anyhow::{Context, Result};
use fulcrum_client::{Keyspace, Mode, Range};
use futures::TryStreamExt;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use tokio::time::{Instant, sleep};

const GOAL_MB_PER_SECOND: f64 = 100.0;
/// Each replica must write a byte at least to its journal and to a table. All replicas share one disk.
const WRITES_PER_BYTE: f64 = 2.0 * REPLICAS as f64;
/// The disk is measured with one fdatasync per block. A block is as large as a page of a move.
const BLOCK_BYTES: u64 = 2 << 20;

/// Fills one group and scales the keyspace to two groups, which moves about half of the keys.
pub(super) async fn run(
    sandbox: &Sandbox,
    nodes: &mut Processes,
    mode: Mode,
    options: &ScaleOptions,
) -> Result<Verdict> {
    let disk = disk_mb_per_second(sandbox.path(), options.copy_mb).context("cannot measure the disk")?;
    let (keys, size) = (2 * options.copy_mb * 1_000_000 / options.value_bytes, options.value_bytes);
    let keyspace = scenario::keyspace(nodes.client(), KEYSPACE, mode, REPLICAS, 1).await?;
    eprintln!("writing {keys} keys ...");
    scenario::fill_random(&keyspace, keys, size).await?;
    // Let checkpoints and table merges finish.
    sleep(options.baseline).await;
    let before = nodes.written_bytes();
    let scaled = moves::scale(nodes, options.request(2)).await?;
    let written = nodes.written_bytes().zip(before).map(|(after, before)| after.saturating_sub(before) as f64 / 1e6);
    eprintln!("checking ...");
    let wrong = wrong_rows(&keyspace, keys, size).await?;

    let megabytes = scaled.report.bytes as f64 / 1e6;
    let seconds = |until: Instant| (until - scaled.begun).as_secs_f64();
    let decided = scaled.decisions.first().zip(scaled.decisions.last());
    let ((copied, _), (switched, _)) = decided.context("no slot has moved")?;
    let (copied, switched, cleaned) =
        ((*copied - scaled.prepared).as_secs_f64(), seconds(*switched), seconds(scaled.ended));
    let limit = disk / WRITES_PER_BYTE;
    let until_copied = format!("{megabytes:.0} MB in {copied:.1} s, from the first page to the first decided batch");
    let whole = format!("all slots moved after {switched:.1} s, old keys deleted after {cleaned:.1} s");
    let shared = format!("{REPLICAS} replicas share the disk, and each writes a byte at least twice");
    let pauses = scaled.report.pauses.unwrap_or_default();
    let others = format!("p50 {:.1} ms, max {:.1} ms", ms(pauses.p50_us), ms(pauses.max_us));
    let goal = Bar::AtLeast(GOAL_MB_PER_SECOND.min(limit.floor()));
    let mut rows = vec![
        Row::new("disk", disk, "MB/s", "sequential writes, fdatasync every 2 MiB".into()),
        Row::new("limit of the disk", limit, "MB/s", shared),
        Row::new("copy", megabytes / copied, "MB/s", until_copied).bar(goal),
        Row::new("whole scale", megabytes / cleaned, "MB/s", whole),
        Row::new("slot pause, p99", ms(pauses.p99_us), "ms", others).bar(Bar::AtMost(50.0)),
        Row::new("wrong rows", wrong as f64, "", format!("{keys} keys of {size} bytes")).bar(Bar::AtMost(0.0)),
    ];
    rows.extend(written.map(|written| {
        let detail = format!("{written:.0} MB during the whole scale, {:.0} MB/s", written / cleaned);
        Row::new("disk writes per copied byte", written / megabytes, "x", detail)
    }));
    let is_correct = wrong == 0;
    Ok(Verdict { rows, is_correct })
}

fn disk_mb_per_second(directory: &Path, megabytes: u64) -> std::io::Result<f64> {
    let (path, block) = (directory.join("disk-probe"), random_value(0, BLOCK_BYTES));
    let (mut file, blocks) = (File::create(&path)?, (megabytes * 1_000_000).div_ceil(BLOCK_BYTES));
    let begun = Instant::now();
    for _ in 0..blocks {
        file.write_all(&block)?;
        file.sync_data()?;
    }
    let seconds = begun.elapsed().as_secs_f64();
    std::fs::remove_file(path)?;
    Ok((blocks * BLOCK_BYTES) as f64 / 1e6 / seconds)
}

/// Scans the keyspace. Returns the number of rows that are wrong, missing or surplus.
async fn wrong_rows(keyspace: &Keyspace, keys: u64, size: u64) -> Result<u64> {
    let mut rows = Box::pin(keyspace.scan(Range::all()).rows());
    let (mut number, mut wrong) = (0, 0);
    while let Some(row) = rows.try_next().await.map_err(annotate)? {
        wrong += u64::from(row.key != scenario::key(number) || row.value.value != random_value(number, size));
        number += 1;
    }
    Ok(wrong + keys.abs_diff(number))
}
