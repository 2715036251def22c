//! Runs seeds of the simulation. Exits with 1 if one fails. `cargo xtask sim` calls this program.

use clap::Parser;
use fulcrum_sim_nodes::environment::time::MS;
use fulcrum_sim_nodes::plan::features::Features;
use fulcrum_sim_nodes::plan::{PlanOptions, Profile};
use fulcrum_sim_nodes::run::kinds::{Kind, SeedRun};
use fulcrum_sim_nodes::run::summary::Summary;
use fulcrum_sim_nodes::run::{SeedReport, pool, quiet_panics, recorded_seeds};
use fulcrum_types::Mode;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use strum::VariantArray;

/// Deterministic simulation of whole shard-nodes. The seed determines topology, features, faults and load.
#[derive(Parser)]
#[command(name = "sim")]
struct Arguments {
    /// The kind of run [default: default]
    #[arg(long, value_enum)]
    kind: Option<Kind>,
    /// Run every kind. Applications and local reads get twice as many seeds, and splits five times as many
    #[arg(long, conflicts_with_all = ["kind", "mode", "seed"])]
    all_kinds: bool,
    /// Run the seeds that found bugs before, with their recorded features. --kind and --seed select among them
    #[arg(long, conflicts_with_all = ["all_kinds", "mode", "profile", "with", "without", "only"])]
    recorded: bool,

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

    /// The mode of the first keyspace: sync, async, raft or paxos
    #[arg(long)]
    mode: Option<Mode>,
    /// The kinds of faults
    #[arg(long, value_enum, default_value_t)]
    profile: Profile,
    /// Force these features on, such as zones,drains. The table of a run lists all features
    #[arg(long, value_name = "FEATURES")]
    with: Option<Features>,
    /// Force these features off
    #[arg(long, value_name = "FEATURES")]
    without: Option<Features>,
    /// Force these features on, and all others off
    #[arg(long, value_name = "FEATURES", conflicts_with_all = ["with", "without"])]
    only: Option<Features>,

    /// Fail if a feature, a fault or a rare situation never occurred
    #[arg(long)]
    require_all: bool,
    /// Number of threads [default: number of processors]
    #[arg(long)]
    threads: Option<usize>,
}

impl Arguments {
    fn options(&self) -> PlanOptions {
        let options = PlanOptions {
            mode: self.mode,
            profile: self.profile,
            with: self.with.unwrap_or_default(),
            without: self.without.unwrap_or_default(),
            ..PlanOptions::default()
        };
        self.only.map_or(options, |features| options.with_only(features))
    }

    fn runs(&self) -> Vec<SeedRun> {
        if self.recorded {
            let mut runs = recorded_seeds::all();
            runs.retain(|run| self.kind.is_none_or(|kind| kind == run.kind));
            runs.retain(|run| self.seed.is_none_or(|seed| seed == run.seed));
            return runs;
        }

        let options = self.options();
        let runs_of = |kind, start: u64, count| (start..start + count).map(move |seed| SeedRun { kind, seed, options });
        if self.all_kinds {
            // The weight also applies to the start, so that consecutive ranges of seeds do not overlap.
            let start_of = |kind: &Kind| self.start.saturating_sub(1) * kind.weight() + 1;
            let weighted = |kind: &Kind| runs_of(*kind, start_of(kind), self.seeds * kind.weight());
            return Kind::VARIANTS.iter().flat_map(weighted).collect();
        }

        let (start, count) = self.seed.map_or((self.start, self.seeds), |seed| (seed, 1));
        runs_of(self.kind.unwrap_or_default(), start, count).collect()
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.mode == Some(Mode::Leaderless) {
        eprintln!("error: `leaderless` has a workload of its own; use --kind leaderless");
        return ExitCode::from(2);
    }
    if !arguments.trace {
        quiet_panics();
    }

    let summary = run_all(&arguments);
    println!("{summary}");

    let missing = if arguments.require_all { summary.coverage.missing() } else { Vec::new() };
    for item in &missing {
        println!("FAILED: {item} never occurred");
    }
    if summary.lacks_local_reads() {
        println!("FAILED: over a tenth of the seeds with local-reads had no local read");
    }
    let failed = summary.failed.len() + missing.len() + usize::from(summary.lacks_local_reads());
    println!("{} passed, {failed} failed", summary.seeds - summary.failed.len() as u64);
    if failed == 0 && summary.seeds > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the selected seeds, and prints each failure at once.
fn run_all(arguments: &Arguments) -> Summary {
    let runs = arguments.runs();
    let threads = arguments.threads.unwrap_or_else(pool::processors);
    let progress = ProgressLine::new(runs.len());
    let mut summary = Summary::default();

    let execute = |run: SeedRun| (run, run.execute(arguments.trace));
    pool::each(&runs, threads, execute, |(run, report)| {
        if let Some(text) = describe_failure(&run, &report) {
            progress.clear();
            println!("{text}");
        }
        if runs.len() == 1 {
            println!("seed {} ({}): trace hash {:016x}", run.seed, report.description, report.record.hash());
        }
        summary.add(report);
        progress.show(&summary);
        true
    });
    progress.clear();
    summary
}

/// Describes a failed seed, with the command that replays it.
fn describe_failure(run: &SeedRun, report: &SeedReport) -> Option<String> {
    let failure = report.failure.as_ref()?;
    let name = format!("{} seed {} ({})", run.kind, run.seed, report.description);
    let violation = format!("{}: {}", failure.property, failure.reason);
    Some(format!("{name} FAILED at {} ms: {violation}\n  replay: {}", failure.at / MS, run.command()))
}

/// Shows the progress on a terminal.
struct ProgressLine {
    total: usize,
    is_shown: bool,
}

impl ProgressLine {
    fn new(total: usize) -> Self {
        Self { total, is_shown: std::io::stderr().is_terminal() && total > 1 }
    }

    fn show(&self, summary: &Summary) {
        if self.is_shown && summary.seeds.is_multiple_of(8) {
            eprint!("\r{} of {} seeds, {} failed ", summary.seeds, self.total, summary.failed.len());
            let _ = std::io::stderr().flush();
        }
    }

    fn clear(&self) {
        if self.is_shown {
            eprint!("\r\x1b[K");
        }
    }
}
