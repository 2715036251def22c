//! Measures speed relative to a baseline in the same run.
//!
//! Absolute numbers vary with the machine, but ratios are stable. Each measurement therefore alternates with its
//! baseline, and the medians of all rounds are compared.
//!
//! The default scenario is [`cluster`]. It compares real processes with etcd, Redis Cluster and PostgreSQL.
//!
//! The scenarios `scale` and `copy` ([`cluster::scale`]) move slots between the groups of real processes.
//!
//! The scenarios [`cluster::leaderless`] and [`cluster::repair`] measure the mode `leaderless` on real processes.
//!
//! The scenario [`cluster::flood`] measures how keyspaces share real processes.
//!
//! Each other scenario runs a whole cluster inside one process, over loopback and with real fsyncs. Its baseline is a
//! bare tonic echo or a slower way to send the same requests. `docs/decisions/2026-11-23-speed-bars.md` explains the
//! required ratios.

mod echo;
mod load;
mod metrics;
mod process;
mod report;
mod scenario;
mod unary;

mod cluster;
mod failover;
mod get;
mod million;
mod modes;
mod put;
mod traces;
mod txn;

use anyhow::{Context, Result, bail};
use clap::Parser;
use cluster::flood::{self, FLOOD};
use cluster::leaderless::{self, LEADERLESS};
use cluster::repair::{self, REPAIR};
use cluster::scale::{self, COPY, SCALE};
use fulcrum_client::Mode;
use report::Row;
use std::process::ExitCode;
use std::time::Duration;

/// The same allocator as in `fulcrum`. The echo baseline uses it too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures the speed of Fulcrum on this machine, as ratios within one run.
#[derive(Parser)]
#[command(name = "cargo xtask bench", bin_name = "cargo xtask bench")]
struct Options {
    /// Scenario to run. The default, `cluster`, compares real processes with etcd, Redis and PostgreSQL. It stores its
    /// data in TMPDIR. `in-process` runs get, put, txn, million, failover and modes, which have requirements. Repeat
    /// the flag to select some of these, or traces. `scale` changes the number of groups under load, and `copy`
    /// measures a move between idle groups. `leaderless` compares that mode with `async` and `raft`, and `repair`
    /// measures its repair of 1,000 differences. `flood` measures how much a flood slows down another keyspace.
    /// These five use real processes.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Number of rounds. The medians of all rounds are reported. The scenario `leaderless` has a default of 3.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=1000))]
    #[arg(default_value_if("short", "true", "1"), default_value_if("only", LEADERLESS, "3"))]
    rounds: u32,
    /// Duration of each measurement of a round, in milliseconds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(10..=600_000))]
    round_ms: u64,
    /// Number of keys in the large keyspace.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(20_000..=100_000_000))]
    #[arg(default_value_if("short", "true", "100000"))]
    keys: u64,
    /// Change the defaults to 100,000 keys and 1 round.
    #[arg(long)]
    short: bool,
    /// Replication mode of the keyspaces: sync, raft or paxos. The scenario `modes` compares them.
    #[arg(long, default_value = "sync")]
    mode: Mode,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Exit with code 1 if a scenario misses a requirement. The goals of `cluster` are only reported.
    #[arg(long)]
    enforce: bool,
    #[command(flatten)]
    cluster: cluster::ClusterOptions,
    #[command(flatten)]
    traced: traces::VariantOptions,
    #[command(flatten)]
    scale: scale::ScaleOptions,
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

/// The default scenario. It has its own report, so it runs alone.
const CLUSTER: &str = "cluster";
/// The name that selects all of [`SCENARIOS`].
const IN_PROCESS: &str = "in-process";
/// The in-process scenarios that have requirements.
const SCENARIOS: [&str; 6] = ["get", "put", "txn", "million", "failover", "modes"];
/// The scenario that runs only if requested by name. It has no required ratio, and its five clusters are slow to start.
const IF_NAMED: &str = "traces";

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if options.traced.variant {
        runtime()?.block_on(traces::serve(&options.traced))?;
        return Ok(ExitCode::SUCCESS);
    }
    if options.only.iter().all(|name| name == CLUSTER) {
        cluster::run(options.plan(), &options.cluster, options.json)?;
        return Ok(ExitCode::SUCCESS);
    }
    if let [name] = options.only.as_slice()
        && [SCALE, COPY].contains(&name.as_str())
    {
        let verdict = scale::run(name, options.plan(), &options.cluster, &options.scale)?;
        let code = print(&verdict.rows, &options)?;
        return Ok(if verdict.is_correct { code } else { ExitCode::FAILURE });
    }
    if options.only == [LEADERLESS] {
        return print(&leaderless::run(options.plan(), &options.cluster)?, &options);
    }
    if options.only == [FLOOD] {
        return print(&flood::run(options.plan(), &options.cluster)?, &options);
    }
    if options.only == [REPAIR] {
        return print(&repair::run(options.plan(), &options.cluster)?, &options);
    }
    let mut names: Vec<&str> = Vec::new();
    for name in options.only.iter().map(String::as_str) {
        match name {
            CLUSTER | SCALE | COPY | LEADERLESS | REPAIR | FLOOD => {
                bail!("cannot combine the scenario {name} with other scenarios; run it separately")
            }
            IN_PROCESS => names.extend(SCENARIOS),
            _ if name == IF_NAMED || SCENARIOS.contains(&name) => names.push(name),
            _ => bail!(
                "unknown scenario '{name}'; available scenarios: {CLUSTER}, {SCALE}, {COPY}, {LEADERLESS}, {REPAIR}, \
                 {FLOOD}, {IN_PROCESS}, {}, {IF_NAMED}",
                SCENARIOS.join(", ")
            ),
        }
    }
    let rows = match names.as_slice() {
        [one] => run(one, &options)?,
        some => isolated(some, &options)?,
    };
    print(&rows, &options)
}

/// Prints the rows. Returns the exit code that `--enforce` requires.
fn print(rows: &[Row], options: &Options) -> Result<ExitCode> {
    if options.json {
        println!("{}", serde_json::to_string_pretty(rows)?);
    } else {
        print!("{}", report::table(rows));
    }
    let missed = rows.iter().any(|row| row.passes() == Some(false));
    Ok(ExitCode::from(u8::from(options.enforce && missed)))
}

fn run(name: &str, options: &Options) -> Result<Vec<Row>> {
    let plan = options.plan();
    let rows = runtime()?.block_on(async {
        match name {
            "get" => get::run(plan).await,
            "put" => put::run(plan).await,
            "txn" => txn::run(plan).await,
            "million" => million::run(plan).await,
            "traces" => traces::run(plan).await,
            "modes" => modes::run(plan).await,
            _ => failover::run(plan).await,
        }
    });
    rows.with_context(|| format!("scenario {name}"))
}

/// Creates the runtime. Clients and services use one thread each, because moving requests between threads costs CPU
/// time.
fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Runs each scenario in its own process, so that its memory and threads do not affect the next one.
fn isolated(names: &[&str], options: &Options) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for &name in names {
        eprintln!("{name} ...");
        let output = std::process::Command::new(std::env::current_exe()?)
            .args(["--json", "--only", name])
            .args(["--rounds", &options.rounds.to_string()])
            .args(["--round-ms", &options.round_ms.to_string()])
            .args(["--keys", &options.keys.to_string()])
            .args(["--mode", options.mode.name()])
            .stderr(std::process::Stdio::inherit())
            .output()
            .context("cannot start the process of a scenario")?;
        if !output.status.success() {
            bail!("scenario {name} failed; see its error output above");
        }
        let more: Vec<Row> =
            serde_json::from_slice(&output.stdout).context("cannot parse the results of a scenario")?;
        rows.extend(more);
    }
    Ok(rows)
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
        assert_eq!(size("bench --short --rounds 3"), (100_000, 3));
        assert_eq!(size("bench --only leaderless"), (1_000_000, 3));
    }
}
