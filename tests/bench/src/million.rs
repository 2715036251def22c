//! Measures the memory, latency and restart time of one shard-node that holds a million keys with 100-byte values. The
//! latency is compared with that of a small keyspace.

use crate::Plan;
use crate::get::among;
use crate::load::Load;
use crate::process::resident_mib;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, FEW_KEYS};
use crate::unary::UnaryKeyspace;
use anyhow::{Context, Result};
use fulcrum_client::{Client, Keyspace};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_server::memory::ByteSize;
use std::time::Duration;
use tokio::time::Instant;

/// The setting `memory` of the node. Its default depends on the machine, and so would the result.
const MEMORY: ByteSize = ByteSize(256 * 1024 * 1024);
/// Number of callers that measure latency.
const CALLERS: usize = 8;
/// Time limit for a restarted node to serve requests.
const SERVES_WITHIN: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Vec<Row>> {
    let before = resident_mib()?;
    let options = LocalClusterOptions { nodes: 1, memory: Some(MEMORY), ..LocalClusterOptions::default() };
    let mut cluster = LocalCluster::start(options).await?;
    let client = Client::connect_smart(scenario::config(&cluster)).await?;
    let few = scenario::keyspace(&client, "few", plan.mode, 1, 8).await?;
    let many = scenario::keyspace(&client, "many", plan.mode, 1, 8).await?;
    let empty = resident_mib()?;
    scenario::fill(&few, FEW_KEYS).await?;
    let begun = Instant::now();
    scenario::fill(&many, plan.keys).await?;
    let loading = begun.elapsed().as_secs_f64();
    let loaded = resident_mib()?;

    let (with_few, with_many) = latencies(&cluster, plan).await?;
    let peak = resident_mib()?.max(loaded);
    let memory = Row::new(
        "memory of a shard-node with 1 million keys",
        peak,
        "MiB",
        format!(
            "whole process including router and client; {before:.0} MiB at start, {empty:.0} MiB without keys; loaded in {loading:.0} s",
        ),
    );
    let ratios = with_few.iter().zip(&with_many).map(|(few, many)| many.p99_us / few.p99_us);
    let each = |loads: &[Load], figure: fn(&Load) -> f64| median(loads.iter().map(figure).collect());
    let shown = |loads: &[Load]| {
        format!(
            "p50 {:.0} us, p99 {:.0} us, {:.1} us CPU per request",
            each(loads, |load| load.p50_us),
            each(loads, |load| load.p99_us),
            each(loads, |load| load.cpu_us)
        )
    };
    let latency = Row::new(
        "get p99, 1 million keys",
        median(ratios.collect()),
        "x 10k keys",
        format!("{}; with 10,000 keys: {}", shown(&with_many), shown(&with_few)),
    );
    let (restart, grace) = restart(&mut cluster, &client, &many).await?;
    let restart = Row::new(
        "restart to serving, 1 million keys",
        restart.as_secs_f64(),
        "s",
        format!("after a crash; includes the grace period of {:.1} s", grace.as_secs_f64()),
    )
    .bar(Bar::AtMost(2.0 + grace.as_secs_f64()));
    Ok(vec![memory.bar(Bar::AtMost(300.0)), restart, latency.bar(Bar::AtMost(1.5))])
}

/// Measures gets in the small and in the large keyspace alternately. There are only a few callers: on a saturated node,
/// latency would only reflect throughput.
async fn latencies(cluster: &LocalCluster, plan: Plan) -> Result<(Vec<Load>, Vec<Load>)> {
    let node = cluster.nodes().next().and_then(|node| cluster.node_address(node));
    let node = node.context("the cluster has no node")?;
    let few = UnaryKeyspace::connect(node, "few").await?;
    let many = UnaryKeyspace::connect(node, "many").await?;
    let (mut with_few, mut with_many) = (Vec::new(), Vec::new());
    for round in 0..=plan.rounds {
        let less = among(&few, FEW_KEYS, CALLERS, plan.round).await?;
        let more = among(&many, plan.keys, CALLERS, plan.round).await?;
        // Discard the first round: it is a warm-up.
        if round > 0 {
            with_few.push(less);
            with_many.push(more);
        }
    }
    Ok((with_few, with_many))
}

/// Crashes the node and starts it again. Returns the time until it serves a linearizable get, and the grace period.
async fn restart(cluster: &mut LocalCluster, client: &Client, many: &Keyspace) -> Result<(Duration, Duration)> {
    let grace = client.admin().show_keyspace(many.name()).await?.options.timing.grace;
    let node = cluster.nodes().next().context("the cluster has no node")?;
    cluster.crash_node(node).await;
    let begun = Instant::now();
    cluster.restart_node(node).await?;
    many.get(scenario::key(7)).within(SERVES_WITHIN).await?;
    Ok((begun.elapsed(), grace))
}
