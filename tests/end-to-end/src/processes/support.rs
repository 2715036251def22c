//! A cluster of real processes: etcd, shard-nodes, a router and a coordinator. Each process is killed when dropped.

pub mod handshake;

use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::{Clock, SystemClock};
use fulcrum_metadata::etcd::testing::{Etcd, Signed};
use fulcrum_types::Mono;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use tempfile::TempDir;

/// Timeout for all waits. It is long, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub fn now() -> Mono {
    SystemClock.now().mono
}

/// Waits until a condition holds.
pub async fn until(what: &str, mut so: impl FnMut() -> bool) {
    let begun = now();
    while !so() {
        assert!(now().since(begun) < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Sends an HTTP `GET` to a health or metrics endpoint. Returns the status code and the response.
pub fn probe(address: &str, path: &str) -> (u16, String) {
    let ask = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    let answer = ask().unwrap_or_else(|error| format!("HTTP/1.1 0 {error}"));
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or(0), answer)
}

/// A service in its own process.
pub struct Service {
    child: Child,
    /// Receives the line that the process prints once it serves.
    said: mpsc::Receiver<String>,
    log: PathBuf,
}

impl Service {
    pub fn spawn(program: &str, arguments: &[String], settings: &[(&str, &str)], log: PathBuf) -> Self {
        let file = File::options().create(true).append(true).open(&log).unwrap();
        let mut child = Command::new(program)
            .args(arguments)
            .env("STATE_DIRECTORY", log.parent().unwrap())
            .envs(settings.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(file)
            .spawn()
            .unwrap();
        let output = child.stdout.take().unwrap();
        let (say, said) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let _ = say.send(line);
            }
        });
        Self { child, said, log }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn serves(&self) -> Option<Value> {
        self.said.try_recv().ok().map(|line| serde_json::from_str(&line).unwrap())
    }

    /// Waits until the process serves. Returns its address.
    pub fn address(&self) -> String {
        self.addresses().0
    }

    /// Waits until the process serves. Returns its address and the address for probes.
    pub fn addresses(&self) -> (String, Option<String>) {
        let line = self.said.recv_timeout(TIMEOUT);
        let line = line.unwrap_or_else(|_| panic!("the process does not serve: {}", self.log()));
        let reported: Value = serde_json::from_str(&line).unwrap();
        let address = |what: &str| reported[what].as_str().map(str::to_owned);
        (address("address").unwrap(), address("metrics"))
    }

    /// The most memory that the process has had, in MiB.
    #[cfg(target_os = "linux")]
    pub fn peak_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = peak.unwrap_or_else(|| panic!("the process has ended: {}", self.log()));
        kib.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
    }

    pub fn ask_to_stop(&self) {
        self.signal(Signal::TERM);
    }

    /// Suspends the process until [`Self::resume`].
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.child.id().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Waits until the process ends.
    pub async fn ended(&mut self) -> ExitStatus {
        let begun = now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(now().since(begun) < TIMEOUT, "the process does not end: {}", self.log());
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Kills the process with `SIGKILL`: no hand-over, no flush.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
    }
}

/// All processes of a cluster, and its data.
pub struct World {
    folder: TempDir,
    pub etcd: Etcd,
    pub nodes: Vec<Service>,
    /// Ports of the nodes. They stay the same after a restart.
    listen: Vec<ReservedPort>,
    /// Probe addresses of the nodes. They change with every restart.
    pub probed: Vec<String>,
    pub router: Option<Service>,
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
    pub async fn new() -> Option<Self> {
        let probed = [ReservedPort::any().unwrap(), ReservedPort::any().unwrap()];
        let address = |port: &ReservedPort| port.address().unwrap().to_string();
        Some(Self {
            etcd: Etcd::start().await?,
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

    #[cfg(target_os = "linux")]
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

    fn log(&self, name: &str) -> PathBuf {
        self.folder.path().join(format!("{name}.log"))
    }

    fn shared(&self, cluster: &str) -> Vec<String> {
        let etcd = self.etcd.endpoint();
        let mut flags = ["--etcd", &etcd, "--cluster-id", cluster].map(str::to_owned).to_vec();
        if let Some(encrypted) = &self.encrypted {
            flags.extend(tls_flags(&encrypted.authority, &encrypted.processes));
        }
        flags
    }

    /// Returns the environment variables for the router and the coordinator, including the tracing settings.
    fn gate_settings(&self) -> Vec<(&str, &str)> {
        let mut settings = self.telemetry();
        settings.extend(&self.gate_settings);
        settings
    }

    fn telemetry(&self) -> Vec<(&str, &str)> {
        match &self.traces {
            Some((endpoint, ratio)) => {
                vec![("FULCRUM__TELEMETRY__OTLP_ENDPOINT", endpoint), ("FULCRUM__TELEMETRY__TRACE_RATIO", ratio)]
            }
            None => Vec::new(),
        }
    }

    /// Starts a shard-node for the cluster named `cluster`, which need not be the test's own cluster.
    pub fn shard_node(&self, node: usize, cluster: &str, data_dir: &Path, listen: &str) -> Service {
        let mut arguments = self.shared(cluster);
        if self.without_etcd == Some(node) {
            arguments[1] = "http://127.0.0.1:1".to_owned();
        }
        let data_dir = data_dir.display().to_string();
        let zone = if self.zones > 0 { (node - 1) % self.zones + 1 } else { node };
        let (number, zone) = (node.to_string(), format!("zone-{zone}"));
        let own = [
            "--node",
            &number,
            "--zone",
            &zone,
            "--data-dir",
            &data_dir,
            "--listen",
            listen,
            "--metrics-listen",
            "127.0.0.1:0",
        ];
        arguments.extend(own.map(str::to_owned));
        let program = match self.open_files {
            Some(limit) => {
                let limited = format!("ulimit -n {limit} && exec \"$0\" \"$@\"");
                arguments.splice(..0, ["-c".to_owned(), limited, program("fulcrum-shard-node").to_owned()]);
                "sh"
            }
            None => program("fulcrum-shard-node"),
        };
        Service::spawn(
            program,
            &arguments,
            &[self.settings.clone(), self.telemetry()].concat(),
            self.log(&format!("node-{node}-{cluster}")),
        )
    }

    /// Starts the next node of the cluster.
    pub fn add_node(&mut self) {
        let node = self.nodes.len() + 1;
        let port = ReservedPort::any().unwrap();
        let listen = port.address().unwrap().to_string();
        let service = self.shard_node(node, "test", &self.data_dir(node), &listen);
        self.listen.push(port);
        self.probed.push(service.addresses().1.unwrap());
        self.nodes.push(service);
    }

    /// Restarts a node that has ended.
    pub fn restart_node(&mut self, node: usize) {
        let listen = self.listen[node - 1].address().unwrap().to_string();
        let service = self.shard_node(node, "test", &self.data_dir(node), &listen);
        self.probed[node - 1] = service.addresses().1.unwrap();
        self.nodes[node - 1] = service;
    }

    /// Replaces etcd by a new, empty one. The processes are not notified.
    pub async fn replace_etcd(&mut self) {
        self.etcd = Etcd::start().await.unwrap();
    }

    pub fn add_router(&mut self) {
        let mut arguments = self.shared("test");
        let probed = self.router_probed.as_str();
        arguments.extend(["--listen", "127.0.0.1:0", "--metrics-listen", probed].map(str::to_owned));
        self.router =
            Some(Service::spawn(program("fulcrum-router"), &arguments, &self.gate_settings(), self.log("router")));
    }

    /// Starts another router that ignores `gate_settings`. This router requires no tokens and sends none.
    pub fn other_router(&self) -> Service {
        let mut arguments = self.shared("test");
        arguments.extend(["--listen", "127.0.0.1:0"].map(str::to_owned));
        Service::spawn(program("fulcrum-router"), &arguments, &[], self.log("other-router"))
    }

    /// Starts a stand-alone coordinator.
    pub fn coordinator(&self) -> Service {
        let mut arguments = self.shared("test");
        let own = ["--listen", "127.0.0.1:0", "--metrics-listen", &self.coordinator_probed];
        arguments.extend(own.map(str::to_owned));
        Service::spawn(program("fulcrum-coordinator"), &arguments, &self.gate_settings(), self.log("coordinator"))
    }

    /// Waits until the router serves.
    pub fn wait_for_router(&mut self) {
        self.router_address = self.router.as_ref().unwrap().address();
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
        let mut command = Command::new(program("fulcrum"));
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
        let nodes = self.nodes.iter().map(Service::log);
        nodes.chain(self.router.iter().map(Service::log)).collect::<Vec<_>>().join("\n--\n")
    }
}

/// Returns the path of a program that cargo has built beside this test.
pub fn program(name: &str) -> &'static str {
    let path = std::env::current_exe().unwrap().ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is missing; build it with `cargo build`", path.display());
    path.display().to_string().leak()
}
