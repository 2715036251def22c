//! Measures what local reads gain and cost, and how the zone of the router changes a commit across groups.
//!
//! Each zone has one replica of every group, and the primaries are in zone a. Zones b and c each have one router with
//! local reads and one without. The latter are the baseline. They use keyspaces of their own, which never have read
//! leases.
//!
//! [`requests`] measures latencies, and [`idle`] the cost in one zone. This module measures the pauses after faults.

mod idle;
mod requests;

use super::failover::{self, Fault};
use super::processes::Processes;
use super::sandbox::{Sandbox, until_ready};
use super::zones::{B, C};
use super::{ClusterOptions, with_delays};
use crate::Plan;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, REPLICAS, annotate};
use anyhow::{Result, ensure};
use fulcrum_client::{Client, Keyspace, Level, Mode};
use fulcrum_types::StalenessBasis;
use futures::future::{join_all, try_join_all};
use std::time::Duration;
use tokio::time::sleep;

const WITHOUT_LOCAL_READS: &[(&str, &str)] = &[("FULCRUM__ROUTER__LOCAL_READS", "false")];
/// The number of a key that no client writes during a measurement.
const QUIET_KEY: u64 = 0;
/// Pause between two of the gets that keep a read lease requested.
const READ_PAUSE: Duration = Duration::from_millis(200);
/// Each fault, and the time by which read leases may extend its pause. Those after a killed primary must be equal, but
/// the pauses of two groups differ by up to one heartbeat.
const FAULTS: [(&str, Fault, f64); 2] = [("primary", Fault::Kill, 100.0), ("backup", Fault::KillBackup, 500.0)];

/// Clients of the routers in zones b and c.
struct Routers {
    local: [Client; 2],
    baseline: [Client; 2],
}

impl Routers {
    async fn start(sandbox: &Sandbox, processes: &mut Processes) -> Result<Self> {
        let local = [processes.add_router(sandbox, Some(B)).await?, processes.add_router(sandbox, Some(C)).await?];
        let baseline = [
            processes.add_router_with(sandbox, Some(B), WITHOUT_LOCAL_READS).await?,
            processes.add_router_with(sandbox, Some(C), WITHOUT_LOCAL_READS).await?,
        ];
        Ok(Self { local, baseline })
    }

    /// Runs `work` while both backups of a keyspace hold read leases.
    async fn with_leases<T>(&self, keyspace: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let keyspaces = self.local.each_ref().map(|client| client.keyspace(keyspace));
        try_join_all(keyspaces.iter().map(until_local)).await?;
        tokio::select! {
            result = work => result,
            _ = join_all(keyspaces.iter().map(read_forever)) => unreachable!("the readers never end"),
        }
    }
}

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    let round_trips = Some(options.round_trips.unwrap_or_default());
    let mut rows = with_delays(options, REPLICAS, round_trips, async |sandbox, processes| {
        let routers = Routers::start(sandbox, processes).await?;
        let mut rows = Box::pin(requests::measure(processes, &routers, plan)).await?;
        for (victim, fault, added_ms) in FAULTS {
            eprintln!("killing a {victim} ...");
            let pauses = Box::pin(pauses_ms(processes, &routers, fault, plan.rounds)).await?;
            rows.push(compared(&format!("pause after a killed {victim}"), pauses, "without local reads", added_ms));
        }
        Ok(rows)
    })?;

    with_delays(options, REPLICAS, None, async |sandbox, processes| {
        rows.extend(Box::pin(idle::measure(sandbox, processes, options, plan.rounds)).await?);
        let client = processes.client().clone();
        rows.extend(failover::measure(processes, &client, Fault::Freeze, &[Mode::Sync], plan.rounds).await?);
        Ok(())
    })?;
    Ok(rows)
}

/// Returns the median pause of writes from zone b, with and without read leases. Each fault hits both keyspaces.
async fn pauses_ms(processes: &mut Processes, routers: &Routers, fault: Fault, rounds: u32) -> Result<[f64; 2]> {
    let client = &routers.local[0];
    let mut trials = Vec::new();
    for _ in 0..rounds {
        let inserters = [
            failover::create_inserter(client, Mode::Sync).await?,
            failover::create_inserter(&routers.baseline[0], Mode::Sync).await?,
        ];
        let trial = failover::trial(processes, client, fault, &inserters, &[Mode::Sync; 2]);
        trials.push(routers.with_leases(inserters[0].keyspace().name(), trial).await?);
    }
    Ok([0, 1].map(|place| median(trials.iter().map(|trial| trial[place].pause_ms).collect())))
}

/// Reports a time that may exceed its baseline by `added_ms`.
fn compared(name: &str, [ms, baseline_ms]: [f64; 2], baseline: &str, added_ms: f64) -> Row {
    let limit = ((baseline_ms + added_ms) * 100.0).round() / 100.0;
    Row::new(name, ms, "ms", format!("{baseline}: {baseline_ms:.1} ms")).bar(Bar::AtMost(limit))
}

/// Sends a linearizable get. Returns whether it was a local read.
async fn is_served_locally(keyspace: &Keyspace, number: u64) -> Result<bool> {
    let got = keyspace.get(scenario::key(number)).at(Level::Linearizable).send().await.map_err(annotate)?;
    Ok(got.receipt.basis == StalenessBasis::ReadLease)
}

/// Reads a keyspace with one group until a backup serves the get. The first gets only request the read lease.
pub(super) async fn until_local(keyspace: &Keyspace) -> Result<()> {
    until_ready("the read lease", async || {
        ensure!(is_served_locally(keyspace, QUIET_KEY).await?, "the primary serves the gets");
        Ok(())
    })
    .await
}

async fn read_forever(keyspace: &Keyspace) {
    loop {
        // Gets may fail during a fault.
        let _ = is_served_locally(keyspace, QUIET_KEY).await;
        sleep(READ_PAUSE).await;
    }
}
