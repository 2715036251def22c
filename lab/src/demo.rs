//! `fulcrum demo`: demonstrates a cluster and checks every guarantee.
//!
//! The demo runs a router, shard-nodes and embedded metadata in one process, with real files and real gRPC. It has
//! these steps:
//!
//! 1. Import a real data set into three keyspaces: `sync`, `async` and `raft` (`setup`).
//! 2. Let clients read and write in each of them, at several levels (`load`).
//! 3. During the load, stop the metadata store for a while and crash a primary (`incident`). Only `raft` fails over
//!    before the store is back.
//! 4. After recovery, move money between two more keyspaces, while a primary and then the coordinator crash (`bank`).
//! 5. Check everything that the clients observed ([`crate::recorded::judge`]).
//! 6. Return the results (`results`, `report`).
//!
//! No two nodes crash at the same time. The only network fault is a partition of 60 ms before the first crash. The
//! simulation covers the other cases.

mod bank;
mod incident;
mod load;
mod metrics;
mod report;
mod results;
mod series;
mod setup;
mod story;

pub use results::DemoResults;
pub use story::Story;

use crate::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use crate::recorded::health::until_healthy;
use crate::recorded::judge::{self, final_reads};
use crate::recorded::{ClientRecords, between, now};
use anyhow::{Context, Result};
use fulcrum_client::{Client, Config};
use fulcrum_metadata::StartError;
use fulcrum_terminal::span;
use fulcrum_types::Mode;
use results::KeyspaceResults;
use std::time::Duration;

/// The modes of the load. Each has one keyspace.
const MODES: [Mode; 3] = [Mode::Sync, Mode::Async, Mode::Raft];
/// Deadline for requests outside the measured load: imports, status requests and final reads.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time after the load for the cluster to recover.
const RECOVER_WITHIN: Duration = Duration::from_secs(30);

/// Returns the name of the keyspace with this mode.
#[must_use]
pub fn keyspace_of(mode: Mode) -> String {
    format!("demo-{}", mode.name())
}

/// Options of the demo.
#[derive(Clone, Copy, Debug)]
pub struct DemoOptions {
    /// Duration of the load.
    pub duration: Duration,
    /// Number of clients for each keyspace and read level.
    pub clients: u64,
    /// Seed of the load.
    pub seed: u64,
}

/// What every step of the demo needs.
struct Demo<'a> {
    cluster: &'a mut LocalCluster,
    /// The client for everything except the measured load.
    client: Client,
    options: DemoOptions,
    story: Story,
}

/// Starts the cluster of the demo.
///
/// # Errors
/// A service cannot start.
pub async fn start(nodes: u64, story: Story) -> Result<LocalCluster, StartError> {
    story.step(1, "Start", &format!("1 router and {nodes} shard-nodes in this process"));
    let began = now();
    let options = LocalClusterOptions { nodes, metrics: MetricsPorts::Any, ..LocalClusterOptions::default() };
    let cluster = LocalCluster::start(options).await?;
    story.detail(&format!(
        "started in {}; the router listens on {}; an embedded metadata store replaces etcd",
        span(between(began, now())),
        cluster.router_address()
    ));
    Ok(cluster)
}

async fn connect(config: Config, deadline: Duration) -> Result<Client> {
    Client::connect(config.deadline(deadline)).await.context("cannot connect")
}

/// Runs the demo in a cluster from [`start`]. A broken guarantee is part of the results.
///
/// # Errors
/// A request outside the measured load failed, or a crashed node cannot restart.
pub async fn run(cluster: &mut LocalCluster, options: DemoOptions, story: Story) -> Result<DemoResults> {
    let client = connect(Config::new(cluster.router_address().to_string()), TIMEOUT).await?;
    let mut demo = Demo { cluster, client, options, story };
    let data = setup::data_set()?;
    let mut records = ClientRecords::default();
    let keyspaces = demo.prepare(&data, &mut records).await?;
    let (incident, mut series) = demo.load(&keyspaces, &data, &mut records).await?;

    story.step(5, "Recover", "the crashed node catches up and reports its lost writes");
    let health = until_healthy(&demo.client, &MODES.map(keyspace_of), true, RECOVER_WITHIN).await?;
    let took = span(health.took);
    match &health.problem {
        None => story.detail(&format!("all replicas are in sync after {took}; every loss certificate is complete")),
        Some(problem) => story.warn(&format!("not recovered after {took}: {problem}")),
    }
    let mut finals = Vec::new();
    for mode in MODES {
        finals.push(final_reads(&demo.client, &keyspace_of(mode), mode).await?);
    }

    let bank = demo.bank().await?;

    story.step(7, "Check", "compare every response with the guarantees");
    let began = now();
    let mut keyspaces = Vec::new();
    for (mode, finals) in MODES.into_iter().zip(finals) {
        let name = keyspace_of(mode);
        let (history, own_health) = (records.take_history(&name), health.clone());
        let judging = tokio::task::spawn_blocking(move || judge::keyspace(&name, mode, &history, &finals, &own_health));
        let judged = judging.await.context("a checker stopped unexpectedly")?;
        series.iter_mut().filter(|row| row.series.mode == mode).for_each(|row| row.add_checks(&judged));
        keyspaces.push(KeyspaceResults::new(mode, judged, &incident, &health));
    }
    story.detail(&format!("checked in {}", span(between(began, now()))));
    Ok(DemoResults {
        seed: options.seed,
        nodes: demo.cluster.nodes().count(),
        records: data.len(),
        series,
        keyspaces,
        incident,
        recovered_after: health.took,
        not_recovered: health.problem,
        bank,
    })
}
