//! The processes of a Fulcrum cluster.

use super::ClusterOptions;
use super::credentials::Credentials;
use super::etcd::{self, Members};
use super::sandbox::{Program, Sandbox, until_ready};
use super::zones::{A, RoundTrips, STORE_ZONE, Zone, Zones, zone_name};
use crate::process::cpu_seconds_of;
use anyhow::{Context, Result, ensure};
use fulcrum_client::{Client, Config, NodeId};
use fulcrum_test_support::cluster::{Launcher, Role};
use fulcrum_test_support::process::Process;
use fulcrum_test_support::proxies::Proxies;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Deadline of every request. A request that takes longer counts as an error at a client.
const DEADLINE: Duration = Duration::from_secs(30);
const SETTLE_WITHIN: Duration = Duration::from_secs(10);
/// The nodes count as idle if their total CPU use is below this fraction of one core.
const SETTLED_BELOW: f64 = 0.25;

/// One etcd member, the shard-nodes and one router, with their default settings except for `--memory-mib`. With
/// delays or credentials, the nodes share three zones, and the router is in zone a.
pub(super) struct Processes {
    pub(super) client: Client,
    pub(super) router_address: String,
    /// Node 1 comes first.
    pub(super) nodes: Vec<Node>,
    pub(super) router: Process,
    zones: Option<Rc<Zones>>,
    launcher: Launcher,
    credentials: Option<Credentials>,
    _metadata: Members,
}

/// The process of a shard-node. Its addresses stay the same after a restart.
pub(super) struct Node {
    pub(super) server: Process,
    pub(super) address: SocketAddr,
    pub(super) metrics: SocketAddr,
    zone: Zone,
    zones: Option<Rc<Zones>>,
}

impl Processes {
    /// Starts the processes, and waits until the router reaches all nodes. `credentials` enable TLS and tokens.
    pub(super) async fn start(
        sandbox: &Sandbox,
        options: &ClusterOptions,
        count: u32,
        round_trips: Option<RoundTrips>,
        credentials: Option<Credentials>,
    ) -> Result<Self> {
        let programs = options.programs()?;
        let advice = "run `cargo xtask bench`, which builds it, or name its directory with --programs";
        for program in [Role::Node, Role::Router].map(|role| programs.join(role.program())) {
            ensure!(program.is_file(), "cannot find {}; {advice}", program.display());
        }
        let etcd = Program::find(&options.etcd).context(etcd::MISSING)?;
        eprintln!("starting Fulcrum in {} ...", sandbox.path().display());
        let metadata = Members::start(sandbox, &etcd, "metadata", 1, "").await?;
        let mut proxies = round_trips.map(|_| Proxies::default());
        let store = metadata.urls[0].trim_start_matches("http://").parse()?;
        let etcd = format!("http://{}", front(&mut proxies, STORE_ZONE, store).await?);
        let has_zones = proxies.is_some() || credentials.is_some();
        let mut addresses = Vec::new();
        for number in 1..=u64::from(count) {
            let zone = if has_zones { (number - 1) % 3 + 1 } else { number };
            let address = free_address(sandbox)?;
            addresses.push((number, zone, address, front(&mut proxies, zone, address).await?));
        }
        let zones = proxies.zip(round_trips).map(|(proxies, round_trips)| Rc::new(Zones::new(proxies, round_trips)));
        let launcher = Launcher { programs, etcd, cluster: "bench".to_owned() };
        let mut nodes = Vec::new();
        for (number, zone, address, advertised) in addresses {
            let (name, metrics) = (format!("node-{number}"), free_address(sandbox)?);
            let mut command = launcher.node(number, zone, Path::new(&name), &address.to_string(), &metrics.to_string());
            command.args(["--advertise", &advertised.to_string()]);
            command.envs(options.memory_mib.map(|mib| ("FULCRUM__SHARD_NODE__MEMORY", format!("{mib}MiB"))));
            command.envs(credentials.iter().flat_map(Credentials::of_services));
            let node = Node { server: sandbox.launch(&name, command)?, address, metrics, zone, zones: zones.clone() };
            node.register();
            nodes.push(node);
        }
        let zone = has_zones.then_some(A);
        let (router, router_address, client) =
            start_router(sandbox, &launcher, credentials.as_ref(), zones.as_deref(), zone, count).await?;
        Ok(Self { client, router_address, nodes, router, zones, launcher, credentials, _metadata: metadata })
    }

    /// Returns the links of a cluster with delays.
    pub(super) fn zones(&self) -> &Zones {
        self.zones.as_ref().expect("the scenario has started its cluster with delays")
    }

    /// Starts another router. Returns its process, its address and a client.
    pub(super) async fn router_in(&self, sandbox: &Sandbox, zone: Zone) -> Result<(Process, String, Client)> {
        let count = self.nodes.len() as u32;
        start_router(sandbox, &self.launcher, self.credentials.as_ref(), self.zones.as_deref(), Some(zone), count).await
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
        self.nodes.iter().map(|node| cpu_seconds_of(node.server.pid())).sum()
    }

    /// The bytes that all nodes have written to the disk. `None` if the system does not report them.
    pub(super) fn written_bytes(&self) -> Option<u64> {
        let of_process = |id: u32| {
            let counters = std::fs::read_to_string(format!("/proc/{id}/io")).ok()?;
            counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<u64>().ok())
        };
        self.nodes.iter().map(|node| of_process(node.server.pid())).sum()
    }

    /// Kills a node with SIGKILL, and starts it again immediately.
    pub(super) fn kill_and_restart(&mut self, node: NodeId) -> Result<()> {
        self.nodes.get_mut(node.0 as usize - 1).context("unknown node")?.restart()
    }
}

impl Node {
    /// Kills the process if it runs, and starts it again.
    pub(super) fn restart(&mut self) -> Result<()> {
        self.server.restart()?;
        self.register();
        Ok(())
    }

    fn register(&self) {
        if let Some(zones) = &self.zones {
            zones.proxies.set_process(self.zone, self.server.pid());
        }
    }
}

fn free_address(sandbox: &Sandbox) -> Result<SocketAddr> {
    sandbox.port().map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
}

/// Returns the address at which other processes reach a port: that of a new proxy if the cluster has delays.
async fn front(proxies: &mut Option<Proxies<Zone>>, zone: Zone, address: SocketAddr) -> Result<SocketAddr> {
    match proxies {
        Some(proxies) => proxies.add(zone, address).await,
        None => Ok(address),
    }
}

/// Starts a router, and waits until it reaches `count` nodes. Returns its process, its address and a client.
async fn start_router(
    sandbox: &Sandbox,
    launcher: &Launcher,
    credentials: Option<&Credentials>,
    zones: Option<&Zones>,
    zone: Option<Zone>,
    count: u32,
) -> Result<(Process, String, Client)> {
    let address = free_address(sandbox)?;
    let mut command = launcher.service(Role::Router, &address.to_string(), "127.0.0.1:0");
    command.args(zone.into_iter().flat_map(|zone| ["--zone".to_owned(), zone_name(zone)]));
    command.envs(credentials.into_iter().flat_map(Credentials::of_services));
    let router = sandbox.launch(&format!("router-{}", address.port()), command)?;
    if let Some((zones, zone)) = zones.zip(zone) {
        zones.proxies.set_process(zone, router.pid());
    }
    let mut config = Config::new(address.to_string()).deadline(DEADLINE);
    if let Some(credentials) = credentials {
        config = credentials.of_operator(config)?;
    }
    let client = until_ready("Fulcrum", async || connect_to_complete_cluster(&config, count).await).await?;
    Ok((router, address.to_string(), client))
}

/// Connects to the router. Fails if the router does not reach all nodes yet.
async fn connect_to_complete_cluster(config: &Config, count: u32) -> Result<Client> {
    let client = Client::connect(config.clone()).await?;
    let nodes = client.admin().status(None).await?.nodes;
    let ready = nodes.iter().filter(|node| node.leased() && node.reachable).count();
    ensure!(ready == count as usize, "{ready} of {count} shard-nodes are ready");
    Ok(client)
}
