//! Injects faults into a release of the Helm chart. The backend needs only `kubectl` and a command that runs a program on
//! a machine (`command`). The machines need `bash`, `nft` and `nsenter`, and a supervisor that restarts the kubelet.
//!
//! The release must already be installed, and it stays installed. This backend finds the release's members (`pods`) and
//! removes faults that a killed invocation of the chaos tool left behind. At the end, it removes its own faults. The
//! load generator runs in this process, outside the Kubernetes cluster. It reaches each router through a port on the
//! router's machine.
//!
//! | fault | how it is injected | how it is verified |
//! | --- | --- | --- |
//! | SIGKILL of a node or etcd | kill all processes, force-delete the pod, taint its machine | no process is left |
//! | SIGKILL of a router | kill its process; the kubelet restarts it | same |
//! | SIGTERM | delete the pod, like `kubectl drain`, and taint its machine | same |
//! | SIGSTOP | stop the process | state of the process |
//! | blocked links | packet filter rules on the machines (`network`) | datagrams between the pods' networks |
//! | lost disk | delete everything in the volume's directory (`disks`) | the directory is empty |
//! | failpoints | write a file to the volume, if the release's settings name it | status reported by the node |
//! | replacement of all nodes or routers | `kubectl rollout restart` (`rollout`) | every pod is new and ready |
//! | machine faults | stop or kill the kubelet and all pods, `kubectl drain` (`machines`) | another machine gets no response |
//!
//! The taint prevents a restart until the fault is removed.
//!
//! Not supported:
//!
//! - Slow links: the kernel may lack `netem`, and there is no proxy between pods.
//! - Full disks: volumes are directories on a disk that all machines share.
//! - Killing a member while its links stay blocked: the network of a pod disappears with the pod.

mod command;
mod disks;
mod machines;
mod network;
mod node_port;
mod pods;
mod process_control;
mod proxy;
mod rollout;

pub use command::Release;

use super::{
    Ability, Backend, Condition, Link, MachineCondition, MachineFault, Member, ObservedLink, Signal, SupportedFaults,
};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use command::output;
use disks::Volume;
use fulcrum_lab::recorded::{nanos, now};
use fulcrum_types::NodeId;
use network::Network;
use pods::{Pods, only, pods_of};
use process_control::ProcessControl;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// Time limit for a member to start. The kubelet restarts a container immediately, but waits longer after repeated
/// crashes.
const STARTS_WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Name of the failpoints file in a node's volume. The Helm release must be configured with the file's full path,
/// `FAILPOINTS_PATH`.
const FAILPOINTS: &str = "failpoints";
const FAILPOINTS_PATH: &str = "/var/lib/fulcrum/failpoints";

/// The release to test.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The installed release.
    pub release: Release,
    /// Expected number of shard-nodes.
    pub nodes: u64,
    /// Whether a connection to any machine can reach any router, as it does through the release's own Kubernetes
    /// service. Scenarios that move routers between machines need this setting.
    pub any_router: bool,
}

/// Why links cannot be delayed.
const NO_DELAY: &str = "the kernel may lack netem, and there are no proxies between pods";
/// Why disks cannot be filled.
const NO_FILL: &str = "volumes are directories on a disk that all machines share";

/// Which faults this backend can inject.
#[must_use]
pub fn offer() -> SupportedFaults {
    let no_unheard = "killing a pod removes its network, which also ends the partition";
    SupportedFaults::new([
        (Ability::Partition, Ok(())),
        (Ability::Delay, Err(NO_DELAY.to_owned())),
        (Ability::Fill, Err(NO_FILL.to_owned())),
        (Ability::Failpoints, Ok(())),
        (Ability::Unheard, Err(no_unheard.to_owned())),
        (Ability::Machines, Ok(())),
        (Ability::Rollouts, Ok(())),
    ])
}

/// A cluster of Kubernetes pods.
pub struct Kubernetes {
    release: Release,
    /// The machines and their addresses.
    machines: BTreeMap<String, String>,
    /// The number of pods that each member has when no fault is active.
    numbers: BTreeMap<Member, usize>,
    claims: BTreeMap<NodeId, String>,
    routers: Vec<String>,
    any_router: bool,
    network: Network,
    processes: ProcessControl,
    /// Members whose machine has a fault, with the name of the machine.
    machine_of: BTreeMap<Member, String>,
    has_failpoints: bool,
}

impl Kubernetes {
    /// Finds the release, removes faults that earlier invocations left behind, and creates the Kubernetes service for
    /// the load generator.
    ///
    /// # Errors
    /// The release is missing or has an unexpected number of nodes, or commands do not reach its machines.
    pub async fn new(setup: Setup) -> Result<Self> {
        let machines = machines::of(&setup.release).await?;
        let processes = ProcessControl::of(setup.release.clone());
        let mut made = Self {
            release: setup.release,
            machines,
            numbers: BTreeMap::new(),
            claims: BTreeMap::new(),
            routers: Vec::new(),
            any_router: setup.any_router,
            network: Network::default(),
            processes,
            machine_of: BTreeMap::new(),
            has_failpoints: false,
        };
        made.heal_all().await?;
        let pods = pods::list(&made.release).await?;
        let nodes = pods.keys().filter(|member| matches!(member, Member::Node(_))).count();
        if u64::try_from(nodes)? != setup.nodes {
            bail!(
                "the release {} in namespace {} has {nodes} shard-nodes, expected {}; install it, or set --nodes",
                made.release.name,
                made.release.namespace,
                setup.nodes
            );
        }
        made.numbers = pods.iter().map(|(member, pods)| (*member, pods.len())).collect();
        for (member, pods) in &pods {
            if let (Member::Node(node), Some(pod)) = (member, pods.first()) {
                made.claims.insert(*node, format!("data-{}", pod.name));
            }
        }
        let settings = made.release.kubectl(&["get", "configmaps", "--output", "jsonpath={.items[*].data}"]).await?;
        made.has_failpoints = settings.contains(FAILPOINTS_PATH);
        made.open_routers(&pods).await?;
        Ok(made)
    }

    async fn open_routers(&mut self, pods: &Pods) -> Result<()> {
        self.routers = if self.any_router {
            node_port::open_to_any(&self.release, &self.machines).await?
        } else {
            node_port::open(&self.release, &self.machines, pods).await?
        };
        Ok(())
    }

    /// Removes all faults that any invocation of the chaos tool may have left. It is idempotent, and runs at the start
    /// and at the end.
    async fn heal_all(&mut self) -> Result<()> {
        for machine in self.machines.keys() {
            machines::heal(&self.release, machine).await?;
            network::reset(&self.release, machine).await?;
            ProcessControl::untaint(&self.release, machine).await?;
        }
        output("kubectl", &["uncordon", "--selector", "kubernetes.io/hostname"]).await?;
        self.processes.forget();
        self.machine_of.clear();
        Ok(())
    }

    async fn volume(&self, node: NodeId) -> Result<Volume> {
        let claim =
            self.claims.get(&node).with_context(|| format!("node-{} has no persistent volume claim", node.0))?;
        let any_machine = self.machines.keys().next().context("the Kubernetes cluster has no machines")?;
        Volume::of(&self.release, claim, any_machine).await
    }

    /// Returns the machine of a member. During a machine fault, returns the machine that hosted the member when the
    /// fault started.
    async fn machine(&self, member: Member) -> Result<String> {
        if let Some(machine) = self.machine_of.get(&member) {
            return Ok(machine.clone());
        }
        let pods = pods::list(&self.release).await?;
        Ok(only(&pods, member)?.machine()?.to_owned())
    }

    /// Whether a member answers a request from another machine.
    async fn answers(&self, member: Member, machine: &str) -> Result<bool> {
        let pods = pods::list(&self.release).await?;
        let Some(address) = pods.get(&member).and_then(|pods| pods.first()).and_then(|pod| pod.address.clone()) else {
            return Ok(false);
        };
        let other = self.machines.keys().find(|other| *other != machine);
        machines::answers(&self.release, other.context("the health check needs a second machine")?, &address).await
    }
}

#[async_trait]
impl Backend for Kubernetes {
    fn name(&self) -> String {
        "kubernetes".to_owned()
    }

    fn abilities(&self) -> BTreeSet<Ability> {
        let mut abilities = offer().abilities();
        if !self.has_failpoints {
            abilities.remove(&Ability::Failpoints);
        }
        abilities
    }

    fn members(&self) -> Vec<Member> {
        self.numbers.keys().copied().collect()
    }

    fn routers(&self) -> Vec<String> {
        self.routers.clone()
    }

    async fn start(&mut self, member: Member) -> Result<()> {
        self.processes.let_start(member).await?;
        let wanted = self.numbers.get(&member).copied().unwrap_or(1);
        let until = now() + nanos(STARTS_WITHIN);
        while !self.processes.have_started(member, wanted).await? {
            if now() > until {
                bail!("{member} has not started after {} s; see its pod", STARTS_WITHIN.as_secs());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    async fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        match signal {
            Signal::Kill => self.processes.kill(member).await,
            Signal::Stop => self.processes.to_process(member, "STOP").await,
            Signal::Continue => self.processes.to_process(member, "CONT").await,
            Signal::Terminate => self.processes.terminate(member).await,
        }
    }

    async fn condition(&mut self, member: Member) -> Result<Condition> {
        let mut seen = BTreeSet::new();
        for pod in pods_of(&self.release, member).await? {
            seen.extend(
                pods::process(&self.release, &pod).await?.map(|process| process.condition == Condition::Running),
            );
        }
        Ok(match (seen.contains(&true), seen.contains(&false)) {
            (true, _) => Condition::Running,
            (false, true) => Condition::Stopped,
            (false, false) => Condition::Gone,
        })
    }

    async fn ready(&mut self, member: Member) -> Result<(), String> {
        let pods = pods_of(&self.release, member).await.map_err(|error| format!("{error:#}"))?;
        let ready = pods.iter().filter(|pod| pod.ready && !pod.leaves).count();
        let wanted = self.numbers.get(&member).copied().unwrap_or(1);
        if ready == wanted { Ok(()) } else { Err(format!("{ready} of {wanted} pods are ready")) }
    }

    async fn partition(&mut self, link: Link) -> Result<()> {
        self.partition_all(&[link]).await
    }

    async fn partition_all(&mut self, links: &[Link]) -> Result<()> {
        let pods = pods::list(&self.release).await?;
        self.network.partition(&self.release, links, &pods).await
    }

    async fn mend(&mut self, link: Link) -> Result<()> {
        self.network.mend(&self.release, &[link]).await
    }

    async fn mend_all(&mut self, links: &[Link]) -> Result<()> {
        self.network.mend(&self.release, links).await
    }

    async fn delay(&mut self, _: Link, _: Duration) -> Result<()> {
        bail!("cannot delay links between pods: {NO_DELAY}")
    }

    async fn passage(&mut self, link: Link) -> Result<ObservedLink> {
        let pods = pods::list(&self.release).await?;
        network::passage(&self.release, link, &pods).await
    }

    async fn transit(&mut self, _: Link) -> Result<Duration> {
        bail!("cannot measure a delay: links between pods are not delayed")
    }

    async fn wipe(&mut self, node: NodeId) -> Result<()> {
        if self.condition(Member::Node(node)).await? != Condition::Gone {
            bail!("cannot delete the data of node-{}: the node is running", node.0);
        }
        self.volume(node).await?.empty(&self.release).await
    }

    async fn fill(&mut self, node: NodeId) -> Result<()> {
        bail!("cannot fill the disk of node-{}: {NO_FILL}", node.0)
    }

    async fn takes_data(&mut self, _: NodeId) -> Result<bool> {
        Ok(true)
    }

    async fn unfill(&mut self, _: NodeId) -> Result<()> {
        Ok(())
    }

    async fn set_failpoints(&mut self, node: NodeId, lines: &str) -> Result<()> {
        if !self.has_failpoints {
            bail!(
                "failpoints are disabled; install the release with failpoints = \"{FAILPOINTS_PATH}\" in [shard_node] of shardNode.config"
            );
        }
        self.volume(node).await?.put(&self.release, FAILPOINTS, lines).await
    }

    async fn failpoints(&mut self, node: NodeId) -> Result<String> {
        self.volume(node).await?.take(&self.release, &format!("{FAILPOINTS}.seen")).await
    }

    async fn partitions(&mut self) -> Result<Vec<Link>> {
        Ok(self.network.partitions())
    }

    async fn filled(&mut self) -> Result<Vec<NodeId>> {
        Ok(Vec::new())
    }

    async fn hurt_machine(&mut self, member: Member, how: MachineFault) -> Result<()> {
        let machine = self.machine(member).await?;
        self.machine_of.insert(member, machine.clone());
        machines::hurt(&self.release, &machine, how).await
    }

    async fn heal_machine(&mut self, member: Member, how: MachineFault) -> Result<()> {
        let machine = self.machine(member).await?;
        match how {
            MachineFault::Drain => output("kubectl", &["uncordon", &machine]).await.map(drop),
            _ => machines::heal(&self.release, &machine).await,
        }
    }

    async fn machine_condition(&mut self, member: Member, how: MachineFault) -> Result<MachineCondition> {
        let machine = self.machine(member).await?;
        let state = machines::state(&self.release, &machine).await?;
        let answers = self.answers(member, &machine).await?;
        let hurt = match how {
            MachineFault::Pause => state == machines::MachineState::Paused,
            MachineFault::Restart => state == machines::MachineState::Down,
            MachineFault::Drain => {
                let said =
                    output("kubectl", &["get", "node", &machine, "--output", "jsonpath={.spec.unschedulable}"]).await?;
                said.trim() == "true"
            }
        };
        let condition = match (hurt, answers) {
            (true, false) => MachineCondition::Faulty,
            (false, true) => MachineCondition::Healthy,
            _ => MachineCondition::Recovering,
        };
        if condition == MachineCondition::Healthy {
            self.machine_of.remove(&member);
            // A router may have moved to another machine.
            let pods = pods::list(&self.release).await?;
            self.open_routers(&pods).await?;
        }
        Ok(condition)
    }

    async fn roll_out(&mut self, like: Member) -> Result<()> {
        rollout::run(&self.release, like).await
    }

    async fn keep_logs(&mut self, into: &Path) -> Result<()> {
        std::fs::create_dir_all(into).with_context(|| format!("cannot create {}", into.display()))?;
        for (member, pods) in pods::list(&self.release).await? {
            for pod in pods {
                for (suffix, previous) in [("", "--previous=false"), (".previous", "--previous=true")] {
                    // A pod has no log if it never started, and no previous log if it never restarted.
                    let log = self.release.kubectl(&["logs", &pod.name, previous]).await.unwrap_or_default();
                    let file = into.join(format!("{member}-{}{suffix}.log", pod.name));
                    std::fs::write(&file, log).with_context(|| format!("cannot write {}", file.display()))?;
                }
            }
        }
        Ok(())
    }

    async fn end(&mut self) -> Result<()> {
        self.heal_all().await?;
        node_port::close(&self.release).await
    }
}
