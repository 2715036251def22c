//! Injects faults into a release of the Helm chart. The backend needs `kubectl`, `helm` and a way to run a program on
//! a machine (`command`). The machines need `bash`, `nft`, `iptables`, `perl` and `nsenter`, and a supervisor that
//! restarts the kubelet.
//!
//! The release must already be installed, and it stays installed. This backend finds the release's members (`pods`) and
//! removes faults that a killed invocation of the chaos tool left behind. At the end, it removes its own faults. The
//! load generator runs in this process, outside the Kubernetes cluster. It reaches the routers through their Service
//! (`node_port`).
//!
//! The shard-nodes of a pod share its network, its volume and its failpoints. They are therefore one member, and each
//! fault affects all of them.
//!
//! | fault | how it is injected | how it is verified |
//! | --- | --- | --- |
//! | SIGKILL of a node or etcd | kill all processes, force-delete the pod, taint its machine | no process is left |
//! | SIGKILL of a router | kill its process; the kubelet restarts it | same |
//! | SIGTERM | delete the pod, like `kubectl drain`, and taint its machine | same |
//! | SIGSTOP | stop the process of each container | state of the processes |
//! | blocked links | packet filter rules on the machines (`network`) | datagrams between the pods' networks |
//! | slow links, and distances between zones | a netfilter queue on the machines (`network`) | time of a TCP handshake |
//! | full disk | move the volume to a tmpfs, and fill that (`disks`) | a test write fails |
//! | lost disk | delete everything in the volume's directory (`disks`) | the directory is empty |
//! | failpoints | write a file to the volume, if the release's settings name it | status reported by a node of the pod |
//! | replacement of all nodes or routers | `helm upgrade` (`rollout`) | every pod is new and ready |
//! | machine faults | stop or kill the kubelet and all pods, `kubectl drain` (`machines`) | another machine gets no response |
//!
//! The taint prevents a restart until the fault is removed.

mod certificate;
mod command;
mod disks;
mod machines;
mod network;
mod node_port;
mod pods;
mod process_control;
mod proxy;
mod rollout;
mod shell;

pub use command::Release;

use super::{Ability, Backend, Condition, Link, MachineCondition, Member, ObservedLink, Signal, SupportedFaults};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use certificate::ClientCertificate;
use command::output;
use disks::Volume;
use fulcrum_client::Tls;
use fulcrum_lab::checked_load::{nanos, now};
use fulcrum_lab::fault::MachineFault;
use fulcrum_types::NodeId;
use futures::future::try_join_all;
use network::Network;
use pods::{Pod, only, pods_of};
use process_control::ProcessControl;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// Time limit for a member to start. The kubelet restarts a container immediately, but waits longer after repeated
/// crashes.
const STARTS_WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Name of the failpoints file in a node's volume. The Helm release must be configured with the file's full path,
/// `FAILPOINTS_PATH`.
const FAILPOINTS: &str = "failpoints";
const FAILPOINTS_PATH: &str = "/var/lib/fulcrum/failpoints";
/// The chart gives the first node of pod 0 this number, that of pod 1 twice this number, and so on.
const NUMBERS_PER_POD: u64 = 100;

/// The release to test.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The installed release.
    pub release: Release,
    /// Expected number of pods with shard-nodes.
    pub nodes: u64,
    /// Whether the volumes are small file systems, which can be filled.
    pub small_disks: bool,
    /// Whether the machines are in three distant zones.
    pub has_zones: bool,
}

/// Which faults this backend can inject.
#[must_use]
pub fn offer(is_kind: bool) -> SupportedFaults {
    let fill = if is_kind { Ok(()) } else { Err("only the volumes of kind can move to a tmpfs".to_owned()) };
    SupportedFaults::new([
        (Ability::Partition, Ok(())),
        (Ability::Delay, Ok(())),
        (Ability::Fill, fill),
        (Ability::Failpoints, Ok(())),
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
    volumes: BTreeMap<NodeId, Volume>,
    routers: Vec<String>,
    certificate: Option<ClientCertificate>,
    nodes_per_pod: u64,
    network: Network,
    processes: ProcessControl,
    /// Members whose machine has a fault, with the name of the machine.
    machine_of: BTreeMap<Member, String>,
    has_failpoints: bool,
}

impl Kubernetes {
    /// Finds the release, removes faults that earlier invocations left behind, and waits until the routers' Service
    /// accepts connections.
    ///
    /// # Errors
    /// The release is missing or has an unexpected number of nodes, or commands do not reach its machines.
    pub async fn new(setup: Setup) -> Result<Self> {
        let machines = machines::of(&setup.release).await?;
        let processes = ProcessControl::of(setup.release.clone());
        let mut made = Self {
            certificate: ClientCertificate::of(&setup.release).await?,
            release: setup.release,
            machines,
            numbers: BTreeMap::new(),
            volumes: BTreeMap::new(),
            routers: Vec::new(),
            nodes_per_pod: 0,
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
                "the release {} in namespace {} has {nodes} pods with shard-nodes, expected {}; install it, or set --nodes",
                made.release.name,
                made.release.namespace,
                setup.nodes
            );
        }
        made.numbers = pods.iter().map(|(member, pods)| (*member, pods.len())).collect();
        made.nodes_per_pod = u64::try_from(only(&pods, Member::Node(NodeId(1)))?.containers.len())?;
        let any_machine = made.machines.keys().next().context("the Kubernetes cluster has no machines")?;
        for (member, pods) in &pods {
            if let (Member::Node(node), Some(pod)) = (member, pods.first()) {
                made.volumes
                    .insert(*node, Volume::of(&made.release, &format!("data-{}", pod.name), any_machine).await?);
            }
        }
        made.has_failpoints = has_failpoints(&made.release).await?;
        if setup.has_zones {
            network::separate_zones(&made.release, &pods).await?;
        }
        made.set_small_disks(setup.small_disks).await?;
        made.routers = node_port::of_service(&made.release, &made.machines).await?;
        Ok(made)
    }

    /// Moves all volumes to small file systems, or back. The nodes of the volumes that move are down meanwhile.
    async fn set_small_disks(&mut self, small: bool) -> Result<()> {
        let mut killed = Vec::new();
        for (node, volume) in &self.volumes {
            if volume.is_small(&self.release).await? != small {
                let member = Member::Node(*node);
                self.processes.kill(member).await?;
                let moved = volume.set_small(&self.release, small).await;
                self.processes.let_start(member).await?;
                moved?;
                killed.push(member);
            }
        }
        for member in killed {
            self.start(member).await?;
        }
        Ok(())
    }

    /// Removes all faults that any invocation of the chaos tool may have left. It is idempotent, and runs at the start
    /// and at the end.
    async fn heal_all(&mut self) -> Result<()> {
        let release = &self.release;
        let healed = self.machines.keys().map(|machine| async move {
            machines::heal(release, machine).await?;
            network::reset(release, machine).await?;
            process_control::set_taint(release, machine, false).await
        });
        try_join_all(healed).await?;
        output("kubectl", &["uncordon", "--selector", "kubernetes.io/hostname"]).await?;
        self.processes.forget();
        self.machine_of.clear();
        Ok(())
    }

    /// Routers change their numbers while a pod is replaced, so a router has started only when all routers have. The
    /// check begins with the last number, which exists only after the replacement.
    async fn has_started(&mut self, member: Member) -> Result<bool> {
        for (other, wanted) in self.numbers.iter().rev() {
            let is_needed = *other == member || matches!((member, other), (Member::Router(_), Member::Router(_)));
            if is_needed && !self.processes.have_started(*other, *wanted).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn volume(&self, node: NodeId) -> Result<&Volume> {
        self.volumes.get(&node).with_context(|| format!("node-{} has no volume", node.0))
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

    /// Saves the logs of each container of a pod in a folder.
    async fn keep_logs_of(&self, pod: &Pod, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
        for container in &pod.containers {
            for (suffix, previous) in [("", "--previous=false"), (".previous", "--previous=true")] {
                // A container has no log if it never started, and no previous log if it never restarted.
                let log = self.release.kubectl(&["logs", &pod.name, container, previous]).await.unwrap_or_default();
                let file = folder.join(format!("{}.{container}{suffix}.log", pod.name));
                std::fs::write(&file, log).with_context(|| format!("cannot write {}", file.display()))?;
            }
        }
        Ok(())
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

/// Whether the settings of the release name the failpoints file.
async fn has_failpoints(release: &Release) -> Result<bool> {
    let selector = format!("app.kubernetes.io/instance={}", release.name);
    let maps: serde_json::Value =
        release.get(&format!("namespaces/{}/configmaps?labelSelector={selector}", release.namespace)).await?;
    let files = maps["items"].as_array().into_iter().flatten().filter_map(|map| map["data"].as_object()).flatten();
    let mut lines = files.filter_map(|(_, text)| text.as_str()).flat_map(str::lines);
    Ok(lines.any(|line| line.trim_start().starts_with("failpoints") && line.contains(FAILPOINTS_PATH)))
}

#[async_trait]
impl Backend for Kubernetes {
    fn name(&self) -> String {
        "kubernetes".to_owned()
    }

    fn abilities(&self) -> BTreeSet<Ability> {
        let mut abilities = offer(true).abilities();
        if !self.has_failpoints {
            abilities.remove(&Ability::Failpoints);
        }
        abilities
    }

    fn network_outlives_members(&self) -> bool {
        false
    }

    fn members(&self) -> Vec<Member> {
        self.numbers.keys().copied().collect()
    }

    fn nodes_of(&self, number: NodeId) -> BTreeSet<NodeId> {
        (0..self.nodes_per_pod).map(|index| NodeId(number.0 * NUMBERS_PER_POD + index)).collect()
    }

    fn routers(&self) -> Vec<String> {
        self.routers.clone()
    }

    fn tls(&self) -> Option<Tls> {
        self.certificate.as_ref().map(ClientCertificate::tls)
    }

    fn has_balancer(&self) -> bool {
        true
    }

    async fn first_router(&mut self) -> Result<String> {
        node_port::open_to_first(&self.release, &self.machines, &pods::list(&self.release).await?).await
    }

    async fn start(&mut self, member: Member) -> Result<()> {
        self.processes.let_start(member).await?;
        let until = now() + nanos(STARTS_WITHIN);
        while !self.has_started(member).await? {
            if now() > until {
                bail!("{member} has not started after {} s; see its pod", STARTS_WITHIN.as_secs());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        if self.network.partitions().is_empty() {
            return Ok(());
        }
        // The new pod has a new address, which the blocked links must cover.
        self.partition_all(&[]).await
    }

    async fn signal(&mut self, member: Member, signal: Signal) -> Result<()> {
        match signal {
            Signal::Kill => self.processes.kill(member).await,
            Signal::Stop => self.processes.to_processes(member, "STOP").await,
            Signal::Continue => self.processes.to_processes(member, "CONT").await,
            Signal::Terminate => self.processes.terminate(member).await,
        }
    }

    async fn condition(&mut self, member: Member) -> Result<Condition> {
        let mut seen = Vec::new();
        let mut wanted = 0;
        for pod in pods_of(&self.release, member).await? {
            seen.extend(pods::processes(&self.release, &pod).await?);
            wanted += pod.containers.len();
        }
        Ok(pods::condition_of(&seen, wanted))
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

    async fn delay(&mut self, link: Link, by: Duration) -> Result<()> {
        let pods = pods::list(&self.release).await?;
        self.network.delay(&self.release, link, by, &pods).await
    }

    async fn passage(&mut self, link: Link) -> Result<ObservedLink> {
        let pods = pods::list(&self.release).await?;
        network::passage(&self.release, link, &pods).await
    }

    async fn transit(&mut self, link: Link) -> Result<Duration> {
        network::transit(&self.release, link, &pods::list(&self.release).await?).await
    }

    async fn wipe(&mut self, node: NodeId) -> Result<()> {
        if self.condition(Member::Node(node)).await? != Condition::Gone {
            bail!("cannot delete the data of node-{}: the node is running", node.0);
        }
        self.volume(node)?.empty(&self.release).await
    }

    async fn fill(&mut self, node: NodeId) -> Result<()> {
        self.volume(node)?.fill(&self.release).await
    }

    async fn takes_data(&mut self, node: NodeId) -> Result<bool> {
        self.volume(node)?.takes_data(&self.release).await
    }

    async fn unfill(&mut self, node: NodeId) -> Result<()> {
        self.volume(node)?.unfill(&self.release).await
    }

    async fn set_failpoints(&mut self, node: NodeId, lines: &str) -> Result<()> {
        if !self.has_failpoints {
            bail!(
                "failpoints are disabled; install the release with failpoints = \"{FAILPOINTS_PATH}\" in [shard_node] of shardNode.config"
            );
        }
        self.volume(node)?.put(&self.release, FAILPOINTS, lines).await
    }

    async fn failpoints(&mut self, node: NodeId) -> Result<String> {
        self.volume(node)?.take(&self.release, &format!("{FAILPOINTS}.seen")).await
    }

    async fn partitions(&mut self) -> Result<Vec<Link>> {
        Ok(self.network.partitions())
    }

    async fn filled(&mut self) -> Result<Vec<NodeId>> {
        let mut filled = Vec::new();
        for (node, volume) in &self.volumes {
            if volume.is_filled(&self.release).await? {
                filled.push(*node);
            }
        }
        Ok(filled)
    }

    async fn hurt_machine(&mut self, member: Member, how: MachineFault) -> Result<()> {
        let machine = self.machine(member).await?;
        self.machine_of.insert(member, machine.clone());
        let hurt = machines::hurt(&self.release, &machine, how).await;
        if hurt.is_err() {
            // After a failed drain, the evicted pods could not start again.
            self.heal_machine(member, how).await?;
        }
        hurt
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
        }
        Ok(condition)
    }

    async fn roll_out(&mut self, like: Member) -> Result<()> {
        rollout::run(&self.release, like).await
    }

    async fn keep_logs(&mut self, into: &Path) -> Result<()> {
        for (member, pods) in pods::list(&self.release).await? {
            for pod in pods {
                self.keep_logs_of(&pod, &into.join(member.to_string())).await?;
            }
        }
        Ok(())
    }

    async fn end(&mut self) -> Result<()> {
        self.heal_all().await?;
        self.set_small_disks(false).await?;
        node_port::close(&self.release).await
    }
}
