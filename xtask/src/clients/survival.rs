//! Injects faults into a cluster while the workloads of all client packages run, and then compares their counters.
//!
//! `clients/rust/tests/survival/workload.rs` defines the workload. After each fault, every worker must continue. At
//! the end, each counter must equal the number of writes that its worker saw acknowledged.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use fulcrum_test_support::cluster::{Cluster, Member};
use fulcrum_test_support::process::Signal;
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::Value;

use super::{GO, PYTHON, Shell, TYPESCRIPT};
use crate::cluster;
use crate::process::{Background, output_of, succeeds};
use crate::report::now;

/// The name, folder and command of each workload.
const WORKLOADS: [(&str, &str, &str); 4] = [
    ("rust", ".", "exec \"$EXAMPLES/survive\""),
    ("python", PYTHON, "exec python tests/survive.py"),
    ("typescript", TYPESCRIPT, "exec npm run --silent survive"),
    ("go", GO, "exec \"$OUT/go.test\" -test.run Survival -survive -router \"$FULCRUM_ROUTER\""),
];
const WORKERS: u32 = 8;
const RUST_EXAMPLES: [&str; 2] = ["orders", "lock"];
/// Longer than the pause of a worker. Shorter than the time after which a silent replica leaves the in-sync set.
const PAUSE: Duration = Duration::from_millis(400);

/// The values of the keyspace that are numbers, by key.
type Counters = BTreeMap<String, u64>;

struct Survival {
    workloads: Vec<(&'static str, Background)>,
    cluster: Cluster,
    routers: String,
}

/// Causes each fault once, and repeats them all until `at_least` has passed.
pub(super) fn run(shell: &Shell, programs: PathBuf, at_least: Duration, has_go: bool) -> Result<()> {
    let mut survival = Survival::start(shell, programs, has_go)?;
    let began = now();
    for groups in 4..=1024 {
        survival.cause_faults(&groups.to_string())?;
        if began.elapsed() >= at_least {
            break;
        }
    }
    survival.stop_workloads()?;
    compare(&survival.counters()?, survival.workers())?;
    for name in RUST_EXAMPLES {
        let mut example = Command::new(survival.cluster.programs.join("examples").join(name));
        succeeds(example.env("FULCRUM_ROUTER", &survival.routers))?;
    }
    // The data is no longer needed, and an orderly shutdown takes seconds.
    let Survival { mut cluster, .. } = survival;
    cluster.members().into_iter().try_for_each(|member| cluster.signal(member, Signal::KILL))
}

impl Survival {
    fn start(shell: &Shell, programs: PathBuf, has_go: bool) -> Result<Self> {
        let cluster = cluster::start(&shell.out.join("cluster"), programs, 2)?;
        let routers = cluster.router_addresses().join(",");
        let mut survival = Self { workloads: Vec::new(), cluster, routers };
        survival.fulcrum(&["keyspace", "create", "survival", "--groups", "3", "--idempotency-retention", "1m"])?;
        for (name, folder, commands) in WORKLOADS.into_iter().filter(|(name, ..)| has_go || *name != "go") {
            let mut command = shell.command(folder, commands);
            command.env("FULCRUM_ROUTER", &survival.routers);
            command.env("EXAMPLES", survival.cluster.programs.join("examples"));
            survival.workloads.push((name, Background::start(&mut command)?));
        }
        survival.await_progress("the start")?;
        Ok(survival)
    }

    fn cause_faults(&mut self, groups: &str) -> Result<()> {
        // A client can prefer either router, so both die in turn.
        for router in [Member::Router(1), Member::Router(2)] {
            // A stopped replica delays all writes. The router then dies between their append and their response.
            self.cluster.signal(Member::Node(1), Signal::STOP)?;
            pause();
            let killed = self.cluster.signal(router, Signal::KILL);
            self.cluster.signal(Member::Node(1), Signal::CONT)?;
            killed?;
            self.await_progress(&format!("the kill of {router}"))?;
            cluster::repair(&mut self.cluster)?;
        }
        // All clients now use this router. Their open streams must not keep it from stopping.
        self.cluster.signal(Member::Router(1), Signal::TERM)?;
        until(TIMEOUT, || !self.cluster.is_running(Member::Router(1))).context("router-1 does not stop")?;
        self.await_progress("the shutdown of router-1")?;
        cluster::repair(&mut self.cluster)?;
        let status = self.fulcrum(&["status", "survival"])?;
        let primary = status["groups"][0]["primary"].as_u64().context("the first group has no primary")?;
        self.cluster.signal(Member::Node(primary), Signal::KILL)?;
        self.await_progress(&format!("the kill of the primary node-{primary}"))?;
        cluster::repair(&mut self.cluster)?;
        self.fulcrum(&["keyspace", "scale", "survival", "--groups", groups])?;
        self.await_progress(&format!("the scale to {groups} groups"))
    }

    /// Waits until every worker has completed a round that began after this call.
    fn await_progress(&mut self, event: &str) -> Result<()> {
        let (before, began) = (self.counters()?, now());
        let plain = |counters: &Counters, worker: &str| counters.get(&format!("{worker}/plain")).copied().unwrap_or(0);
        loop {
            pause();
            for (name, workload) in &mut self.workloads {
                if let Some(code) = workload.ended()? {
                    bail!("the workload of {name} ended with exit code {code} after {event}");
                }
            }
            let after = self.counters()?;
            let Some(stalled) = self.workers().find(|worker| plain(&after, worker) < plain(&before, worker) + 2) else {
                println!("all workers continued after {event}");
                return Ok(());
            };
            ensure!(began.elapsed() < TIMEOUT, "the worker {stalled} made no progress after {event}");
        }
    }

    fn stop_workloads(&mut self) -> Result<()> {
        self.fulcrum(&["put", "survival", "stop", "now"])?;
        for (name, workload) in &mut self.workloads {
            let code = until(TIMEOUT, || workload.ended().transpose());
            let code = code.with_context(|| format!("the workload of {name} does not end"))??;
            ensure!(code == 0, "the workload of {name} ended with exit code {code}");
        }
        Ok(())
    }

    /// The key prefixes of all workers.
    fn workers(&self) -> impl Iterator<Item = String> {
        self.workloads.iter().flat_map(|(name, _)| (0..WORKERS).map(move |number| format!("{name}/{number}")))
    }

    fn counters(&self) -> Result<Counters> {
        let scan = self.fulcrum(&["scan", "survival", "--limit", "1000"])?;
        let counter = |row: &Value| Some((row["key"].as_str()?.to_owned(), row["value"].as_str()?.parse().ok()?));
        Ok(scan["rows"].as_array().context("the scan printed no rows")?.iter().filter_map(counter).collect())
    }

    /// Runs the command line, and returns its JSON.
    fn fulcrum(&self, arguments: &[&str]) -> Result<Value> {
        let mut command = Command::new(self.cluster.programs.join("fulcrum"));
        command.args(["--router", &self.routers, "--deadline", "30s", "-o", "json"]).args(arguments);
        Ok(serde_json::from_slice(&output_of(&mut command)?).unwrap_or_default())
    }
}

fn compare(counters: &Counters, workers: impl Iterator<Item = String>) -> Result<()> {
    let mut rounds = 0;
    for worker in workers {
        let value = |key: &str| counters.get(&format!("{worker}/{key}")).copied();
        let acknowledged = value("acknowledged").with_context(|| format!("{worker} did not report its count"))?;
        for key in ["plain", "read", "blind"] {
            let found = value(key).unwrap_or(0);
            ensure!(found == acknowledged, "{worker}/{key} is {found} after {acknowledged} acknowledged writes");
        }
        rounds += acknowledged;
    }
    println!("{rounds} increments and {rounds} transactions were each applied once");
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "waits for other processes")]
fn pause() {
    std::thread::sleep(PAUSE);
}
