//! The processes of a Fulcrum cluster.

use super::ClusterOptions;
use super::etcd;
use super::sandbox::{Sandbox, find_program, until_ready};
use crate::process::{cpu_seconds_of, io_counter};
use anyhow::{Context, Error, Result, ensure};
use fulcrum_client::{Client, Config};
use fulcrum_test_support::cluster::{Cluster, Member};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const ROUTER: Member = Member::Router(1);
/// Deadline of every request. A request that takes longer counts as an error at a client.
const DEADLINE: Duration = Duration::from_secs(30);
const SETTLE_WITHIN: Duration = Duration::from_secs(10);
/// The nodes count as idle if their total CPU use is below this fraction of one core.
const SETTLED_BELOW: f64 = 0.25;

/// One etcd member, the shard-nodes and one router, with their default settings except for `--memory-mib`.
pub(super) struct Processes {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
}

impl Processes {
    /// Starts the processes, and waits until the router reaches all nodes.
    pub(super) async fn start(sandbox: &Sandbox, options: &ClusterOptions, nodes: u32) -> Result<Self> {
        let mut cluster = start_store(sandbox, options).await?;
        for node in (1..=u64::from(nodes)).map(Member::Node) {
            let config = cluster.add(node)?;
            config.wrapper = sandbox.wrapper();
            if let Some(mib) = options.memory_mib {
                config.environment.push(("FULCRUM__SHARD_NODE__MEMORY", format!("{mib}MiB").into()));
            }
            cluster.start(node)?;
        }
        cluster.add(ROUTER)?.wrapper = sandbox.wrapper();
        cluster.start(ROUTER)?;

        let config = Config::new(cluster.config(ROUTER).address()).deadline(DEADLINE);
        let client =
            until_ready("Fulcrum", async || connect_to_complete_cluster(&config, nodes as usize).await).await?;
        Ok(Self { cluster, client })
    }

    /// Starts a further router, and returns its client.
    pub(super) async fn start_second_router(&mut self, sandbox: &Sandbox) -> Result<Client> {
        let router = Member::Router(2);
        self.cluster.add(router)?.wrapper = sandbox.wrapper();
        self.cluster.start(router)?;

        let config = Config::new(self.cluster.config(router).address()).deadline(DEADLINE);
        let nodes = self.cluster.nodes().len();
        until_ready("the second router", async || connect_to_complete_cluster(&config, nodes).await).await
    }

    /// The address of the router.
    pub(super) fn router_address(&self) -> &str {
        self.cluster.config(ROUTER).address()
    }

    pub(super) fn node_pids(&self) -> impl Iterator<Item = u32> {
        self.cluster.nodes().into_iter().filter_map(|node| self.cluster.pid(node))
    }

    /// Waits up to 10 s for the nodes to finish their background work. That work would slow down the system that is
    /// measured next.
    pub(super) async fn settle(&self) {
        let until = Instant::now() + SETTLE_WITHIN;
        while Instant::now() < until {
            let cores = self.busy_cores(Duration::from_millis(100)).await;
            if cores.is_none_or(|cores| cores < SETTLED_BELOW) {
                return;
            }
        }
    }

    /// Returns the mean number of cores that the nodes use from now until `interval` has passed.
    pub(super) async fn busy_cores(&self, interval: Duration) -> Option<f64> {
        let (before, begun) = (self.node_cpu_seconds()?, Instant::now());
        sleep(interval).await;
        Some((self.node_cpu_seconds()? - before) / begun.elapsed().as_secs_f64())
    }

    /// Returns the CPU time that all nodes have used since their start.
    pub(super) fn node_cpu_seconds(&self) -> Option<f64> {
        self.node_pids().map(cpu_seconds_of).sum()
    }

    /// The bytes that all nodes have written to the disk. `None` if the system does not report them.
    fn written_bytes(&self) -> Option<u64> {
        self.node_pids().map(|pid| io_counter(Path::new(&format!("/proc/{pid}")), "write_bytes")).sum()
    }

    /// Returns what all nodes spend while `work` runs.
    pub(super) async fn cost_of(&self, work: impl Future<Output = Result<()>>) -> Result<NodeCost> {
        let counters = || self.node_cpu_seconds().zip(self.written_bytes()).context("cannot read the nodes' counters");
        let (cpu_before, written_before) = counters()?;
        let began = Instant::now();
        work.await?;

        let (cpu, written) = counters()?;
        Ok(NodeCost {
            seconds: began.elapsed().as_secs_f64(),
            cpu_seconds: cpu - cpu_before,
            written_bytes: written.saturating_sub(written_before) as f64,
        })
    }
}

/// What all nodes have spent together in a period.
pub(super) struct NodeCost {
    pub(super) seconds: f64,
    pub(super) cpu_seconds: f64,
    pub(super) written_bytes: f64,
}

/// Returns a cluster in which only etcd runs.
async fn start_store(sandbox: &Sandbox, options: &ClusterOptions) -> Result<Cluster> {
    let programs = options.programs()?;
    let advice = "run `cargo xtask bench`, which builds it, or name its directory with --programs";
    for program in [Member::Node(1), ROUTER].map(|member| programs.join(member.program())) {
        ensure!(program.is_file(), "cannot find {}; {advice}", program.display());
    }
    let etcd = find_program(&options.etcd).context(etcd::MISSING)?;

    eprintln!("starting Fulcrum in {} ...", sandbox.path().display());
    let mut cluster = Cluster::new("bench", programs, sandbox.path())?;
    let config = cluster.add(Member::Etcd)?;
    config.program = etcd;
    config.wrapper = sandbox.wrapper();
    cluster.start(Member::Etcd)?;
    until_ready("etcd", async || cluster.config(Member::Etcd).ready().map_err(Error::msg)).await?;
    Ok(cluster)
}

/// Connects to the router. Fails if the router does not reach all nodes yet.
async fn connect_to_complete_cluster(config: &Config, count: usize) -> Result<Client> {
    let client = Client::connect(config.clone()).await?;
    let nodes = client.admin().status(None).await?.nodes;
    let ready = nodes.iter().filter(|node| node.leased() && node.reachable).count();
    ensure!(ready == count, "{ready} of {count} shard-nodes are ready");
    Ok(client)
}
