//! Starts a second cluster that requires TLS, client certificates and tokens.
//!
//! The cluster has one shard-node and one router. It shares the etcd of the first cluster, under a different cluster
//! id. Environment variables give the tests the router's address, the cluster's certificates, certificates from a
//! different CA, and the root token.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::cluster::wait::until;
use crate::http;
use crate::process::{Background, output_of, succeeds};

const CLUSTER: &str = "secured";
const READY_WITHIN: Duration = Duration::from_secs(30);
const PROBE_WITHIN: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;
/// Offset from the base port to the first port of the secured cluster. The offset is above all ports of the main test
/// cluster.
const PORTS_AT: u16 = 180;

/// The running processes of the cluster that requires TLS and tokens. Dropping this value kills them.
pub(super) struct Secured {
    folder: PathBuf,
    router: String,
    root_token: String,
    running: Vec<Background>,
}

impl Secured {
    /// Creates certificates and secrets, starts both processes, and waits until they are ready.
    ///
    /// # Errors
    /// A file could not be written, or a process did not become ready.
    pub(super) fn start(folder: PathBuf, programs: &Path, etcd: &str, base_port: u16) -> Result<Self> {
        if folder.exists() {
            std::fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()))?;
        }
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let fulcrum = || Command::new(programs.join("fulcrum"));
        for name in ["certs", "strangers"] {
            succeeds(fulcrum().args(["cert", "dev", "--dir"]).arg(folder.join(name)))?;
        }
        let secret = |kind: &str| -> Result<String> {
            let text = output_of(fulcrum().args(["token", "generate", kind]))?;
            Ok(String::from_utf8_lossy(&text).into_owned())
        };
        let (internal, root_token) = (secret("internal")?, secret("root")?);
        let write = |name: &str, text: &str| -> Result<PathBuf> {
            let path = folder.join(name);
            std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
            Ok(path)
        };
        let settings = format!(
            "[auth]\nrequired = true\ninternal_secret_file = {:?}\nroot_token_file = {:?}\n",
            write("internal-secret", &internal)?,
            write("root-token", &root_token)?,
        );
        let settings = write("settings.toml", &settings)?;
        let port = base_port + PORTS_AT;
        let mut secured = Self {
            router: format!("127.0.0.1:{}", port + 1),
            root_token: root_token.trim().to_owned(),
            folder,
            running: Vec::new(),
        };
        let node = secured.folder.join("node-1");
        let node = ["--node", "1", "--data-dir", node.to_str().context("the path of the data folder is not UTF-8")?];
        for (program, port, own) in [("fulcrum-shard-node", port, &node[..]), ("fulcrum-router", port + 1, &[])] {
            println!("starting {program} with TLS");
            let mut command = Command::new(programs.join(program));
            command.args(["--etcd", etcd, "--cluster-id", CLUSTER]).args(own);
            command.args(["--listen", &format!("127.0.0.1:{port}")]);
            command.args(["--metrics-listen", &metrics(port)]);
            command.arg("--config").arg(&settings);
            secured.spawn(command, program, port)?;
        }
        Ok(secured)
    }

    fn spawn(&mut self, mut command: Command, name: &str, port: u16) -> Result<()> {
        for (flag, file) in [("--tls-ca", "ca.pem"), ("--tls-cert", "service.pem"), ("--tls-key", "service.key")] {
            command.arg(flag).arg(self.certificates().join(file));
        }
        let path = self.folder.join(format!("{name}.log"));
        let log = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        command.stdout(log.try_clone()?).stderr(log);
        let mut started = Background::start(&mut command)?;
        let ready = until(READY_WITHIN, || {
            let response = http::get(&metrics(port), "/readyz", PROBE_WITHIN, MAX_RESPONSE_BYTES);
            let ready = response.is_ok_and(|response| response.is_ok());
            let has_ended = !matches!(started.ended(), Ok(None));
            (ready || has_ended).then_some(ready)
        });
        self.running.push(started);
        if ready != Some(true) {
            bail!("{name} is not ready; see {}", path.display());
        }
        Ok(())
    }

    /// The folder with the certificates of the cluster.
    pub(super) fn certificates(&self) -> PathBuf {
        self.folder.join("certs")
    }

    /// Sets the environment variables that describe this cluster to a client.
    pub(super) fn describe(&self, command: &mut Command) {
        command
            .env("FULCRUM_SECURED_ROUTER", &self.router)
            .env("FULCRUM_CERTS", self.certificates())
            .env("FULCRUM_STRANGERS", self.folder.join("strangers"))
            .env("FULCRUM_ROOT_TOKEN", &self.root_token);
    }
}

fn metrics(port: u16) -> String {
    format!("127.0.0.1:{}", port + 10)
}
