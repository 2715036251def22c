//! The processes of the scenarios `scale` and `copy`.

use crate::cluster::ClusterOptions;
use crate::cluster::etcd::{self, Members};
use crate::cluster::fulcrum::{connect_to_complete_cluster, service};
use crate::cluster::sandbox::{Program, Sandbox, Server, until_ready};
use anyhow::{Context, Result};
use fulcrum_client::{Client, Config, NodeId};
use std::time::Duration;

/// Deadline of every request. A request that takes longer counts as an error at a client.
const DEADLINE: Duration = Duration::from_secs(30);

/// One etcd member, the shard-nodes and one router, all with their default settings.
pub(super) struct Processes {
    pub(super) client: Client,
    pub(super) router_address: String,
    /// Node 1 comes first.
    nodes: Vec<Server>,
    _router: Server,
    _metadata: Members,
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
            let (name, port) = (format!("node-{number}"), sandbox.port()?);
            let arguments = format!("--etcd {store} --listen 127.0.0.1:{port} --node {number} --data-dir {name}");
            nodes.push(sandbox.start(&name, &node, &arguments)?);
        }
        let router_address = format!("127.0.0.1:{}", sandbox.port()?);
        let router = sandbox.start("router", &router, &format!("--etcd {store} --listen {router_address}"))?;
        let config = Config::new(&router_address).deadline(DEADLINE);
        let client = until_ready("Fulcrum", async || connect_to_complete_cluster(&config, count).await).await?;
        Ok(Self {
            client,
            router_address,
            nodes,
            _router: router,
            _metadata: metadata,
        })
    }

    /// Kills a node with SIGKILL, and starts it again immediately.
    pub(super) fn kill_and_restart(&mut self, node: NodeId) -> Result<()> {
        let server = self.nodes.get_mut(node.0 as usize - 1).context("unknown node")?;
        server.kill();
        server.restart()
    }
}
