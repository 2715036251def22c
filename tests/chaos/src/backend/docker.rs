//! Runs clusters in Docker containers, which compose creates.
//!
//! Each member has one container for its process and another for its machine (see `composition`). A process can
//! therefore die while its machine and network keep running. The modules inject different faults:
//!
//! - `engine` sends signals, pauses and starts containers.
//! - `network` blocks links inside the network namespaces of the machines.
//! - `disks` fills small disks, which are in-memory volumes, and removes volumes to simulate disk loss.
//!
//! The load generator runs in this process, outside the containers, and reaches routers by their addresses.
//!
//! The backend does not trust the reported container state alone. A paused member must not answer, a stopped one must
//! refuse connections, and a resumed one must answer again.
//!
//! Every Docker resource carries a label with the cluster's directory. Each invocation of the chaos tool removes the
//! resources that it created. If an invocation is killed, the next one removes the leftovers ([`left`]) before it
//! starts a cluster.
//!
//! Delayed links are not supported. The kernel may lack `netem`, and the proxies of [`super::process`] cannot identify
//! a sender that runs in a container.

mod composition;
mod disks;
mod engine;
pub mod left;
mod network;

use super::process::folder::{self, Folder};
use super::process::members;
use super::{Ability, Backend, Condition, Link, Member, ObservedLink, Signal, SupportedFaults};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use composition::{container, document, machine};
use engine::on_path;
pub use engine::{DockerError, Engine};
use fulcrum_types::NodeId;
use network::{MachineAddress, Network};
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

const SERVICE_PORT: u16 = 7400;
const METRICS_PORT: u16 = 7500;
/// Time limit for a response. A running member answers within this time, and a paused member does not answer at all.
const ANSWERS_WITHIN: Duration = Duration::from_millis(200);
const FILE: &str = "compose.json";

/// The size and images of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Number of shard-nodes.
    pub nodes: u64,
    /// Number of routers.
    pub routers: u64,
    /// Image with the programs of the services.
    pub image: String,
    /// Image with etcd.
    pub etcd_image: String,
    /// Whether nodes have small disks, which can be filled.
    pub small_disks: bool,
}

/// A cluster of Docker containers.
pub struct Docker {
    engine: Engine,
    setup: Setup,
    project: String,
    folder: Folder,
    network: Network,
    /// Members that were resumed but have not answered yet.
    waking: BTreeSet<Member>,
}

fn all(setup: &Setup) -> Vec<Member> {
    super::all(setup.nodes, setup.routers)
}

/// Which faults this backend can inject on this system.
#[must_use]
pub fn offer() -> SupportedFaults {
    offered(network::can_partition())
}

/// Like [`offer`], but the caller passes in whether this system can block links.
pub(crate) fn offered(partitioned: Result<(), String>) -> SupportedFaults {
    let no_delay = "the kernel may lack netem, and proxies cannot identify processes in containers";
    SupportedFaults::new([
        (Ability::Partition, partitioned),
        (Ability::Delay, Err(no_delay.to_owned())),
        (Ability::Fill, Ok(())),
        (Ability::Failpoints, Ok(())),
        (Ability::Unheard, Ok(())),
        (Ability::Machines, Err(super::NO_MACHINES.to_owned())),
        (Ability::Rollouts, Err(super::NO_ROLLOUTS.to_owned())),
    ])
}

impl Docker {
    /// Creates the machines, the network, the volumes and the containers of the members. Does not start the members.
    ///
    /// # Errors
    /// A resource cannot be created. The error names the resource.
    pub async fn new(engine: Engine, setup: Setup, folder: Folder) -> Result<Self> {
        engine.has_image(&setup.image, "build it with `cargo xtask image`, or select another one with --image").await?;
        let etcd = "build it with `cargo xtask compose images`, or select another one with --etcd-image";
        engine.has_image(&setup.etcd_image, etcd).await?;
        let failpoints = folder.failpoints_folder();
        // Make the directory writable for all users, because the containers run as a different user than the chaos
        // tool.
        std::fs::set_permissions(&failpoints, std::fs::Permissions::from_mode(0o777))
            .with_context(|| format!("cannot make {} writable for nodes", failpoints.display()))?;
        let mut made = Self {
            project: format!("fulcrum-chaos-{}", std::process::id()),
            engine,
            setup,
            folder,
            network: Network::default(),
            waking: BTreeSet::new(),
        };
        match made.furnish().await {
            Ok(()) => Ok(made),
            Err(error) => {
                // Return the original error. The next invocation of the chaos tool removes any leftovers.
                let _ = made.end().await;
                Err(error)
            }
        }
    }

    async fn furnish(&mut self) -> Result<()> {
        let document = document(&self.setup, &self.project, self.folder.path(), &self.folder.failpoints_folder());
        let file = self.file();
        std::fs::write(&file, serde_json::to_vec_pretty(&document)?)
            .with_context(|| format!("cannot write {}", file.display()))?;
        let machines: Vec<String> = all(&self.setup).into_iter().map(machine).collect();
        let machines: Vec<&str> = machines.iter().map(String::as_str).collect();
        let up = [&["up", "--detach"][..], &machines].concat();
        self.engine.compose(&self.project, &file, &up).await?;
        self.create(&[]).await?;
        for member in all(&self.setup) {
            let place = self.place(member).await?;
            self.network.add(member, place);
        }
        Ok(())
    }

    /// Creates the given containers, or all that are missing, without starting them.
    async fn create(&self, services: &[&str]) -> Result<()> {
        let words = [&["up", "--no-start", "--no-recreate"][..], services].concat();
        self.engine.compose(&self.project, &self.file(), &words).await?;
        Ok(())
    }

    async fn place(&self, member: Member) -> Result<MachineAddress> {
        let name = container(&self.project, &machine(member));
        let shown = "{{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let said = self.engine.docker(&["inspect", "--format", shown, &name]).await?;
        let (pid, address) =
            said.trim().split_once(' ').context("docker inspect returned no address of the machine")?;
        match pid.parse() {
            Ok(pid) if pid > 0 && !address.is_empty() => Ok(MachineAddress { address: address.to_owned(), pid }),
            _ => bail!("the machine of {member} is not running; see `docker logs {name}`"),
        }
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join(FILE)
    }

    fn name_of(&self, member: Member) -> String {
        container(&self.project, &member.to_string())
    }

    /// Address for health checks of a member.
    fn probed(&self, member: Member) -> Result<String> {
        let port = match member {
            Member::Etcd => SERVICE_PORT,
            Member::Node(_) | Member::Router(_) => METRICS_PORT,
        };
        Ok(format!("{}:{port}", self.network.host(member)?))
    }

    async fn answers(&self, member: Member) -> Result<bool> {
        let at = self.probed(member)?;
        let asked = tokio::time::timeout(ANSWERS_WITHIN, members::get(&at, "/healthz")).await;
        Ok(matches!(asked, Ok(Ok(_))))
    }

    async fn connects(&self, member: Member) -> Result<bool> {
        let at = self.probed(member)?;
        let connecting = tokio::time::timeout(ANSWERS_WITHIN, tokio::net::TcpStream::connect(&at)).await;
        Ok(matches!(connecting, Ok(Ok(_))))
    }

    /// Appends the log of a member's container to its log file.
    async fn save_log(&self, member: Member) -> Result<()> {
        let path = self.folder.log(member);
        let log = std::fs::File::options().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot open {}", path.display()))?;
        let saved = tokio::process::Command::new("docker")
            .args(["logs", "--timestamps", &self.name_of(member)])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .status()
            .await
            .context("cannot run docker logs")?;
        match saved.success() {
            true => Ok(()),
            false => bail!("cannot save the log of {member}; see {}", path.display()),
        }
    }
}

#[async_trait]
impl Backend for Docker {
    fn name(&self) -> String {
        "docker".to_owned()
    }

    fn abilities(&self) -> BTreeSet<Ability> {
        let mut abilities = offer().abilities();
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
        let host = |member| self.network.host(member).map(|host| format!("{host}:{SERVICE_PORT}"));
        routers.filter_map(|member| host(member).ok()).collect()
    }

    async fn start(&mut self, member: Member) -> Result<()> {
        self.engine.docker(&["start", &self.name_of(member)]).await?;
        Ok(())
    }

    async fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        let name = self.name_of(member);
        let words = match signal {
            Signal::Kill => vec!["kill", "--signal", "KILL", &name],
            Signal::Terminate => vec!["kill", "--signal", "TERM", &name],
            Signal::Stop => vec!["pause", &name],
            Signal::Continue => vec!["unpause", &name],
        };
        self.engine.docker(&words).await?;
        match signal {
            Signal::Continue => self.waking.insert(member),
            Signal::Kill | Signal::Stop | Signal::Terminate => self.waking.remove(&member),
        };
        Ok(())
    }

    async fn condition(&mut self, member: Member) -> Result<Condition> {
        let name = self.name_of(member);
        let state = self.engine.docker(&["inspect", "--format", "{{.State.Status}}", &name]).await?;
        Ok(match state.trim() {
            "paused" if self.answers(member).await? => Condition::Running,
            "paused" => Condition::Stopped,
            "running" if self.waking.contains(&member) && !self.answers(member).await? => Condition::Stopped,
            "running" => {
                self.waking.remove(&member);
                Condition::Running
            }
            "created" | "exited" | "dead" if self.connects(member).await? => Condition::Running,
            "created" | "exited" | "dead" => Condition::Gone,
            other => bail!("the container of {member} is in the unexpected state {other}"),
        })
    }

    async fn ready(&mut self, member: Member) -> Result<(), String> {
        let at = self.probed(member).map_err(|error| error.to_string())?;
        members::ready(member, &at).await
    }

    async fn partition(&mut self, link: Link) -> Result<()> {
        self.network.partition(link).await
    }

    async fn mend(&mut self, link: Link) -> Result<()> {
        self.network.mend(link).await
    }

    async fn delay(&mut self, _: Link, _: Duration) -> Result<()> {
        bail!("cannot delay links between containers")
    }

    async fn passage(&mut self, link: Link) -> Result<ObservedLink> {
        self.network.passage(link).await
    }

    async fn transit(&mut self, _: Link) -> Result<Duration> {
        bail!("cannot measure a delay: links between containers are not delayed")
    }

    async fn wipe(&mut self, node: NodeId) -> Result<()> {
        if self.condition(Member::Node(node)).await? != Condition::Gone {
            bail!("cannot delete the data of node-{}: the node is running", node.0);
        }
        self.lose_volume(node).await
    }

    async fn fill(&mut self, node: NodeId) -> Result<()> {
        self.fill_disk(node).await
    }

    async fn takes_data(&mut self, node: NodeId) -> Result<bool> {
        self.disk_takes_data(node).await
    }

    async fn unfill(&mut self, node: NodeId) -> Result<()> {
        self.empty_filler(node).await
    }

    async fn set_failpoints(&mut self, node: NodeId, lines: &str) -> Result<()> {
        self.folder.set_failpoints(node, lines)
    }

    async fn failpoints(&mut self, node: NodeId) -> Result<String> {
        self.folder.seen_failpoints(node)
    }

    async fn partitions(&mut self) -> Result<Vec<Link>> {
        match offer().lacks(&[Ability::Partition]) {
            None => self.network.partitions().await,
            // If this system cannot block links, the list of blocked links is empty.
            Some(_) => Ok(Vec::new()),
        }
    }

    async fn filled(&mut self) -> Result<Vec<NodeId>> {
        let mut filled = Vec::new();
        for node in (1..=self.setup.nodes).map(NodeId) {
            if self.is_filled(node).await? {
                filled.push(node);
            }
        }
        Ok(filled)
    }

    async fn keep_logs(&mut self, into: &Path) -> Result<()> {
        for member in self.members() {
            self.save_log(member).await?;
        }
        self.folder.copy_logs(into)
    }

    async fn end(&mut self) -> Result<()> {
        let down = ["down", "--volumes", "--timeout", "0"];
        self.engine.compose(&self.project, &self.file(), &down).await?;
        self.folder.remove()
    }
}

/// Removes the directories and containers that killed invocations of the chaos tool left behind.
///
/// # Errors
/// A resource could not be removed. A new cluster must not start while resources of an old one remain.
pub async fn sweep(engine: &Engine, parent: &Path) -> Result<()> {
    left::sweep(engine).await?;
    folder::sweep(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unsupported_fault_has_a_reason() {
        let without_root = offered(Err("needs root".to_owned()));
        assert_eq!(
            without_root.lacks(&[Ability::Partition]).unwrap(),
            "partitioned links are not supported here: needs root"
        );
        assert!(without_root.lacks(&[Ability::Fill, Ability::Failpoints]).is_none());
        assert!(offered(Ok(())).lacks(&[Ability::Delay]).unwrap().contains("netem"));
        assert_eq!(
            offered(Ok(())).abilities(),
            BTreeSet::from([Ability::Partition, Ability::Fill, Ability::Failpoints, Ability::Unheard])
        );
    }
}
