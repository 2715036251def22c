//! The members of a cluster: their programs, their command lines and their health checks.

use crate::process::{Process, wrapped};
use crate::{etcd, http};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fmt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// An etcd endpoint at which nothing listens.
pub const NO_ETCD: &str = "http://127.0.0.1:1";
const ANY_PORT: &str = "127.0.0.1:0";
const PROBE_WITHIN: Duration = Duration::from_secs(1);

/// A process of a cluster. Numbers start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Member {
    /// The metadata store.
    Etcd,
    /// A shard-node.
    Node(u64),
    /// A router.
    Router(u64),
    /// A stand-alone coordinator.
    Coordinator,
}

impl Member {
    /// The file name of the program.
    pub fn program(self) -> &'static str {
        match self {
            Member::Etcd => "etcd",
            Member::Node(_) => "fulcrum-shard-node",
            Member::Router(_) => "fulcrum-router",
            Member::Coordinator => "fulcrum-coordinator",
        }
    }

    /// Asks the process at its metrics address whether it is ready. Blocks for about 1 s at most.
    ///
    /// # Errors
    /// The process is not ready. The error is the reason.
    pub fn ready(self, address: &str) -> Result<(), String> {
        let (path, expected) = if self == Member::Etcd { ("/health", "\"true\"") } else { ("/readyz", "") };
        let response = http::get(address, path, PROBE_WITHIN).map_err(|error| format!("does not respond: {error}"))?;
        let is_ready = response.status == 200 && response.body.contains(expected);
        if is_ready { Ok(()) } else { Err(response.body.trim().to_owned()) }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Member::Etcd => f.pad("etcd"),
            Member::Node(number) => f.pad(&format!("node-{number}")),
            Member::Router(number) => f.pad(&format!("router-{number}")),
            Member::Coordinator => f.pad("coordinator"),
        }
    }
}

/// How to start the process of a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerConfig {
    pub(super) member: Member,
    /// The path of the program. The caller must set that of etcd.
    pub program: PathBuf,
    /// The id of the cluster.
    pub cluster_id: String,
    /// The client URL of etcd.
    pub etcd_url: String,
    /// The address on which the process serves requests.
    pub listen: String,
    /// The address on which a service serves its metrics, or on which etcd listens for peers.
    pub auxiliary: String,
    /// The address of a proxy in front of `listen`.
    pub proxy: Option<String>,
    /// The number of the zone. By default, each node has its own zone, and a router has none.
    pub zone: Option<u64>,
    /// The data directory of a node or of etcd.
    pub data: PathBuf,
    /// The log file.
    pub log: PathBuf,
    /// Further arguments.
    pub arguments: Vec<String>,
    /// Further environment variables.
    #[serde(skip)]
    pub environment: Vec<(&'static str, OsString)>,
    /// A command that executes the program in its own process, such as `nsenter`.
    pub wrapper: Vec<String>,
    /// Whether the process gets its own process group, which Ctrl-C does not reach.
    pub has_own_group: bool,
}

impl ServerConfig {
    /// The configuration of a process that listens on any free ports and cannot reach etcd.
    pub fn new(member: Member, cluster_id: &str, programs: &Path, folder: &Path) -> Self {
        Self {
            member,
            program: programs.join(member.program()),
            cluster_id: cluster_id.to_owned(),
            etcd_url: NO_ETCD.to_owned(),
            listen: ANY_PORT.to_owned(),
            auxiliary: ANY_PORT.to_owned(),
            proxy: None,
            zone: if let Member::Node(number) = member { Some(number) } else { None },
            data: folder.join(format!("data/{member}")),
            log: folder.join(format!("logs/{member}.log")),
            arguments: Vec::new(),
            environment: Vec::new(),
            wrapper: Vec::new(),
            has_own_group: false,
        }
    }

    /// The address to which other processes connect.
    pub fn address(&self) -> &str {
        self.proxy.as_ref().unwrap_or(&self.listen)
    }

    /// The address of the metrics and the health checks.
    pub fn metrics(&self) -> &str {
        if self.member == Member::Etcd { &self.listen } else { &self.auxiliary }
    }

    /// Asks the process whether it is ready.
    ///
    /// # Errors
    /// As for [`Member::ready`].
    pub fn ready(&self) -> Result<(), String> {
        self.member.ready(self.metrics())
    }

    /// Starts a process that the caller owns.
    ///
    /// # Errors
    /// As for [`Process::start`].
    pub fn spawn(&self) -> Result<Process> {
        Process::start(self.command(), &self.log)
    }

    /// The complete command.
    pub fn command(&self) -> Command {
        let mut command = if self.member == Member::Etcd { self.etcd_command() } else { self.service_command() };
        command.args(&self.arguments).envs(self.environment.iter().cloned());

        let mut command = wrapped(&self.wrapper, command);
        if self.has_own_group {
            command.process_group(0);
        }
        command
    }

    fn etcd_command(&self) -> Command {
        let clients = format!("http://{}", self.listen);
        let peers = format!("http://{}", self.auxiliary);
        etcd::member(&self.program, &self.cluster_id, &self.data, &clients, &peers)
    }

    fn service_command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--etcd", &self.etcd_url, "--cluster-id", &self.cluster_id]);
        command.args(["--listen", &self.listen, "--metrics-listen", &self.auxiliary]);
        if let Some(zone) = self.zone {
            command.args(["--zone", &format!("zone-{zone}")]);
        }

        if let Member::Node(number) = self.member {
            command.args(["--node", &number.to_string(), "--data-dir"]).arg(&self.data);
            if let Some(proxy) = &self.proxy {
                command.args(["--advertise", proxy]);
            }
        }
        command
    }
}
