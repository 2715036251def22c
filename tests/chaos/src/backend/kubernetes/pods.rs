//! Finds the pods of a Helm release, the [`Member`] that each pod runs, and the main process of each container.
//!
//! The chart defines the pod names: `NAME-shard-node-0` is the member `node-1`.
//!
//! The search for a pod's processes needs no cgroups or container runtime, because it relies on only two facts:
//! - The kubelet mounts a file from `pods/UID/containers/NAME` into each container.
//! - The main process of a container has process id 1 in its own namespace.

use super::super::{Condition, Member};
use super::command::Release;
use anyhow::{Context, Result, bail};
use fulcrum_types::NodeId;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Deserialize)]
struct List {
    items: Vec<RawPod>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawPod {
    metadata: Metadata,
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
    #[serde(default)]
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    conditions: Vec<PodCondition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Deserialize)]
struct PodCondition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerStatus {
    state: BTreeMap<String, serde_json::Value>,
}

/// A pod, as Kubernetes describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) uid: String,
    /// The machine on which the pod runs. `None` if the pod is not scheduled yet.
    pub(super) machine: Option<String>,
    pub(super) address: Option<String>,
    /// The names of the containers. Each runs one process of the member.
    pub(super) containers: Vec<String>,
    pub(super) ready: bool,
    /// Whether a container is in crash loop backoff: Kubernetes delays its restart after repeated crashes.
    pub(super) backs_off: bool,
    /// Whether the pod is being deleted.
    pub(super) leaves: bool,
}

impl Pod {
    pub(super) fn machine(&self) -> Result<&str> {
        self.machine.as_deref().with_context(|| format!("{} is not scheduled on any machine", self.name))
    }

    pub(super) fn address(&self) -> Result<&str> {
        self.address.as_deref().with_context(|| format!("{} has no address", self.name))
    }
}

/// The pods of each member. The etcd member can have several pods.
pub(super) type Pods = BTreeMap<Member, Vec<Pod>>;

/// Queries all pods of a release.
pub(super) async fn list(release: &Release) -> Result<Pods> {
    let selector = format!("app.kubernetes.io/instance={}", release.name);
    read(raw(release, &selector).await?)
}

/// Returns the uids of all pods with these labels, including terminating ones.
pub(super) async fn uids(release: &Release, selector: &str) -> Result<BTreeSet<String>> {
    Ok(raw(release, selector).await?.items.into_iter().map(|pod| pod.metadata.uid).collect())
}

async fn raw(release: &Release, selector: &str) -> Result<List> {
    release.get(&format!("namespaces/{}/pods?labelSelector={selector}", release.namespace)).await
}

/// Queries the pods of one member.
pub(super) async fn pods_of(release: &Release, member: Member) -> Result<Vec<Pod>> {
    let component = match member {
        Member::Etcd => "etcd",
        Member::Node(_) => "shard-node",
        Member::Router(_) => "router",
    };
    let selector = format!("app.kubernetes.io/instance={},app.kubernetes.io/component={component}", release.name);
    Ok(read(raw(release, &selector).await?)?.remove(&member).unwrap_or_default())
}

fn read(list: List) -> Result<Pods> {
    let mut pods = Pods::new();
    let mut routers = Vec::new();
    for raw in list.items {
        let component = raw.metadata.labels.get("app.kubernetes.io/component").cloned();
        let pod = pod(raw);
        match component.as_deref() {
            Some("etcd") => pods.entry(Member::Etcd).or_default().push(pod),
            Some("shard-node") => {
                let member = Member::Node(number(&pod.name)?);
                pods.entry(member).or_default().push(pod);
            }
            Some("router") if !pod.leaves => routers.push(pod),
            _ => {}
        }
    }
    routers.sort_by(|one, other| one.name.cmp(&other.name));
    for (number, router) in (1..).zip(routers) {
        pods.insert(Member::Router(number), vec![router]);
    }
    Ok(pods)
}

fn pod(raw: RawPod) -> Pod {
    let backs_off = |container: &ContainerStatus| {
        container.state.get("waiting").is_some_and(|waiting| waiting["reason"] == "CrashLoopBackOff")
    };
    let ready = |said: &PodCondition| said.kind == "Ready" && said.status == "True";
    Pod {
        name: raw.metadata.name,
        uid: raw.metadata.uid,
        machine: raw.spec.node_name,
        address: raw.status.pod_ip,
        containers: raw.spec.containers.into_iter().map(|container| container.name).collect(),
        ready: raw.status.conditions.iter().any(ready),
        backs_off: raw.status.container_statuses.iter().any(backs_off),
        leaves: raw.metadata.deletion_timestamp.is_some(),
    }
}

fn number(name: &str) -> Result<NodeId> {
    let ordinal = name.rsplit_once('-').and_then(|(_, ordinal)| ordinal.parse::<u64>().ok());
    let ordinal = ordinal.with_context(|| format!("the name of the pod {name} does not end with a number"))?;
    Ok(NodeId(ordinal + 1))
}

/// Prints the id and the state of the main process of each container that matches `$2`, in the pod with the uid `$1`.
const MAIN_PROCESSES: &str = r#"
for process in $(grep -lsE "/pods/$1/containers/($2)/" /proc/[0-9]*/mountinfo | cut -d/ -f3); do
    grep -qs '^NSpid:.*[[:space:]]1$' "/proc/$process/status" || continue
    echo "$process $(sed -n 's/^State:[[:space:]]*\(.\).*/\1/p' "/proc/$process/status")"
done"#;

/// The main process of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: u32,
    pub(super) condition: Condition,
}

/// Returns the main processes of those containers of a pod that run.
pub(super) async fn processes(release: &Release, pod: &Pod) -> Result<Vec<Process>> {
    let Some(machine) = &pod.machine else {
        return Ok(Vec::new());
    };
    let lines = release.on(machine, MAIN_PROCESSES, &[&pod.uid, &pod.containers.join("|")]).await?;
    lines.lines().filter_map(|line| parse_process(line).transpose()).collect()
}

/// Returns the state of a member that has `wanted` processes when it has no fault.
pub(super) fn condition_of(processes: &[Process], wanted: usize) -> Condition {
    let Some(first) = processes.first() else {
        return Condition::Gone;
    };
    let is_uniform = processes.len() >= wanted && processes.iter().all(|process| process.condition == first.condition);
    if is_uniform { first.condition } else { Condition::Mixed }
}

/// Returns `None` for a process that has ended.
fn parse_process(line: &str) -> Result<Option<Process>> {
    let (pid, state) = line.split_once(' ').with_context(|| format!("cannot parse the process state: {line}"))?;
    let condition = match state {
        "T" | "t" => Condition::Stopped,
        "Z" | "X" | "" => return Ok(None),
        _ => Condition::Running,
    };
    let pid = pid.parse().with_context(|| format!("cannot parse the process state: {line}"))?;
    Ok(Some(Process { pid, condition }))
}

/// Runs a program of the pod's machine in the network namespace of the pod.
pub(super) async fn in_network(release: &Release, pod: &Pod, command: &[&str]) -> Result<String> {
    let process =
        processes(release, pod).await?.pop().with_context(|| format!("{} has no running process", pod.name))?;
    let script = format!("exec nsenter --target {} --net \"$@\"", process.pid);
    release.on(pod.machine()?, &script, command).await
}

/// Kills all processes in the containers of a pod with SIGKILL.
pub(super) async fn kill_all(release: &Release, pod: &Pod) -> Result<()> {
    let script = r#"kill -KILL $(grep -ls "/pods/$1/containers/" /proc/[0-9]*/mountinfo | cut -d/ -f3); true"#;
    release.on(pod.machine()?, script, &[&pod.uid]).await.map(drop)
}

/// Returns the pod of a member. Fails unless the member has exactly one pod.
pub(super) fn only(pods: &Pods, member: Member) -> Result<&Pod> {
    match pods.get(&member).map(Vec::as_slice) {
        Some([pod]) => Ok(pod),
        Some(several) => bail!("{member} has {} pods", several.len()),
        None => bail!("{member} has no pod"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS_JSON: &str = r#"{"items": [
        {"metadata": {"name": "f-router-b", "uid": "u2", "labels": {"app.kubernetes.io/component": "router"}},
         "spec": {"nodeName": "m2", "containers": [{"name": "router"}]}, "status": {"podIP": "10.0.0.2", "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "router", "state": {"running": {}}}]}},
        {"metadata": {"name": "f-router-a", "uid": "u1", "labels": {"app.kubernetes.io/component": "router"}}, "spec": {}},
        {"metadata": {"name": "f-router-0", "uid": "u0", "labels": {"app.kubernetes.io/component": "router"}, "deletionTimestamp": "now"}, "spec": {}},
        {"metadata": {"name": "f-etcd-1", "uid": "u3", "labels": {"app.kubernetes.io/component": "etcd"}}, "spec": {}},
        {"metadata": {"name": "f-etcd-0", "uid": "u4", "labels": {"app.kubernetes.io/component": "etcd"}}, "spec": {}},
        {"metadata": {"name": "f-shard-node-2", "uid": "u5", "labels": {"app.kubernetes.io/component": "shard-node"}}, "spec": {"nodeName": "m1"},
         "status": {"containerStatuses": [{"state": {"running": {}}}, {"state": {"waiting": {"reason": "CrashLoopBackOff"}}}]}}]}"#;

    #[test]
    fn pods_are_assigned_to_members_by_component_and_name() {
        let pods = read(serde_json::from_str(PODS_JSON).unwrap()).unwrap();
        assert_eq!(pods[&Member::Etcd].len(), 2);
        let router = only(&pods, Member::Router(2)).unwrap();
        assert_eq!((router.name.as_str(), router.ready), ("f-router-b", true));
        assert_eq!(router.containers, ["router"]);
        assert_eq!(only(&pods, Member::Router(1)).unwrap().name, "f-router-a", "a terminating pod is ignored");
        let node = only(&pods, Member::Node(NodeId(3))).unwrap();
        assert!(node.backs_off && !node.ready && node.address().is_err());
        assert!(only(&pods, Member::Node(NodeId(1))).is_err());
    }

    #[test]
    fn the_state_of_a_process_is_read() {
        let condition = |line| parse_process(line).unwrap().map(|process| (process.pid, process.condition));
        assert_eq!(condition("17 S"), Some((17, Condition::Running)));
        assert_eq!(condition("17 T"), Some((17, Condition::Stopped)));
        assert_eq!(condition("17 Z"), None);
        assert!(parse_process("nonsense").is_err());
    }

    #[test]
    fn a_member_has_a_state_only_if_all_its_processes_have_it() {
        let [running, stopped] =
            [Condition::Running, Condition::Stopped].map(|condition| Process { pid: 17, condition });
        assert_eq!(condition_of(&[running, running], 2), Condition::Running);
        assert_eq!(condition_of(&[stopped, stopped], 2), Condition::Stopped);
        assert_eq!(condition_of(&[], 2), Condition::Gone);
        assert_eq!(condition_of(&[stopped, running], 2), Condition::Mixed);
        assert_eq!(condition_of(&[running], 2), Condition::Mixed);
    }
}
