//! Runs a private etcd for tests: one member on free loopback ports, with a temporary data directory.
//!
//! The etcd binary is the first of these that exists: the file in the environment variable `FULCRUM_ETCD`, `etcd` on
//! the path, or the copy that `cargo xtask test` downloads to `target/etcd`. If none exists, tests that need etcd fail
//! with a message. `FULCRUM_ETCD=none` skips them. If etcd is unavailable outside CI, `cargo xtask test` sets
//! `FULCRUM_ETCD=none` and prints a notice.

mod certificates;

pub use certificates::{Authority, Holds, Signed};

use crate::etcd::{EtcdConfig, EtcdMetadata};
use fulcrum_api::sockets::ReservedPort;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Maximum number of health checks while etcd starts. They span 30 s, because the machine can be heavily loaded.
const START_LOOKS: u32 = 1500;
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Number of attempts to start etcd. An attempt can fail because another process takes a reserved port before etcd
/// binds it.
const START_ATTEMPTS: u32 = 3;

/// Options for a test etcd that differ from the defaults.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// Server certificate. With it, clients connect through TLS.
    pub certificate: Option<Signed>,
    /// Certificate authority for client certificates. If set, clients must present a certificate that it signed.
    pub clients_authority: Option<PathBuf>,
    /// Additional command line arguments.
    pub arguments: Vec<String>,
}

/// A private etcd. The process is killed when this value is dropped.
pub struct Etcd {
    program: PathBuf,
    setup: Setup,
    directory: TempDir,
    clients: ReservedPort,
    peers: ReservedPort,
    /// Address of the health check, without TLS.
    health: ReservedPort,
    child: Option<Child>,
}

/// Path of the etcd program. `None` if `FULCRUM_ETCD` is `none`, which skips the tests.
///
/// # Panics
/// If there is no program and `FULCRUM_ETCD` is not `none`.
#[must_use]
pub fn program() -> Option<PathBuf> {
    let named = std::env::var_os("FULCRUM_ETCD");
    if named.as_deref().is_some_and(|named| named == "none") {
        return None;
    }
    if let Some(named) = named.map(PathBuf::from) {
        assert!(named.is_file(), "FULCRUM_ETCD is {}, which is not a file", named.display());
        return Some(named);
    }
    let fetched = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/etcd/usr/bin/etcd");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|folder| folder.join("etcd"));
    let found = on_path.chain([fetched]).find(|program| program.is_file());
    Some(
        found.expect(
            "this test needs etcd; run `cargo xtask test`, which downloads it, or set FULCRUM_ETCD to its path",
        ),
    )
}

fn at(port: &ReservedPort) -> SocketAddr {
    port.address().unwrap()
}

impl Setup {
    fn own_arguments(&self) -> Vec<String> {
        let mut arguments = self.arguments.clone();
        let files = |flag: &str, file: &Path| [flag.to_owned(), file.display().to_string()];
        if let Some(signed) = &self.certificate {
            arguments.extend(files("--cert-file", &signed.certificate));
            arguments.extend(files("--key-file", &signed.key));
        }
        if let Some(authority) = &self.clients_authority {
            arguments.push("--client-cert-auth".to_owned());
            arguments.extend(files("--trusted-ca-file", authority));
        }
        arguments
    }
}

impl Etcd {
    /// Starts an etcd with the default options. Returns `None` if `FULCRUM_ETCD` is `none`, which skips the tests.
    ///
    /// # Panics
    /// If etcd does not start.
    pub async fn start() -> Option<Self> {
        Self::start_as(Setup::default()).await
    }

    /// Starts an etcd with the given options. Returns `None` if `FULCRUM_ETCD` is `none`, which skips the tests.
    ///
    /// # Panics
    /// If etcd does not start.
    pub async fn start_as(setup: Setup) -> Option<Self> {
        let program = program()?;
        for attempt in 1.. {
            let mut etcd = Self {
                program: program.clone(),
                setup: setup.clone(),
                directory: tempfile::tempdir().unwrap(),
                clients: ReservedPort::any().unwrap(),
                peers: ReservedPort::any().unwrap(),
                health: ReservedPort::any().unwrap(),
                child: None,
            };
            if etcd.run().await {
                return Some(etcd);
            }
            assert!(attempt < START_ATTEMPTS, "etcd does not start: {}", etcd.log());
        }
        None
    }

    /// Starts or restarts the process. Returns `false` if it does not become healthy.
    async fn run(&mut self) -> bool {
        let (clients, peers) = (self.endpoint(), format!("http://{}", at(&self.peers)));
        let log = File::options().create(true).append(true).open(self.log_file()).unwrap();
        let child = Command::new(&self.program)
            .args(["--name", "test", "--initial-cluster", &format!("test={peers}")])
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--listen-metrics-urls", &format!("http://{}", at(&self.health))])
            .args(["--heartbeat-interval", "50", "--election-timeout", "500"])
            .args(self.setup.own_arguments())
            .arg("--data-dir")
            .arg(self.directory.path().join("data"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.child = Some(child);
        for _ in 0..START_LOOKS {
            if self.child.as_mut().is_none_or(|child| child.try_wait().unwrap().is_some()) {
                return false;
            }
            if self.is_healthy().unwrap_or(false) {
                return true;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        false
    }

    fn is_healthy(&self) -> std::io::Result<bool> {
        let mut stream = TcpStream::connect(at(&self.health))?;
        stream.set_read_timeout(Some(ANSWER_WITHIN))?;
        stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer.contains("\"health\":\"true\""))
    }

    fn log_file(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// The URL for clients.
    #[must_use]
    pub fn endpoint(&self) -> String {
        let scheme = self.setup.certificate.as_ref().map_or("http", |_| "https");
        format!("{scheme}://{}", at(&self.clients))
    }

    /// Settings for a connection to this etcd.
    #[must_use]
    pub fn config(&self) -> EtcdConfig {
        EtcdConfig { endpoints: vec![self.endpoint()], ..EtcdConfig::default() }
    }

    /// Creates a metadata store over this etcd.
    #[must_use]
    pub fn metadata(&self) -> EtcdMetadata {
        EtcdMetadata::new(self.config()).unwrap()
    }

    /// Kills the process and keeps its data.
    ///
    /// # Panics
    /// If the process cannot be killed.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Kills the process and deletes its data.
    ///
    /// # Panics
    /// If one of these steps fails.
    pub fn lose_data(&mut self) {
        self.stop();
        std::fs::remove_dir_all(self.directory.path().join("data")).unwrap();
    }

    /// Saves a snapshot, as an operator would. Returns its path for [`Etcd::restore`].
    ///
    /// # Panics
    /// If the snapshot cannot be saved.
    pub async fn save_snapshot(&mut self, name: &str) -> PathBuf {
        let snapshot = self.directory.path().join(name);
        if let Some(mut etcdctl) = self.etcdctl() {
            let endpoint = self.endpoint();
            run(etcdctl.args(["--endpoints", &endpoint, "snapshot", "save"]).arg(&snapshot));
            return snapshot;
        }
        // Without `etcdctl`, copy the data directory, as a volume snapshot would.
        self.stop();
        copy(&self.directory.path().join("data"), &snapshot);
        self.start_again().await;
        snapshot
    }

    /// Kills the process and restarts it from a snapshot, on the same ports.
    ///
    /// # Panics
    /// If a step fails.
    pub async fn restore(&mut self, snapshot: &Path) {
        self.lose_data();
        let data = self.directory.path().join("data");
        match self.etcdctl() {
            Some(mut etcdctl) => {
                let peers = format!("http://{}", at(&self.peers));
                etcdctl.args(["snapshot", "restore"]).arg(snapshot);
                etcdctl.args(["--name", "test", "--initial-advertise-peer-urls", &peers]);
                etcdctl.args(["--initial-cluster", &format!("test={peers}"), "--data-dir"]);
                run(etcdctl.arg(data));
            }
            None => copy(snapshot, &data),
        }
        self.start_again().await;
    }

    /// Returns a command for the `etcdctl` next to the etcd binary, if there is one.
    fn etcdctl(&self) -> Option<Command> {
        let beside = self.program.with_file_name("etcdctl");
        let mut command = Command::new(Some(beside).filter(|program| program.is_file())?);
        command.env("ETCDCTL_API", "3");
        Some(command)
    }

    /// Restarts the process with its data, on the same ports.
    ///
    /// # Panics
    /// If it does not become healthy.
    pub async fn start_again(&mut self) {
        assert!(self.run().await, "etcd does not restart: {}", self.log());
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-r").args([from, to]));
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.stop();
    }
}
