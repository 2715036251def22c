//! Measures how much 32 flooding clients slow down another keyspace, and how much of its throughput the flood keeps.
//!
//! The flood runs on its own thread and connection, so that the measured client does not wait for it in this process.

use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, annotate};
use anyhow::{Result, anyhow};
use bytes::Bytes;
use fulcrum_client::{Client, Config, Keyspace, Mutation, Pipeline, Range, WriteOp};
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Name of the keyspace that receives the flood.
const FLOOD: &str = "flood";
const REPLICAS: u32 = 3;
const GROUPS: u32 = 3;
const CLIENTS: u64 = 32;
const KEYS: u64 = 20_000;
/// Number of operations in one call of a flooding client.
const DEPTH: u64 = 256;
const LARGE_BYTES: usize = 512 * 1024;
const PROBE_EVERY: Duration = Duration::from_millis(10);
/// Longer than the time for which a keyspace counts as in use.
const SETTLE: Duration = Duration::from_millis(1_500);
const DEADLINE: Duration = Duration::from_secs(30);
const RATIO_MAX: f64 = 3.0;

#[derive(Clone, Copy, Debug)]
enum Kind {
    PipelinedPuts,
    PipelinedGets,
    Batches,
    Scans,
    LargeValues,
}

/// What the flood's thread shares with the measuring one.
#[derive(Default)]
struct Progress {
    calls: AtomicU64,
    is_stopped: AtomicBool,
}

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    with_processes(options, REPLICAS, async |_, processes| {
        let quiet = scenario::keyspace(&processes.client, "quiet", plan.mode, REPLICAS, GROUPS).await?;
        let flooded = scenario::keyspace(&processes.client, FLOOD, plan.mode, REPLICAS, GROUPS).await?;
        scenario::fill(&quiet, 1).await?;
        scenario::fill(&flooded, KEYS).await?;
        let mut rows = Vec::new();
        for kind in [Kind::PipelinedPuts, Kind::PipelinedGets, Kind::Batches, Kind::Scans, Kind::LargeValues] {
            eprintln!("{kind:?} ...");
            let config = Config::new(&processes.router_address).deadline(DEADLINE);
            rows.extend(measure(kind, config, &quiet, 3 * plan.round).await?);
        }
        Ok(rows)
    })
}

async fn measure(kind: Kind, config: Config, quiet: &Keyspace, time: Duration) -> Result<Vec<Row>> {
    sleep(SETTLE).await;
    let calm = probe(quiet, time).await?;
    let progress = Arc::new(Progress::default());
    let shared = progress.clone();
    let thread = std::thread::spawn(move || crate::runtime()?.block_on(flood(kind, config, &shared)));
    let rate = || progress.calls.swap(0, Relaxed) as f64 / time.as_secs_f64();
    sleep(SETTLE).await;
    rate();
    sleep(time).await;
    let alone = rate();
    let flooded = probe(quiet, time).await;
    let beside = rate();
    progress.is_stopped.store(true, Relaxed);
    thread.join().map_err(|_| anyhow!("the flood's thread panicked"))??;
    let ratio = |(name, (before, during)): (&str, (f64, f64))| {
        let detail = format!("median {during:.2} ms, {before:.2} ms without the flood");
        Row::new(&format!("{kind:?}: latency of {name}"), during / before, "x", detail).bar(Bar::AtMost(RATIO_MAX))
    };
    let mut rows = Vec::from_iter(["gets", "puts"].into_iter().zip(calm.into_iter().zip(flooded?)).map(ratio));
    let detail = format!("{beside:.0} calls per second, {alone:.0} alone");
    rows.push(Row::new(&format!("{kind:?}: rate of the flood"), beside / alone, "x", detail));
    Ok(rows)
}

/// Returns the median latencies of gets and of puts, in milliseconds.
async fn probe(keyspace: &Keyspace, time: Duration) -> Result<[f64; 2]> {
    let (until, mut latencies) = (Instant::now() + time, [Vec::new(), Vec::new()]);
    while Instant::now() < until {
        for (is_put, latencies) in [false, true].into_iter().zip(&mut latencies) {
            sleep(PROBE_EVERY).await;
            let begun = Instant::now();
            if is_put {
                scenario::put(keyspace, 0, scenario::value()).await?
            } else {
                scenario::get(keyspace, 0).await?
            }
            latencies.push(begun.elapsed().as_secs_f64() * 1e3);
        }
    }
    Ok(latencies.map(median))
}

async fn flood(kind: Kind, config: Config, progress: &Progress) -> Result<()> {
    let client = Client::connect(config).await?;
    let (client, large) = (&client, &Bytes::from(vec![7; LARGE_BYTES]));
    let clients = (0..CLIENTS).map(|number| async move {
        let (keyspace, pipeline) = (client.keyspace(FLOOD), client.pipeline());
        while !progress.is_stopped.load(Relaxed) {
            call(kind, &keyspace, &pipeline, number * DEPTH, large).await.map_err(annotate)?;
            progress.calls.fetch_add(1, Relaxed);
        }
        Ok(())
    });
    try_join_all(clients).await.map(drop)
}

async fn call(
    kind: Kind,
    keyspace: &Keyspace,
    pipeline: &Pipeline,
    first: u64,
    large: &Bytes,
) -> Result<(), fulcrum_client::Error> {
    let keys = (first..first + DEPTH).map(scenario::key);
    match kind {
        Kind::PipelinedPuts => {
            let put = async |key| keyspace.put(key, scenario::value()).submit(pipeline).await?.await;
            try_join_all(keys.map(put)).await.map(drop)
        }
        Kind::PipelinedGets => {
            let get = async |key| keyspace.get(key).submit(pipeline).await?.await;
            try_join_all(keys.map(get)).await.map(drop)
        }
        Kind::Batches => {
            let puts = keys.map(|key| WriteOp::new(key, Mutation::put(scenario::value())));
            keyspace.batch_write(puts).await.map(drop)
        }
        Kind::Scans => {
            let rows = keyspace.scan(Range::from(scenario::key(first))).limit(4 * DEPTH).rows();
            rows.try_for_each(async |_| Ok(())).await
        }
        Kind::LargeValues => keyspace.put(scenario::key(KEYS + first), large.clone()).send().await.map(drop),
    }
}
