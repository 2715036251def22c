//! The processes of the scenarios `scale`, `copy`, `leaderless`, `repair` and `flood`.

use super::ClusterOptions;
use super::etcd::{self, Members};
use super::fulcrum::{connect_to_complete_cluster, service};
use super::sandbox::{Program, Sandbox, Server, until_ready};
use anyhow::{Context, Result};
use fulcrum_client::{Client, Config, NodeId};
use std::net::SocketAddr;
use std::time::Duration;

/// Deadline of every request. A request that takes longer counts as an error at a client.
const DEADLINE: Duration = Duration::from_secs(30);

/// One etcd member, the shard-nodes and one router, all with their default settings.
pub(super) struct Processes {
    pub(super) client: Client,
    pub(super) router_address: String,
    /// Node 1 comes first.
    pub(super) nodes: Vec<Node>,
    _router: Server,
    _metadata: Members,
}

/// The process of a shard-node. Its addresses stay the same after a restart.
pub(super) struct Node {
    pub(super) server: Server,
    pub(super) address: SocketAddr,
    pub(super) metrics: SocketAddr,
}

impl Processes {
    /// Starts the processes, and waits until the router reaches all nodes.
    pub(super) async fn start(sandbox: &Sandbox, options: &ClusterOptions, count: u32) -> Result<Self> {
        let programs = options.programs()?;
        let node = service(&programs.join("fulcrum-shard-node"))?;
        let router = service(&programs.join("fulcrum-router"))?;
        let etcd = Program::find(&options.etcd).context(etcd::MISSING)?;
        eprintln!("starting Fulcrum in {} ...", sandbox.path().display());
        let metadata = Members::start(sandbox, &etcd, "metadata", 1, "").await?;
        let store = metadata.urls.join(",");
        let mut nodes = Vec::new();
        for number in 1..=count {
            let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
            let (address, metrics) = (loopback(sandbox.port()?), loopback(sandbox.port()?));
            let name = format!("node-{number}");
            let arguments = format!(
                "--etcd {store} --listen {address} --metrics-listen {metrics} --node {number} --data-dir {name}"
            );
            let server = sandbox.start(&name, &node, &arguments)?;
            nodes.push(Node { server, address, metrics });
        }
        let router_address = format!("127.0.0.1:{}", sandbox.port()?);
        let router = sandbox.start("router", &router, &format!("--etcd {store} --listen {router_address}"))?;
        let config = Config::new(&router_address).deadline(DEADLINE);
        let client = until_ready("Fulcrum", async || connect_to_complete_cluster(&config, count).await).await?;
        Ok(Self { client, router_address, nodes, _router: router, _metadata: metadata })
    }

    /// Kills a node with SIGKILL, and starts it again immediately.
    pub(super) fn kill_and_restart(&mut self, node: NodeId) -> Result<()> {
        let server = &mut self.nodes.get_mut(node.0 as usize - 1).context("unknown node")?.server;
        server.kill();
        server.restart()
    }
}
