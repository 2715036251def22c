//! Arguments of `fulcrum import` and `fulcrum export`.

use super::ReadArgs;
use crate::records::Format;
use clap::{Args, value_parser};
use fulcrum_keys::text::unescape;
use std::path::PathBuf;

/// Arguments of `fulcrum import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// File to import. `-` reads standard input
    pub file: PathBuf,
    /// File format: tsv, jsonl or csv [default: detected from the file name, else from the first bytes]
    #[arg(long)]
    pub format: Option<Format>,
    /// Read CSV with a header, and take the keys from this column
    #[arg(long, value_name = "NAME")]
    pub key_column: Option<String>,
    /// CSV: take the values from this column [default: the whole row, as a JSON object of strings]
    #[arg(long, value_name = "NAME", requires = "key_column")]
    pub value_column: Option<String>,
    /// CSV: the character between fields, such as `;` or `\t` [default: a comma]
    #[arg(long, value_name = "CHARACTER", requires = "key_column", value_parser = parse_delimiter)]
    pub delimiter: Option<u8>,
    /// Skip malformed and rejected records instead of stopping at the first one
    #[arg(long)]
    pub keep_going: bool,
    /// Leaderless keyspaces: store consecutive records with the same key as siblings [default: the last record wins]
    #[arg(long)]
    pub siblings: bool,
    /// Records per batch [default: 1024, or 256 in a leaderless keyspace]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=1024))]
    pub batch: Option<u16>,
    /// Maximum number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u64).range(1..=64))]
    pub parallel: u64,
}

fn parse_delimiter(text: &str) -> Result<u8, String> {
    match unescape(text.as_bytes())?[..] {
        [byte] if byte.is_ascii() && !b"\"\r\n".contains(&byte) => Ok(byte),
        _ => Err("must be one ASCII character other than a quote or a line break".to_owned()),
    }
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
    #[arg(long)]
    pub format: Option<Format>,
    /// Only keys with this prefix
    #[arg(long)]
    pub prefix: Option<String>,
    /// Read all keys at one cut, which contains each transaction wholly or not at all
    #[arg(long, conflicts_with_all = ["level", "accept", "read_quorum"])]
    pub snapshot: bool,
    /// Consistency of the reads
    #[command(flatten)]
    pub read: ReadArgs,
}
