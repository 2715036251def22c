//! The processes of a Fulcrum cluster.

use super::ClusterOptions;
use super::etcd::{self, Members};
use super::sandbox::{Program, Sandbox, until_ready};
use anyhow::{Context, Result, ensure};
use fulcrum_client::{Client, Config, NodeId};
use fulcrum_test_support::cluster::{Launcher, Role};
use fulcrum_test_support::process::Process;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// Deadline of every request. A request that takes longer counts as an error at a client.
const DEADLINE: Duration = Duration::from_secs(30);

/// One etcd member, the shard-nodes and one router, all with their default settings.
pub(super) struct Processes {
    pub(super) client: Client,
    pub(super) router_address: String,
    /// Node 1 comes first.
    pub(super) nodes: Vec<Node>,
    pub(super) router: Process,
    _metadata: Members,
}

/// The process of a shard-node. Its addresses stay the same after a restart.
pub(super) struct Node {
    pub(super) server: Process,
    pub(super) address: SocketAddr,
    pub(super) metrics: SocketAddr,
}

impl Processes {
    /// Starts the processes, and waits until the router reaches all nodes.
    pub(super) async fn start(sandbox: &Sandbox, options: &ClusterOptions, count: u32) -> Result<Self> {
        let programs = std::path::absolute(options.programs()?)?;
        let advice = "run `cargo xtask bench`, which builds it, or name its directory with --programs";
        for program in [Role::Node, Role::Router].map(|role| programs.join(role.program())) {
            ensure!(program.is_file(), "cannot find {}; {advice}", program.display());
        }
        let etcd = Program::find(&options.etcd).context(etcd::MISSING)?;
        eprintln!("starting Fulcrum in {} ...", sandbox.path().display());
        let metadata = Members::start(sandbox, &etcd, "metadata", 1, "").await?;
        let launcher = Launcher { programs, etcd: metadata.urls.join(","), cluster: "bench".to_owned() };
        let free_address = || sandbox.port().map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut nodes = Vec::new();
        for number in 1..=u64::from(count) {
            let (name, address, metrics) = (format!("node-{number}"), free_address()?, free_address()?);
            let command = launcher.node(number, number, Path::new(&name), &address.to_string(), &metrics.to_string());
            nodes.push(Node { server: sandbox.launch(&name, command)?, address, metrics });
        }
        let router_address = free_address()?.to_string();
        let router = sandbox.launch("router", launcher.service(Role::Router, &router_address, "127.0.0.1:0"))?;
        let config = Config::new(&router_address).deadline(DEADLINE);
        let client = until_ready("Fulcrum", async || connect_to_complete_cluster(&config, count).await).await?;
        Ok(Self { client, router_address, nodes, router, _metadata: metadata })
    }

    /// Kills a node with SIGKILL, and starts it again immediately.
    pub(super) fn kill_and_restart(&mut self, node: NodeId) -> Result<()> {
        self.nodes.get_mut(node.0 as usize - 1).context("unknown node")?.server.restart()
    }
}

/// Connects to the router. Fails if the router does not reach all nodes yet.
async fn connect_to_complete_cluster(config: &Config, count: u32) -> Result<Client> {
    let client = Client::connect(config.clone()).await?;
    let nodes = client.admin().status(None).await?.nodes;
    let ready = nodes.iter().filter(|node| node.leased() && node.reachable).count();
    ensure!(ready == count as usize, "{ready} of {count} shard-nodes are ready");
    Ok(client)
}
