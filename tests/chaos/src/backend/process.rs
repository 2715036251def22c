//! Runs clusters as processes on this machine.
//!
//! As root, each member has its own network namespace, and the chaos tool's namespace routes between them
//! (`namespaces`). A blocked link silently drops packets, like a broken switch. Without root, or for delayed links, all
//! members are on loopback. Their traffic then goes through proxies in this process (`proxies`), which can block or
//! delay it.
//!
//! No member process outlives the chaos tool. As root, everything runs in namespaces that end with this process
//! ([`enclosure`]). On loopback, the tool kills its children when it exits. If the tool itself is killed, its next
//! invocation finds the remaining processes in a list and kills them ([`folder`]).

pub mod datagrams;
pub mod enclosure;
pub mod folder;
pub(in crate::backend) mod members;
mod namespaces;
mod proxies;

use super::{Ability, Backend, Condition, Link, Member, ObservedLink, Signal, SupportedFaults};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use folder::Folder;
use fulcrum_types::NodeId;
use members::Members;
use namespaces::Namespaces;
use proxies::Proxies;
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
    /// Directory with the programs of the services.
    pub programs: PathBuf,
    /// Path of the etcd program.
    pub etcd: PathBuf,
    /// Whether nodes have small disks, which can be filled.
    pub small_disks: bool,
}

enum Network {
    Namespaces(Namespaces),
    Proxies(Proxies),
}

/// A cluster of processes.
pub struct Processes {
    setup: Setup,
    members: Members,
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
            Links::Proxies => Network::Proxies(Proxies::make(&all).await?),
        };
        let members = Members::new(&setup, &folder);
        let mut made = Self { setup, members, network, folder };
        if made.setup.small_disks {
            for node in 1..=made.setup.nodes {
                made.mount_disk(NodeId(node)).await?;
            }
        }
        Ok(made)
    }

    fn data(&self, node: NodeId) -> PathBuf {
        self.folder.data(Member::Node(node))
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
        let routers = (1..=self.setup.routers).map(Member::Router);
        let address = |member| match &self.network {
            Network::Namespaces(network) => network.address(member).serves,
            Network::Proxies(network) => network.address(member).serves,
        };
        routers.map(address).collect()
    }

    async fn start(&mut self, member: Member) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(network) => {
                let wrapped = network.wrap(member);
                self.members.start(member, &network.address(member), wrapped)
            }
            Network::Proxies(network) => {
                self.members.start(member, &network.address(member), Vec::new())?;
                network.links.set_process(member, self.members.process(member)?.pid());
                Ok(())
            }
        }
    }

    async fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        self.members.signal(member, signal)
    }

    async fn condition(&mut self, member: Member) -> Result<Condition> {
        self.members.condition(member)
    }

    async fn ready(&mut self, member: Member) -> Result<(), String> {
        let at = match &self.network {
            Network::Namespaces(network) => network.address(member).probed,
            Network::Proxies(network) => network.address(member).probed,
        };
        members::ready(member, &at).await
    }

    async fn partition(&mut self, link: Link) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(network) => network.partition(link).await,
            Network::Proxies(network) => {
                network.links.partition((link.from, link.to));
                Ok(())
            }
        }
    }

    async fn mend(&mut self, link: Link) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(network) => network.mend(link).await,
            Network::Proxies(network) => {
                network.links.mend((link.from, link.to));
                Ok(())
            }
        }
    }

    async fn delay(&mut self, link: Link, by: Duration) -> Result<()> {
        match &mut self.network {
            Network::Namespaces(_) => bail!("network namespaces cannot delay links; use --links proxies"),
            Network::Proxies(network) => {
                network.links.delay((link.from, link.to), by);
                Ok(())
            }
        }
    }

    async fn passage(&mut self, link: Link) -> Result<ObservedLink> {
        match &mut self.network {
            Network::Namespaces(network) => network.passage(link).await,
            Network::Proxies(network) => {
                let transit = network.links.transit((link.from, link.to)).await;
                Ok(transit.map_or(ObservedLink::Closed, |_| ObservedLink::Open))
            }
        }
    }

    async fn transit(&mut self, link: Link) -> Result<Duration> {
        match &mut self.network {
            Network::Namespaces(_) => bail!("cannot measure a delay: network namespaces do not delay links"),
            Network::Proxies(network) => {
                for _ in 0..10 {
                    if let Some(transit) = network.links.transit((link.from, link.to)).await {
                        return Ok(transit);
                    }
                }
                bail!("no data passed {link} within 4 s")
            }
        }
    }

    async fn wipe(&mut self, node: NodeId) -> Result<()> {
        if self.members.condition(Member::Node(node))? != Condition::Gone {
            bail!("cannot delete the data of node-{}: the node is running", node.0);
        }
        folder::empty(&self.data(node), None)
    }

    async fn fill(&mut self, node: NodeId) -> Result<()> {
        let file = self.filler(node);
        if !self.setup.small_disks {
            bail!("cannot fill the disk of node-{}: it uses the disk of this machine", node.0);
        }
        members::fill(&file, CHUNK)
    }

    async fn takes_data(&mut self, node: NodeId) -> Result<bool> {
        members::takes_data(&self.filler(node), CHUNK)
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
            Network::Proxies(network) => {
                network.links.impaired().into_iter().map(|(from, to)| Link { from, to }).collect()
            }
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
        self.members.end_all();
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
