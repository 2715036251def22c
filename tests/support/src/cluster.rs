//! The programs of a cluster: their paths, their command lines and their health checks.

use crate::http;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const PROBE_WITHIN: Duration = Duration::from_secs(1);

/// The kinds of processes in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The metadata store.
    Etcd,
    /// A shard-node.
    Node,
    /// A router.
    Router,
    /// A stand-alone coordinator.
    Coordinator,
}

impl Role {
    /// The file name of the program.
    pub fn program(self) -> &'static str {
        match self {
            Role::Etcd => "etcd",
            Role::Node => "fulcrum-shard-node",
            Role::Router => "fulcrum-router",
            Role::Coordinator => "fulcrum-coordinator",
        }
    }

    /// Asks a process at its metrics address whether it is ready. Blocks for about 1 s at most.
    ///
    /// # Errors
    /// The process is not ready. The error is the reason.
    pub fn ready(self, address: &str) -> Result<(), String> {
        let (path, expected) = if self == Role::Etcd { ("/health", "\"true\"") } else { ("/readyz", "") };
        let response = http::get(address, path, PROBE_WITHIN).map_err(|error| format!("does not respond: {error}"))?;
        let is_ready = response.status == 200 && response.body.contains(expected);
        if is_ready { Ok(()) } else { Err(response.body.trim().to_owned()) }
    }
}

/// Creates the commands for the services of one cluster. [`Process`](crate::process::Process) runs them.
pub struct Launcher {
    /// The directory with the programs.
    pub programs: PathBuf,
    /// The client URLs of etcd, separated by commas.
    pub etcd: String,
    /// The id of the cluster.
    pub cluster: String,
}

impl Launcher {
    /// The command for a router or a coordinator.
    pub fn service(&self, role: Role, listen: &str, metrics: &str) -> Command {
        let mut command = Command::new(self.programs.join(role.program()));
        command.args(["--etcd", &self.etcd, "--cluster-id", &self.cluster]);
        command.args(["--listen", listen, "--metrics-listen", metrics]);
        command
    }

    /// The command for a shard-node in the zone with the number `zone`.
    pub fn node(&self, number: u64, zone: u64, data: &Path, listen: &str, metrics: &str) -> Command {
        let mut command = self.service(Role::Node, listen, metrics);
        command.args(["--node", &number.to_string(), "--zone", &format!("zone-{zone}"), "--data-dir"]).arg(data);
        command
    }
}

/// The directory in which cargo has built the programs together with the running test.
///
/// # Panics
/// A program is missing.
pub fn built_programs() -> PathBuf {
    let test = std::env::current_exe().expect("the test has a path");
    let folder = test.ancestors().nth(2).expect("the test is in target/PROFILE/deps");
    for name in ["fulcrum", Role::Node.program(), Role::Router.program(), Role::Coordinator.program()] {
        assert!(folder.join(name).is_file(), "{name} is not in {}; run `cargo test` without `-p`", folder.display());
    }
    folder.to_owned()
}
