//! Arguments of `fulcrum node` and `fulcrum placement`.

use super::positive;
use clap::{ArgGroup, Args, Subcommand};
use fulcrum_api::config::duration;
use fulcrum_server::memory::ByteSize;
use std::time::Duration;

/// Subcommands of `fulcrum node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Move all replicas away from nodes, and wait until they are empty
    #[command(after_help = "Example:\n  fulcrum node drain n2 --within 30m")]
    Drain {
        /// The nodes, for example n2 n3
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Cancel the drain. Replicas and primaries that have moved stay on their new nodes
        #[arg(long)]
        abort: bool,
        /// How long to wait. The drain continues after that
        #[arg(long, default_value = "10m", value_parser = positive, value_name = "TIME")]
        within: Duration,
    },
    /// Check that the cluster can spare a node. Exits with 4 otherwise
    ///
    /// All other replicas of its groups must be in sync, and the groups must be able to fail over.
    #[command(after_help = "Example:\n  fulcrum node can-stop n2")]
    CanStop(CanStopArgs),
    /// Remove a drained and stopped node from the cluster map
    #[command(after_help = "Example:\n  fulcrum node remove n2")]
    Remove {
        /// The node, for example n2
        node: String,
    },
}

/// Arguments of `fulcrum node can-stop`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("stopping").args(["nodes", "machine"]).multiple(true)))]
pub struct CanStopArgs {
    /// The nodes that stop together, for example n2 [default: each node, one at a time]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Check that all nodes of this machine can stop together, or those of them that are named
    #[arg(long, value_name = "NAME")]
    pub machine: Option<String>,
    /// After a successful check, other checks count the nodes as down until they restart, for at most TIME (1s to 1h)
    #[arg(long, value_parser = positive, value_name = "TIME", requires = "stopping")]
    pub reserve: Option<Duration>,
}

/// Subcommands of `fulcrum placement`.
#[derive(Debug, Subcommand)]
pub enum PlacementCommand {
    /// Show the placement settings
    #[command(after_help = "Example:\n  fulcrum placement show")]
    Show,
    /// Change the given placement settings
    #[command(after_help = "Example:\n  fulcrum placement set --rebuild-after 15m")]
    Set(PlacementSetArgs),
}

/// Arguments of `fulcrum placement set`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct PlacementSetArgs {
    /// How long a node may be down before its replicas are rebuilt on other nodes
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub rebuild_after: Option<Duration>,
    /// Maximum number of replicas that one machine sends at a time, and that it receives
    #[arg(long, value_name = "N")]
    pub rebuilds: Option<u32>,
    /// Time in which balancing may transfer one primary per 16 groups. 0s disables balancing of primaries and replicas
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    pub rebalance_interval: Option<Duration>,
    /// How long the nodes must be unbalanced before replicas are relocated. 0s keeps replicas where they are
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    pub rebalance_after: Option<Duration>,
    /// How long balancing pauses after a failover
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    pub failover_cooldown: Option<Duration>,
    /// No group splits for a size below this, for example 64MiB
    #[arg(long, value_name = "SIZE")]
    pub split_min_bytes: Option<ByteSize>,
    /// A group above this size splits, however large its keyspace is
    #[arg(long, value_name = "SIZE")]
    pub split_max_bytes: Option<ByteSize>,
    /// No group splits for a load below this many requests per second
    #[arg(long, value_name = "N")]
    pub split_load: Option<u64>,
}
