//! Command-line arguments and their `--help` texts. A flag overrides every other source of the same setting.

use crate::config::Overrides;
use clap::Args;
use fulcrum_api::config::{ConfigError, invalid};
use fulcrum_cluster::ClusterId;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The end of the `--help` text of all processes.
const SETTINGS: &str = "\
Settings are read from the --config file (TOML), the environment and flags. Later sources override earlier ones.
In the environment, the setting `section.key` is FULCRUM__SECTION__KEY, for example FULCRUM__ETCD__ENDPOINTS.
Unknown settings are errors. docs/reference/settings.md lists all settings.

When the process is ready, it prints one line of JSON to standard output. Logs go to standard error.
SIGTERM or Ctrl-C starts an orderly shutdown. A second signal stops the process immediately.

Exit codes:
  0  orderly shutdown, or valid settings with --check
  1  cannot start or continue; the last line gives the reason
  2  invalid arguments or settings";

/// The end of the `--help` text of one process.
#[must_use]
pub fn after_help(example: &str) -> String {
    format!("Example:\n  {example}\n\n{SETTINGS}")
}

/// Arguments that all processes have.
#[derive(Debug, Args)]
pub struct CommonArgs {
    /// Configuration file (TOML)
    #[arg(long, env = "FULCRUM_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Check the settings and exit, without reading certificates or data and without connecting
    #[arg(long)]
    pub check: bool,
    /// Name of the cluster; the first process creates it, unless etcd holds another one [default: fulcrum]
    #[arg(long, value_name = "NAME")]
    pub cluster_id: Option<String>,
    /// Endpoints of etcd, separated by commas [default: http://127.0.0.1:2379]
    #[arg(long, value_name = "URLS")]
    pub etcd: Option<String>,
    /// Listen address for /metrics, /healthz and /readyz; not served if omitted
    #[arg(long, value_name = "ADDR")]
    pub metrics_listen: Option<SocketAddr>,
    /// Allow unencrypted listeners on addresses that other machines can reach
    #[arg(long)]
    pub insecure_listen: bool,
    /// Certificate of this process (PEM); together with --tls-key and --tls-ca, it encrypts all connections
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Certificate of the authority that signs the certificates of all processes and clients (PEM)
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Log filter: `info`, or levels by module as in `info,fulcrum_router=debug`
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// Log format: `human` or `json`
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<String>,
}

impl CommonArgs {
    /// Converts the arguments to settings. `section` is the service's own section of the settings. `cluster_id` is the
    /// key of the setting that holds the cluster's name.
    #[must_use]
    pub fn overrides(&self, section: &str, cluster_id: &str) -> Overrides {
        let insecure = self.insecure_listen.then_some(true);
        let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        Overrides::default()
            .set(cluster_id, self.cluster_id.as_ref())
            .set("etcd.endpoints", self.etcd.as_ref())
            .set(&format!("{section}.metrics_listen"), self.metrics_listen)
            .set(&format!("{section}.insecure_listen"), insecure)
            .set("tls.cert", file(&self.tls_cert))
            .set("tls.key", file(&self.tls_key))
            .set("tls.ca", file(&self.tls_ca))
            .set("telemetry.filter", self.log.as_ref())
            .set("telemetry.format", self.log_format.as_ref())
    }
}

/// Prefixes the key in a validation error with its section, so that operators can find the setting.
///
/// # Errors
/// `refused` is an error.
pub fn in_section(section: &str, refused: Result<(), ConfigError>) -> Result<(), ConfigError> {
    refused.map_err(|error| match error {
        ConfigError::Value { key, reason } => invalid(format!("{section}.{key}"), reason),
        other => other,
    })
}

/// Parses the setting `cluster_id`.
///
/// # Errors
/// The name is invalid.
pub fn cluster(name: &str) -> Result<ClusterId, ConfigError> {
    ClusterId::new(name).map_err(|error| invalid("cluster_id", error.to_string()))
}
