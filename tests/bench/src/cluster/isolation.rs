//! Measures how much a cold scan, a rebuild and a drop of one keyspace raise the p99 of another keyspace.
//!
//! Each kind of work is compared with the median of all idle periods. The scan runs on its own thread and connection, so
//! that the measured client does not wait for it in this process.

use super::processes::Processes;
use super::records::{self, KEYSPACE, LOADERS, RECORD_BYTES, REPLICAS, Store};
use super::sandbox::Sandbox;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::load::{Load, with_latencies};
use crate::report::{Bar, Row, median};
use crate::scenario::{self, annotate};
use anyhow::{Result, anyhow, ensure};
use fulcrum_client::{Client, Config, GroupStatus, Keyspace, KeyspaceSpec, Mode, Range};
use futures::{FutureExt, TryStreamExt};
use std::cell::Cell;
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const GROUPS: u32 = 3;
const PROBE_EVERY: Duration = Duration::from_millis(1);
const IDLE: Duration = Duration::from_secs(4);
/// Interval at which the scenario checks whether the work has ended.
const POLL: Duration = Duration::from_millis(250);
/// A node needs this long to free a file that no longer has a name.
const REST: Duration = Duration::from_secs(5);
const WORK_WITHIN: Duration = Duration::from_secs(600);
const RATIO_MAX: f64 = 2.0;

#[derive(Clone, Copy)]
enum Work {
    Scan,
    Rebuild,
    Drop,
}

const WORKS: [(Work, &str); 3] = [(Work::Scan, "cold scan"), (Work::Rebuild, "rebuild"), (Work::Drop, "drop")];

/// The p99 of gets and of puts during some time, in milliseconds.
#[derive(Clone, Copy)]
struct Period {
    p99: [f64; 2],
    seconds: f64,
}

/// Runs the scenario with `megabytes` of values in the keyspace that causes the work.
pub(crate) fn run(plan: Plan, options: &ClusterOptions, megabytes: u64) -> Result<Vec<Row>> {
    ensure!(plan.mode != Mode::Leaderless, "the scenario raises a replication factor; choose another --mode");
    with_processes(options, REPLICAS, async |sandbox, processes| {
        let (client, count) = (&processes.client, megabytes * 1_000_000 / RECORD_BYTES as u64);
        let quiet = scenario::keyspace(client, "quiet", plan.mode, REPLICAS, GROUPS).await?;
        scenario::fill(&quiet, GROUPS.into()).await?;
        let (mut idle, mut periods) = (Vec::new(), WORKS.map(|_| Vec::new()));
        for round in 1..=plan.rounds {
            eprintln!("round {round} of {} ...", plan.rounds);
            let large = scenario::keyspace(client, KEYSPACE, plan.mode, REPLICAS - 1, GROUPS).await?;
            records::load((0..LOADERS).map(|_| Store::Fulcrum(large.clone())).collect(), count).await?;
            for ((work, _), periods) in WORKS.into_iter().zip(&mut periods) {
                until_tables_rest(sandbox).await?;
                idle.push(probe(&quiet, sleep(IDLE).map(Ok)).await?);
                periods.push(probe(&quiet, perform(work, sandbox, processes, count)).await?);
            }
        }
        Ok(WORKS.iter().zip(&periods).flat_map(|((_, name), busy)| rows(name, &idle, busy)).collect())
    })
}

fn rows(work: &str, idle: &[Period], busy: &[Period]) -> [Row; 2] {
    let seconds = median(busy.iter().map(|period| period.seconds).collect());
    [(0, "gets"), (1, "puts")].map(|(at, requests)| {
        let idle = median(idle.iter().map(|period| period.p99[at]).collect());
        let ratios: Vec<f64> = busy.iter().map(|period| period.p99[at] / idle).collect();
        let detail = format!("for {seconds:.1} s; {idle:.2} ms without the work; rounds: {ratios:.1?}");
        Row::new(&format!("{work}: p99 of {requests}"), median(ratios), "x", detail).bar(Bar::AtMost(RATIO_MAX))
    })
}

/// Sends gets and puts in turn, until `work` ends.
async fn probe(keyspace: &Keyspace, work: impl Future<Output = Result<()>>) -> Result<Period> {
    let (start, has_ended, mut latencies) = (Instant::now(), Cell::new(false), [Vec::new(), Vec::new()]);
    let requests = async {
        for turn in (0..).take_while(|_| !has_ended.get()) {
            sleep(PROBE_EVERY).await;
            let (begun, key) = (Instant::now(), turn % u64::from(GROUPS));
            match turn % 2 {
                0 => scenario::get(keyspace, key).await?,
                _ => scenario::put(keyspace, key, scenario::value()).await?,
            }
            latencies[turn as usize % 2].push(begun.elapsed().as_micros() as u32);
            ensure!(start.elapsed() < WORK_WITHIN, "the work has not ended after {} s", WORK_WITHIN.as_secs());
        }
        Ok(())
    };
    tokio::try_join!(requests, async { work.await.map(|()| has_ended.set(true)) })?;
    let p99 = latencies.map(|latencies| with_latencies(Load::default(), latencies).p99_us / 1e3);
    Ok(Period { p99, seconds: start.elapsed().as_secs_f64() })
}

async fn perform(work: Work, sandbox: &Sandbox, processes: &Processes, count: u64) -> Result<()> {
    let admin = processes.client.admin();
    match work {
        Work::Scan => {
            let (config, files) = (Config::new(&processes.router_address), table_files(sandbox)?);
            let scan = move || crate::runtime()?.block_on(scan_cold(config, &files, count));
            tokio::task::spawn_blocking(scan).await.map_err(|_| anyhow!("the scan's thread panicked"))??;
        }
        Work::Rebuild => {
            let spec = KeyspaceSpec { replication_factor: Some(REPLICAS), ..KeyspaceSpec::default() };
            admin.alter_keyspace(KEYSPACE, spec).await?;
            let is_complete = |group: &GroupStatus| group.in_sync.len() == REPLICAS as usize;
            while !admin.status(Some(KEYSPACE)).await?.groups.iter().all(is_complete) {
                sleep(POLL).await;
            }
        }
        Work::Drop => {
            let before = table_bytes(sandbox)?;
            admin.drop_keyspace(KEYSPACE).await?;
            while table_bytes(sandbox)? > before / 20 {
                sleep(POLL).await;
            }
        }
    }
    Ok(())
}

/// Removes the files from the cache of the operating system, and reads all `count` records.
async fn scan_cold(config: Config, files: &[PathBuf], count: u64) -> Result<()> {
    #[cfg(target_os = "linux")]
    for file in files.iter().filter_map(|path| File::open(path).ok()) {
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    let rows = Client::connect(config).await?.keyspace(KEYSPACE).scan(Range::all()).rows();
    let found = rows.try_fold(0, async |found, _| Ok(found + 1)).await.map_err(annotate)?;
    ensure!(found == count, "the scan has found {found} of {count} records");
    Ok(())
}

/// Waits until the nodes have stopped merging. A paced merge needs too little CPU time for [`Processes::settle`].
async fn until_tables_rest(sandbox: &Sandbox) -> Result<()> {
    loop {
        let before = table_bytes(sandbox)?;
        sleep(REST).await;
        if table_bytes(sandbox)?.abs_diff(before) < 1 << 20 {
            return Ok(());
        }
    }
}

fn table_files(sandbox: &Sandbox) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for node in 1..=REPLICAS {
        let entries = fs::read_dir(sandbox.path().join(format!("node-{node}/tables")))?;
        files.extend(entries.flatten().map(|entry| entry.path()));
    }
    Ok(files)
}

fn table_bytes(sandbox: &Sandbox) -> Result<u64> {
    // A node may delete a file meanwhile.
    Ok(table_files(sandbox)?.iter().filter_map(|path| fs::metadata(path).ok()).map(|file| file.len()).sum())
}
