//! Arguments of `fulcrum import` and `fulcrum export`.

use super::ReadArgs;
use crate::records::{Format, Layout};
use clap::{Args, value_parser};
use std::path::PathBuf;

/// Arguments of `fulcrum import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// File to import. `-` reads standard input
    pub file: PathBuf,
    /// The format of the file, and where it has its keys and values
    #[command(flatten)]
    pub layout: Layout,
    /// Check the whole file and show its first keys, without contacting the cluster
    #[arg(long)]
    pub dry_run: bool,
    /// Skip malformed and rejected records instead of stopping at the first one
    #[arg(long)]
    pub keep_going: bool,
    /// Replace different values. Of several records with one key, the last wins [default: stop at a different value]
    #[arg(long, conflicts_with = "if_absent")]
    pub replace: bool,
    /// Write only the keys that have no value
    #[arg(long)]
    pub if_absent: bool,
    /// Leaderless keyspaces: store consecutive rows with the same key as siblings [default: only those of an export]
    #[arg(long)]
    pub siblings: bool,
    /// Records per batch [default: 1024, or 256 in a leaderless keyspace]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=1024))]
    pub batch: Option<u16>,
    /// Maximum number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u64).range(1..=64))]
    pub parallel: u64,
}

/// Arguments of `fulcrum export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// File to write. `-` writes to standard output. A name that ends in .gz selects gzip compression
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// File format: tsv, jsonl or csv [default: detected from the file name, else tsv]
    #[arg(long, hide_possible_values = true)]
    pub format: Option<Format>,
    /// Only keys with this prefix
    #[arg(long)]
    pub prefix: Option<String>,
    /// Read from a snapshot, and print the token of a watch for all later writes
    #[arg(long, conflicts_with_all = ["level", "accept", "read_quorum"])]
    pub snapshot: bool,
    /// Accept parts of transactions, for example from a cluster that cannot write
    #[arg(long, conflicts_with = "snapshot")]
    pub allow_torn: bool,
    /// Consistency of the reads
    #[command(flatten)]
    pub read: ReadArgs,
}
