//! A cluster of real processes: etcd, shard-nodes, a router and a coordinator. Each process is killed when dropped.

pub mod handshake;

use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::{Clock, SystemClock};
use fulcrum_metadata::etcd::{EtcdConfig, EtcdMetadata};
use fulcrum_test_support::certificates::Signed;
use fulcrum_test_support::cluster::{Launcher, Role, built_programs};
use fulcrum_test_support::etcd::Etcd;
use fulcrum_test_support::process::{Process, wrapped};
use fulcrum_test_support::{eventually, http};
use fulcrum_types::Mono;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;
use tempfile::TempDir;

/// Timeout of requests and starts. It is long, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// An address with a port that the operating system selects.
pub const ANY_PORT: &str = "127.0.0.1:0";
/// An etcd endpoint at which nothing listens.
const NO_ETCD: &str = "http://127.0.0.1:1";

pub fn now() -> Mono {
    SystemClock.now().mono
}

/// Returns a command for a program that cargo has built.
pub fn program(name: &str) -> Command {
    Command::new(built_programs().join(name))
}

/// Returns the command for a node that cannot reach etcd.
pub fn lonely_node(data_dir: &Path) -> Command {
    let launcher = Launcher { programs: built_programs(), etcd: NO_ETCD.to_owned(), cluster: "test".to_owned() };
    launcher.node(1, 1, data_dir, ANY_PORT, ANY_PORT)
}

/// Sends an HTTP `GET`. Returns the status code and the body, or 0 and the error.
pub fn probe(address: &str, path: &str) -> (u16, String) {
    http::get(address, path, TIMEOUT).map_or_else(|error| (0, error.to_string()), |got| (got.status, got.body))
}

/// Waits until a service serves. Returns one of the addresses that it announces: `address`, `metrics` or `console`.
pub fn announced(service: &Process, which: &str) -> String {
    let line = service.announcement(TIMEOUT).unwrap_or_else(|| panic!("the process does not serve: {}", service.log()));
    serde_json::from_str::<Value>(&line).unwrap()[which].as_str().unwrap().to_owned()
}

/// Waits until a process ends.
pub async fn ended(service: &mut Process) -> ExitStatus {
    eventually!(format!("the process ends: {}", service.log()), service.exit_status())
}

/// All processes of a cluster, and its data.
pub struct World {
    folder: TempDir,
    pub etcd: Etcd,
    pub nodes: Vec<Process>,
    /// Ports of the nodes. They stay the same after a restart.
    listen: Vec<ReservedPort>,
    /// Probe addresses of the nodes. They change with every restart.
    pub probed: Vec<String>,
    pub router: Option<Process>,
    pub router_address: String,
    /// Health probe address of the router. It is available before the router serves.
    pub router_probed: String,
    /// Probe address of the coordinator.
    pub coordinator_probed: String,
    /// Reserves the probe ports, which stay the same after a restart.
    _probed: [ReservedPort; 2],
    /// Number of zones, assigned to the nodes in turn. With 0, each node has its own zone.
    pub zones: usize,
    /// The node that gets an etcd endpoint at which nothing listens when it starts.
    pub without_etcd: Option<usize>,
    /// Hard limit on the open files of nodes. By default, nodes inherit the limit of this process.
    pub open_files: Option<u32>,
    /// Settings of the nodes, as environment variables.
    pub settings: Vec<(&'static str, &'static str)>,
    /// The endpoint for traces of all processes, and the sampling ratio for new traces.
    pub traces: Option<(String, &'static str)>,
    /// Settings of the router and the coordinator, as environment variables.
    pub gate_settings: Vec<(&'static str, &'static str)>,
    /// Certificates of all processes and of the command line. Without them, nothing is encrypted.
    pub encrypted: Option<Encrypted>,
}

/// Certificate files.
pub struct Encrypted {
    pub authority: PathBuf,
    pub processes: Signed,
    pub client: Signed,
}

/// Returns the command-line flags for these files.
pub fn tls_flags(authority: &Path, signed: &Signed) -> Vec<String> {
    let files = [("--tls-ca", authority), ("--tls-cert", &signed.certificate), ("--tls-key", &signed.key)];
    let flags = files.map(|(flag, file)| [flag.to_owned(), file.display().to_string()]);
    flags.into_iter().flatten().collect()
}

impl World {
    /// Starts only etcd. Returns `None` if tests with etcd are disabled.
    pub fn new() -> Option<Self> {
        let probed = [ReservedPort::any().unwrap(), ReservedPort::any().unwrap()];
        let address = |port: &ReservedPort| port.address().unwrap().to_string();
        Some(Self {
            etcd: Etcd::start()?,
            folder: tempfile::tempdir().unwrap(),
            nodes: Vec::new(),
            listen: Vec::new(),
            probed: Vec::new(),
            router: None,
            router_address: String::new(),
            router_probed: address(&probed[0]),
            coordinator_probed: address(&probed[1]),
            _probed: probed,
            zones: 0,
            without_etcd: None,
            open_files: None,
            settings: Vec::new(),
            traces: None,
            gate_settings: Vec::new(),
            encrypted: None,
        })
    }

    pub fn node_address(&self, node: usize) -> String {
        self.listen[node - 1].address().unwrap().to_string()
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node-{node}"))
    }

    /// The directory with all data and logs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Connects to etcd.
    pub fn metadata(&self) -> EtcdMetadata {
        EtcdMetadata::new(EtcdConfig { endpoints: vec![self.etcd.endpoint()], ..EtcdConfig::default() }).unwrap()
    }

    fn launcher(&self) -> Launcher {
        Launcher { programs: built_programs(), etcd: self.etcd.endpoint(), cluster: "test".to_owned() }
    }

    fn launch(&self, name: &str, mut command: Command, settings: &[(&str, &str)]) -> Process {
        command.env("STATE_DIRECTORY", self.folder()).envs(settings.iter().copied());
        if let Some((endpoint, ratio)) = &self.traces {
            command.env("FULCRUM__TELEMETRY__OTLP_ENDPOINT", endpoint).env("FULCRUM__TELEMETRY__TRACE_RATIO", ratio);
        }
        if let Some(encrypted) = &self.encrypted {
            command.args(tls_flags(&encrypted.authority, &encrypted.processes));
        }
        Process::start(command, &self.folder().join(format!("{name}.log"))).unwrap()
    }

    /// Starts a shard-node for the cluster named `cluster`, which need not be the test's own cluster.
    pub fn shard_node(&self, node: usize, cluster: &str, data_dir: &Path, listen: &str) -> Process {
        let mut launcher = Launcher { cluster: cluster.to_owned(), ..self.launcher() };
        if self.without_etcd == Some(node) {
            launcher.etcd = NO_ETCD.to_owned();
        }
        let zone = if self.zones > 0 { (node - 1) % self.zones + 1 } else { node };
        let mut command = launcher.node(node as u64, zone as u64, data_dir, listen, ANY_PORT);
        if let Some(limit) = self.open_files {
            command = wrapped(&["sh", "-c", &format!("ulimit -n {limit} && exec \"$0\" \"$@\"")], command);
        }
        self.launch(&format!("node-{node}-{cluster}"), command, &self.settings)
    }

    /// Starts a router and this number of nodes. Waits until the router serves.
    pub fn start(&mut self, nodes: usize) {
        self.add_router();
        (0..nodes).for_each(|_| self.add_node());
        self.wait_for_router();
    }

    /// Waits until the cluster map has all nodes.
    pub async fn wait_for_nodes(&self) {
        let known = || self.ok(&["status"])["nodes"].as_array().map(Vec::len);
        eventually!("the cluster map has all nodes", known() == Some(self.nodes.len()));
    }

    /// Starts the next node of the cluster.
    pub fn add_node(&mut self) {
        self.listen.push(ReservedPort::any().unwrap());
        let (service, probed) = self.start_node(self.listen.len());
        self.nodes.push(service);
        self.probed.push(probed);
    }

    /// Restarts a node that has ended.
    pub fn restart_node(&mut self, node: usize) {
        (self.nodes[node - 1], self.probed[node - 1]) = self.start_node(node);
    }

    fn start_node(&self, node: usize) -> (Process, String) {
        let service = self.shard_node(node, "test", &self.data_dir(node), &self.node_address(node));
        let probed = announced(&service, "metrics");
        (service, probed)
    }

    pub fn add_router(&mut self) {
        let command = self.launcher().service(Role::Router, ANY_PORT, &self.router_probed);
        self.router = Some(self.launch("router", command, &self.gate_settings));
    }

    /// Starts another router that ignores `gate_settings`. This router requires no tokens and sends none.
    pub fn other_router(&self) -> Process {
        self.service("other-router", Role::Router, ANY_PORT, &[])
    }

    /// Starts a router or coordinator that the caller owns. `name` names its log.
    pub fn service(&self, name: &str, role: Role, listen: &str, settings: &[(&str, &str)]) -> Process {
        self.launch(name, self.launcher().service(role, listen, ANY_PORT), settings)
    }

    /// Starts a stand-alone coordinator.
    pub fn coordinator(&self) -> Process {
        let command = self.launcher().service(Role::Coordinator, ANY_PORT, &self.coordinator_probed);
        self.launch("coordinator", command, &self.gate_settings)
    }

    /// Waits until the router serves.
    pub fn wait_for_router(&mut self) {
        self.router_address = announced(self.router.as_ref().unwrap(), "address");
    }

    /// Returns whether every node is ready. A rolling restart waits for this before it stops the next node.
    pub fn all_ready(&self) -> bool {
        self.probed.iter().all(|probed| probe(probed, "/readyz").0 == 200)
    }

    /// Runs the `fulcrum` command line.
    pub fn fulcrum(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = program("fulcrum");
        command.args(["--router", &self.router_address, "-o", "json"]).args(arguments);
        if let Some(encrypted) = &self.encrypted {
            command.args(tls_flags(&encrypted.authority, &encrypted.client));
        }
        command
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn ok(&self, arguments: &[&str]) -> Value {
        let output = self.fulcrum(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}\n{}", self.logs());
        serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
    }

    /// Returns the status of the first group.
    pub fn group(&self) -> Value {
        self.ok(&["status"])["groups"][0].clone()
    }

    pub fn primary(&self) -> Option<usize> {
        let primary = self.group()["primary"].as_u64()?;
        usize::try_from(primary).ok()
    }

    pub fn all_in_sync(&self) -> bool {
        let group = self.group();
        group["ready"] == true && group["in_sync"].as_array().is_some_and(|in_sync| in_sync.len() == self.nodes.len())
    }

    pub fn logs(&self) -> String {
        let nodes = self.nodes.iter().map(Process::log);
        nodes.chain(self.router.iter().map(Process::log)).collect::<Vec<_>>().join("\n--\n")
    }
}
