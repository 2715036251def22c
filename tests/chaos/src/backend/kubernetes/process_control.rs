//! Kills and terminates pods, and prevents them from restarting until the scenario allows it.
//!
//! A `StatefulSet` immediately replaces a deleted pod, on the same machine, because a node's volume cannot move and each
//! other machine has a member of etcd. A taint on the machine keeps the new pod pending, and leaves running pods alone.
//!
//! A taint cannot keep a router down, because its new pod could start on another machine. To kill a router, the tool
//! therefore kills the process and does not delete the pod. The kubelet then restarts the container in the same pod.

use super::super::Member;
use super::command::{Release, output};
use super::pods::{self, Pod, pods_of};
use anyhow::{Context, Result};
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};

/// Key of the Kubernetes taint that prevents the replacement of a killed pod from starting on a machine.
const TAINT: &str = "fulcrum-chaos";

/// Kills members and tracks those that must not restart yet.
pub(super) struct ProcessControl {
    release: Release,
    /// The killed members, with the tainted machines on which their pods ran.
    killed: BTreeMap<Member, BTreeSet<String>>,
}

impl ProcessControl {
    pub(super) fn of(release: Release) -> Self {
        Self { release, killed: BTreeMap::new() }
    }

    /// Clears the record of killed members. Does not remove the taints from their machines.
    pub(super) fn forget(&mut self) {
        self.killed.clear();
    }

    /// Terminates a member with SIGTERM by deleting its pods, like an eviction.
    pub(super) async fn terminate(&mut self, member: Member) -> Result<()> {
        let pods = self.hold(member).await?;
        try_join_all(pods.iter().map(|pod| self.delete(pod, &[]))).await.map(drop)
    }

    /// Allows a killed member to start.
    pub(super) async fn let_start(&mut self, member: Member) -> Result<()> {
        let machines = self.killed.remove(&member).unwrap_or_default();
        let still: BTreeSet<String> = self.killed.values().flatten().cloned().collect();
        for machine in machines.difference(&still) {
            Self::untaint(&self.release, machine).await?;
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
        let taint = format!("{TAINT}=killed:NoSchedule");
        let held = machines.iter().map(|machine| {
            let taint = taint.clone();
            async move { output("kubectl", &["taint", "node", "--overwrite", machine, &taint]).await }
        });
        // Record the machines first, so that a partial failure can be undone.
        self.killed.insert(member, machines.clone());
        try_join_all(held).await?;
        Ok(pods)
    }

    pub(super) async fn untaint(release: &Release, machine: &str) -> Result<()> {
        if release.get(&format!("nodes/{machine}")).await?.contains(TAINT) {
            output("kubectl", &["taint", "node", machine, &format!("{TAINT}-")]).await?;
        }
        Ok(())
    }

    /// Kills a member with SIGKILL.
    pub(super) async fn kill(&mut self, member: Member) -> Result<()> {
        if let Member::Router(_) = member {
            return self.to_process(member, "KILL").await;
        }
        let pods = self.hold(member).await?;
        try_join_all(pods.iter().map(|pod| pods::kill_all(&self.release, pod))).await?;
        let deleted = pods.iter().map(|pod| self.delete(pod, &["--grace-period=0", "--force"]));
        try_join_all(deleted).await?;
        // Kill the processes again. The kubelet may have restarted them before it noticed that the pod was deleted.
        try_join_all(pods.iter().map(|pod| pods::kill_all(&self.release, pod))).await.map(drop)
    }

    async fn delete(&self, pod: &Pod, how: &[&str]) -> Result<()> {
        let mut arguments = vec!["delete", "pod", &pod.name, "--wait=false"];
        arguments.extend_from_slice(how);
        self.release.kubectl(&arguments).await.map(drop)
    }

    /// Sends a signal to the main process of each pod.
    pub(super) async fn to_process(&self, member: Member, signal: &str) -> Result<()> {
        for pod in pods_of(&self.release, member).await? {
            let process = pods::process(&self.release, &pod).await?;
            let process = process.with_context(|| format!("{} has no running process", pod.name))?;
            let line = format!("kill -{signal} \"$1\"");
            self.release.on(pod.machine()?, &line, &[&process.pid.to_string()]).await?;
        }
        Ok(())
    }

    /// Whether all pods of a member are running. Deletes pods in crash loop backoff, so that their replacements start
    /// immediately.
    pub(super) async fn have_started(&self, member: Member, wanted: usize) -> Result<bool> {
        let pods = pods_of(&self.release, member).await?;
        let mut running = 0;
        for pod in pods.iter().filter(|pod| !pod.leaves) {
            match pods::process(&self.release, pod).await? {
                Some(_) => running += 1,
                None if pod.backs_off => self.delete(pod, &[]).await?,
                None => {}
            }
        }
        Ok(running == wanted)
    }
}
