//! Faults of the machines on which pods run: Docker containers that can be paused, restarted and drained.
//!
//! The backend does not rely only on the state that Docker reports. It also checks that a paused or stopped machine
//! does not answer requests from another machine.

use super::super::MachineFault;
use super::command::{Release, inside, output};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Time limit for draining a machine. It must cover the pods' termination grace period and the disruption budgets.
const EMPTIED_WITHIN: Duration = Duration::from_secs(120);

/// The state of a machine, as Docker reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MachineState {
    Running,
    Paused,
    Down,
}

pub(super) async fn state(machine: &str) -> Result<MachineState> {
    let said = output("docker", &["container", "inspect", "--format", "{{.State.Status}}", machine]).await?;
    Ok(match said.trim() {
        "running" => MachineState::Running,
        "paused" => MachineState::Paused,
        _ => MachineState::Down,
    })
}

/// Returns the machines of the Kubernetes cluster and their addresses. All must be containers of this Docker engine.
pub(super) async fn of(release: &Release) -> Result<BTreeMap<String, String>> {
    let line = "jsonpath={range .items[*]}{.metadata.name} {.status.addresses[?(@.type==\"InternalIP\")].address}{\"\\n\"}{end}";
    let said = release.kubectl(&["get", "nodes", "--output", line]).await?;
    let mut machines = BTreeMap::new();
    for (machine, address) in said.lines().filter_map(|line| line.split_once(' ')) {
        state(machine).await.with_context(|| {
            format!("machine {machine} is not a container of the local Docker engine; this backend needs such machines")
        })?;
        machines.insert(machine.to_owned(), address.to_owned());
    }
    if machines.is_empty() { bail!("the Kubernetes cluster has no machines") } else { Ok(machines) }
}

/// Pauses or kills a machine. Drains go through Kubernetes instead of Docker.
pub(super) async fn hurt(machine: &str, how: MachineFault) -> Result<()> {
    let arguments: &[&str] = match how {
        MachineFault::Pause => &["pause", machine],
        MachineFault::Restart => &["kill", "--signal", "KILL", machine],
        MachineFault::Drain => bail!("docker cannot drain {machine}; use kubectl"),
    };
    output("docker", arguments).await.map(drop)
}

/// Resumes or starts a machine, depending on its state.
pub(super) async fn heal(machine: &str) -> Result<()> {
    match state(machine).await? {
        MachineState::Running => Ok(()),
        MachineState::Paused => output("docker", &["unpause", machine]).await.map(drop),
        MachineState::Down => output("docker", &["start", machine]).await.map(drop),
    }
}

/// Script that sends a health check to the pod at address `$1`. It runs on a machine other than the pod's. The pod
/// counts as reachable if any response arrives within one second.
const ASK: &str = r#"
timeout 1 bash -c 'exec 3<>"/dev/tcp/$0/9400" && printf "GET /healthz HTTP/1.0\r\n\r\n" >&3 && head -c 5 <&3' "$1" 2>/dev/null; true"#;

/// Whether a pod answers a request from another machine.
pub(super) async fn answers(from: &str, address: &str) -> Result<bool> {
    Ok(inside(from, ASK, &[address]).await?.starts_with("HTTP/"))
}

/// Drains a machine with `kubectl drain`, which respects disruption budgets.
pub(super) async fn empty(machine: &str) -> Result<()> {
    let mut command = Command::new("kubectl");
    let within = format!("--timeout={}s", EMPTIED_WITHIN.as_secs());
    command
        .args(["drain", machine, "--ignore-daemonsets", "--delete-emptydir-data", &within])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true);
    let status = command.status().await.context("cannot run kubectl")?;
    if status.success() { Ok(()) } else { bail!("cannot drain {machine}: kubectl drain ended with {status}") }
}
