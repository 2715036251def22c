//! Finds etcd, and runs a private one for a test: one member on free loopback ports, with a temporary data directory.
//!
//! The methods of [`Etcd`] block, and panic if a step fails.

use crate::cluster::Member;
use crate::ports::ReservedPort;
use crate::process::{Process, last_lines, on_path};
use crate::wait::{TIMEOUT, until};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The environment variable that holds the path of etcd.
pub const VARIABLE: &str = "FULCRUM_ETCD";

/// Number of attempts to start etcd. Another process can take a reserved port before etcd binds it.
const START_ATTEMPTS: u32 = 3;

/// The command for an etcd member with these URLs for clients and peers. It forms a cluster of its own, unless the
/// caller adds another `--initial-cluster`.
pub fn member(program: &Path, name: &str, data: &Path, clients: &str, peers: &str) -> Command {
    let mut command = Command::new(program);
    command.args(["--name", name, "--initial-cluster", &format!("{name}={peers}"), "--data-dir"]).arg(data);
    command.args(["--listen-client-urls", clients, "--advertise-client-urls", clients]);
    command.args(["--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers]);
    command
}

/// Finds etcd: in [`VARIABLE`], on the path, or in `target/etcd`, where `cargo xtask test` downloads it.
pub fn find() -> Option<PathBuf> {
    let fetched = Path::new(crate::ROOT).join("target/etcd/usr/bin/etcd");
    let named = std::env::var_os(VARIABLE).map(PathBuf::from);
    named.or_else(|| on_path("etcd")).or_else(|| fetched.is_file().then_some(fetched))
}

/// The path of etcd for a test. Mark such a test `#[ignore = "needs etcd"]`.
///
/// # Panics
/// etcd is missing.
pub fn for_tests() -> PathBuf {
    find().expect("this test needs etcd; run `cargo xtask test`, which downloads it, or set FULCRUM_ETCD to its path")
}

/// A private etcd. The process is killed when this value is dropped.
pub struct Etcd {
    process: Option<Process>,
    program: PathBuf,
    arguments: Vec<String>,
    directory: TempDir,
    clients: ReservedPort,
    peers: ReservedPort,
    /// The port of the health check, which has no TLS.
    health: ReservedPort,
}

impl Etcd {
    /// Starts an etcd.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts an etcd with additional arguments. With `--cert-file`, clients connect through TLS.
    pub fn start_with(arguments: &[&str]) -> Self {
        let program = for_tests();
        let mut log = String::new();
        for _ in 0..START_ATTEMPTS {
            let mut etcd = Self {
                process: None,
                program: program.clone(),
                arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
                directory: tempfile::tempdir().unwrap(),
                clients: ReservedPort::any().unwrap(),
                peers: ReservedPort::any().unwrap(),
                health: ReservedPort::any().unwrap(),
            };
            if etcd.run() {
                return etcd;
            }
            log = last_lines(&etcd.log());
        }
        panic!("etcd does not start; {log}");
    }

    /// Starts the process. Returns false if it does not become healthy.
    fn run(&mut self) -> bool {
        let health = self.health.address();
        let mut command = member(&self.program, "test", &self.data(), &self.endpoint(), &self.peer_url());
        command.args(["--listen-metrics-urls", &format!("http://{health}")]);
        command.args(["--heartbeat-interval", "50", "--election-timeout", "500"]).args(&self.arguments);
        let process = Process::start(command, &self.log()).unwrap();
        let process = self.process.insert(process);
        let settled = until(TIMEOUT, || process.exit_status().is_some() || Member::Etcd.ready(&health).is_ok());
        settled.is_some() && process.exit_status().is_none()
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn peer_url(&self) -> String {
        format!("http://{}", self.peers.address())
    }

    /// The URL for clients.
    pub fn endpoint(&self) -> String {
        let has_tls = self.arguments.iter().any(|argument| argument == "--cert-file");
        format!("{}://{}", if has_tls { "https" } else { "http" }, self.clients.address())
    }

    /// Kills the process and keeps its data.
    pub fn stop(&mut self) {
        self.process = None;
    }

    /// Restarts the stopped process with its data, on the same ports.
    pub fn start_again(&mut self) {
        assert!(self.run(), "etcd does not restart; {}", last_lines(&self.log()));
    }

    /// Kills the process and deletes its data.
    pub fn lose_data(&mut self) {
        self.stop();
        std::fs::remove_dir_all(self.data()).unwrap();
    }

    /// Saves a snapshot, as an operator would. Returns its path for [`Etcd::restore`].
    pub fn save_snapshot(&mut self, name: &str) -> PathBuf {
        let snapshot = self.directory.path().join(name);
        if let Some(mut etcdctl) = self.tool("etcdctl") {
            run(etcdctl.args(["--endpoints", &self.endpoint(), "snapshot", "save"]).arg(&snapshot));
            return snapshot;
        }
        // Without `etcdctl`, copy the data directory, as a volume snapshot would.
        self.stop();
        copy(&self.data(), &snapshot);
        self.start_again();
        snapshot
    }

    /// Kills the process and restarts it from a snapshot, on the same ports.
    pub fn restore(&mut self, snapshot: &Path) {
        self.lose_data();
        // From etcd 3.6 on, only `etcdutl` restores.
        match self.tool("etcdutl").or_else(|| self.tool("etcdctl")) {
            Some(mut tool) => {
                let peers = self.peer_url();
                tool.args(["snapshot", "restore"]).arg(snapshot);
                tool.args(["--name", "test", "--initial-advertise-peer-urls", &peers]);
                run(tool.args(["--initial-cluster", &format!("test={peers}"), "--data-dir"]).arg(self.data()));
            }
            None => copy(snapshot, &self.data()),
        }
        self.start_again();
    }

    /// Returns a command for a tool next to the etcd program, if it is there.
    fn tool(&self, name: &str) -> Option<Command> {
        let beside = self.program.with_file_name(name);
        let mut command = Command::new(Some(beside).filter(|program| program.is_file())?);
        command.env("ETCDCTL_API", "3");
        Some(command)
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-r").args([from, to]));
}
