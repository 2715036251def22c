//! Activates each bug in turn and runs seeds until one finds it. Exits with 1 if a bug is not found. The copy of the
//! workspace has this file as the program `mutants`, which `cargo xtask mutants` calls.

use clap::Parser;
use fulcrum_sim_nodes::plan::PlanOptions;
use fulcrum_sim_nodes::plan::features::{Feature, Features};
use fulcrum_sim_nodes::run::kinds::Kind;
use fulcrum_sim_nodes::run::{SeedReport, pool, quiet_panics};
use fulcrum_types::planted::{self, Bug};
use std::process::ExitCode;

/// The folder of the bugs in the workspace. This program is in `target/planted/tests/sim/nodes`.
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../../../tests/mutants");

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
    /// Start with the seed that is known to find each bug; skip bugs that only other tests find
    #[arg(long)]
    quick: bool,
    /// Write the seed that finds each bug to its file in tests/mutants
    #[arg(long)]
    record: bool,
    /// Number of threads [default: number of processors]
    #[arg(long)]
    threads: Option<usize>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    quiet_panics();
    // The storage engine, the metadata crate and whole clusters have simulations of their own.
    let bugs = planted::ALL.iter().filter(|bug| !["storage", "metadata", "cluster", "watches"].contains(&bug.part));
    let bugs = bugs.filter(|bug| arguments.only.as_ref().is_none_or(|part| bug.name.contains(part)));

    // A search can take minutes, so each result is printed at once.
    let mut found = 0;
    let mut elsewhere = 0;
    let mut not_found = 0;
    for bug in bugs {
        let (report, tried) = search(bug, &arguments);
        match (report, bug.found_by()) {
            (Some(report), _) => {
                found += 1;
                let property = report.failure.map_or("", |failure| failure.property);
                println!("{}: found by {property}, with seed {} ({tried} tried)", bug.name, report.seed);
                if arguments.record {
                    record_seed(bug, report.seed);
                }
            }
            (None, Some(finder)) => {
                elsewhere += 1;
                println!("{}: found only by {finder} ({tried} seeds)", bug.name);
            }
            (None, None) => {
                not_found += 1;
                println!("{}: NOT FOUND ({tried} seeds)", bug.name);
            }
        }
    }

    println!("{found} found by simulation, {elsewhere} only by other tests, {not_found} not found");
    println!("{found} passed, {not_found} failed");
    if not_found == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the kind of run that executes the code of a bug.
fn kind_of(bug: &Bug) -> Kind {
    match bug.part {
        "leaderless" | "leaderless-node" => Kind::Leaderless,
        "participant" | "coordinator" | "limited-locks" | "whole-reads" => Kind::Transactions,
        "applications" | "increments" => Kind::Applications,
        "local-reads" => Kind::LocalReads,
        "splits" => Kind::Splits,
        _ => Kind::Default,
    }
}

/// Runs seeds until one finds the bug. Returns the report of that seed and the number of seeds that were run.
fn search(bug: &Bug, arguments: &Arguments) -> (Option<SeedReport>, u64) {
    if arguments.quick && bug.found_by().is_some() {
        return (None, 0);
    }

    let options = PlanOptions {
        mode: bug.mode.map(|mode| mode.parse().expect("the mode of a bug must exist")),
        with: bug.with.unwrap_or_default().parse().expect("the features of a bug must exist"),
        // Only the bugs that name these features need them, and they make each run longer.
        without: Features::of(&[
            Feature::Snapshots,
            Feature::History,
            Feature::LimitedDisks,
            Feature::SplitOutage,
            Feature::WholeReads,
        ]),
        ..PlanOptions::default()
    };
    let run = |seed: u64| {
        let _active = planted::activate(bug.name);
        kind_of(bug).run(seed, options, false)
    };

    // The recorded seed runs alone, so that no other seed can finish first and replace it.
    let recorded = Vec::from_iter(bug.seed.filter(|_| arguments.quick));
    let others = Vec::from_iter(arguments.start..arguments.start + arguments.seeds);
    let mut found = None;
    let mut tried = 0;
    for seeds in [recorded, others] {
        pool::each(&seeds, arguments.threads.unwrap_or_else(pool::processors), &run, |report: SeedReport| {
            tried += 1;
            if report.failure.as_ref().is_some_and(|failure| !failure.is_undecided()) {
                found = Some(report);
            }
            found.is_none()
        });
        if found.is_some() {
            break;
        }
    }
    (found, tried)
}

/// Replaces or adds the line `seed` of a bug.
fn record_seed(bug: &Bug, seed: u64) {
    let path = format!("{FOLDER}/{}.txt", bug.part);
    let text = std::fs::read_to_string(&path).expect("the file of a bug must be readable");
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let start = 1 + lines.iter().position(|line| *line == format!("bug {}", bug.name)).expect("the bug must exist");

    let is_seed = |line: &String| line.starts_with("seed ");
    let existing = lines[start..].iter().take_while(|line| !line.starts_with("bug ")).position(is_seed);
    match existing {
        Some(offset) => lines[start + offset] = format!("seed {seed}"),
        None => lines.insert(start, format!("seed {seed}")),
    }
    std::fs::write(&path, lines.join("\n") + "\n").expect("the file of a bug must be writable");
}
