//! The processes of a Fulcrum cluster.

use super::ClusterOptions;
use super::credentials::Credentials;
use super::etcd;
use super::sandbox::{Program, Sandbox, until_ready};
use super::zones::{A, RoundTrips, STORE_ZONE, Zone, Zones};
use crate::process::{cpu_seconds_of, io_counter};
use anyhow::{Context, Error, Result, ensure};
use fulcrum_client::{Client, Config};
use fulcrum_test_support::cluster::{Cluster, Member, ServerConfig};
use fulcrum_test_support::process::Signal;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Deadline of every request. A request that takes longer counts as an error at a client.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);
const SETTLE_WITHIN: Duration = Duration::from_secs(10);
/// The nodes count as idle if their total CPU use is below this fraction of one core.
const SETTLED_BELOW: f64 = 0.25;

/// One etcd member, the shard-nodes and one router, with their default settings except for `--memory-mib`. With
/// delays or credentials, the nodes share three zones, and the router is in zone a.
pub(super) struct Processes {
    pub(super) cluster: Cluster,
    /// A client of each router.
    clients: Vec<Client>,
    zones: Option<Zones>,
    credentials: Option<Credentials>,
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
        let has_zones = round_trips.is_some() || credentials.is_some();
        let mut processes = Self::start_store(sandbox, options, round_trips, credentials).await?;
        for number in 1..=u64::from(count) {
            let zone = if has_zones { (number - 1) % 3 + 1 } else { number };
            let node = processes.add_node(sandbox, options, number, zone).await?;
            // Some scenarios repeat a fault of one node, and each round must begin without a probation.
            node.environment.push(("FULCRUM__SHARD_NODE__SLOW_REPLICAS__RETURN_AFTER", "500ms".into()));
            processes.restart(Member::Node(number))?;
        }
        processes.add_router(sandbox, has_zones.then_some(A)).await?;
        Ok(processes)
    }

    /// Starts only etcd. The caller adds the nodes and a router.
    pub(super) async fn start_store(
        sandbox: &Sandbox,
        options: &ClusterOptions,
        round_trips: Option<RoundTrips>,
        credentials: Option<Credentials>,
    ) -> Result<Self> {
        let programs = options.programs()?;
        let advice = "run `cargo xtask bench`, which builds it, or name its directory with --programs";
        for program in [Member::Node(1), Member::Router(1)].map(|member| programs.join(member.program())) {
            ensure!(program.is_file(), "cannot find {}; {advice}", program.display());
        }
        let etcd = Program::find(&options.etcd).context(etcd::MISSING)?;
        eprintln!("starting Fulcrum in {} ...", sandbox.path().display());
        let cluster = Cluster::new("bench", programs, sandbox.path())?;
        let mut processes = Self { cluster, clients: Vec::new(), zones: round_trips.map(Zones::new), credentials };

        processes.add(sandbox, Member::Etcd, Some(STORE_ZONE)).await?.program = etcd.path;
        processes.restart(Member::Etcd)?;
        until_ready("etcd", async || processes.cluster.config(Member::Etcd).ready().map_err(Error::msg)).await?;
        Ok(processes)
    }

    /// Adds a member without starting it. In a cluster with delays, etcd and the nodes get a proxy.
    async fn add(&mut self, sandbox: &Sandbox, member: Member, zone: Option<Zone>) -> Result<&mut ServerConfig> {
        let config = self.cluster.add(member)?;
        config.zone = zone;
        config.wrapper = sandbox.wrapper(Signal::KILL);
        config.environment.extend(self.credentials.iter().flat_map(Credentials::of_services));
        if let (Some(zones), Some(zone), Member::Etcd | Member::Node(_)) = (&mut self.zones, zone, member) {
            config.proxy = Some(zones.proxies.add(zone, config.listen.parse()?).await?.to_string());
        }
        Ok(config)
    }

    /// Adds a shard-node without starting it.
    pub(super) async fn add_node(
        &mut self,
        sandbox: &Sandbox,
        options: &ClusterOptions,
        number: u64,
        zone: Zone,
    ) -> Result<&mut ServerConfig> {
        let config = self.add(sandbox, Member::Node(number), Some(zone)).await?;
        if let Some(mib) = options.memory_mib {
            config.environment.push(("FULCRUM__SHARD_NODE__MEMORY", format!("{mib}MiB").into()));
        }
        Ok(config)
    }

    /// Starts another router, and waits until it reaches all nodes. Returns a client of that router.
    pub(super) async fn add_router(&mut self, sandbox: &Sandbox, zone: Option<Zone>) -> Result<Client> {
        let router = Member::Router(self.clients.len() as u64 + 1);
        let server = self.add(sandbox, router, zone).await?;
        let mut config = Config::new(server.address()).deadline(DEADLINE);
        if let Some(credentials) = &self.credentials {
            config = credentials.of_operator(config)?;
        }
        self.restart(router)?;

        let count = self.cluster.nodes().len();
        let client = until_ready("Fulcrum", async || connect_to_complete_cluster(&config, count).await).await?;
        self.clients.push(client.clone());
        Ok(client)
    }

    /// Kills a member if it runs, and starts it. The proxies learn the zone of the new process.
    pub(super) fn restart(&mut self, member: Member) -> Result<()> {
        let pid = self.cluster.start(member)?;
        if let (Some(zones), Some(zone)) = (&self.zones, self.cluster.config(member).zone) {
            zones.proxies.set_process(zone, pid);
        }
        Ok(())
    }

    /// A client of the first router.
    pub(super) fn client(&self) -> &Client {
        &self.clients[0]
    }

    /// The address of the first router.
    pub(super) fn router_address(&self) -> &str {
        self.cluster.config(Member::Router(1)).address()
    }

    pub(super) fn node_pids(&self) -> impl Iterator<Item = u32> {
        self.cluster.nodes().into_iter().filter_map(|node| self.cluster.pid(node))
    }

    /// Returns the links of a cluster with delays.
    pub(super) fn zones(&self) -> &Zones {
        self.zones.as_ref().expect("the scenario has started its cluster with delays")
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
    pub(super) fn written_bytes(&self) -> Option<u64> {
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

/// Connects to the router. Fails if the router does not reach all nodes yet.
async fn connect_to_complete_cluster(config: &Config, count: usize) -> Result<Client> {
    let client = Client::connect(config.clone()).await?;
    let nodes = client.admin().status(None).await?.nodes;
    let ready = nodes.iter().filter(|node| node.leased() && node.reachable).count();
    ensure!(ready == count, "{ready} of {count} shard-nodes are ready");
    Ok(client)
}

/// Fails while a node has its lease. Until then, that node refuses to start with an empty disk.
pub(super) async fn check_lease_ended(client: &Client, node: Member) -> Result<()> {
    let nodes = client.admin().status(None).await?.nodes;
    let has_lease = nodes.iter().any(|other| Member::Node(other.id) == node && other.leased());
    ensure!(!has_lease, "the node still has its lease");
    Ok(())
}
