//! The arguments and settings of `fulcrum-router`. A flag overrides every other source of the same setting.

use clap::Parser;
use fulcrum_router::RouterConfig;
use fulcrum_server::config::Overrides;
use fulcrum_server::process::arguments::{CommonArgs, after_help};
use std::net::SocketAddr;

/// A router of a cluster: the stateless server that clients connect to.
#[derive(Debug, Parser)]
#[command(name = "fulcrum-router", version)]
#[command(after_help = after_help("fulcrum-router --etcd http://127.0.0.1:2379"))]
pub struct RouterArguments {
    /// Listen address for clients; port 0 selects a free one [default: 127.0.0.1:7400]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Zone of this router; it prefers replicas in this zone [default: none; it prefers the nearest replicas]
    #[arg(long)]
    pub zone: Option<String>,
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

impl RouterArguments {
    /// Converts the arguments to settings.
    #[must_use]
    pub fn overrides(&self) -> Overrides {
        self.common
            .overrides("router", "cluster_id")
            .set("nodes", self.nodes.as_ref())
            .set("router.listen", self.listen)
            .set("router.zone", self.zone.as_ref())
            .set("router.console_listen", self.console_listen)
    }
}

fulcrum_server::declare_settings!(RouterSettings { router: RouterConfig });

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_server::config::load_from;

    #[test]
    fn flags_set_the_settings() {
        let flags = ["fulcrum-router", "--listen", "127.0.0.1:0", "--cluster-id", "c2", "--insecure-listen"];
        let arguments = RouterArguments::parse_from(flags);
        let settings: RouterSettings = load_from(None, [], &arguments.overrides()).unwrap();
        assert_eq!((settings.cluster_id.as_str(), settings.router.listen.port()), ("c2", 0));
        assert!(settings.router.insecure_listen);
    }

    #[test]
    fn a_public_metrics_port_needs_insecure_listen() {
        let arguments = RouterArguments::parse_from(["r", "--metrics-listen", "0.0.0.0:2"]);
        let refused = load_from::<RouterSettings>(None, [], &arguments.overrides()).unwrap_err();
        assert!(refused.to_string().contains("router.metrics_listen"), "{refused}");
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        <RouterArguments as clap::CommandFactory>::command().debug_assert();
    }
}
