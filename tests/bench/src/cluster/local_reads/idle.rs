//! Checks that a cluster without distances pays nothing for local reads.
//!
//! Two such clusters receive the same gets, one through a router without local reads. Both are then idle at the same
//! time, so that other work on the machine affects both. A requested read lease would keep a group awake for 10 s.

use super::{WITHOUT_LOCAL_READS, is_served_locally};
use crate::cluster::ClusterOptions;
use crate::cluster::processes::Processes;
use crate::cluster::sandbox::Sandbox;
use crate::cluster::zones::B;
use crate::process::cpu_nanos_by_thread;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, REPLICAS};
use anyhow::{Result, ensure};
use fulcrum_client::{Keyspace, Mode};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const KEYSPACE: &str = "idle";
const GROUPS: u32 = 16;
const GETS: u64 = 100;
/// A group becomes quiescent after 1 s.
const QUIESCENT_WITHIN: Duration = Duration::from_millis(1_500);
const IDLE_FOR: Duration = Duration::from_secs(4);
const RATIO_MAX: f64 = 1.02;

/// Compares the cluster of `processes` with a second one.
pub(super) async fn measure(
    sandbox: &Sandbox,
    processes: &mut Processes,
    options: &ClusterOptions,
    rounds: u32,
) -> Result<[Row; 2]> {
    let other_sandbox = Sandbox::new()?;
    let mut other = Processes::start(&other_sandbox, options, REPLICAS, None, None).await?;
    let local = create(sandbox, processes, &[]).await?;
    let baseline = create(&other_sandbox, &mut other, WITHOUT_LOCAL_READS).await?;

    eprintln!("measuring idle nodes ...");
    let mut local_reads = 0;
    let mut ratios = Vec::new();
    for _ in 0..rounds {
        for number in 0..GETS {
            local_reads += u32::from(is_served_locally(&local, number).await?);
            is_served_locally(&baseline, number).await?;
        }
        sleep(QUIESCENT_WITHIN).await;
        let (with, without) = tokio::try_join!(idle_cpu_nanos(processes), idle_cpu_nanos(&other))?;
        ratios.push(with as f64 / without as f64);
    }
    processes.client().admin().force_drop_keyspace(KEYSPACE).await?;

    let detail = format!("against no local reads; rounds: {ratios:.2?}");
    Ok([
        Row::new("one zone: local reads", f64::from(local_reads), "", String::new()).bar(Bar::AtMost(0.0)),
        Row::new("one zone: CPU time of idle nodes", median(ratios), "times", detail).bar(Bar::AtMost(RATIO_MAX)),
    ])
}

/// Starts a router with these settings, and creates the keyspace through it.
async fn create(sandbox: &Sandbox, processes: &mut Processes, settings: &[(&'static str, &str)]) -> Result<Keyspace> {
    let client = processes.add_router_with(sandbox, Some(B), settings).await?;
    scenario::keyspace(&client, KEYSPACE, Mode::Sync, REPLICAS, GROUPS).await
}

/// Returns the CPU time of all nodes during [`IDLE_FOR`]. The counters of whole processes are too coarse for that.
async fn idle_cpu_nanos(processes: &Processes) -> Result<u64> {
    let threads = || processes.node_pids().flat_map(cpu_nanos_by_thread);
    let before: BTreeMap<_, _> = threads().collect();
    ensure!(!before.is_empty(), "cannot read the CPU time of the nodes' threads from /proc");
    sleep(IDLE_FOR).await;
    Ok(threads().map(|(thread, nanos)| nanos.saturating_sub(before.get(&thread).copied().unwrap_or(0))).sum())
}
