//! Arguments of `fulcrum try`. None of them can name an existing cluster or data directory.

use anyhow::{anyhow, bail};
use clap::{Args, value_parser};
use fulcrum_api::config::duration;
use fulcrum_lab::trial::EventKind;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Arguments of `fulcrum try`.
#[derive(Debug, Args)]
pub struct TryArgs {
    /// Find the weakest default level of each keyspace with which the command passes despite stale reads
    #[arg(long)]
    pub weaken: bool,
    /// Also cause events that the program must handle itself, separated by commas: unknown-outcomes, lost-locks,
    /// lost-writes. Each must happen at least once
    #[arg(long, value_name = "EVENTS", value_delimiter = ',', value_parser = optional_kind)]
    pub with: Vec<EventKind>,
    /// Create the keyspaces of this file before each run, as `fulcrum apply` does
    #[arg(long, value_name = "FILE")]
    pub apply: Option<PathBuf>,
    /// Run the command at most this many times. Without --weaken, a command that passes runs once
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = value_parser!(u64).range(1..))]
    pub runs: u64,
    /// Random seed of the events [default: a new one each time]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Round trips between the zones a-b, a-c and b-c, for the savings of --weaken [default: 30ms,80ms,60ms]
    #[arg(long, value_name = "TIMES", requires = "weaken", value_parser = round_trips)]
    pub round_trips: Option<[Duration; 3]>,
    /// Number of shard-nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u64).range(3..=16))]
    pub nodes: u64,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

fn optional_kind(text: &str) -> anyhow::Result<EventKind> {
    match text.parse() {
        Ok(kind) if !EventKind::DEFAULT.contains(&kind) => Ok(kind),
        _ => bail!("must be unknown-outcomes, lost-locks or lost-writes; the other events are always on"),
    }
}

fn round_trips(text: &str) -> anyhow::Result<[Duration; 3]> {
    let times = text.split(',').map(duration::parse).collect::<Result<Vec<_>, _>>()?;
    times.try_into().map_err(|_| anyhow!("must be three times, such as 30ms,80ms,60ms"))
}
