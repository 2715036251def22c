//! Generates load and failures for the dashboard check. The scenario reads at every level in `sync` and `async`
//! keyspaces, writes, scans, watches, mirrors, runs conflicting transactions, and kills nodes. It also loads a keyspace of each
//! other mode.
//!
//! The data loss panels have data only after a lost write. The check therefore kills nodes while it writes to an
//! `async` keyspace, until an acknowledged write is lost. It kills at most 3 nodes.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fulcrum_test_support::cluster::{Cluster, Member};
use fulcrum_test_support::process::Signal;
use fulcrum_test_support::wait::until;

use super::prometheus::Prometheus;
use crate::cluster::repair;
use crate::process::{self, Background, succeeds};
use crate::workspace::root;

const SYNC: &str = "check-sync";
const ASYNC: &str = "check-async";
const OTHER_MODES: [(&str, &str); 3] =
    [("check-raft", "raft"), ("check-paxos", "paxos"), ("check-leaderless", "leaderless")];
const BANK: &str = "check-bank";
const RECORDS: &str = "500";
const LOAD_DURATION: &str = "90s";
const LOST_WRITES: &str = "fulcrum_router_lost_writes";
/// Nodes to kill, one after the other, until an acknowledged write is lost.
const VICTIMS: [Member; 3] = [Member::Node(2), Member::Node(3), Member::Node(1)];
const LOAD_TIMEOUT: Duration = Duration::from_secs(180);
/// Time to wait for Prometheus to scrape the final values.
const FINAL_SCRAPES: Duration = Duration::from_secs(5);

/// The clients that put load on the cluster.
struct Clients<'a> {
    fulcrum: PathBuf,
    router: String,
    logs: &'a Path,
    running: Vec<Background>,
}

pub(super) fn run(cluster: &mut Cluster, prometheus: &Prometheus, python: &Path, logs: &Path) -> Result<()> {
    std::fs::create_dir_all(logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let mut clients = Clients {
        fulcrum: cluster.programs.join("fulcrum"),
        router: cluster.config(Member::Router(1)).address().to_owned(),
        logs,
        running: Vec::new(),
    };
    clients.prepare()?;
    clients.read_and_write()?;
    clients.read_mirror(python)?;
    clients.transact(40)?;
    for victim in VICTIMS {
        println!("killing {victim}");
        cluster.signal(victim, Signal::KILL)?;
        clients.use_short_deadlines(victim)?;
        clients.transact(12)?;
        repair(cluster)?;
        clients.transact(12)?;
        if prometheus.sum(LOST_WRITES)?.is_some_and(|lost| lost > 0.0) {
            break;
        }
        println!("no acknowledged write was lost");
    }
    clients.wait()?;
    wait_for_scrapes();
    Ok(())
}

/// Restarts the router in the zone of node 1. The coordinator stays without a zone, so the panels get both cases.
pub(super) fn give_router_a_zone(cluster: &mut Cluster) -> Result<()> {
    cluster.kill(Member::Router(1));
    cluster.config_mut(Member::Router(1)).zone = Some(1);
    repair(cluster)
}

pub(super) fn kill_etcd(cluster: &mut Cluster) {
    cluster.kill(Member::Etcd);
    wait_for_scrapes();
}

/// Waits until Prometheus has seen the current state of the cluster.
pub(super) fn wait_for_scrapes() {
    pause(FINAL_SCRAPES);
}

impl Clients<'_> {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.fulcrum);
        command.args(["--router", &self.router]).args(arguments);
        command
    }

    /// Runs a command that must succeed.
    fn run(&self, arguments: &[&str]) -> Result<()> {
        succeeds(self.command(arguments).stdout(Stdio::null()))
    }

    /// Starts a command in the background. Its output goes to a log file.
    fn start(&mut self, name: &str, arguments: &[&str]) -> Result<()> {
        let log = File::create(self.logs.join(format!("{name}.log"))).context("cannot create a log")?;
        let mut command = self.command(arguments);
        command.stdout(log.try_clone()?).stderr(log);
        self.running.push(Background::start(&mut command)?);
        Ok(())
    }

    fn prepare(&self) -> Result<()> {
        self.run(&["keyspace", "create", BANK, "--mode", "raft"])?;
        for (keyspace, mode) in [(SYNC, "sync"), (ASYNC, "async")].into_iter().chain(OTHER_MODES) {
            self.run(&["bench", keyspace, "--mode", mode, "--records", RECORDS, "--clients", "1", "--duration", "1s"])?;
        }
        Ok(())
    }

    fn load(&mut self, name: &str, keyspace: &str, workload: &str, more: &[&str]) -> Result<()> {
        let mut arguments = vec![
            "bench",
            keyspace,
            "--workload",
            workload,
            "--skip-load",
            "--records",
            RECORDS,
            "--duration",
            LOAD_DURATION,
        ];
        arguments.extend(more);
        self.start(name, &arguments)
    }

    fn read_and_write(&mut self) -> Result<()> {
        for level in ["linearizable", "bounded:500ms", "session", "eventual"] {
            self.load(&format!("sync-{level}"), SYNC, "A", &["--level", level, "--clients", "1"])?;
        }
        for level in ["bounded:500ms", "session", "eventual"] {
            self.load(&format!("async-{level}"), ASYNC, "A", &["--level", level, "--clients", "1"])?;
        }
        // Two clients cause conflicts in the leaderless keyspace.
        for (keyspace, mode) in OTHER_MODES {
            self.load(mode, keyspace, "A", &["--clients", "2"])?;
        }
        self.load("scans", SYNC, "E", &["--clients", "1"])?;
        self.load("weaker", ASYNC, "C", &["--level", "linearizable", "--accept", "session", "--clients", "1"])?;
        self.load("pipelined", ASYNC, "A", &["--level", "eventual", "--clients", "4", "--pipeline", "16"])?;
        self.start("watch", &["watch", SYNC])
    }

    fn read_mirror(&mut self, python: &Path) -> Result<()> {
        let mut reader = Command::new(python);
        reader.arg(root().join("tests/end-to-end/dashboards/mirror.py")).args([&self.router, SYNC]);
        self.running.push(Background::start(&mut reader)?);
        Ok(())
    }

    /// Sends requests with deadlines shorter than a failover, so that some fail.
    fn use_short_deadlines(&mut self, victim: Member) -> Result<()> {
        let name = format!("short-deadlines-{victim}");
        let arguments = [
            "bench",
            SYNC,
            "--skip-load",
            "--records",
            RECORDS,
            "--clients",
            "2",
            "--duration",
            "6s",
            "--deadline",
            "200ms",
        ];
        self.start(&name, &arguments)
    }

    /// Runs pairs of conflicting transactions over several groups. Their results are ignored, because they only serve
    /// to produce metrics.
    fn transact(&self, rounds: u32) -> Result<()> {
        for round in 0..rounds {
            // The slots of keys differ between runs, so fixed keys could all share one group.
            let value = format!("put {BANK} alice-{round} 1");
            let scripts: [[&str; 2]; 2] =
                [[&value, "put check-bank bob 1"], ["get check-bank bob", "put check-bank carol 1"]];
            let mut pair = Vec::new();
            for [first, second] in scripts {
                let mut command = self.command(&["txn", "run", "--deadline", "3s", "-e", first, "-e", second]);
                command.stdout(Stdio::null()).stderr(Stdio::null());
                pair.push(Background::start(&mut command)?);
            }
            for one in pair {
                one.wait()?;
            }
            pause(Duration::from_millis(200));
            if let Some(code) = process::interrupted() {
                bail!("interrupted ({code})");
            }
        }
        Ok(())
    }

    /// Waits until all clients but the watch have ended. The watch ends when it is dropped.
    fn wait(mut self) -> Result<()> {
        let all = self.running.len();
        let ended = until(LOAD_TIMEOUT, || {
            let ended = self.running.iter_mut().filter_map(|one| one.ended().ok().flatten()).count();
            (ended + 1 >= all || process::interrupted().is_some()).then_some(())
        });
        ended.with_context(|| format!("the workload did not finish within {} s", LOAD_TIMEOUT.as_secs()))
    }
}

fn pause(time: Duration) {
    until(time, || None::<()>);
}
