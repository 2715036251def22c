//! Measures which level reads with a latency target get across three zones, and whether they meet the target.
//!
//! A client beside the primary and a far client read at a fixed rate, so that a pause delays many reads and not one.
//! The far client continues while the primary's zone is cut off. That measurement includes the failover.

use super::processes::Processes;
use super::zones::{A, C, zone_name};
use super::{ClusterOptions, with_delays};
use crate::report::{Bar, Row};
use crate::scenario;
use anyhow::Result;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Level, Mode};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const REPLICAS: u32 = 3;
const KEY: &str = "price";
const TARGET: Duration = Duration::from_millis(20);
const BOUNDED: Level = Level::Bounded(Duration::from_secs(1));
const LEVELS: [Level; 3] = [Level::Linearizable, BOUNDED, Level::Eventual];
/// Each measurement takes 5 s.
const READS: u32 = 1_000;
const READ_EVERY: Duration = Duration::from_millis(5);
const WRITE_PAUSE: Duration = Duration::from_millis(100);
const WARM_UP: Duration = Duration::from_secs(1);
const PERCENT_MIN: f64 = 99.0;

/// One read. It has no level if it failed.
struct Sample {
    level: Option<Level>,
    took: Duration,
}

/// Runs the scenario. Each mode has its own cluster, because the cut moves the primaries.
pub(crate) fn run(options: &ClusterOptions) -> Result<Vec<Row>> {
    let round_trips = Some(options.round_trips.unwrap_or_default());
    let mut rows = Vec::new();
    for mode in [Mode::Sync, Mode::Raft] {
        eprintln!("measuring {mode} ...");
        rows.extend(with_delays(options, REPLICAS, round_trips, async |sandbox, processes| {
            let far = processes.add_router(sandbox, Some(C)).await?;
            measure(processes, &far, mode).await
        })?);
    }
    Ok(rows)
}

async fn measure(processes: &Processes, far: &Client, mode: Mode) -> Result<[Row; 3]> {
    let spec = KeyspaceSpec { primary_zone: Some(zone_name(A)), ..scenario::spec(mode, REPLICAS, 1) };
    let near = scenario::keyspace_with(processes.client(), mode.name(), spec).await?;
    let far = far.keyspace(mode.name());
    // A `sync` backup serves the linearizable read, except while the key is dirty.
    let far_levels = if mode == Mode::Sync { &LEVELS[..2] } else { &LEVELS[1..2] };
    let phases = async {
        sleep(WARM_UP).await;
        let (in_a, in_c) = tokio::join!(reads(&near), reads(&far));
        processes.zones().cut_off(A);
        let during_cut = reads(&far).await;
        [
            row(&format!("{mode}, client in a: linearizable"), &in_a, &[Level::Linearizable]),
            row(&format!("{mode}, client in c: at least bounded"), &in_c, far_levels),
            row(&format!("{mode}, client in c, a cut off: any level"), &during_cut, &LEVELS),
        ]
    };
    tokio::select! {
        rows = phases => Ok(rows),
        () = write_forever(&far) => unreachable!("the writer never ends"),
    }
}

async fn write_forever(keyspace: &Keyspace) {
    loop {
        // Writes may fail during the failover.
        let _ = keyspace.put(KEY, scenario::value()).await;
        sleep(WRITE_PAUSE).await;
    }
}

async fn reads(keyspace: &Keyspace) -> Vec<Sample> {
    let begun = Instant::now();
    let read = async |number: u32| {
        sleep_until(begun + READ_EVERY * number).await;
        let sent = Instant::now();
        let get = keyspace.get(KEY).at(Level::Linearizable).or_at(BOUNDED).or_at(Level::Eventual);
        let level = get.latency_target(TARGET).await.ok().map(|got| got.receipt.achieved);
        Sample { level, took: sent.elapsed() }
    };
    (0..READS).map(read).collect::<FuturesUnordered<_>>().collect().await
}

/// Reports the share of the reads that got one of the `wanted` levels within the target.
fn row(name: &str, samples: &[Sample], wanted: &[Level]) -> Row {
    let at = |level: Level| samples.iter().filter(move |sample| sample.level == Some(level));
    let good = wanted.iter().flat_map(|level| at(*level)).filter(|sample| sample.took <= TARGET).count();
    let counts = LEVELS.map(|level| format!("{} {}", at(level).count(), level.name()));
    let longest = samples.iter().map(|sample| sample.took).max().unwrap_or_default();
    let detail = format!("of {READS}: {}; longest {longest:.1?}", counts.join(", "));
    let percent = 100.0 * good as f64 / f64::from(READS);
    Row::new(&format!("{name} in {TARGET:?}"), percent, "%", detail).bar(Bar::AtLeast(PERCENT_MIN))
}
