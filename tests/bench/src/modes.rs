//! Compares durable puts in `raft` and `paxos` keyspaces with those in a `sync` keyspace. Also measures whether an
//! unresponsive backup delays writes.

use crate::Plan;
use crate::load::Load;
use crate::put;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS};
use crate::unary::UnaryKeyspace;
use anyhow::{Context, Result};
use fulcrum_client::{Client, Mode};
use fulcrum_lab::local_cluster::LocalCluster;

const MODES: [Mode; 3] = [Mode::Sync, Mode::Raft, Mode::Paxos];
const GROUPS: u32 = 8;

pub(crate) async fn run(plan: Plan) -> Result<Vec<Row>> {
    let cluster = scenario::cluster(3).await?;
    let client = Client::connect(scenario::config(&cluster)).await?;
    let mut keyspaces = Vec::new();
    for mode in MODES {
        scenario::keyspace(&client, mode.name(), mode, 3, GROUPS).await?;
        keyspaces.push(UnaryKeyspace::connect(cluster.router_address(), mode.name()).await?);
    }
    let mut rounds: Vec<Vec<Load>> = Vec::new();
    for round in 0..=plan.rounds {
        let mut loads = Vec::new();
        for keyspace in &keyspaces {
            loads.push(put::unary(keyspace, CALLERS, plan.round).await?);
        }
        // Discard the first round: it is a warm-up.
        if round > 0 {
            rounds.push(loads);
        }
    }
    let mut rows: Vec<Row> = (1..MODES.len()).map(|place| latency(&rounds, place)).collect();
    for mode in MODES.into_iter().filter(|mode| mode.is_voting()) {
        rows.push(with_a_silent_backup(&cluster, &client, mode, plan).await?);
    }
    Ok(rows)
}

/// Compares the latency of the mode at index `place` with the latency of `sync`, which is at index 0 in each round.
fn latency(rounds: &[Vec<Load>], place: usize) -> Row {
    let p50 = |place: usize| median(rounds.iter().map(|loads| loads[place].p50_us).collect());
    let ratio = median(rounds.iter().map(|loads| loads[place].p50_us / loads[0].p50_us).collect());
    let detail = format!("p50 {:.0} us, in sync {:.0} us", p50(place), p50(0));
    let name = format!("durable put in {}, p50", MODES[place]);
    Row::new(&name, ratio, "x sync", detail).bar(Bar::AtMost(1.1))
}

/// Measures the slowest write of each round while one backup of a group sends nothing.
async fn with_a_silent_backup(cluster: &LocalCluster, client: &Client, mode: Mode, plan: Plan) -> Result<Row> {
    let keyspace = scenario::keyspace(client, &format!("{mode}-silent"), mode, 3, 1).await?;
    let primary = keyspace.put("key", "value").await?.receipt.replica;
    let at_router = UnaryKeyspace::connect(cluster.router_address(), keyspace.name()).await?;
    let backup = cluster.nodes().find(|node| *node != primary);
    cluster.silence_node(backup.context("the cluster has only one node")?);
    let slowest = slowest(&at_router, plan).await;
    cluster.heal_network();
    let name = format!("slowest put in {mode} while a backup is silent");
    let detail = "median of the slowest puts of all rounds".to_owned();
    Ok(Row::new(&name, median(slowest?), "ms", detail).bar(Bar::AtMost(50.0)))
}

async fn slowest(keyspace: &UnaryKeyspace, plan: Plan) -> Result<Vec<f64>> {
    let mut slowest = Vec::new();
    for _ in 0..plan.rounds {
        slowest.push(put::unary(keyspace, CALLERS, plan.round).await?.slowest_us / 1e3);
    }
    Ok(slowest)
}
