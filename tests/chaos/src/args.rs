//! Command line options.

use crate::scenario::{ALL, Scenario};
use anyhow::{Result, bail};
use clap::{Parser, Subcommand, ValueEnum};
use fulcrum_api::config::duration;
use fulcrum_types::Mode;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) const DEFAULT_NODES: u64 = 5;

const EXAMPLES: &str = "\
Examples:
  cargo xtask chaos --list                                   list all scenarios
  cargo xtask chaos --scenario kill-primary --runs 20        20 runs with new seeds
  cargo xtask chaos --scenario kill-primary --runs 1 --seed 7  repeat a run
  cargo xtask chaos --scenario drain,rolling-restart         several scenarios; `all` selects all
  cargo xtask chaos --scenario short-stalls --run-time 10m   a longer run
  cargo xtask chaos --scenario random --runs 50              random faults
  cargo xtask chaos --mode raft --scenario all               with raft keyspaces only
  cargo xtask chaos --mode leaderless --scenario split       splits during random faults, also without a leader
  cargo xtask chaos --zones --scenario random                local reads during random faults
  cargo xtask chaos --release --scenario all --runs 20       with an optimised build
  cargo xtask chaos --backend kubernetes --scenario machine-pause  in pods, on a new Kubernetes cluster

As root, the tool gives each member its own network namespace. Otherwise, all members run on loopback, and proxies between
them block links. Reports are in target/chaos: report.md, report.json, and a directory in failed/ for every failed run.
That directory contains the logs, the histories and the command that repeats the run. See internals/chaos.md.

The tool skips scenarios that a backend does not support, and prints the reason.

Exit codes: 0 all runs passed; 1 a check failed, a requirement was missed, or a run was invalid; 2 wrong usage; 3 the cluster
cannot be started; 130 interrupted.";

/// Injects faults into a cluster of real processes and checks that every guarantee holds.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask chaos", bin_name = "cargo xtask chaos", after_help = EXAMPLES)]
pub struct Options {
    /// Internal command that sends or receives datagrams, to test a link.
    #[command(subcommand)]
    pub datagram: Option<Datagram>,
    /// List all scenarios and their requirements
    #[arg(long)]
    pub list: bool,
    /// Scenarios to run: names separated by commas, or `all`
    #[arg(long, value_name = "S", value_delimiter = ',', default_value = "kill-primary")]
    pub scenario: Vec<String>,
    /// Number of runs per scenario
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub runs: u64,
    /// Seed of the first run. Each further run uses the next number [default: from the clock]
    #[arg(long, value_name = "X")]
    pub seed: Option<u64>,
    /// Where to run the cluster
    #[arg(long, value_enum, default_value_t = BackendKind::Process)]
    pub backend: BackendKind,
    /// Use an installed release in kubectl's current context instead of a new Kubernetes cluster. `COMMAND MACHINE
    /// PROGRAM ARGUMENT...` must run a program on a machine as root, as `docker exec -i` does for kind
    #[arg(long, value_name = "COMMAND")]
    pub on_machine: Option<String>,
    /// Namespace of the installed release
    #[arg(long, value_name = "NAME", default_value = "fulcrum")]
    pub namespace: String,
    /// Name of the installed release
    #[arg(long, value_name = "NAME", default_value = "fulcrum")]
    pub release_name: String,
    /// How the members of the cluster are connected
    #[arg(long, value_enum, default_value_t = LinksChoice::Auto)]
    pub links: LinksChoice,
    /// Number of shard-nodes. On Kubernetes, the number of their pods, and of the machines for them
    #[arg(long, value_name = "N", default_value_t = DEFAULT_NODES, value_parser = clap::value_parser!(u64).range(3..=20))]
    pub nodes: u64,
    /// Replication mode of all keyspaces: sync, raft or paxos. The load needs transactions, so `async` applies to one
    /// keyspace beside two `sync` ones. `leaderless` adds three keyspaces to these [default: async]
    #[arg(long, value_name = "MODE")]
    pub mode: Option<Mode>,
    /// Spread the cluster over three zones, 30 to 80 ms apart. A run with `sync` keyspaces must then have local reads
    #[arg(long)]
    pub zones: bool,
    /// Duration of the load in the scenarios `short-stalls`, `etcd-down`, `random`, `split` and `alter`
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub run_time: Option<Duration>,
    /// Only report missed requirements, such as time limits. A violation, a stall, or a scenario without a valid run
    /// still fails the command
    #[arg(long)]
    pub shared_machine: bool,
    /// Directory that contains the programs of the services
    #[arg(long, value_name = "DIR")]
    pub programs: Option<PathBuf>,
    /// Path of the etcd program
    #[arg(long, value_name = "FILE")]
    pub etcd: Option<PathBuf>,
    /// Path of the program from tests/chaos/porcupine, which then also checks linearizability.
    /// `cargo xtask chaos` builds it
    /// if Go is installed
    #[arg(long, value_name = "FILE")]
    pub porcupine: Option<PathBuf>,
    /// Directory for reports
    #[arg(long, value_name = "DIR", default_value = "target/chaos")]
    pub output: PathBuf,
}

/// Internal commands that test a link.
#[derive(Debug, Subcommand)]
pub enum Datagram {
    /// Receives a datagram
    #[command(hide = true)]
    Hear {
        /// Local address
        at: SocketAddr,
    },
    /// Sends datagrams
    #[command(hide = true)]
    Say {
        /// Destination
        to: SocketAddr,
    },
}

/// Where a cluster can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BackendKind {
    /// Processes on this machine
    Process,
    /// Pods on the Kubernetes cluster of `cargo xtask k8s`, with 3 pods of 2 shard-nodes
    Kubernetes,
    /// Pods on a kind cluster, with up to 5 pods of 2 shard-nodes
    Kind,
}

impl BackendKind {
    /// The option that selects this backend, for commands in reports.
    #[must_use]
    pub fn flag(self) -> &'static str {
        match self {
            BackendKind::Process => "",
            BackendKind::Kubernetes => " --backend kubernetes",
            BackendKind::Kind => " --backend kind",
        }
    }
}

/// How the members of the cluster are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LinksChoice {
    /// Network namespaces if possible and suitable for the scenario, otherwise proxies
    Auto,
    /// Network namespaces. Requires root
    Namespaces,
    /// Proxies on loopback
    Proxies,
}

impl Options {
    /// Directory for the clusters of this backend. Each backend has its own directory.
    #[must_use]
    pub fn folder(&self) -> PathBuf {
        match self.backend {
            BackendKind::Process => self.output.clone(),
            BackendKind::Kubernetes => self.output.join("kubernetes"),
            BackendKind::Kind => self.output.join("kind"),
        }
    }

    /// Directory for the reports. Each replication mode has its own directory, and so have the runs with zones.
    #[must_use]
    pub fn reports(&self) -> PathBuf {
        let mut folder = self.folder();
        folder.extend(self.zones.then_some("zones"));
        folder.extend(self.mode.map(Mode::name));
        folder
    }

    /// Returns the selected scenarios.
    ///
    /// # Errors
    /// A name is unknown.
    pub fn scenarios(&self) -> Result<Vec<Scenario>> {
        if self.scenario.iter().any(|name| name == "all") {
            return Ok(ALL.to_vec());
        }
        let mut found = Vec::new();
        for name in &self.scenario {
            match Scenario::named(name) {
                Some(scenario) => found.push(scenario),
                None => bail!("unknown scenario '{name}'; see --list"),
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Options::command().debug_assert();
        let parsed =
            Options::try_parse_from(["x", "--programs", "p", "--etcd", "e", "--scenario", "drain,random"]).unwrap();
        assert_eq!(parsed.scenarios().unwrap().len(), 2);
        let wrong = Options::try_parse_from(["x", "--list", "--scenario", "nonsense"]).unwrap();
        assert!(wrong.scenarios().is_err());
        let raft = Options::try_parse_from(["x", "--mode", "raft"]).unwrap();
        assert_eq!(raft.reports(), raft.folder().join("raft"));
        assert!(Options::try_parse_from(["x", "--mode", "nonsense"]).is_err());
    }
}
