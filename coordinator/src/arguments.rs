//! The arguments and settings of `fulcrum-coordinator`. A flag overrides every other source of the same setting.

use clap::Parser;
use fulcrum_server::config::Overrides;
use fulcrum_server::config::ServerConfig;
use fulcrum_server::process::arguments::{CommonArgs, after_help};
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

fulcrum_server::declare_settings!(CoordinatorSettings { coordinator: ServerConfig });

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
