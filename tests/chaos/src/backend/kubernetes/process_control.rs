//! Kills and terminates pods, and prevents them from restarting until the scenario allows it.
//!
//! A `StatefulSet` immediately replaces a deleted pod, on the same machine, because a node's volume cannot move and each
//! other machine has a member of etcd. A taint on the machine keeps the new pod pending, and leaves running pods alone.
//! If two killed members share a machine, the pod that may start first gets a toleration.
//!
//! A taint cannot keep a router down, because its new pod could start on another machine. To kill a router, the tool
//! therefore kills the process and does not delete the pod. The kubelet then restarts the container in the same pod.

use super::super::Member;
use super::command::Release;
use super::pods::{self, Pod, pods_of};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Key of the Kubernetes taint that prevents the replacement of a killed pod from starting on a machine.
const TAINT: &str = "fulcrum-chaos";
/// Grace period of a terminated pod. With the chart's period, a node would not stop while another node has a fault.
const GRACE: Duration = Duration::from_secs(8);

/// Kills members and tracks those that must not restart yet.
pub(super) struct ProcessControl {
    release: Release,
    /// The killed members, with the tainted machines on which their pods ran.
    killed: BTreeMap<Member, BTreeSet<String>>,
    /// The uids of the pods that tolerate the taint.
    tolerating: BTreeSet<String>,
}

impl ProcessControl {
    pub(super) fn of(release: Release) -> Self {
        Self { release, killed: BTreeMap::new(), tolerating: BTreeSet::new() }
    }

    /// Clears the record of killed members. Does not remove the taints from their machines.
    pub(super) fn forget(&mut self) {
        self.killed.clear();
    }

    /// Terminates a member with SIGTERM by deleting its pods, like an eviction.
    pub(super) async fn terminate(&mut self, member: Member) -> Result<()> {
        let pods = self.hold(member).await?;
        try_join_all(pods.iter().map(|pod| self.delete(pod, GRACE))).await.map(drop)
    }

    /// Allows a killed member to start.
    pub(super) async fn let_start(&mut self, member: Member) -> Result<()> {
        let machines = self.killed.remove(&member).unwrap_or_default();
        let still: BTreeSet<String> = self.killed.values().flatten().cloned().collect();
        for machine in machines.difference(&still) {
            set_taint(&self.release, machine, false).await?;
        }
        Ok(())
    }

    /// Taints the machines of a member's pods, so that new pods cannot start there. Returns the pods.
    async fn hold(&mut self, member: Member) -> Result<Vec<Pod>> {
        let pods = pods_of(&self.release, member).await?;
        let mut machines = BTreeSet::new();
        for pod in &pods {
            machines.insert(pod.machine()?.to_owned());
        }
        // Record the machines first, so that a partial failure can be undone.
        self.killed.insert(member, machines.clone());
        try_join_all(machines.iter().map(|machine| set_taint(&self.release, machine, true))).await?;
        Ok(pods)
    }

    /// Kills a member with SIGKILL.
    pub(super) async fn kill(&mut self, member: Member) -> Result<()> {
        if let Member::Router(_) = member {
            return self.to_processes(member, "KILL").await;
        }
        let pods = self.hold(member).await?;
        try_join_all(pods.iter().map(|pod| self.kill_pod(pod))).await.map(drop)
    }

    /// Kills the processes of a pod and deletes it. A process that outlived its pod would keep its data locked.
    async fn kill_pod(&self, pod: &Pod) -> Result<()> {
        pods::kill_all(&self.release, pod).await?;
        self.delete(pod, Duration::ZERO).await?;
        // Kill the processes again. The kubelet may have restarted them before it noticed that the pod was deleted.
        pods::kill_all(&self.release, pod).await
    }

    fn path(&self, pod: &Pod) -> String {
        format!("namespaces/{}/pods/{}", self.release.namespace, pod.name)
    }

    async fn delete(&self, pod: &Pod, grace: Duration) -> Result<()> {
        self.release.delete(&self.path(pod), grace).await
    }

    /// Lets a pending pod start on a machine that is tainted because of another member.
    async fn tolerate(&mut self, pod: &Pod) -> Result<()> {
        if self.killed.is_empty() || !self.tolerating.insert(pod.uid.clone()) {
            return Ok(());
        }
        self.release.set(&self.path(pod), "/spec/tolerations/-", json!({"key": TAINT, "operator": "Exists"})).await
    }

    /// Sends a signal to the main process of each container.
    pub(super) async fn to_processes(&self, member: Member, signal: &str) -> Result<()> {
        for pod in pods_of(&self.release, member).await? {
            let processes = pods::processes(&self.release, &pod).await?;
            ensure!(!processes.is_empty(), "{} has no running process", pod.name);
            let pids: Vec<String> = processes.iter().map(|process| process.pid.to_string()).collect();
            self.release.on(pod.machine()?, &format!("kill -{signal} {}", pids.join(" ")), &[]).await?;
        }
        Ok(())
    }

    /// Whether all containers of a member are running. Kills pods in crash loop backoff, so that their replacements
    /// start immediately.
    pub(super) async fn have_started(&mut self, member: Member, wanted: usize) -> Result<bool> {
        let pods = pods_of(&self.release, member).await?;
        let mut running = 0;
        for pod in pods.iter().filter(|pod| !pod.leaves) {
            if pods::processes(&self.release, pod).await?.len() >= pod.containers.len() {
                running += usize::from(pod.address.is_some());
            } else if pod.backs_off {
                self.kill_pod(pod).await?;
            } else if pod.machine.is_none() {
                self.tolerate(pod).await?;
            }
        }
        Ok(running == wanted)
    }
}

/// Adds the taint to a machine, or removes it.
pub(super) async fn set_taint(release: &Release, machine: &str, tainted: bool) -> Result<()> {
    let path = format!("nodes/{machine}");
    match changed_taints(&release.get::<Value>(&path).await?, tainted) {
        Some(taints) => release.set(&path, "/spec/taints", taints).await,
        None => Ok(()),
    }
}

/// Returns the new taints of a machine, or `None` if they need no change.
fn changed_taints(machine: &Value, tainted: bool) -> Option<Value> {
    let mut taints = machine["spec"]["taints"].as_array().cloned().unwrap_or_default();
    if taints.iter().any(|taint| taint["key"] == TAINT) == tainted {
        return None;
    }
    taints.retain(|taint| taint["key"] != TAINT);
    if tainted {
        taints.push(json!({"key": TAINT, "effect": "NoSchedule"}));
    }
    Some(taints.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_a_taint_counts_and_other_taints_stay() {
        let mut machine = json!({"metadata": {"name": "fulcrum-chaos-worker"}, "spec": {}});
        assert_eq!(changed_taints(&machine, false), None);

        let others = json!([{"key": "owner", "value": TAINT}]);
        machine["spec"]["taints"] = others.clone();
        machine["spec"]["taints"] = changed_taints(&machine, true).unwrap();
        assert_eq!(changed_taints(&machine, true), None);
        assert_eq!(changed_taints(&machine, false), Some(others));
    }
}
