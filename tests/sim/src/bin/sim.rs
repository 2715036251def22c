//! Runs seeds of the simulation. Exits with 1 if one fails. `cargo xtask sim` calls this program.

use clap::Parser;
use fulcrum_sim::sim::plan::{PlanOptions, Profile};
use fulcrum_sim::sim::pool::{Summary, each};
use fulcrum_sim::sim::run::{REGRESSIONS, SeedReport, quiet_panics, run, seeds_of};
use fulcrum_types::Mode;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;

/// Deterministic simulation of whole shard-nodes. The seed determines topology, faults and load.
#[derive(Parser)]
#[command(name = "sim")]
struct Arguments {
    /// Number of seeds to run
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    start: u64,
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Print the plan and the trace
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Run only keyspaces in this mode: `sync`, `async`, `raft`, `paxos` or `leaderless`. With --transactions and
    /// `raft` or `paxos`, a run can also have a keyspace in another mode
    #[arg(long)]
    mode: Option<Mode>,
    /// Kinds of faults: mixed, calm, swarm, network, crash, metadata, hand-over, beyond-bound
    #[arg(long, default_value_t)]
    profile: Profile,
    /// Add coordinators, and clients that commit transactions over several groups
    #[arg(long)]
    transactions: bool,
    /// Scale the keyspaces up and down, so that slots move between groups. Without --transactions, one seed in three
    /// has transactions
    #[arg(long)]
    moves: bool,
    /// Let the clients use ranges, counters and locks, with transactions. Slots move in three seeds of four
    #[arg(long)]
    applications: bool,
    /// Run every seed in three zones with round trips of up to 150 ms. Without this flag, one seed in ten does
    #[arg(long, conflicts_with = "applications")]
    distant: bool,
    /// Number of threads [default: number of processors]
    #[arg(long)]
    threads: Option<usize>,
    /// Skip the seeds that found bugs before
    #[arg(long)]
    no_regressions: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.mode == Some(Mode::Leaderless) && (arguments.transactions || arguments.moves || arguments.applications)
    {
        eprintln!("error: the simulation of `leaderless` has no transactions or slot moves; omit that flag");
        return ExitCode::from(2);
    }
    let choice = PlanOptions {
        mode: arguments.mode,
        profile: arguments.profile,
        transactions: arguments.transactions,
        moves: arguments.moves,
        applications: arguments.applications,
        distant: arguments.distant,
    };
    if !arguments.trace {
        quiet_panics();
    }
    let seeds = seeds(&arguments, choice);
    let threads = arguments.threads.or_else(|| std::thread::available_parallelism().ok().map(usize::from));
    let mut summary = Summary::default();
    let progress = ProgressLine::new(seeds.len());
    let one = |seed| run(seed, choice, arguments.trace);
    each(&seeds, threads.unwrap_or(2), one, |report| {
        if report.failure.is_some() {
            progress.clear();
            println!("{}", reported(&report, &arguments));
        }
        if seeds.len() == 1 {
            println!("seed {}: trace hash {:016x}", report.seed, report.record.hash());
        }
        summary.add(report);
        progress.show(&summary);
        true
    });
    progress.clear();
    for line in summary.lines() {
        println!("{line}");
    }
    let failed = summary.failed.len() as u64;
    println!("{} passed, {failed} failed", summary.seeds - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn seeds(arguments: &Arguments, choice: PlanOptions) -> Vec<u64> {
    if let Some(seed) = arguments.seed {
        return vec![seed];
    }
    let mut seeds = if arguments.no_regressions { Vec::new() } else { seeds_of(REGRESSIONS, choice.seed_prefix()) };
    let fresh = arguments.start..arguments.start + arguments.seeds;
    seeds.extend(fresh.filter(|seed| !seeds.contains(seed)).collect::<Vec<_>>());
    seeds
}

/// Describes a failed seed, with the command that replays it.
fn reported(report: &SeedReport, arguments: &Arguments) -> String {
    let Some(failure) = &report.failure else {
        return String::new();
    };
    let mode = arguments.mode.map(|m| format!(" --mode {m}")).unwrap_or_default();
    let profile = match arguments.profile {
        Profile::Mixed => String::new(),
        other => format!(" --profile {other}"),
    };
    let transactions = if arguments.transactions { " --transactions" } else { "" };
    let moves = if arguments.moves { " --moves" } else { "" };
    let applications = if arguments.applications { " --applications" } else { "" };
    let distant = if arguments.distant { " --distant" } else { "" };
    format!(
        "seed {} ({}, {}) FAILED at {} ms: {}: {}\n  replay: cargo xtask sim --seed {} --trace{applications}{moves}{transactions}{distant}{mode}{profile}",
        report.seed,
        report.mode,
        report.profile,
        failure.at / 1_000_000,
        failure.property,
        failure.reason,
        report.seed
    )
}

/// Progress display on a terminal.
struct ProgressLine {
    of: usize,
    terminal: bool,
}

impl ProgressLine {
    fn new(of: usize) -> Self {
        Self { of, terminal: std::io::stderr().is_terminal() && of > 1 }
    }

    fn show(&self, summary: &Summary) {
        if !self.terminal || !summary.seeds.is_multiple_of(8) {
            return;
        }
        eprint!("\r{} of {} seeds, {} failed ", summary.seeds, self.of, summary.failed.len());
        let _ = std::io::stderr().flush();
    }

    fn clear(&self) {
        if self.terminal {
            eprint!("\r\x1b[K");
        }
    }
}
