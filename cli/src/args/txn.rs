//! Arguments of `fulcrum txn`.

use super::EncodingArgs;
use clap::{Args, Subcommand, ValueEnum, value_parser};
use fulcrum_types::TransactionId;
use std::path::PathBuf;

/// Subcommands of `fulcrum txn`.
#[derive(Debug, Subcommand)]
pub enum TxnCommand {
    /// Run a script of reads, conditions and writes as one transaction
    Run(TxnRunArgs),
    /// List unfinished transactions
    #[command(after_help = "Example:\n  fulcrum txn list --state all")]
    List(TxnListArgs),
    /// Show the outcome of a transaction
    #[command(after_help = "Example:\n  fulcrum txn show 1764073860123-7-42")]
    Show(TxnShowArgs),
    /// End a transaction that is in doubt
    #[command(after_help = "Example:\n  fulcrum txn resolve 1764073860123-7-42 --abort")]
    Resolve(TxnResolveArgs),
}

/// Script syntax of `fulcrum txn run`, shown by `--help`.
const SCRIPT: &str = "\
Script commands, one per line:
  get KEYSPACE KEY                  print the value
  scan KEYSPACE PREFIX              print the keys with the prefix, which is '' for all keys;
                                    `start KEY`, `end KEY`, `limit N` and `reverse` may follow
  put KEYSPACE KEY VALUE            write the value, which never expires; if `keep-expiry` follows, the key
                                    keeps its expiry
  delete KEYSPACE KEY               delete the key
  delete-range KEYSPACE PREFIX      delete the keys with the prefix; `start KEY` and `end KEY` may follow
  increment KEYSPACE KEY N          add to a counter; `at-least N`, `at-most N` and `ttl TIME` may follow
  append KEYSPACE PREFIX VALUE      add the value to a feed; all appends need one partition key
  if KEYSPACE KEY exists            require that the key has a value
  if KEYSPACE KEY absent            require that the key has no value
  if KEYSPACE KEY = VALUE           require this value
  if KEYSPACE KEY version = N       require this version
  fence KEYSPACE LOCK TOKEN         require that the lock still has this fencing token

Quote words that contain spaces. 'Single quotes' have no escapes. \"Double quotes\" support
\\\\, \\\", \\t, \\n and \\r. A # at the start of a word begins a comment.

A get or scan sees the earlier writes of the script. Conditions check the state before the script.

Exit codes: 4 if a condition did not hold, 5 if the outcome is unknown, 9 if every attempt was aborted.

Example:
  fulcrum txn run -e 'if stock apples = 1' -e 'delete stock apples' -e 'put orders 7 apples'";

/// Arguments of `fulcrum txn run`.
#[derive(Debug, Args)]
#[command(after_help = SCRIPT)]
pub struct TxnRunArgs {
    /// Script file. `-` reads standard input
    #[arg(required_unless_present = "line")]
    pub file: Option<PathBuf>,
    /// One line of the script (may be repeated)
    #[arg(short = 'e', long, value_name = "LINE", conflicts_with = "file", allow_hyphen_values = true)]
    pub line: Vec<String>,
    /// Check the script and count its operations without sending anything
    #[arg(long, visible_alias = "dry-run")]
    pub check: bool,
    /// Maximum number of attempts if other transactions conflict
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u32).range(1..=10_000))]
    pub attempts: u32,
    /// Keys are hexadecimal
    #[arg(long)]
    pub hex_key: bool,
    /// Encoding of the given and printed values
    #[command(flatten)]
    pub encoding: EncodingArgs,
}

/// Which unfinished transactions to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TxnState {
    /// Prepared in a group that does not know the decision
    InDoubt,
    /// Committed, but not yet known to be resolved in every group
    Unresolved,
    /// Both
    All,
}

/// Arguments of `fulcrum txn list`.
#[derive(Debug, Args)]
pub struct TxnListArgs {
    /// Only groups of this keyspace
    pub keyspace: Option<String>,
    /// in-doubt: prepared in a group that does not know the decision. unresolved: committed, but not yet known to be
    /// resolved in every group. all: both
    #[arg(
        long,
        value_enum,
        default_value_t = TxnState::InDoubt,
        hide_possible_values = true
    )]
    pub state: TxnState,
    /// Maximum number of transactions, oldest first
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=100_000))]
    pub limit: u32,
}

/// Arguments of `fulcrum txn show`.
#[derive(Debug, Args)]
pub struct TxnShowArgs {
    /// The transaction, for example 1764073860123-7-42
    pub id: TransactionId,
    /// Keyspace of the first key that the transaction writes. With --key, the command asks one group instead of all
    #[arg(long, requires = "key")]
    pub keyspace: Option<String>,
    /// The first key that the transaction writes
    #[arg(long, requires = "keyspace")]
    pub key: Option<String>,
    /// The key is hexadecimal
    #[arg(long, requires = "key")]
    pub hex_key: bool,
}

/// Arguments of `fulcrum txn resolve`.
#[derive(Debug, Args)]
pub struct TxnResolveArgs {
    /// The transaction, for example 1764073860123-7-42
    pub id: TransactionId,
    /// Abort the transaction, unless it is already decided
    #[arg(long, required_unless_present = "commit")]
    pub abort: bool,
    /// Commit the transaction. Allowed only if `fulcrum keyspace drop --force` removed one of its groups
    #[arg(long, conflicts_with = "abort")]
    pub commit: bool,
    /// Home group of the transaction, for example g3 [default: as shown by `fulcrum txn list`]
    #[arg(long, value_name = "GROUP")]
    pub home: Option<String>,
    /// Do not ask for confirmation. Required without a terminal
    #[arg(long)]
    pub yes: bool,
}
