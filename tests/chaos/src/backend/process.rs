//! Runs clusters as processes on this machine.
//!
//! As root, each member has its own network namespace, and the chaos tool's namespace routes between them
//! (`namespaces`). A blocked link silently drops packets, like a broken switch. Without root, or for delayed links, all
//! members are on loopback. Their traffic then goes through proxies in this process, which can block or
//! delay it.
//!
//! No member process outlives the chaos tool. As root, everything runs in namespaces that end with this process
//! ([`enclosure`]). On loopback, the tool kills its children when it exits. If the tool itself is killed, its next
//! invocation finds the remaining processes in a list and kills them ([`folder`]).

pub mod datagrams;
mod disks;
pub mod enclosure;
pub mod folder;
mod namespaces;

use super::{Ability, Backend, Condition, Link, Member, ObservedLink, Signal, SupportedFaults};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use folder::Folder;
use fulcrum_lab::{Topology, Zone};
use fulcrum_test_support::cluster::{self, Cluster};
use fulcrum_test_support::process;
use fulcrum_test_support::proxies::Proxies;
use fulcrum_types::NodeId;
use namespaces::Namespaces;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How members are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// Through network namespaces.
    Namespaces,
    /// Through proxies on loopback.
    Proxies,
}

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// How members are connected.
    pub links: Links,
    /// Number of shard-nodes.
    pub nodes: u64,
    /// Number of routers.
    pub routers: u64,
    /// Whether the nodes and routers are in the lab's three regions. This needs [`Links::Proxies`].
    pub has_zones: bool,
    /// Directory with the programs of the services.
    pub programs: PathBuf,
    /// Path of the etcd program.
    pub etcd: PathBuf,
    /// Whether nodes have small disks, which can be filled.
    pub small_disks: bool,
}

enum Network {
    Namespaces(Namespaces),
    Proxies(Proxies<Member>),
}

impl From<Member> for cluster::Member {
    fn from(member: Member) -> Self {
        match member {
            Member::Etcd => Self::Etcd,
            Member::Node(node) => Self::Node(node.0),
            Member::Router(number) => Self::Router(number),
        }
    }
}

/// A cluster of processes.
pub struct Processes {
    setup: Setup,
    cluster: Cluster,
    network: Network,
    folder: Folder,
}

impl Processes {
    /// Creates the network and the small disks. Does not start the members.
    ///
    /// # Errors
    /// A resource cannot be created. The error names the resource.
    pub async fn new(setup: Setup, folder: Folder) -> Result<Self> {
        let all: Vec<Member> = all(&setup);
        let network = match setup.links {
            Links::Namespaces => Network::Namespaces(Namespaces::make(&all).await?),
            Links::Proxies if setup.has_zones => Network::Proxies(proxies_between_zones(&all)),
            Links::Proxies => Network::Proxies(Proxies::default()),
        };
        let cluster = Cluster::new("chaos", setup.programs.clone(), folder.path())?;
        let mut made = Self { setup, cluster, network, folder };
        for member in all {
            made.add(member).await?;
        }
        if made.setup.small_disks {
            for node in 1..=made.setup.nodes {
                made.mount_disk(NodeId(node)).await?;
            }
        }
        Ok(made)
    }

    /// Adds a member in its network namespace, or behind its proxy.
    async fn add(&mut self, member: Member) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(network) => {
                let [listen, auxiliary] = network.addresses(member);
                self.cluster.add_at(member.into(), listen, auxiliary).wrapper = network.wrap(member);
            }
            Network::Proxies(network) => {
                let config = self.cluster.add(member.into())?;
                config.proxy = Some(network.add(member, config.listen.parse()?).await?.to_string());
            }
        }

        let config = self.cluster.config_mut(member.into());
        // Ctrl-C must reach only the chaos tool, which then stops the members itself.
        config.has_own_group = true;
        if self.setup.has_zones {
            config.zone = Some(zone_of(member) as u64 + 1);
        }
        if member == Member::Etcd {
            config.program.clone_from(&self.setup.etcd);
        } else {
            config.arguments.push("--insecure-listen".to_owned());
        }
        if let Member::Node(node) = member {
            config.environment.push(("FULCRUM__SHARD_NODE__FAILPOINTS", self.folder.failpoints(node).into()));
        }
        // Without distances, the routers would otherwise hardly use the parallel schedule.
        if member == Member::Router(1) {
            config.environment.push(("FULCRUM__ROUTER__PARALLEL_VOTES_FROM", "0ms".into()));
        }
        Ok(())
    }

    fn data(&self, node: NodeId) -> PathBuf {
        self.cluster.config(Member::Node(node).into()).data.clone()
    }

    /// Mounts a small file system as the data directory of a node.
    async fn mount_disk(&mut self, node: NodeId) -> Result<()> {
        let data = self.data(node);
        std::fs::create_dir_all(&data).with_context(|| format!("cannot create {}", data.display()))?;
        let size = format!("size={SMALL_DISK_BYTES}");
        let target = data.display().to_string();
        let mount = ["-t", "tmpfs", "-o", &size, "fulcrum-chaos", &target];
        enclosure::command("mount", &mount).await
    }

    fn filler(&self, node: NodeId) -> PathBuf {
        self.data(node).join(FILLER)
    }
}

fn all(setup: &Setup) -> Vec<Member> {
    super::all(setup.nodes, setup.routers)
}

/// The nodes are in the three zones in turn, and so are the routers.
fn zone_of(member: Member) -> Zone {
    match member {
        Member::Etcd => Zone::B,
        Member::Node(node) => Zone::of(node),
        Member::Router(number) => Zone::of(NodeId(number)),
    }
}

fn proxies_between_zones(members: &[Member]) -> Proxies<Member> {
    let proxies = Proxies::default();
    for &from in members {
        for &to in members {
            proxies.set_distance((from, to), Topology::ThreeRegions.round_trip(zone_of(from), zone_of(to)) / 2);
        }
    }
    proxies
}

/// Which faults this backend can inject, depending on how members are connected.
#[must_use]
pub fn offer(links: Links) -> SupportedFaults {
    let (delay, fill) = match links {
        Links::Namespaces => (Err("use --links proxies or auto".to_owned()), Ok(())),
        Links::Proxies => (Ok(()), Err("this needs root and network namespaces".to_owned())),
    };
    SupportedFaults::new([
        (Ability::Partition, Ok(())),
        (Ability::Delay, delay),
        (Ability::Fill, fill),
        (Ability::Failpoints, Ok(())),
        (Ability::Machines, Err(super::NO_MACHINES.to_owned())),
        (Ability::Rollouts, Err(super::NO_ROLLOUTS.to_owned())),
    ])
}

/// Size of a small disk. It is large enough for the storage engine's journals and the data of one run.
const SMALL_DISK_BYTES: u64 = 256 * 1024 * 1024;
const FILLER: &str = "filler";
/// Size of one write when a disk is filled.
const CHUNK: usize = 1024 * 1024;

#[async_trait]
impl Backend for Processes {
    fn name(&self) -> String {
        match self.network {
            Network::Namespaces(_) => "process, namespaces".to_owned(),
            Network::Proxies(_) => "process, loopback and proxies".to_owned(),
        }
    }

    fn abilities(&self) -> BTreeSet<Ability> {
        let mut abilities = offer(self.setup.links).abilities();
        if !self.setup.small_disks {
            abilities.remove(&Ability::Fill);
        }
        abilities
    }

    fn members(&self) -> Vec<Member> {
        all(&self.setup)
    }

    fn routers(&self) -> Vec<String> {
        self.cluster.router_addresses()
    }

    async fn start(&mut self, member: Member) -> Result<()> {
        if self.condition(member).await? != Condition::Gone {
            bail!("{member} is already running");
        }
        let pid = self.cluster.start(member.into())?;
        if let Network::Proxies(network) = &self.network {
            network.set_process(member, pid);
        }
        Ok(())
    }

    async fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        let signal = match signal {
            Signal::Kill => process::Signal::KILL,
            Signal::Stop => process::Signal::STOP,
            Signal::Continue => process::Signal::CONT,
            Signal::Terminate => process::Signal::TERM,
        };
        self.cluster.signal(member.into(), signal)
    }

    async fn condition(&mut self, member: Member) -> Result<Condition> {
        if !self.cluster.is_running(member.into()) {
            return Ok(Condition::Gone);
        }
        Ok(match process::stat(self.cluster.process(member.into()).pid()).first().map(String::as_str) {
            Some("T" | "t") => Condition::Stopped,
            Some("Z" | "X") | None => Condition::Gone,
            Some(_) => Condition::Running,
        })
    }

    async fn ready(&mut self, member: Member) -> Result<(), String> {
        let config = self.cluster.config(member.into()).clone();
        tokio::task::spawn_blocking(move || config.ready()).await.map_err(|error| error.to_string())?
    }

    async fn partition(&mut self, link: Link) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(network) => network.partition(link).await,
            Network::Proxies(network) => {
                network.partition((link.from, link.to));
                Ok(())
            }
        }
    }

    async fn mend(&mut self, link: Link) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(network) => network.mend(link).await,
            Network::Proxies(network) => {
                network.mend((link.from, link.to));
                Ok(())
            }
        }
    }

    async fn delay(&mut self, link: Link, by: Duration) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(_) => bail!("network namespaces cannot delay links; use --links proxies"),
            Network::Proxies(network) => {
                network.delay((link.from, link.to), by);
                Ok(())
            }
        }
    }

    async fn passage(&mut self, link: Link) -> Result<ObservedLink> {
        match &mut self.network {
            Network::Namespaces(network) => network.passage(link).await,
            Network::Proxies(network) => {
                // A proxy sees only the members' own traffic. An open link can be silent, such as one from etcd.
                let link = (link.from, link.to);
                let is_closed = network.transit(link).await.is_none() && network.impaired().contains(&link);
                Ok(if is_closed { ObservedLink::Closed } else { ObservedLink::Open })
            }
        }
    }

    async fn transit(&mut self, link: Link) -> Result<Duration> {
        match &mut self.network {
            Network::Namespaces(_) => bail!("cannot measure a delay: network namespaces do not delay links"),
            Network::Proxies(network) => {
                for _ in 0..10 {
                    if let Some(transit) = network.transit((link.from, link.to)).await {
                        return Ok(transit);
                    }
                }
                bail!("no data passed {link} within 4 s")
            }
        }
    }

    async fn wipe(&mut self, node: NodeId) -> Result<()> {
        if self.condition(Member::Node(node)).await? != Condition::Gone {
            bail!("cannot delete the data of node-{}: the node is running", node.0);
        }
        folder::empty(&self.data(node), None)
    }

    async fn fill(&mut self, node: NodeId) -> Result<()> {
        let file = self.filler(node);
        if !self.setup.small_disks {
            bail!("cannot fill the disk of node-{}: it uses the disk of this machine", node.0);
        }
        disks::fill(&file, CHUNK)
    }

    async fn takes_data(&mut self, node: NodeId) -> Result<bool> {
        disks::takes_data(&self.filler(node), CHUNK)
    }

    async fn unfill(&mut self, node: NodeId) -> Result<()> {
        let file = self.filler(node);
        std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))
    }

    async fn set_failpoints(&mut self, node: NodeId, lines: &str) -> Result<()> {
        self.folder.set_failpoints(node, lines)
    }

    async fn failpoints(&mut self, node: NodeId) -> Result<String> {
        self.folder.seen_failpoints(node)
    }

    async fn partitions(&mut self) -> Result<Vec<Link>> {
        Ok(match &self.network {
            Network::Namespaces(network) => network.partitions(),
            Network::Proxies(network) => network.impaired().into_iter().map(|(from, to)| Link { from, to }).collect(),
        })
    }

    async fn filled(&mut self) -> Result<Vec<NodeId>> {
        let nodes = (1..=self.setup.nodes).map(NodeId);
        Ok(nodes.filter(|node| self.filler(*node).exists()).collect())
    }

    async fn keep_logs(&mut self, into: &Path) -> Result<()> {
        self.folder.copy_logs(into)
    }

    async fn end(&mut self) -> Result<()> {
        self.cluster.kill_all();
        if self.setup.small_disks {
            for node in 1..=self.setup.nodes {
                let target = self.data(NodeId(node)).display().to_string();
                enclosure::command("umount", &["--lazy", &target]).await?;
            }
        }
        if let Network::Namespaces(network) = &mut self.network {
            network.remove().await?;
        }
        self.folder.remove()
    }
}
