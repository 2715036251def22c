//! Arguments of `fulcrum backup`.

use clap::{Args, Subcommand, value_parser};
use std::path::PathBuf;

/// End of `fulcrum backup create --help`.
const CREATE_HELP: &str = "\
The command writes to DIRECTORY.partial and renames it when the backup is complete. If Ctrl-C, SIGTERM
or a full disk stops the command, it removes DIRECTORY.partial and releases the snapshots in the
cluster. After SIGKILL, DIRECTORY.partial remains. It is not a backup: remove it by hand.

Example:
  fulcrum backup create ./backup";

/// End of `fulcrum backup restore --help`.
const RESTORE_HELP: &str = "\
The command first checks the whole backup. If Ctrl-C or SIGTERM stops it, it prints how far it got.
Repeat the command with --over-existing to continue.

Example:
  fulcrum backup restore ./backup --as users=users-restored";

/// Subcommands of `fulcrum backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up all keyspaces as of one moment into a new directory. Each transaction is included completely or not at
    /// all. Leaderless keyspaces are read key by key, not as of one moment
    #[command(after_help = CREATE_HELP)]
    Create(BackupCreateArgs),
    /// Check every file of a backup. Needs no cluster
    #[command(after_help = "Example:\n  fulcrum backup verify ./backup")]
    Verify(BackupVerifyArgs),
    /// Restore a backup into a running cluster, which may have another number of shard groups
    #[command(after_help = RESTORE_HELP)]
    Restore(BackupRestoreArgs),
}

/// Arguments of `fulcrum backup create`.
#[derive(Debug, Args)]
pub struct BackupCreateArgs {
    /// Directory to create. It gets this name only when the backup is complete
    pub directory: PathBuf,
    /// Back up only this keyspace (may be repeated)
    #[arg(long, value_name = "NAME")]
    pub keyspace: Vec<String>,
    /// Read at most this many bytes of keys and values per second [default: unlimited]
    #[arg(long, value_name = "BYTES", value_parser = value_parser!(u64).range(1..))]
    pub rate: Option<u64>,
}

/// Arguments of `fulcrum backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerifyArgs {
    /// Directory of the backup
    pub directory: PathBuf,
}

/// Arguments of `fulcrum backup restore`.
#[derive(Debug, Args)]
pub struct BackupRestoreArgs {
    /// Directory of the backup
    pub directory: PathBuf,
    /// Restore only this keyspace (may be repeated)
    #[arg(long, value_name = "NAME")]
    pub keyspace: Vec<String>,
    /// Restore a keyspace under another name (may be repeated)
    #[arg(long = "as", value_name = "OLD=NEW", value_parser = renaming)]
    pub renamed: Vec<(String, String)>,
    /// Number of shard groups for keyspaces that the command creates [default: as in the backup]
    #[arg(long, value_name = "N")]
    pub groups: Option<u32>,
    /// Replicas per shard group for keyspaces that the command creates [default: as in the backup]
    #[arg(long, value_name = "N")]
    pub replication_factor: Option<u32>,
    /// Also restore into keyspaces that contain data. Keys in the backup are overwritten, other keys stay. Use it to
    /// continue an interrupted restore
    #[arg(long)]
    pub over_existing: bool,
    /// Skip the comparison of the restored keys with the backup
    #[arg(long)]
    pub no_verify: bool,
    /// Maximum number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u64).range(1..=64))]
    pub parallel: u64,
}

fn renaming(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((old, new)) if !old.is_empty() && !new.is_empty() => Ok((old.to_owned(), new.to_owned())),
        _ => Err("expected both names, for example orders=orders-restored".to_owned()),
    }
}
