//! Compares the latency of requests across three zones with their **floor**: the round trips that no protocol of the
//! same kind can avoid.
//!
//! Each zone has one replica of every group, and the primaries are in zone a. One client is in zone a and one in zone c,
//! each beside a router. Only one request is in flight at a time, so that none waits for the CPU.

use super::sandbox::until_ready;
use super::zones::{A, C, RoundTrips, Zone, Zones, zone_name};
use super::{ClusterOptions, with_delays};
use crate::Plan;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, annotate};
use anyhow::{Result, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, GroupStatus, Keyspace, KeyspaceSpec, Level, Mode, ReplicaStatus};
use fulcrum_types::StalenessBasis;
use futures::future::try_join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const REPLICAS: u32 = 3;
const SAMPLES_PER_ROUND: u32 = 3;
/// A median may exceed its floor by 10 %, or by this much.
const TOLERANCE_MS: f64 = 3.0;
const BOUNDED: Level = Level::Bounded(Duration::from_millis(500));
/// A router tries a local read if that saves this much.
const LOCAL_READS_FROM_MS: u32 = 5;
/// The second `raft` keyspace of transactions.
const OTHER: &str = "raft-other";

const BULK: &str = "bulk";
const BULK_GROUPS: u32 = 32;
const BULK_CALLERS: u64 = 16;

/// Each keyspace: its name, its mode, and the number of replicas that a write waits for.
const KEYSPACES: [(&str, Mode, usize); 6] = [
    ("sync", Mode::Sync, 3),
    ("raft", Mode::Raft, 2),
    ("paxos", Mode::Paxos, 2),
    ("async", Mode::Async, 1),
    ("leaderless-w1", Mode::Leaderless, 1),
    ("leaderless-w2", Mode::Leaderless, 2),
];

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    let round_trips = options.round_trips.unwrap_or_default();
    with_delays(options, REPLICAS, Some(round_trips), async |sandbox, processes| {
        let far = processes.add_router(sandbox, Some(C)).await?;
        let near = processes.client();
        let (mut rows, samples) = (Vec::new(), plan.rounds * SAMPLES_PER_ROUND);
        for (name, mode, quorum) in KEYSPACES {
            eprintln!("measuring {name} ...");
            let keyspace = scenario::keyspace_with(near, name, spec(mode, quorum, 1)).await?;
            scenario::put(&keyspace, 0, scenario::value()).await?;
            for (client, zone) in [(near, A), (&far, C)] {
                let cell = Cell { keyspace: client.keyspace(name), mode, zone, round_trips, samples };
                rows.push(cell.writes(quorum).await?);
                rows.extend(cell.reads().await?);
            }
        }
        rows.push(transactions(near, round_trips, samples).await?);
        rows.extend(bulk_load(near, processes.zones(), plan).await?);
        Ok(rows)
    })
}

fn spec(mode: Mode, quorum: usize, groups: u32) -> KeyspaceSpec {
    let spec = scenario::spec(mode, REPLICAS, groups);
    match mode {
        Mode::Leaderless => KeyspaceSpec { write_quorum: Some(quorum as u32), ..spec },
        _ => KeyspaceSpec { primary_zone: Some(zone_name(A)), ..spec },
    }
}

/// One keyspace, as a client in one zone sees it.
struct Cell {
    keyspace: Keyspace,
    mode: Mode,
    zone: Zone,
    round_trips: RoundTrips,
    samples: u32,
}

impl Cell {
    async fn writes(&self, quorum: usize) -> Result<Row> {
        let is_leaderless = self.mode == Mode::Leaderless;
        let coordinator = if is_leaderless { self.zone } else { A };
        let floor =
            self.round_trips.between(self.zone, coordinator) + self.round_trips.to_replicas(coordinator, quorum);
        let times = times_ms(self.samples, async |number| {
            let put = self.keyspace.put(format!("{}/{number}", self.zone), scenario::value());
            let put = if is_leaderless { put.blind() } else { put };
            put.send().await.map(drop).map_err(annotate)
        });
        row(&self.name("write"), times.await?, floor)
    }

    async fn reads(&self) -> Result<Vec<Row>> {
        let linearizable = self.mode.is_strict().then_some(Level::Linearizable);
        let to_primary = self.round_trips.between(self.zone, A);
        let is_local = self.mode == Mode::Sync && to_primary >= LOCAL_READS_FROM_MS;
        if is_local {
            until_local(&self.keyspace).await?;
        }

        let mut rows = Vec::new();
        for level in linearizable.into_iter().chain([BOUNDED, Level::Eventual]) {
            let floor = if level == Level::Linearizable && !is_local { to_primary } else { 0 };
            let keyspace = self.keyspace.clone().at(level);
            let times = times_ms(self.samples, async |_| scenario::get(&keyspace, 0).await).await?;
            rows.push(row(&self.name(&format!("read {level}")), times, floor)?);
        }
        Ok(rows)
    }

    fn name(&self, request: &str) -> String {
        format!("{}, client in {}: {request}", self.keyspace.name(), if self.zone == A { 'a' } else { 'c' })
    }
}

/// Reads until a backup serves the get. The first gets only request the read lease.
async fn until_local(keyspace: &Keyspace) -> Result<()> {
    until_ready("the read lease", async || {
        let got = keyspace.get(scenario::key(0)).at(Level::Linearizable).send().await.map_err(annotate)?;
        ensure!(got.receipt.basis == StalenessBasis::ReadLease, "the primary serves the gets");
        Ok(())
    })
    .await
}

/// Returns the duration of each request. Random pauses keep the requests out of step with the timers of the servers.
async fn times_ms(samples: u32, request: impl AsyncFn(u32) -> Result<()>) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    for number in 0..samples {
        sleep(Duration::from_millis(fastrand::u64(5..25))).await;
        let begun = Instant::now();
        request(number).await?;
        times.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    Ok(times)
}

fn row(name: &str, times: Vec<f64>, floor_ms: u32) -> Result<Row> {
    let (slowest, floor) = (times.iter().copied().fold(0.0, f64::max), f64::from(floor_ms));
    let measured = median(times);
    ensure!(measured >= floor, "{name} took {measured:.1} ms, less than the round trips of {floor} ms that it needs");
    let limit = (floor + TOLERANCE_MS).max(f64::from(floor_ms * 11) / 10.0);
    Ok(Row::new(name, measured, "ms", format!("floor {floor} ms, slowest {slowest:.1} ms")).bar(Bar::AtMost(limit)))
}

/// Reads and writes one key in each of two `raft` groups. One group prepares, and then the other one commits.
async fn transactions(client: &Client, round_trips: RoundTrips, samples: u32) -> Result<Row> {
    eprintln!("measuring transactions ...");
    scenario::keyspace_with(client, OTHER, spec(Mode::Raft, 2, 1)).await?;
    let times = times_ms(samples, async |number| {
        let key = &format!("transaction/{number}");
        let transactions = client.transactions();
        let done = transactions.run(async |t| -> Result<()> {
            t.get_many([("raft", key), (OTHER, key)]).await?;
            t.put("raft", key, scenario::value());
            t.put(OTHER, key, scenario::value());
            Ok(())
        });
        done.await.map(drop)
    });
    row("two raft groups, client in a: transaction", times.await?, 2 * round_trips.to_replicas(A, 2))
}

/// Fills the links with large values, and then with the backlog of a zone that returns. Heartbeats share these links,
/// and must still arrive in time.
async fn bulk_load(client: &Client, zones: &Zones, plan: Plan) -> Result<[Row; 3]> {
    eprintln!("writing large values ...");
    let keyspace = scenario::keyspace_with(client, BULK, spec(Mode::Raft, 2, BULK_GROUPS)).await?;
    let groups = async || anyhow::Ok(client.admin().status(Some(BULK)).await?.groups);
    let epochs = |groups: Vec<GroupStatus>| groups.iter().map(|group| group.epoch).sum::<u64>();
    let (before, begun) = (epochs(groups().await?), Instant::now());
    let rate = write_large_values(&keyspace, 3 * plan.round).await? / begun.elapsed().as_secs_f64();

    zones.cut_off(C);
    let missed = write_large_values(&keyspace, 6 * plan.round).await?;
    zones.restore();
    let returned = Instant::now();
    until_ready("zone c", async || {
        sleep(Duration::from_millis(200)).await;
        ensure!(groups().await?.iter().all(has_caught_up), "its replicas are behind");
        Ok(())
    })
    .await?;
    let (catch_up, failovers) = (returned.elapsed().as_secs_f64(), epochs(groups().await?).saturating_sub(before));
    let load = format!("{BULK_CALLERS} at a time in {BULK_GROUPS} groups");
    Ok([
        Row::new("raft, client in a: values of 1 MB", rate, "MB/s", load),
        Row::new("raft: zone c catches up after its return", catch_up, "s", format!("it had missed {missed} MB")),
        Row::new("raft: failovers during both", failovers as f64, "", String::new()).bar(Bar::AtMost(0.0)),
    ])
}

fn has_caught_up(group: &GroupStatus) -> bool {
    let is_current = |replica: &ReplicaStatus| replica.reachable && replica.lag_entries == 0;
    group.in_sync.len() == group.replicas.len() && group.replicas.iter().all(is_current)
}

/// Writes new keys with values of 1 MB for this time. Returns their number.
async fn write_large_values(keyspace: &Keyspace, length: Duration) -> Result<f64> {
    let (value, begun) = (&Bytes::from(vec![b'v'; 1_000_000]), Instant::now());
    let callers = (0..BULK_CALLERS).map(|_| async move {
        let mut count = 0.0_f64;
        while begun.elapsed() < length {
            scenario::put(keyspace, fastrand::u64(..), value.clone()).await?;
            count += 1.0;
        }
        anyhow::Ok(count)
    });
    Ok(try_join_all(callers).await?.into_iter().sum::<f64>())
}
