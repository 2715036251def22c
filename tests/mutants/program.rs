//! Activates each bug in turn and runs seeds until one finds it. Exits with 1 if a bug is not found. The copy of the
//! workspace has this file as the program `mutants`, which `cargo xtask mutants` calls.

use clap::Parser;
use fulcrum_sim::sim::judge::UNDECIDED;
use fulcrum_sim::sim::plan::PlanOptions;
use fulcrum_sim::sim::pool::each;
use fulcrum_sim::sim::run::{SeedReport, quiet_panics, run};
use fulcrum_sim::sim::transactions;
use fulcrum_types::planted::{self, Bug};
use std::process::ExitCode;

/// Plants bugs and counts the seeds that the simulation needs to find each.
#[derive(Parser)]
#[command(name = "mutants")]
struct Arguments {
    /// Maximum number of seeds for each bug
    #[arg(long, default_value_t = 2_000)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    start: u64,
    /// Run only bugs with this text in their names
    #[arg(long)]
    only: Option<String>,
    /// Start with the seed that is known to find each bug; skip bugs that only golden scripts find
    #[arg(long)]
    quick: bool,
    /// Number of threads [default: number of processors]
    #[arg(long)]
    threads: Option<usize>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    quiet_panics();
    let threads = arguments.threads.or_else(|| std::thread::available_parallelism().ok().map(usize::from));
    // The storage engine and the metadata crate have simulations of their own.
    let bugs = planted::ALL.iter().filter(|bug| !["storage", "metadata"].contains(&bug.part));
    let bugs = bugs.filter(|bug| arguments.only.as_ref().is_none_or(|part| bug.name.contains(part)));

    // A search can take minutes, so each result is printed at once.
    let mut killed = 0;
    let mut survived = 0;
    let mut hidden = 0;
    for bug in bugs {
        if let (true, Some(why)) = (arguments.quick, bug.missed) {
            hidden += 1;
            println!("{}: found only by other tests: {why}", bug.name);
            continue;
        }
        match hunt(bug, &arguments, threads.unwrap_or(2)) {
            (Some(report), tried) => {
                killed += 1;
                let by = report.failure.map_or("", |f| f.property);
                println!("{}: found by {by}, with seed {} ({tried} tried)", bug.name, report.seed);
            }
            (None, tried) if bug.missed.is_some() => {
                hidden += 1;
                let why = bug.missed.unwrap_or_default();
                println!("{}: found only by other tests ({tried} seeds): {why}", bug.name);
            }
            (None, tried) => {
                survived += 1;
                println!("{}: NOT FOUND ({tried} seeds)", bug.name);
            }
        }
    }
    println!("{killed} found by simulation, {hidden} only by other tests, {survived} not found");
    println!("{killed} passed, {survived} failed");
    if survived == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs seeds until one finds the bug. Returns the report of that seed and the number of seeds that were run.
fn hunt(bug: &Bug, arguments: &Arguments, threads: usize) -> (Option<SeedReport>, u64) {
    let first = bug.seed.filter(|_| arguments.quick);
    let fresh = arguments.start..arguments.start + arguments.seeds;
    let seeds: Vec<u64> = first.into_iter().chain(fresh).collect();
    let mut found = None;
    let mut tried = 0;
    let mode = if bug.part.starts_with("leaderless") { Some("leaderless") } else { bug.mode };
    let choice = PlanOptions {
        mode: mode.map(|mode| mode.parse().expect("the mode of a bug must exist")),
        transactions: ["participant", "coordinator"].contains(&bug.part),
        moves: bug.part == "moves",
        applications: bug.part == "applications",
        ..PlanOptions::default()
    };
    let one = |seed| {
        let _active = planted::activate(bug.name);
        run(seed, choice, false)
    };
    each(&seeds, threads, one, |report| {
        tried += 1;
        if report
            .failure
            .as_ref()
            .is_some_and(|f| f.property != UNDECIDED && f.property != transactions::judge::UNDECIDED)
        {
            found = Some(report);
        }
        found.is_none()
    });
    (found, tried)
}
