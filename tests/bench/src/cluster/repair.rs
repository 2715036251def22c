//! Measures what background repair sends to a `leaderless` replica that has missed 1,000 writes in a large keyspace.
//!
//! Only background repair can deliver these writes. The other nodes restart before the absent node returns, which
//! empties their send queues. The scenario then reads only from the returned node, so no read repair takes place.

use super::processes::{Node, Processes};
use super::sandbox::until_ready;
use super::{ClusterOptions, with_processes};
use crate::report::{Bar, Row};
use crate::scenario::{self, VALUE_BYTES};
use crate::{Plan, metrics};
use anyhow::{Result, ensure};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_client::{Level, Mode};
use tokio::time::Instant;
use tonic::transport::Channel;

const KEYSPACE: &str = "repaired";
const REPLICAS: u32 = 3;
const GROUPS: u32 = 8;
const DIFFERENCES: u64 = 1_000;
const NEW_VALUE: [u8; VALUE_BYTES] = [b'n'; VALUE_BYTES];
const MEGABYTES_MAX: f64 = 2.0;
const BYTES_SENT: &str = "fulcrum_shard_node_repair_bytes_total";
const BACKLOG: &str = "fulcrum_shard_node_repair_backlog";

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    with_processes(options, REPLICAS, async |_, processes| measure(processes, plan.keys).await)
}

async fn measure(processes: &mut Processes, keys: u64) -> Result<Vec<Row>> {
    let keyspace = scenario::keyspace(&processes.client, KEYSPACE, Mode::Leaderless, REPLICAS, GROUPS).await?;
    eprintln!("writing {keys} keys ...");
    scenario::fill(&keyspace, keys).await?;
    without_backlog(&processes.nodes).await?;

    eprintln!("changing {DIFFERENCES} keys while n1 is down ...");
    let changed: Vec<u64> = (0..DIFFERENCES).map(|place| place * keys / DIFFERENCES).collect();
    let nodes = &mut processes.nodes;
    nodes[0].server.kill();
    for key in &changed {
        scenario::put(&keyspace, *key, Bytes::from_static(&NEW_VALUE)).await?;
    }
    for node in &mut nodes[1..] {
        node.server.kill();
        node.restart()?;
    }
    let before = until_ready("a restarted node", async || total(&nodes[1..], BYTES_SENT).await).await?;

    let begun = Instant::now();
    nodes[0].restart()?;
    let address = format!("http://{}", nodes[0].address);
    let mut returned = until_ready("n1", async || Ok(KvClient::connect(address.clone()).await?)).await?;
    let started = begun.elapsed().as_secs_f64();
    for key in &changed {
        until_ready("the repair", async || has_new_value(&mut returned, *key).await).await?;
    }
    let repaired = begun.elapsed().as_secs_f64();
    without_backlog(nodes).await?;
    let bytes = total(nodes, BYTES_SENT).await? - before;
    ensure!(
        bytes >= (DIFFERENCES as usize * VALUE_BYTES) as f64,
        "{BYTES_SENT} grew by {bytes}, which is less than the size of the repaired values"
    );
    let each = bytes / DIFFERENCES as f64;
    let size = format!("{DIFFERENCES} differences in {keys} keys; {each:.0} bytes per value of {VALUE_BYTES} bytes");
    let time = format!("from the start of the process to the last new value; it listened after {started:.2} s");
    Ok(vec![
        Row::new("repair, sent by all nodes", bytes / 1e6, "MB", size).bar(Bar::AtMost(MEGABYTES_MAX)),
        Row::new("repair, time", repaired, "s", time),
    ])
}

async fn total(nodes: &[Node], metric: &str) -> Result<f64> {
    let mut sum = 0.0;
    for node in nodes {
        sum += metrics::total(node.metrics, metric).await?;
    }
    Ok(sum)
}

/// Waits until every replica knows that the others have all its writes.
async fn without_backlog(nodes: &[Node]) -> Result<()> {
    until_ready("the repair", async || {
        let backlog = total(nodes, BACKLOG).await?;
        ensure!(backlog == 0.0, "the backlog is {backlog} writes");
        Ok(())
    })
    .await
}

/// Fails unless the replica on `node` has the new value of the key, without a sibling.
async fn has_new_value(node: &mut KvClient<Channel>, key: u64) -> Result<()> {
    let get = v1::GetRequest {
        keyspace: KEYSPACE.to_owned(),
        key: scenario::key(key).into(),
        options: Some(v1::ReadOptions { consistency: Some(Level::Eventual.into()), ..v1::ReadOptions::default() }),
    };
    let found = node.get(get).await?.into_inner().value;
    ensure!(found.is_some_and(|found| found.value == NEW_VALUE[..]), "key {key} does not have its new value");
    Ok(())
}
