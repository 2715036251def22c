//! Starts a second cluster that requires TLS, client certificates and tokens.
//!
//! The cluster has one shard-node and one router. It shares the etcd of the first cluster, under a different cluster
//! id. Environment variables give the tests the router's address, the cluster's certificates, certificates from a
//! different CA, and the root token.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use fulcrum_test_support::cluster::{Launcher, Role};

use crate::cluster::plan::Member;
use crate::cluster::{Cluster, Ledger, begin, down};
use crate::process::{output_of, succeeds};
use crate::workspace::remove_folder;

const CLUSTER: &str = "secured";
/// Offset from the base port to the first port of the secured cluster. The first cluster leaves this port, the next
/// one and their metrics ports free.
const PORTS_AT: u16 = 80;

/// The running processes of the cluster that requires TLS and tokens. Dropping this value stops them.
pub(super) struct Secured {
    folder: PathBuf,
    router: String,
    root_token: String,
}

impl Secured {
    /// Creates certificates and secrets, starts both processes, and waits until they are ready.
    ///
    /// # Errors
    /// A file could not be written, or a process did not become ready.
    pub(super) fn start(folder: PathBuf, first: &Cluster) -> Result<Self> {
        // An interrupted run may have left processes behind.
        down(&folder)?;
        remove_folder(&folder)?;
        begin(&folder, false)?;
        let (programs, plan) = (first.programs.clone(), first.ledger.plan);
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
        let port = plan.base_port + PORTS_AT;
        let node = Member { name: "secured-node".to_owned(), role: Role::Node, number: 1, port };
        let router = Member { name: "secured-router".to_owned(), role: Role::Router, number: 1, port: port + 1 };
        let mut ledger = Ledger::load(&folder)?;
        let secured = Self { router: router.address(), root_token: root_token.trim().to_owned(), folder };
        let launcher = Launcher { programs, etcd: plan.etcd_url(), cluster: CLUSTER.to_owned() };
        for member in [node, router] {
            let mut command = member.service(&launcher, &secured.folder.join("data"));
            command.arg("--config").arg(&settings);
            for (flag, file) in [("--tls-ca", "ca.pem"), ("--tls-cert", "service.pem"), ("--tls-key", "service.key")] {
                command.arg(flag).arg(secured.certificates().join(file));
            }
            ledger.start(&member, command)?;
            ledger.until_ready(&member)?;
        }
        Ok(secured)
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

impl Drop for Secured {
    fn drop(&mut self) {
        if let Err(error) = down(&self.folder) {
            eprintln!("cannot stop the secured cluster: {error:#}");
        }
    }
}
