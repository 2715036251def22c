//! Arguments of `fulcrum lab list` and `fulcrum lab run`.

use clap::{Args, Subcommand};

/// Subcommands of `fulcrum lab`.
#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// List the scenarios by topic
    #[command(after_help = "Example:\n  fulcrum lab list")]
    List,
    /// Play scenarios on a new cluster, and check their effects
    #[command(after_help = "\
Examples:
  fulcrum lab run lose-a-write
  fulcrum lab run --all -o json

The exit code is 1 if a scenario does not show its effect, and 8 if the cluster
breaks a guarantee.")]
    Run(LabRunArgs),
}

/// Arguments of `fulcrum lab run`.
#[derive(Debug, Args)]
pub struct LabRunArgs {
    /// The scenarios, in the order in which to play them. `fulcrum lab list` shows their ids
    #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
    pub ids: Vec<String>,
    /// Play all scenarios
    #[arg(long)]
    pub all: bool,
}
