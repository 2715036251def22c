//! Compares the rate of a busy keyspace beside a light one with its rate alone.

use super::control::LightLoad;
use super::ratios::{LightKeyspace, RATIO_MIN, REST};
use super::site::{REPLICAS, Site};
use super::worker::Worker;
use super::{DayOptions, Report, name_of};
use crate::Plan;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS, annotate};
use anyhow::{Context, Result};
use bytes::Bytes;
use clap::ValueEnum;
use fulcrum_client::{Client, Config, Error, Keyspace, Mutation, Pipeline, Range, WriteOp};
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const KEYSPACE: &str = "busy";
const GROUPS: u32 = 8;
/// Number of keys of each caller. A pipeline, a batch or a scan covers all of them.
const DEPTH: u64 = 128;
const KEYS: u64 = CALLERS as u64 * DEPTH;
const LARGE_BYTES: usize = 256 * 1024;
const DEADLINE: Duration = Duration::from_secs(30);
/// The light keyspace starts in the middle of a flood, so its first requests wait behind the whole backlog. In a short
/// round they would be a tenth of all requests, and decide the p99.
const ONSET: Duration = Duration::from_secs(1);

/// What each of 64 callers sends without a pause.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Flood {
    Gets,
    Puts,
    PipelinedGets,
    PipelinedPuts,
    Batches,
    Scans,
    LargeValues,
    /// Batches through another router than that of the light keyspace
    OtherRouter,
}

/// What the flood's thread shares with the measuring one.
#[derive(Default)]
struct Progress {
    keys: AtomicU64,
    is_stopped: AtomicBool,
}

impl Progress {
    /// Returns the keys per second from now until `time` has passed.
    async fn rate(&self, time: Duration) -> f64 {
        let begun = Instant::now();
        self.keys.store(0, Relaxed);
        sleep(time).await;
        self.keys.load(Relaxed) as f64 / begun.elapsed().as_secs_f64()
    }

    fn count<T>(&self, result: Result<T, Error>) -> Result<(), Error> {
        self.keys.fetch_add(1, Relaxed);
        result.map(drop)
    }
}

pub(super) async fn run(
    site: &Site<'_>,
    control: &LightLoad<'_>,
    plan: Plan,
    options: &DayOptions,
    report: &mut Report,
) -> Result<()> {
    let mut light = LightKeyspace::create(site, control, plan).await?;
    let busy = scenario::keyspace(&site.client, KEYSPACE, plan.mode, REPLICAS, GROUPS).await?;
    scenario::fill(&busy, KEYS).await?;
    for &flood in &options.floods {
        let name = name_of(&flood);
        let router = usize::from(matches!(flood, Flood::OtherRouter));
        let config = site.application(router)?.deadline(DEADLINE);
        let progress = Arc::new(Progress::default());
        let shared = progress.clone();
        let worker = Worker::start(async move || send(flood, config, &shared).await);
        let (alone, beside) = measure(&progress, &mut light, plan).await?;
        progress.is_stopped.store(true, Relaxed);
        worker.result().await.with_context(|| format!("the flood of {name} failed"))?;

        let detail = format!("{beside:.0} keys/s, {alone:.0} alone");
        report.add(Row::new(&format!("{name}, rate"), beside / alone, "x", detail).bar(Bar::AtLeast(RATIO_MIN)))?;
        report.add(light.take_row(&name))?;
    }
    site.check_nodes()
}

/// Returns the rates alone and beside the light keyspace. The first is the mean from before and after the second.
async fn measure(progress: &Progress, light: &mut LightKeyspace<'_>, plan: Plan) -> Result<(f64, f64)> {
    let mut alone = Vec::new();
    let mut beside = Vec::new();
    sleep(REST).await;
    for _ in 0..plan.rounds {
        let before = progress.rate(plan.round).await;
        beside.push(light.beside_after(ONSET, async { Ok(progress.rate(3 * plan.round).await) }).await?);
        sleep(REST).await;
        alone.push(before.midpoint(progress.rate(plan.round).await));
    }
    Ok((median(alone), median(beside)))
}

async fn send(flood: Flood, config: Config, progress: &Progress) -> Result<()> {
    let client = Client::connect(config).await?;
    let mut value = scenario::VALUE.to_vec();
    if let Flood::LargeValues = flood {
        value.resize_with(LARGE_BYTES, || fastrand::u8(..));
    }
    let value = Bytes::from(value);
    let callers = (0..KEYS).step_by(DEPTH as usize).map(async |first| {
        let caller = Caller { keyspace: client.keyspace(KEYSPACE), pipeline: client.pipeline(), first, value: &value };
        while !progress.is_stopped.load(Relaxed) {
            caller.call(flood, progress).await.map_err(annotate)?;
        }
        Ok(())
    });
    try_join_all(callers).await.map(drop)
}

struct Caller<'a> {
    keyspace: Keyspace,
    pipeline: Pipeline,
    /// The number of the caller's first key.
    first: u64,
    value: &'a Bytes,
}

impl Caller<'_> {
    async fn call(&self, flood: Flood, progress: &Progress) -> Result<(), Error> {
        let Self { keyspace, pipeline, first, .. } = self;
        let keys = (*first..first + DEPTH).map(scenario::key);
        let any_key = scenario::key(first + fastrand::u64(..DEPTH));
        let put = |key: String| keyspace.put(key, self.value.clone());
        match flood {
            Flood::Gets => progress.count(keyspace.get(any_key).send().await),
            Flood::Puts => progress.count(put(any_key).send().await),
            Flood::LargeValues => progress.count(put(scenario::key(KEYS + first)).send().await),
            Flood::PipelinedGets => {
                let get = async |key| progress.count(keyspace.get(key).submit(pipeline).await?.await);
                try_join_all(keys.map(get)).await.map(drop)
            }
            Flood::PipelinedPuts => {
                let put = async |key| progress.count(put(key).submit(pipeline).await?.await);
                try_join_all(keys.map(put)).await.map(drop)
            }
            Flood::Batches | Flood::OtherRouter => {
                let puts = keys.map(|key| WriteOp::new(key, Mutation::put(self.value.clone())));
                keyspace
                    .batch_write(puts)
                    .await?
                    .items
                    .into_iter()
                    .try_for_each(|item| progress.count(item.map_err(Error::Request)))
            }
            Flood::Scans => {
                let rows = keyspace.scan(Range::between(scenario::key(*first), scenario::key(first + DEPTH))).rows();
                rows.try_for_each(async |row| progress.count(Ok(row))).await
            }
        }
    }
}
