//! Measures speed relative to a baseline in the same run.
//!
//! Absolute numbers vary with the machine, but ratios are stable. Each measurement therefore alternates with its
//! baseline, and the medians of all rounds are compared.
//!
//! The default scenario is [`cluster`]. It compares real processes with etcd and Redis Cluster.
//!
//! The scenario [`cluster::packages`] measures single calls of the packages, [`cluster::mirrors`] their mirrors,
//! [`cluster::long_reads`] the cost of snapshots, [`cluster::feeds`] appends, and [`cluster::growth`] the storage with
//! many keys.

mod cluster;
mod process;
mod report;
mod scenario;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use cluster::{feeds, growth, long_reads, mirrors, packages};
use fulcrum_client::Mode;
use std::process::ExitCode;
use std::time::Duration;

/// The same allocator as in `fulcrum`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures the speed of Fulcrum on this machine, as ratios within one run.
#[derive(Parser)]
#[command(name = "cargo xtask bench", bin_name = "cargo xtask bench")]
struct Options {
    /// Scenario to run. Each starts real processes and stores their data in TMPDIR.
    #[arg(long, value_name = "NAME", value_enum, default_value_t = Scenario::Cluster)]
    only: Scenario,
    /// Number of rounds. The medians of all rounds are reported.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=1000))]
    #[arg(default_value_if("short", "true", "1"), default_value_if("only", "packages", "3"))]
    #[arg(default_value_if("only", "mirrors", "3"), default_value_if("only", "long-reads", "3"))]
    #[arg(default_value_if("only", "feeds", "3"))]
    rounds: u32,
    /// Duration of each measurement of a round, in milliseconds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(10..=600_000))]
    #[arg(default_value_if("only", "packages", "300"), default_value_if("only", "mirrors", "300"))]
    round_ms: u64,
    /// Number of keys in the large keyspace.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(20_000..=100_000_000))]
    #[arg(default_value_if("short", "true", "100000"), default_value_if("only", "packages", "100000"))]
    #[arg(default_value_if("only", "mirrors", "100000"))]
    keys: u64,
    /// Change the defaults to 100,000 keys and 1 round.
    #[arg(long)]
    short: bool,
    /// Replication mode of the keyspaces: sync, raft or paxos.
    #[arg(long, default_value = "sync")]
    mode: Mode,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Exit with code 1 if a row misses its bound. `cluster` and `packages` have only goals.
    #[arg(long)]
    enforce: bool,
    /// Run as the caller in Rust of the scenario `mirrors`.
    #[arg(long, hide = true, num_args = 3)]
    caller: Vec<String>,
    #[command(flatten)]
    cluster: cluster::ClusterOptions,
    #[command(flatten)]
    packages: packages::PackagesOptions,
    #[command(flatten)]
    growth: growth::GrowthOptions,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// Compares Fulcrum with etcd and Redis
    Cluster,
    /// Compares one caller in Python, TypeScript and Go with Redis, PostgreSQL and etcd. Its defaults are 3 rounds of
    /// 300 ms, and 100,000 keys
    Packages,
    /// Compares the mirrors of all packages with Redis, and measures their loads, hits and cost. It has the defaults
    /// of `packages`
    Mirrors,
    /// Compares whole scans, counts and batches with torn ones, and snapshots with puts. It has 3 rounds by default
    LongReads,
    /// Appends of 64 writers to one feed, beside puts, Valkey and PostgreSQL
    Feeds,
    /// Fills one node, and measures CPU time, cold reads, starts, memory and disk writes at several sizes. Then
    /// times a count, a scan, a range delete and a backup
    Growth,
}

/// Parameters of all scenarios.
#[derive(Clone, Copy)]
struct Plan {
    rounds: u32,
    round: Duration,
    keys: u64,
    mode: Mode,
}

impl Options {
    fn plan(&self) -> Plan {
        Plan { rounds: self.rounds, round: Duration::from_millis(self.round_ms), keys: self.keys, mode: self.mode }
    }
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if !options.caller.is_empty() {
        return mirrors::rust_caller::run(&options.caller).map(|()| ExitCode::SUCCESS);
    }
    let (plan, cluster) = (options.plan(), &options.cluster);
    let rows = match options.only {
        Scenario::Cluster => return cluster::run(plan, cluster, options.json).map(|()| ExitCode::SUCCESS),
        Scenario::Packages => {
            return packages::run(plan, cluster, &options.packages, options.json).map(|()| ExitCode::SUCCESS);
        }
        Scenario::Mirrors => mirrors::run(plan, cluster, &options.packages)?,
        Scenario::LongReads => long_reads::run(plan, cluster)?,
        Scenario::Feeds => feeds::run(plan, cluster)?,
        Scenario::Growth => growth::run(plan, cluster, &options.growth)?,
    };
    if options.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print!("{}", report::table(&rows));
    }
    let missed = options.enforce && rows.iter().any(|row| row.passes() == Some(false));
    Ok(ExitCode::from(u8::from(missed)))
}

#[cfg(test)]
mod tests {
    use super::Options;
    use clap::Parser;

    #[test]
    fn short_changes_only_the_defaults() {
        let size = |line: &str| {
            let options = Options::parse_from(line.split(' '));
            (options.keys, options.rounds)
        };
        assert_eq!(size("bench --peers etcd,redis --work pipelined-put"), (1_000_000, 7));
        assert_eq!(size("bench --short"), (100_000, 1));
        assert_eq!(size("bench --only packages --short"), (100_000, 1));
        assert_eq!(size("bench --only mirrors"), (100_000, 3));
        assert_eq!(size("bench --short --rounds 3"), (100_000, 3));
    }
}
