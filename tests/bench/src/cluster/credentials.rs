//! The certificates and tokens of a cluster, and the command `fulcrum` that uses them.

use super::ClusterOptions;
use super::sandbox::Sandbox;
use anyhow::{Result, ensure};
use fulcrum_client::{Config, Tls, Token};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::time::sleep;

// `Sandbox::launch` stores the output of a command in a file with the extension `out`.
const INTERNAL_SECRET: &str = "internal.out";
const ROOT_TOKEN: &str = "root.out";
const APPLICATION_TOKEN: &str = "application.out";
const POLL_EVERY: Duration = Duration::from_millis(10);

/// The files in a sandbox with which services and clients authenticate.
#[derive(Clone)]
pub(super) struct Credentials {
    directory: PathBuf,
    /// The path of `fulcrum`.
    program: PathBuf,
}

impl Credentials {
    /// Creates the certificates, the internal secret and the root token.
    pub(super) async fn create(sandbox: &Sandbox, options: &ClusterOptions) -> Result<Self> {
        let program = options.programs()?.join("fulcrum");
        run(sandbox, "certificates", Command::new(&program), "cert dev --dir .").await?;
        run(sandbox, "internal", Command::new(&program), "token generate internal").await?;
        run(sandbox, "root", Command::new(&program), "token generate root").await?;
        Ok(Self { directory: sandbox.path().to_owned(), program })
    }

    /// Creates the token for [`Credentials::of_application`].
    pub(super) async fn admit_application(&self, sandbox: &Sandbox, router: &str) -> Result<()> {
        self.fulcrum(sandbox, router, "application", "token create application --right *:read --right *:write").await
    }

    /// Returns the environment variables with which a service requires TLS and tokens.
    pub(super) fn of_services(&self) -> [(&'static str, OsString); 6] {
        let path = |file| self.directory.join(file).into_os_string();
        [
            ("FULCRUM__TLS__CA", path("ca.pem")),
            ("FULCRUM__TLS__CERT", path("service.pem")),
            ("FULCRUM__TLS__KEY", path("service.key")),
            ("FULCRUM__AUTH__REQUIRED", "true".into()),
            ("FULCRUM__AUTH__INTERNAL_SECRET_FILE", path(INTERNAL_SECRET)),
            ("FULCRUM__AUTH__ROOT_TOKEN_FILE", path(ROOT_TOKEN)),
        ]
    }

    /// Gives a client all rights.
    pub(super) fn of_operator(&self, config: Config) -> Result<Config> {
        self.of_client(config, ROOT_TOKEN)
    }

    /// Gives a client the rights to read and write. The result shares no connection with that of another call.
    pub(super) fn of_application(&self, config: Config) -> Result<Config> {
        self.of_client(config, APPLICATION_TOKEN)
    }

    fn of_client(&self, config: Config, token: &str) -> Result<Config> {
        let path = |file| self.directory.join(file);
        let tls = Tls::by(path("ca.pem")).certificate(path("client.pem"), path("client.key"));
        Ok(config.tls(tls)?.token(Token::from_file(path(token))?))
    }

    /// Runs `fulcrum` with all rights to its end. `name` names its log. Whitespace separates the arguments.
    pub(super) async fn fulcrum(&self, sandbox: &Sandbox, router: &str, name: &str, arguments: &str) -> Result<()> {
        let mut command = Command::new(&self.program);
        command.args(["--router", router, "--token-file", ROOT_TOKEN]);
        command.args(["--tls-ca", "ca.pem", "--tls-cert", "client.pem", "--tls-key", "client.key"]);
        run(sandbox, name, command, arguments).await
    }
}

/// Runs a command without blocking the thread, which also serves the links between the zones.
async fn run(sandbox: &Sandbox, name: &str, mut command: Command, arguments: &str) -> Result<()> {
    command.args(arguments.split_whitespace());
    let mut process = sandbox.launch(name, command)?;
    loop {
        if let Some(status) = process.exit_status() {
            ensure!(status.success(), "`fulcrum {arguments}` failed ({status}): {}", process.log());
            return Ok(());
        }
        sleep(POLL_EVERY).await;
    }
}
