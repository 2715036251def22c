//! The interface of backends. A backend runs a cluster and injects faults into it.
//!
//! Scenarios refer only to cluster members and the network links between them, not to processes or pods. A
//! backend starts members, sends them signals and blocks links. It must also verify each fault by observing its effect,
//! not from its own records. If a fault was not observed, the run is invalid ([`crate::faults`]).
//!
//! There are two backends: [`process`] runs processes on this machine, and [`kubernetes`] uses pods. A backend reports
//! which faults it cannot inject, and why ([`SupportedFaults`]). Scenarios that need them are skipped.

pub mod kubernetes;
pub mod process;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use fulcrum_lab::fault::MachineFault;
use fulcrum_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::time::Duration;

/// A part of the cluster that fails as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Member {
    /// The metadata store.
    Etcd,
    /// A shard-node, or all shard-nodes of one pod ([`Backend::nodes_of`]). Their numbers start at 1.
    Node(NodeId),
    /// A router, with its coordinator.
    Router(u64),
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Member::Etcd => f.write_str("etcd"),
            Member::Node(node) => write!(f, "node-{}", node.0),
            Member::Router(number) => write!(f, "router-{number}"),
        }
    }
}

/// The traffic from one member to another. The other direction is a separate link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link {
    /// The sender.
    pub from: Member,
    /// The receiver.
    pub to: Member,
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}", self.from, self.to)
    }
}

/// A signal to the process of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGKILL: the process ends without cleanup.
    Kill,
    /// SIGSTOP: the process is paused.
    Stop,
    /// SIGCONT: the process is resumed.
    Continue,
    /// SIGTERM: the process shuts down gracefully.
    Terminate,
}

/// The state of a member's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The process runs.
    Running,
    /// The process is paused.
    Stopped,
    /// There is no process.
    Gone,
    /// The member has several processes, and their states differ.
    Mixed,
}

/// A fault that a backend may be able to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ability {
    /// Block links, separately for each direction.
    Partition,
    /// Delay links.
    Delay,
    /// Fill the disk of a node without filling the disk of the machine.
    Fill,
    /// Set failpoints of nodes.
    Failpoints,
    /// Inject faults into the machines of members.
    Machines,
    /// Replace all members of a kind one after another, like an upgrade.
    Rollouts,
}

impl fmt::Display for Ability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ability::Partition => "partitioned links",
            Ability::Delay => "delayed links",
            Ability::Fill => "full disks",
            Ability::Failpoints => "failpoints",
            Ability::Machines => "machine faults",
            Ability::Rollouts => "rolling replacements",
        })
    }
}

/// The observed state of a machine fault. The backend derives it from the machine's state and from whether the member
/// on that machine answers a request from another machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineCondition {
    /// The fault is present, and the member does not answer.
    Faulty,
    /// Neither `Faulty` nor `Healthy`, for example while the member restarts.
    Recovering,
    /// The fault is gone, and the member answers.
    Healthy,
}

/// The faults that a backend can inject, and the reasons why others are not available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupportedFaults(BTreeMap<Ability, Result<(), String>>);

impl SupportedFaults {
    /// Creates the set of supported faults from one result per ability. An error gives the reason why the ability is
    /// unavailable. Abilities that are not listed are unavailable.
    #[must_use]
    pub fn new(abilities: impl IntoIterator<Item = (Ability, Result<(), String>)>) -> Self {
        Self(abilities.into_iter().collect())
    }

    /// Returns the available abilities.
    #[must_use]
    pub fn abilities(&self) -> BTreeSet<Ability> {
        let there = self.0.iter().filter(|(_, offered)| offered.is_ok());
        there.map(|(ability, _)| *ability).collect()
    }

    /// Returns why one of `needs` is not available. Returns `None` if all are available.
    #[must_use]
    pub fn lacks(&self, needs: &[Ability]) -> Option<String> {
        needs.iter().find_map(|need| match self.0.get(need) {
            Some(Ok(())) => None,
            Some(Err(why)) => Some(format!("{need} are not supported here: {why}")),
            None => Some(format!("{need} are not supported here: not implemented")),
        })
    }
}

/// Why the process backend cannot inject machine faults.
pub(crate) const NO_MACHINES: &str = "all members run on this machine; use --backend kubernetes";
/// Why the process backend cannot replace members.
pub(crate) const NO_ROLLOUTS: &str = "no orchestrator manages the members; use --backend kubernetes";

/// Returns all members of a cluster, in the order in which they start.
pub(crate) fn all(nodes: u64, routers: u64) -> Vec<Member> {
    let nodes = (1..=nodes).map(|number| Member::Node(NodeId(number)));
    let routers = (1..=routers).map(Member::Router);
    [Member::Etcd].into_iter().chain(nodes).chain(routers).collect()
}

/// The configuration of a cluster for one of the backends.
#[derive(Clone, Debug)]
pub enum Setup {
    /// A cluster of processes.
    Process(process::Setup),
    /// A cluster of pods.
    Kubernetes(kubernetes::Setup),
}

impl Setup {
    /// Creates the network and storage of the cluster. Does not start the members.
    ///
    /// # Errors
    /// A resource cannot be created. The error names the resource.
    pub async fn make(self, folder: process::folder::Folder) -> Result<Box<dyn Backend>> {
        Ok(match self {
            Setup::Process(setup) => Box::new(process::Processes::new(setup, folder).await?),
            Setup::Kubernetes(setup) => Box::new(kubernetes::Kubernetes::new(setup).await?),
        })
    }
}

/// The observed state of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedLink {
    /// Packets arrive.
    Open,
    /// No packets arrive.
    Closed,
}

/// A running cluster whose members can be controlled.
#[async_trait]
pub trait Backend: Send {
    /// Name of the backend, for reports.
    fn name(&self) -> String;

    /// The faults that this backend can inject.
    fn abilities(&self) -> BTreeSet<Ability>;

    /// Whether the links of a killed member can be tested. The network of a pod disappears with the pod.
    fn network_outlives_members(&self) -> bool {
        true
    }

    /// All members, in the order in which they start.
    fn members(&self) -> Vec<Member>;

    /// The ids that the cluster uses for the shard-nodes of `Member::Node(number)`.
    fn nodes_of(&self, number: NodeId) -> BTreeSet<NodeId> {
        BTreeSet::from([number])
    }

    /// The addresses for clients: those of the routers in order of their numbers, or those of a balancer.
    fn routers(&self) -> Vec<String>;

    /// The encryption that the routers require of clients.
    fn tls(&self) -> Option<fulcrum_client::Tls> {
        None
    }

    /// Whether a balancer chooses the router of each connection to [`Backend::routers`].
    fn has_balancer(&self) -> bool {
        false
    }

    /// Returns an address that leads only to the first router.
    async fn first_router(&mut self) -> Result<String> {
        self.routers().into_iter().next().context("the cluster has no routers")
    }

    /// Starts a member with its existing data.
    async fn start(&mut self, member: Member) -> Result<()>;

    /// Sends a signal to a member.
    async fn signal(&mut self, member: Member, signal: Signal) -> Result<()>;

    /// Returns the state of a member's process.
    async fn condition(&mut self, member: Member) -> Result<Condition>;

    /// Checks whether a member reports that it is ready. The error gives the reason if it is not.
    async fn ready(&mut self, member: Member) -> Result<(), String>;

    /// Blocks a link.
    async fn partition(&mut self, link: Link) -> Result<()>;

    /// Restores a link that was blocked or delayed.
    async fn mend(&mut self, link: Link) -> Result<()>;

    /// Blocks several links. See [`Backend::partition`].
    async fn partition_all(&mut self, links: &[Link]) -> Result<()> {
        for link in links {
            self.partition(*link).await?;
        }
        Ok(())
    }

    /// Restores several links. See [`Backend::mend`].
    async fn mend_all(&mut self, links: &[Link]) -> Result<()> {
        for link in links {
            self.mend(*link).await?;
        }
        Ok(())
    }

    /// Delays all traffic on a link.
    async fn delay(&mut self, link: Link, by: Duration) -> Result<()>;

    /// Tests whether a link currently lets packets through.
    async fn passage(&mut self, link: Link) -> Result<ObservedLink>;

    /// Measures the current delay of a link.
    async fn transit(&mut self, link: Link) -> Result<Duration>;

    /// Deletes all data of a node that is down.
    async fn wipe(&mut self, node: NodeId) -> Result<()>;

    /// Fills the disk of a node completely.
    async fn fill(&mut self, node: NodeId) -> Result<()>;

    /// Tests whether the disk of a node currently accepts data.
    async fn takes_data(&mut self, node: NodeId) -> Result<bool>;

    /// Frees the space that [`Backend::fill`] has used.
    async fn unfill(&mut self, node: NodeId) -> Result<()>;

    /// Sets the failpoints of a node, one per line. An empty text disables all.
    async fn set_failpoints(&mut self, node: NodeId, lines: &str) -> Result<()>;

    /// Returns the failpoint status that a node reports.
    async fn failpoints(&mut self, node: NodeId) -> Result<String>;

    /// Returns all links that are blocked or delayed.
    async fn partitions(&mut self) -> Result<Vec<Link>>;

    /// Returns the nodes whose disks are filled.
    async fn filled(&mut self) -> Result<Vec<NodeId>>;
    /// Injects a fault into the machine of a member.
    async fn hurt_machine(&mut self, member: Member, _: MachineFault) -> Result<()> {
        bail!("no machine faults for {member}: {NO_MACHINES}")
    }

    /// Removes a machine fault.
    async fn heal_machine(&mut self, member: Member, _: MachineFault) -> Result<()> {
        bail!("no machine faults for {member}: {NO_MACHINES}")
    }

    /// Observes whether a machine fault is present.
    async fn machine_condition(&mut self, member: Member, _: MachineFault) -> Result<MachineCondition> {
        bail!("no machine faults for {member}: {NO_MACHINES}")
    }

    /// Replaces all members of the same kind as `like`, one after another, as an upgrade does. Verifies that each was
    /// replaced.
    async fn roll_out(&mut self, like: Member) -> Result<()> {
        bail!("cannot replace {like}: {NO_ROLLOUTS}")
    }

    /// Saves the logs of all members for later analysis.
    async fn keep_logs(&mut self, into: &Path) -> Result<()>;

    /// Stops and removes everything that the backend has started.
    async fn end(&mut self) -> Result<()>;
}
