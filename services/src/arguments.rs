//! Command-line arguments and their `--help` texts. A flag overrides every other source of the same setting.

use clap::{Args, Parser};
use fulcrum_common::config::Overrides;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The end of the `--help` text of all processes.
const SETTINGS: &str = "\
Settings are read from the --config file (TOML), the environment and flags. Later sources override earlier ones.
In the environment, the setting `section.key` is FULCRUM__SECTION__KEY, for example FULCRUM__ETCD__ENDPOINTS.
Unknown settings are errors. docs/operations.md lists all settings.

When the process is ready, it prints one line of JSON to standard output. Logs go to standard error.
SIGTERM or Ctrl-C starts an orderly shutdown. A second signal stops the process immediately.

Exit codes:
  0  orderly shutdown
  1  cannot start or continue; the last line gives the reason
  2  invalid arguments or settings";

/// The end of the `--help` text of one process.
fn after_help(example: &str) -> String {
    format!("Example:\n  {example}\n\n{SETTINGS}")
}

/// A shard-node of a cluster: stores, replicates and serves the replicas of many groups.
#[derive(Debug, Parser)]
#[command(name = "fulcrum-shard-node", version)]
#[command(after_help = after_help("fulcrum-shard-node --node 1 --data-dir /var/lib/fulcrum --etcd http://127.0.0.1:2379"))]
pub struct ShardNodeArguments {
    /// Number of this node in the cluster, 1 or more; must not change between restarts
    #[arg(long, value_name = "N")]
    pub node: Option<u64>,
    /// Data directory; rejected if it belongs to another node or cluster
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for clients, routers and other nodes; port 0 selects a free one [default: 127.0.0.1:7401]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Address that other processes connect to, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Failure zone of this node; the replicas of a group are placed in different zones
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Arguments that all processes have.
    #[command(flatten)]
    pub common: CommonArgs,
}

/// A router of a cluster: the stateless server that clients connect to.
#[derive(Debug, Parser)]
#[command(name = "fulcrum-router", version)]
#[command(after_help = after_help("fulcrum-router --etcd http://127.0.0.1:2379"))]
pub struct RouterArguments {
    /// Listen address for clients; port 0 selects a free one [default: 127.0.0.1:7400]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Listen address for the read-only web console; not served if omitted
    #[arg(long, value_name = "ADDR")]
    pub console_listen: Option<SocketAddr>,
    /// Addresses of shard-nodes, separated by commas, for a start without etcd [default: those of the last run]
    #[arg(long, value_name = "HOST:PORT,...")]
    pub nodes: Option<String>,
    /// Arguments that all processes have.
    #[command(flatten)]
    pub common: CommonArgs,
}

/// A coordinator of a cluster: serves only transactions. Every router also has a coordinator in its own process.
#[derive(Debug, Parser)]
#[command(name = "fulcrum-coordinator", version)]
#[command(after_help = after_help("fulcrum-coordinator --etcd http://127.0.0.1:2379"))]
pub struct CoordinatorArguments {
    /// Listen address for clients; port 0 selects a free one [default: 127.0.0.1:7450]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Addresses of shard-nodes, separated by commas, for a start without etcd [default: those of the last run]
    #[arg(long, value_name = "HOST:PORT,...")]
    pub nodes: Option<String>,
    /// Arguments that all processes have.
    #[command(flatten)]
    pub common: CommonArgs,
}

/// Arguments that all processes have.
#[derive(Debug, Args)]
pub struct CommonArgs {
    /// Configuration file (TOML)
    #[arg(long, env = "FULCRUM_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Name of the cluster; the first process that uses a name creates the cluster [default: fulcrum]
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
    fn overrides(&self, section: &str, cluster_id: &str) -> Overrides {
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

impl ShardNodeArguments {
    /// Converts the arguments to settings.
    #[must_use]
    pub fn overrides(&self) -> Overrides {
        self.common
            .overrides("shard_node", "shard_node.cluster_id")
            .set("shard_node.node", self.node)
            .set("shard_node.data_dir", self.data_dir.as_ref().map(|path| path.display()))
            .set("shard_node.listen", self.listen)
            .set("shard_node.advertise", self.advertise.as_ref())
            .set("shard_node.zone", self.zone.as_ref())
    }
}

impl RouterArguments {
    /// Converts the arguments to settings.
    #[must_use]
    pub fn overrides(&self) -> Overrides {
        self.common
            .overrides("router", "cluster_id")
            .set("nodes", self.nodes.as_ref())
            .set("router.listen", self.listen)
            .set("router.console_listen", self.console_listen)
    }
}

impl CoordinatorArguments {
    /// Converts the arguments to settings.
    #[must_use]
    pub fn overrides(&self) -> Overrides {
        self.common
            .overrides("coordinator", "cluster_id")
            .set("nodes", self.nodes.as_ref())
            .set("coordinator.listen", self.listen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_definitions_are_valid() {
        ShardNodeArguments::command().debug_assert();
        RouterArguments::command().debug_assert();
        CoordinatorArguments::command().debug_assert();
    }
}
