//! Measures how fast a node with an empty disk copies its replicas from the other nodes of an idle cluster.

use super::records::{self, KEYSPACE, LOADERS, RECORD_BYTES, REPLICAS, Store};
use super::sandbox::until_ready;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::report::{Bar, Row};
use anyhow::{Result, ensure};
use fulcrum_client::{Client, GroupStatus};
use tokio::time::Instant;

const GOAL_MB_PER_SECOND: f64 = 100.0;

/// Runs the scenario with `megabytes` of values on each node.
pub(crate) fn run(plan: Plan, options: &ClusterOptions, megabytes: u64) -> Result<Vec<Row>> {
    with_processes(options, REPLICAS, async |sandbox, processes| {
        let (client, count) = (processes.client.clone(), megabytes * 1_000_000 / RECORD_BYTES as u64);
        let keyspace = records::keyspace(&client, plan.mode).await?;
        eprintln!("writing {count} records ...");
        records::load((0..LOADERS).map(|_| Store::Fulcrum(keyspace.clone())).collect(), count).await?;
        processes.settle().await;

        eprintln!("rebuilding n1 ...");
        processes.nodes[0].server.kill();
        std::fs::remove_dir_all(sandbox.path().join("node-1"))?;
        // A node with an empty disk may start only after the lease of the old process has expired.
        until_ready("the cluster", async || {
            let nodes = client.admin().status(None).await?.nodes;
            ensure!(!nodes.iter().any(|node| node.id == 1 && node.leased()), "n1 still has its lease");
            Ok(())
        })
        .await?;
        let begun = Instant::now();
        processes.nodes[0].restart()?;
        until_ready("n1", async || check_rebuilt(&client, count).await).await?;
        let seconds = begun.elapsed().as_secs_f64();
        let detail = format!("{megabytes} MB in {seconds:.1} s, from the start of the process until it is in sync");
        Ok(vec![Row::new("rebuild", megabytes as f64 / seconds, "MB/s", detail).bar(Bar::AtLeast(GOAL_MB_PER_SECOND))])
    })
}

/// Fails unless node 1 has all `count` keys, and all replicas are in sync.
async fn check_rebuilt(client: &Client, count: u64) -> Result<()> {
    let groups = client.admin().status(Some(KEYSPACE)).await?.groups;
    let replicas = groups.iter().flat_map(|group| &group.replicas).filter(|replica| replica.node == 1);
    let keys: u64 = replicas.map(|replica| replica.keys).sum();
    ensure!(keys == count, "n1 has {keys} of {count} keys");
    let is_complete = |group: &GroupStatus| group.ready && group.in_sync.len() == REPLICAS as usize;
    ensure!(groups.iter().all(is_complete), "a replica is not in sync");
    Ok(())
}
