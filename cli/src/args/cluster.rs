//! Arguments of the operator commands `keyspace`, `advise`, `apply`, `metadata`, `status` and `failover`.

use super::{OptionFlags, positive};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

/// Subcommands of `fulcrum keyspace`.
#[derive(Debug, Subcommand)]
pub enum KeyspaceCommand {
    /// Create a keyspace
    #[command(after_help = "Examples:\n  fulcrum keyspace create orders --groups 16 --replication-factor 3\n  \
                            fulcrum keyspace create accounts --mode raft --replication-factor 5\n  \
                            fulcrum keyspace create carts --mode leaderless --write-quorum 1 --read-quorum 1")]
    Create(KeyspaceCreateArgs),
    /// Change the options of a keyspace while it serves requests
    ///
    /// Unless you have customized them, min_in_sync and the default level adjust to the new mode and replication
    /// factor. A mode change from sync or async waits until all replicas are in sync. To cancel the change, run the
    /// command with the old values. A keyspace cannot change to or from leaderless: use export and import.
    #[command(after_help = "Examples:\n  fulcrum keyspace alter orders --mode raft\n  \
                            fulcrum keyspace alter orders --replication-factor 5 --wait 1h")]
    Alter(KeyspaceAlterArgs),
    /// Split the shard groups of a keyspace while it serves requests
    ///
    /// Groups also split by themselves as they grow, and they never merge. The command shows the progress until the
    /// scale ends. After Ctrl-C, the scale continues; repeat the command to wait for it again.
    #[command(after_help = "Examples:\n  fulcrum keyspace scale orders --groups 16\n  \
                            fulcrum keyspace scale orders --cancel")]
    Scale(KeyspaceScaleArgs),
    /// List all keyspaces
    #[command(after_help = "Example:\n  fulcrum keyspace list")]
    List,
    /// Show a keyspace with all its options
    #[command(after_help = "Example:\n  fulcrum keyspace show orders")]
    Show {
        /// Name of the keyspace
        name: String,
    },
    /// Drop a keyspace and delete all its data
    #[command(after_help = "Example:\n  fulcrum keyspace drop orders --yes")]
    Drop {
        /// Name of the keyspace
        name: String,
        /// Do not ask for confirmation. Required without a terminal
        #[arg(long)]
        yes: bool,
        /// Delete the data without finishing transactions. Keys in other keyspaces can stay locked until
        /// `fulcrum txn resolve`
        #[arg(long)]
        force: bool,
    },
}

/// Subcommands of `fulcrum metadata`.
#[derive(Debug, Subcommand)]
pub enum MetadataCommand {
    /// Write the nodes' newest state back to a restored metadata store
    #[command(after_help = "Example:\n  fulcrum metadata repair")]
    Repair {
        /// Repair even if some nodes did not report. If such a node returns, it deletes the keyspaces that only it knew
        #[arg(long)]
        force: bool,
    },
}

/// Subcommands of `fulcrum upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Activate the newest cluster version, and lock out older releases
    #[command(after_help = "Example:\n  fulcrum upgrade finalize")]
    Finalize,
}

/// Arguments of `fulcrum keyspace create`.
#[derive(Debug, Args)]
pub struct KeyspaceCreateArgs {
    /// Name of the keyspace: lower-case letters, digits, - and _
    pub name: String,
    /// The options.
    #[command(flatten)]
    pub options: OptionFlags<false>,
}

/// Arguments of `fulcrum apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// TOML or JSON file with the table `keyspaces`, or - for standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Only show the difference
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation. Required without a terminal
    #[arg(long)]
    pub yes: bool,
    /// How long to wait until all changes are complete. The cluster continues those that have begun
    #[arg(long, value_parser = positive, value_name = "TIME", default_value = "10m")]
    pub wait: Duration,
    /// Only start the changes
    #[arg(long)]
    pub no_wait: bool,
}

/// Arguments of `fulcrum keyspace alter`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub struct KeyspaceAlterArgs {
    /// Name of the keyspace
    pub name: String,
    /// The options to change
    #[command(flatten)]
    pub options: OptionFlags<true>,
    /// How long to wait until the change is complete. The cluster continues the change after this time
    #[arg(long, value_parser = positive, value_name = "TIME", default_value = "1m")]
    pub wait: Duration,
}

/// Arguments of `fulcrum keyspace scale`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true))]
pub struct KeyspaceScaleArgs {
    /// Name of the keyspace
    pub name: String,
    /// The new number of shard groups, from the present number to the keyspace's max_groups
    #[arg(long, group = "change", value_name = "N")]
    pub groups: Option<u32>,
    /// Cancel the scale in progress. The groups that it has added stay
    #[arg(long, group = "change")]
    pub cancel: bool,
    /// Do not wait for the scale to end. `fulcrum status` shows the progress
    #[arg(long)]
    pub no_wait: bool,
}

/// Arguments of `fulcrum advise`.
#[derive(Debug, Args)]
pub struct AdviseArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// Also name the strongest choice that keeps the median of every kind of request within this time
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub within: Option<Duration>,
}

/// Arguments of `fulcrum status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Show only the groups of this keyspace
    pub keyspace: Option<String>,
    /// Use the exit codes of a monitoring plugin: 0 ok, 1 warning, 2 critical, 3 no verdict
    #[arg(long)]
    pub check: bool,
}

/// Subcommands of `fulcrum failover`.
#[derive(Debug, Subcommand)]
pub enum FailoverCommand {
    /// Show the loss certificates: which writes each failover lost
    #[command(after_help = "Example:\n  fulcrum failover report g3 --entries")]
    Report {
        /// Only this group, for example g3
        group: Option<String>,
        /// Also list the lost entries
        #[arg(long)]
        entries: bool,
    },
    /// Restore lost writes, unless their keys have been written since
    #[command(after_help = "Example:\n  fulcrum failover replay g3 --yes")]
    Replay(ReplayArgs),
    /// Accept lost writes: end their alert, and keep their certificates
    #[command(after_help = "Example:\n  fulcrum failover dismiss g3")]
    Dismiss {
        /// The groups, for example g3
        #[arg(required = true, value_name = "GROUP")]
        groups: Vec<String>,
        /// Only writes lost when this epoch began [default: all open losses]
        #[arg(long, value_name = "N")]
        epoch: Option<u64>,
    },
    /// Make another replica the primary, without losing a write
    #[command(after_help = "Example:\n  fulcrum failover promote g3 n2")]
    Promote {
        /// The group, for example g3
        group: String,
        /// Node of the new primary, for example n2 [default: the most advanced backup replica]
        node: Option<String>,
    },
    /// Start a group from one node's data. Can lose acknowledged writes
    ///
    /// Use it after a group has lost in-sync members that it needs (sync, async) or a majority of its voters (raft,
    /// paxos). A leaderless group merges the data that its members have left.
    #[command(after_help = "Example:\n  fulcrum failover force g3 n2 --accept-loss\n  fulcrum failover force --all")]
    Force {
        /// The group, for example g3
        #[arg(required_unless_present = "all")]
        group: Option<String>,
        /// The node to start from, for example n2
        #[arg(required_unless_present = "all")]
        node: Option<String>,
        /// Start every group that cannot start by itself, from its most advanced running replica. Without
        /// --accept-loss, only show the plan
        #[arg(long, conflicts_with_all = ["group", "node"])]
        all: bool,
        /// Confirm that acknowledged writes may be lost
        #[arg(long)]
        accept_loss: bool,
        /// With --all, start nothing unless the plan still has this digest
        #[arg(long, value_name = "DIGEST", conflicts_with_all = ["group", "node"])]
        plan: Option<String>,
    },
}

/// Arguments of `fulcrum failover replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The groups, for example g3
    #[arg(required = true, value_name = "GROUP")]
    pub groups: Vec<String>,
    /// Only writes lost when this epoch began, even if they are closed [default: all open losses, newest first]
    #[arg(long, value_name = "N")]
    pub epoch: Option<u64>,
    /// Also replay writes that were never acknowledged
    #[arg(long)]
    pub never_acknowledged: bool,
    /// Also restore keys that have no value now. They may have been deleted or have expired after the failover
    #[arg(long)]
    pub absent: bool,
    /// Also replay a loss of unknown extent, increments that another attempt may have applied already, and appends
    #[arg(long)]
    pub unverified: bool,
    /// Write the changes instead of only showing them
    #[arg(long)]
    pub yes: bool,
}
