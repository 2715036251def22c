//! Arguments of `fulcrum setup`.

use crate::commands::setup::Machine;
use clap::{Args, Subcommand, value_parser};
use std::path::PathBuf;

/// Subcommands of `fulcrum setup`.
#[derive(Debug, Subcommand)]
pub enum SetupCommand {
    /// Write a folder for each machine of a new cluster, and for a client
    #[command(after_help = "Example:\n  fulcrum setup create cluster db1=a db2=b db3=c")]
    Create(SetupMachinesArgs),
    /// Write the folders of additional machines
    #[command(after_help = "Example:\n  fulcrum setup add cluster db4=a")]
    Add(SetupMachinesArgs),
    /// Replace the certificates in all folders
    #[command(after_help = "Example:\n  fulcrum setup renew cluster")]
    Renew(SetupArgs),
}

/// Arguments of all subcommands of `fulcrum setup`.
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Directory for the folders
    pub dir: PathBuf,
    /// Validity of the certificates in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = value_parser!(u64).range(1..=3650))]
    pub days: u64,
}

/// Arguments of `fulcrum setup create` and `fulcrum setup add`.
#[derive(Debug, Args)]
pub struct SetupMachinesArgs {
    /// The directory, and the validity of the certificates.
    #[command(flatten)]
    pub setup: SetupArgs,
    /// DNS name or IPv4 address of each machine, and its zone
    #[arg(required = true, value_name = "HOST=ZONE")]
    pub machines: Vec<Machine>,
    /// Number of shard-nodes on each of these machines. A node uses about one core
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..=48))]
    pub nodes_per_machine: u16,
}
