//! Faults of the machines on which pods run: pauses, crashes and drains.
//!
//! A pause stops the kubelet and all processes in containers. A crash also drops all traffic of pods and kills their
//! processes, so that peers receive no notice. After a crash, the machine's supervisor starts a new kubelet. The kernel
//! keeps running, so a crash loses no unsynced data.

use super::command::Release;
use anyhow::{Context, Result, bail};
use fulcrum_lab::fault::MachineFault;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Time limit for draining a machine. A pod waits to stop while a node of another machine is on probation, which lasts
/// up to 90 s.
const EMPTIED_WITHIN: Duration = Duration::from_secs(180);

/// Shell functions that list the kubelet, and all processes in the PID namespaces of containers.
const LISTS: &str = r#"
kubelet() { grep -lsx kubelet /proc/[0-9]*/comm | cut -d/ -f3; }
contained() { grep -lsE '^NSpid:\s+[0-9]+\s+[0-9]' /proc/[0-9]*/status | cut -d/ -f3; }
crashed() { nft list tables | grep -q fulcrum-crash; }
"#;
const PAUSE: &str = "kill -STOP $(kubelet) && for process in $(contained); do kill -STOP $process || true; done";
const CRASH: &str = "
nft 'table ip fulcrum-crash { chain pods { type filter hook forward priority -10; policy drop; }; }' &&
kill -STOP $(kubelet) && for process in $(contained); do kill -KILL $process || true; done";
const HEAL: &str = "
if crashed; then kill -KILL $(kubelet); nft delete table ip fulcrum-crash; else kill -CONT $(kubelet) $(contained); true; fi";
const STATE: &str = r#"
if crashed; then echo down; elif grep -qs '^State:.T' "/proc/$(kubelet | head -n 1)/status"; then echo paused; fi"#;

/// The observed state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MachineState {
    Running,
    Paused,
    Down,
}

pub(super) async fn state(release: &Release, machine: &str) -> Result<MachineState> {
    Ok(match run(release, machine, STATE).await?.trim() {
        "down" => MachineState::Down,
        "paused" => MachineState::Paused,
        _ => MachineState::Running,
    })
}

async fn run(release: &Release, machine: &str, script: &str) -> Result<String> {
    release.on(machine, &format!("{LISTS}{script}"), &[]).await
}

/// Returns the machines of the Kubernetes cluster and their addresses.
pub(super) async fn of(release: &Release) -> Result<BTreeMap<String, String>> {
    let line = "jsonpath={range .items[*]}{.metadata.name} {.status.addresses[?(@.type==\"InternalIP\")].address}{\"\\n\"}{end}";
    let said = release.kubectl(&["get", "nodes", "--output", line]).await?;
    let mut machines = BTreeMap::new();
    for (machine, address) in said.lines().filter_map(|line| line.split_once(' ')) {
        // A command that runs elsewhere would stop the containers of another machine.
        let name = release.on(machine, "uname -n", &[]).await?;
        if name.trim() != machine {
            bail!("a command for {machine} ran on {}; no fault was injected; check --on-machine", name.trim());
        }
        machines.insert(machine.to_owned(), address.to_owned());
    }
    if machines.is_empty() { bail!("the Kubernetes cluster has no machines") } else { Ok(machines) }
}

/// Injects a fault into a machine.
pub(super) async fn hurt(release: &Release, machine: &str, how: MachineFault) -> Result<()> {
    match how {
        MachineFault::Pause => run(release, machine, PAUSE).await.map(drop),
        MachineFault::Restart => run(release, machine, CRASH).await.map(drop),
        MachineFault::Drain => drain(machine).await,
    }
}

/// Restarts a crashed machine, or resumes all paused processes of a machine.
pub(super) async fn heal(release: &Release, machine: &str) -> Result<()> {
    run(release, machine, HEAL).await.map(drop)
}

/// Script that sends a health check to the pod at address `$1`. It runs on a machine other than the pod's. The pod
/// counts as reachable if any response arrives within one second.
const ASK: &str = r#"
timeout 1 bash -c 'exec 3<>"/dev/tcp/$0/9400" && printf "GET /healthz HTTP/1.0\r\n\r\n" >&3 && head -c 5 <&3' "$1" 2>/dev/null; true"#;

/// Whether a pod answers a request from another machine.
pub(super) async fn answers(release: &Release, from: &str, address: &str) -> Result<bool> {
    Ok(release.on(from, ASK, &[address]).await?.starts_with("HTTP/"))
}

/// Drains a machine with `kubectl drain`, which respects disruption budgets.
async fn drain(machine: &str) -> Result<()> {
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
