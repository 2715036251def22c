//! The cluster of a test, with its settings, a private etcd and the command line.

pub mod handshake;

use fulcrum_metadata::etcd::{EtcdConfig, EtcdMetadata};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_test_support::cargo::built_programs;
use fulcrum_test_support::certificates::Signed;
use fulcrum_test_support::cluster::{Cluster, Member, NO_ETCD, ServerConfig};
use fulcrum_test_support::etcd::Etcd;
use fulcrum_test_support::process::Process;
use fulcrum_test_support::wait::{self, until};
use fulcrum_test_support::{eventually, http};
use fulcrum_types::Mono;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;
use tempfile::TempDir;

/// Timeout of requests and starts. It is long, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// The router of the command line.
pub const ROUTER: Member = Member::Router(1);
const CLUSTER_ID: &str = "test";

/// Environment variables.
type Settings = [(&'static str, &'static str)];

pub fn now() -> Mono {
    SystemClock.now().mono
}

/// Returns a command for a program that cargo has built.
pub fn program(name: &str) -> Command {
    Command::new(built_programs().join(name))
}

/// Returns the command for a node that cannot reach etcd.
pub fn lonely_node(data_dir: &Path) -> Command {
    let mut config = ServerConfig::new(Member::Node(1), CLUSTER_ID, &built_programs(), data_dir);
    config.data = data_dir.to_owned();
    config.command()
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

/// Returns the prefix of a command that sees an empty file system of 128 MiB at `data_dir`.
pub fn on_small_disk(data_dir: &Path) -> Vec<String> {
    let script = r#"mkdir -p "$0" && mount -t tmpfs -o size=128m none "$0" && exec "$@""#;
    ["unshare", "-rm", "sh", "-c", script, data_dir.to_str().unwrap()].map(str::to_owned).into()
}

/// All processes of a cluster, and its data.
pub struct World {
    pub cluster: Cluster,
    pub etcd: Etcd,
    folder: TempDir,
    pub router_address: String,
    /// Number of zones, assigned to the nodes in turn. With 0, each node has its own zone.
    pub zones: u64,
    /// The node that gets an etcd endpoint at which nothing listens when it starts.
    pub without_etcd: Option<usize>,
    /// The node that runs [`on_small_disk`].
    pub small_disk: Option<usize>,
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
    /// Starts only etcd.
    pub fn new() -> Self {
        let etcd = Etcd::start();
        let folder = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::new(CLUSTER_ID, built_programs(), folder.path()).unwrap();
        let router_address = cluster.add(ROUTER).unwrap().listen.clone();
        cluster.add(Member::Coordinator).unwrap();
        Self {
            cluster,
            etcd,
            folder,
            router_address,
            zones: 0,
            without_etcd: None,
            small_disk: None,
            open_files: None,
            settings: Vec::new(),
            traces: None,
            gate_settings: Vec::new(),
            encrypted: None,
        }
    }

    pub fn router(&self) -> &Process {
        self.cluster.process(ROUTER)
    }

    pub fn node(&self, node: usize) -> &Process {
        self.cluster.process(member(node))
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Process> {
        self.cluster.nodes().into_iter().map(|node| self.cluster.process(node))
    }

    pub fn take_node(&mut self, node: usize) -> Process {
        self.cluster.take_process(member(node))
    }

    pub fn kill_node(&mut self, node: usize) {
        self.cluster.kill(member(node));
    }

    pub fn node_address(&self, node: usize) -> String {
        self.cluster.config(member(node)).listen.clone()
    }

    /// The address of the metrics and health probes. It answers before the member serves.
    pub fn metrics(&self, member: Member) -> &str {
        self.cluster.config(member).metrics()
    }

    pub fn node_metrics(&self, node: usize) -> &str {
        self.metrics(member(node))
    }

    /// The metrics addresses of the nodes, and then that of the router.
    pub fn all_metrics(&self) -> impl Iterator<Item = &str> {
        self.cluster.nodes().into_iter().chain([ROUTER]).map(|member| self.metrics(member))
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.config(member(node), &[]).data
    }

    /// The directory with all data and logs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Connects to etcd.
    pub fn metadata(&self) -> EtcdMetadata {
        EtcdMetadata::new(EtcdConfig { endpoints: vec![self.etcd.endpoint()], ..EtcdConfig::default() }).unwrap()
    }

    /// The configuration of a process on any free ports, according to the current fields of this world.
    fn config(&self, member: Member, settings: &Settings) -> ServerConfig {
        let mut config = ServerConfig::new(member, CLUSTER_ID, &self.cluster.programs, self.folder());
        config.etcd_url = self.etcd.endpoint();
        config.environment.push(("STATE_DIRECTORY", self.folder().into()));
        config.environment.extend(settings.iter().map(|(name, value)| (*name, value.into())));
        if let Some((endpoint, ratio)) = &self.traces {
            config.environment.push(("FULCRUM__TELEMETRY__OTLP_ENDPOINT", endpoint.into()));
            config.environment.push(("FULCRUM__TELEMETRY__TRACE_RATIO", ratio.into()));
        }
        if let Some(encrypted) = &self.encrypted {
            config.arguments = tls_flags(&encrypted.authority, &encrypted.processes);
        }

        let Member::Node(node) = member else { return config };
        if self.without_etcd == Some(node as usize) {
            config.etcd_url = NO_ETCD.to_owned();
        }
        if self.zones > 0 {
            config.zone = Some((node - 1) % self.zones + 1);
        }
        if self.small_disk == Some(node as usize) {
            config.wrapper = on_small_disk(&config.data);
        }
        if let Some(limit) = self.open_files {
            config.wrapper = vec!["sh".into(), "-c".into(), format!("ulimit -n {limit} && exec \"$0\" \"$@\"")];
        }
        config
    }

    /// Starts or restarts a member of the cluster on its own ports.
    pub fn start_member(&mut self, member: Member, settings: &Settings) {
        let mut config = self.config(member, settings);
        config.listen.clone_from(&self.cluster.config(member).listen);
        config.auxiliary = self.metrics(member).to_owned();
        *self.cluster.config_mut(member) = config;
        self.cluster.start(member).unwrap();
    }

    /// Starts a shard-node that the caller owns, for the cluster named `cluster`. That need not be the test's cluster.
    pub fn shard_node(&self, node: usize, cluster: &str, data_dir: &Path) -> Process {
        let mut config = self.config(member(node), &self.settings);
        config.cluster_id = cluster.to_owned();
        config.data = data_dir.to_owned();
        config.log.set_file_name(format!("other-node-{node}-{cluster}.log"));
        config.spawn().unwrap()
    }

    /// Starts a router and this number of nodes. Waits until the router knows them all.
    pub fn start(&mut self, nodes: usize) {
        self.start_router();
        (0..nodes).for_each(|_| self.add_node());
        self.wait_for_router();
        self.wait_for_nodes();
    }

    /// Waits until the cluster map has all nodes. A node listens before it registers.
    pub fn wait_for_nodes(&self) {
        let known = || self.ok(&["status"])["nodes"].as_array().map(Vec::len);
        until(wait::TIMEOUT, || known() == Some(self.cluster.nodes().len())).expect("the cluster map has all nodes");
    }

    /// Starts the next node of the cluster.
    pub fn add_node(&mut self) {
        let node = self.cluster.nodes().len() + 1;
        self.cluster.add(member(node)).unwrap();
        self.restart_node(node);
    }

    /// Restarts a node that has ended, and waits until it listens.
    pub fn restart_node(&mut self, node: usize) {
        self.start_member(member(node), &self.settings.clone());
        announced(self.node(node), "metrics");
    }

    /// Starts the router. Kills it first if it runs.
    pub fn start_router(&mut self) {
        self.start_member(ROUTER, &self.gate_settings.clone());
    }

    /// Starts another router that ignores `gate_settings`. This router requires no tokens and sends none.
    pub fn other_router(&self) -> Process {
        self.service(Member::Router(2), &[])
    }

    /// Starts a router or coordinator that the caller owns, on any free ports.
    pub fn service(&self, member: Member, settings: &Settings) -> Process {
        self.config(member, settings).spawn().unwrap()
    }

    /// Starts a stand-alone coordinator that the caller owns. [`World::metrics`] returns the address of its probes.
    pub fn coordinator(&self) -> Process {
        let mut config = self.config(Member::Coordinator, &self.gate_settings);
        config.auxiliary = self.metrics(Member::Coordinator).to_owned();
        config.spawn().unwrap()
    }

    /// Waits until the router serves.
    pub fn wait_for_router(&self) {
        announced(self.router(), "address");
    }

    /// Returns whether every node is ready. A rolling restart waits for this before it stops the next node.
    pub fn all_ready(&self) -> bool {
        self.cluster.nodes().into_iter().all(|node| probe(self.metrics(node), "/readyz").0 == 200)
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
        group["ready"] == true
            && group["in_sync"].as_array().is_some_and(|in_sync| in_sync.len() == self.cluster.nodes().len())
    }

    pub fn logs(&self) -> String {
        self.cluster.logs()
    }
}

fn member(node: usize) -> Member {
    Member::Node(node as u64)
}
