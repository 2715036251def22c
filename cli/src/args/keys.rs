//! Arguments of the commands that read, write, scan, watch and lock keys.

use super::{EncodingArgs, KeyArgs, ReadArgs, positive};
use crate::value::Encoding;
use anyhow::anyhow;
use bytes::Bytes;
use clap::{Arg, Args, value_parser};
use fulcrum_api::config::duration;
use fulcrum_api::watch_token::WatchToken;
use std::ffi::OsString;
use std::time::Duration;

/// Arguments of `fulcrum get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Key to read
    #[command(flatten)]
    pub key: KeyArgs,
    /// Consistency of the read
    #[command(flatten)]
    pub read: ReadArgs,
    /// Encoding of the printed value
    #[command(flatten)]
    pub encoding: EncodingArgs,
    /// Print exactly the bytes of the value, without a line break, also on a terminal. Siblings print nothing
    #[arg(long, conflicts_with_all = ["hex", "base64"])]
    pub raw: bool,
}

/// Arguments of `fulcrum put`.
#[derive(Debug, Args)]
pub struct PutArgs {
    /// Key to write
    #[command(flatten)]
    pub key: KeyArgs,
    /// The value. `-` reads it from standard input
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// Encoding of the given value
    #[command(flatten)]
    pub encoding: EncodingArgs,
    /// Time to live: the value expires after this time [default: it never expires, even if the key had an expiry]
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub ttl: Option<Duration>,
    /// Keep the expiry of the value that this one replaces. If the key has no value, the new one never expires. Not in
    /// leaderless keyspaces
    #[arg(long, conflicts_with = "ttl")]
    pub keep_expiry: bool,
    /// Which values the write replaces
    #[command(flatten)]
    pub causal: CausalArgs,
}

/// Arguments of `fulcrum append`.
#[derive(Debug, Args)]
#[command(mut_args(key_as_prefix))]
pub struct AppendArgs {
    /// Prefix of the feed
    #[command(flatten)]
    pub prefix: KeyArgs,
    /// The value. `-` reads it from standard input
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// Encoding of the given value
    #[command(flatten)]
    pub encoding: EncodingArgs,
    /// Time to live: the value expires after this time [default: it never expires]
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub ttl: Option<Duration>,
}

/// `mut_arg` would move the key behind the value.
fn key_as_prefix(arg: Arg) -> Arg {
    if arg.get_id() != "key" {
        return arg;
    }
    arg.value_name("PREFIX").help("The prefix of the feed, with a whole partition key")
}

/// Options of a put or delete in a leaderless keyspace.
#[derive(Debug, Args)]
pub struct CausalArgs {
    /// Leaderless keyspaces: replace only the values that `fulcrum get` printed with this context [default: read the
    /// key first, and replace all values found]
    #[arg(long, value_name = "CONTEXT", value_parser = parse_context)]
    pub context: Option<Bytes>,
    /// Leaderless keyspaces: do not read the key first, and replace no value. A put then adds a sibling. With
    /// conflicts = siblings, a delete then removes nothing
    #[arg(long, conflicts_with = "context")]
    pub blind: bool,
    /// Leaderless keyspaces: wait for this many replicas [default and minimum: the keyspace's write quorum]
    #[arg(long, value_name = "W", value_parser = value_parser!(u32).range(1..))]
    pub write_quorum: Option<u32>,
}

fn parse_context(text: &str) -> anyhow::Result<Bytes> {
    let context = Encoding::Hex.decode(text).map(Bytes::from);
    context.map_err(|why| anyhow!("{why}; use the context that `fulcrum get` printed"))
}

/// Arguments of `fulcrum increment`.
#[derive(Debug, Args)]
pub struct IncrementArgs {
    /// Key of the counter
    #[command(flatten)]
    pub key: KeyArgs,
    /// The number to add. A negative number subtracts
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,
    /// Time to live, if the increment creates the key. An existing counter keeps its expiry
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub ttl: Option<Duration>,
    /// Add only if the counter then has at least this value. Otherwise exit with code 4
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub at_least: Option<i64>,
    /// Add only if the counter then has at most this value. Otherwise exit with code 4
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub at_most: Option<i64>,
    /// Leaderless keyspaces: wait for this many replicas [default and minimum: the keyspace's write quorum]
    #[arg(long, value_name = "W", value_parser = value_parser!(u32).range(1..))]
    pub write_quorum: Option<u32>,
}

/// Arguments of `fulcrum touch`.
#[derive(Debug, Args)]
pub struct TouchArgs {
    /// Key to keep alive
    #[command(flatten)]
    pub key: KeyArgs,
    /// The value lives for at least this time
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub ttl: Duration,
}

/// Arguments of `fulcrum delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Key to delete
    #[command(flatten)]
    pub key: KeyArgs,
    /// Delete only if the key has this version
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<u64>,
    /// Which values the delete removes
    #[command(flatten)]
    pub causal: CausalArgs,
}

/// Arguments of `fulcrum cas`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("expected").required(true).multiple(false))]
pub struct CasArgs {
    /// Key to write
    #[command(flatten)]
    pub key: KeyArgs,
    /// The new value. `-` reads it from standard input
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// Encoding of the given values
    #[command(flatten)]
    pub encoding: EncodingArgs,
    /// Write only if the key has this value
    #[arg(long, group = "expected", value_name = "VALUE", allow_hyphen_values = true)]
    pub expect: Option<String>,
    /// Write only if the key has this version
    #[arg(long, group = "expected", value_name = "VERSION")]
    pub expect_version: Option<u64>,
    /// Write only if the key has no value
    #[arg(long, group = "expected")]
    pub expect_absent: bool,
    /// Write only if the key has a value
    #[arg(long, group = "expected")]
    pub expect_exists: bool,
    /// Time to live: the value expires after this time [default: it never expires, even if the key had an expiry]
    #[arg(long, value_parser = positive, value_name = "TIME")]
    pub ttl: Option<Duration>,
    /// Keep the expiry of the value that this one replaces. If the key has no value, the new one never expires
    #[arg(long, conflicts_with = "ttl")]
    pub keep_expiry: bool,
}

/// Options that select a range of keys.
#[derive(Debug, Args)]
pub struct RangeArgs {
    /// Only keys with this prefix. With a whole partition key in it, as in `order/{7}/`, one group is enough
    #[arg(long, allow_negative_numbers = true)]
    pub prefix: Option<String>,
    /// First key of the range, as a whole key with its prefix
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    pub start: Option<String>,
    /// End of the range (exclusive), as a whole key with its prefix
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    pub end: Option<String>,
}

/// Arguments of `fulcrum delete-range`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("keys").args(["prefix", "start", "end", "all"]).required(true).multiple(true))]
pub struct DeleteRangeArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// Keys to delete
    #[command(flatten)]
    pub range: RangeArgs,
    /// Delete every key of the keyspace
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    pub all: bool,
    /// Do not ask for confirmation. Without a terminal, --all requires it
    #[arg(long)]
    pub yes: bool,
    /// Only show the plan and the number of keys in the range
    #[arg(long, conflicts_with = "resume")]
    pub dry_run: bool,
    /// Continue an earlier delete of the same range from the token that it printed
    #[arg(long, value_name = "TOKEN")]
    pub resume: Option<String>,
}

/// Arguments of `fulcrum scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// Keys to read
    #[command(flatten)]
    pub range: RangeArgs,
    /// Read the keys in descending order
    #[arg(long)]
    pub reverse: bool,
    /// Do not read the values
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys in the range
    #[arg(long, conflicts_with_all = ["limit", "reverse", "keys_only", "resume"])]
    pub count: bool,
    /// Maximum number of keys
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u64).range(1..))]
    pub limit: u64,
    /// Continue an earlier scan from the token that it printed
    #[arg(long, value_name = "TOKEN")]
    pub resume: Option<String>,
    /// Read from a snapshot, which lacks all later writes
    #[arg(long, conflicts_with_all = ["resume", "level", "accept", "read_quorum"])]
    pub snapshot: bool,
    /// Accept parts of transactions. The scan then needs no snapshot
    #[arg(long, conflicts_with = "snapshot")]
    pub allow_torn: bool,
    /// Consistency of the reads
    #[command(flatten)]
    pub read: ReadArgs,
    /// Encoding of the printed values
    #[command(flatten)]
    pub encoding: EncodingArgs,
}

/// Arguments of `fulcrum watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// Watch only this key
    #[arg(allow_negative_numbers = true)]
    pub key: Option<String>,
    /// Watch only keys with this prefix
    #[arg(long, conflicts_with = "key", allow_negative_numbers = true)]
    pub prefix: Option<String>,
    /// The key or prefix is hexadecimal
    #[arg(long)]
    pub hex_key: bool,
    /// Continue an earlier watch of the same keys from the token that it printed
    #[arg(long, value_name = "TOKEN")]
    pub from: Option<WatchToken>,
    /// End at a snapshot: `now`, or the token of a later `export --snapshot` or `watch --until`
    #[arg(long, value_name = "TOKEN", requires = "from")]
    pub until: Option<String>,
    /// Print the current values first, then a line that says that they are complete, then the changes
    #[arg(long, conflicts_with = "from")]
    pub include_current: bool,
    /// Also print the progress of each group, with a token that resumes the watch at that point
    #[arg(long)]
    pub progress: bool,
    /// Stop after this many values and changes
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Stop after this time
    #[arg(long = "for", value_parser = positive, value_name = "TIME")]
    pub duration: Option<Duration>,
    /// Encoding of the printed values
    #[command(flatten)]
    pub encoding: EncodingArgs,
}

/// Arguments of `fulcrum lock`.
#[derive(Debug, Args)]
pub struct LockArgs {
    /// Name of the lock
    #[command(flatten)]
    pub key: KeyArgs,
    /// Time to live, from 5s to 10m: how long the lock outlives a crash of this process
    #[arg(long, default_value = "10s", value_parser = positive, value_name = "TIME")]
    pub ttl: Duration,
    /// Names this process in `fulcrum locks`. It must contain no secret [default: HOST:PID]
    #[arg(long, value_name = "TEXT")]
    pub holder: Option<String>,
    /// Value of the lock. In an election, it names the leader for `fulcrum locks`
    #[arg(long, allow_negative_numbers = true)]
    pub value: Option<String>,
    /// Give up after this time. 0s tries once [default: no limit]
    #[arg(long, value_parser = duration::parse, value_name = "TIME")]
    pub wait: Option<Duration>,
    /// The program to run and its arguments, after `--`
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
    /// Internal: take no lock, and end the command if this parent process dies
    #[arg(long, hide = true)]
    pub guard_for: Option<i32>,
}

/// Arguments of `fulcrum locks`.
#[derive(Debug, Args)]
pub struct LocksArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// Encoding of the printed values
    #[command(flatten)]
    pub encoding: EncodingArgs,
}

/// Arguments of `fulcrum outcome`.
#[derive(Debug, Args)]
pub struct OutcomeArgs {
    /// Any key of the write
    #[command(flatten)]
    pub key: KeyArgs,
    /// Client id, as printed by the command that failed
    #[arg(long, value_name = "ID")]
    pub client: u64,
    /// Sequence number of the write, as printed by the command that failed
    #[arg(long, value_name = "N")]
    pub sequence: u64,
    /// Issue time of the client id in milliseconds since the Unix epoch, as printed by the command that failed
    #[arg(long, value_name = "MS")]
    pub issued_at: u64,
}
