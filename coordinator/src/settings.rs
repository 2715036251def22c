//! The arguments and settings of `fulcrum-coordinator`. A flag overrides every other source of the same setting.

use clap::Parser;
use fulcrum_api::config::{ConfigError, Validate, list};
use fulcrum_cluster::ClusterId;
use fulcrum_coordinator::CoordinatorConfig;
use fulcrum_metadata::etcd::EtcdConfig;
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::config::{Overrides, load};
use fulcrum_server::process::arguments::{CommonArgs, after_help, cluster, in_section};
use fulcrum_server::telemetry::TelemetryConfig;
use fulcrum_server::tls::TlsConfig;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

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

/// All settings of `fulcrum-coordinator`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CoordinatorSettings {
    /// The name of the cluster.
    pub cluster_id: String,
    /// Addresses of shard-nodes, for a start without etcd. If empty, the process uses those of its last run.
    #[serde(deserialize_with = "list")]
    pub nodes: Vec<String>,
    /// The coordinator.
    pub coordinator: CoordinatorConfig,
    /// Authentication and authorization.
    pub auth: AuthConfig,
    /// Audit log of operator commands.
    pub audit: AuditConfig,
    /// Encryption of all connections except those to the metadata store.
    pub tls: TlsConfig,
    /// The metadata store.
    pub etcd: EtcdConfig,
    /// Logs and traces.
    pub telemetry: TelemetryConfig,
}

impl Default for CoordinatorSettings {
    fn default() -> Self {
        Self {
            cluster_id: "fulcrum".to_owned(),
            nodes: Vec::new(),
            coordinator: CoordinatorConfig::default(),
            auth: AuthConfig::default(),
            audit: AuditConfig::default(),
            tls: TlsConfig::default(),
            etcd: EtcdConfig::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

impl Validate for CoordinatorSettings {
    fn validate(&self) -> Result<(), ConfigError> {
        self.cluster()?;
        self.auth.validate()?;
        self.tls.validate()?;
        in_section("coordinator", self.coordinator().validate())?;
        self.etcd.validate()?;
        self.telemetry.validate()
    }
}

impl CoordinatorSettings {
    /// Returns the `coordinator` section, with the shared sections `tls`, `auth` and `audit` copied into it.
    #[must_use]
    pub fn coordinator(&self) -> CoordinatorConfig {
        CoordinatorConfig {
            tls: self.tls.clone(),
            auth: self.auth.clone(),
            audit: self.audit.clone(),
            ..self.coordinator.clone()
        }
    }

    /// Returns the cluster's name.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn cluster(&self) -> Result<ClusterId, ConfigError> {
        cluster(&self.cluster_id)
    }

    /// Loads the settings from all sources.
    ///
    /// # Errors
    /// A setting is invalid. The error names its key and its source.
    pub fn load(arguments: &CoordinatorArguments) -> Result<Self, ConfigError> {
        load(arguments.common.config.as_deref(), &arguments.overrides())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_server::config::load_from;

    #[test]
    fn public_ports_need_insecure_listen() {
        for port in ["--listen", "--metrics-listen"] {
            let arguments = CoordinatorArguments::parse_from(["c", port, "0.0.0.0:2"]);
            let refused = load_from::<CoordinatorSettings>(None, [], &arguments.overrides()).unwrap_err();
            assert!(refused.to_string().contains("insecure_listen"), "{refused}");
        }
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        <CoordinatorArguments as clap::CommandFactory>::command().debug_assert();
    }
}
