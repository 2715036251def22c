//! Checks each replication mode against each property and prints the results as a matrix. Exits with 1 if a check
//! fails. `cargo xtask conformance` calls this program.

use clap::{Parser, ValueEnum};
use fulcrum_sim_nodes::conformance::properties::{Cell, MODES, check};
use fulcrum_sim_nodes::conformance::scenarios;
use fulcrum_sim_nodes::conformance::{matrix, properties};
use fulcrum_sim_nodes::run::{pool, quiet_panics};
use fulcrum_types::Mode;
use serde_json::json;
use std::collections::BTreeSet;
use std::process::ExitCode;

/// Checks what each replication mode promises, and shows what it does not promise.
#[derive(Parser)]
#[command(name = "conformance")]
struct Arguments {
    /// Check only this mode: async, sync, raft, paxos or leaderless
    #[arg(long)]
    mode: Option<Mode>,
    /// Number of seeds for each property that a mode promises
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Run and print only this scenario. Without --mode, it runs in each mode that does not promise the property
    #[arg(long, value_name = "ID")]
    scenario: Option<String>,
    /// The seed of the scenario
    #[arg(long, requires = "scenario")]
    seed: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
    /// Number of threads [default: number of processors]
    #[arg(long)]
    threads: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    Text,
    Json,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let passed = match &arguments.scenario {
        None => print_matrix(&arguments),
        Some(id) => {
            let all = modes(&arguments).flat_map(scenarios::of);
            let ids: BTreeSet<&str> = all.map(|scenario| scenario.id).collect();
            if !ids.contains(id.as_str()) {
                eprintln!("error: no scenario '{id}'; use one of {}", Vec::from_iter(ids).join(", "));
                return ExitCode::from(2);
            }
            print_scenario(id, &arguments)
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the modes that the arguments select.
fn modes(arguments: &Arguments) -> impl Iterator<Item = Mode> {
    let only = arguments.mode;
    MODES.into_iter().filter(move |mode| only.is_none_or(|only| only == *mode))
}

/// Prints the matrix. Returns `true` if no check failed.
fn print_matrix(arguments: &Arguments) -> bool {
    quiet_panics();
    let threads = arguments.threads.unwrap_or_else(pool::processors);
    let column = |mode| {
        eprintln!("checking {mode} with {} seeds for each property", arguments.seeds);
        (mode, check(mode, arguments.seeds, threads))
    };
    let columns: Vec<(Mode, Vec<Cell>)> = modes(arguments).map(column).collect();
    let cells = || columns.iter().flat_map(|(_, cells)| cells);
    let failed = cells().filter(|cell| matches!(cell, Cell::Failed { .. })).count();
    match arguments.output {
        OutputFormat::Json => println!("{:#}", matrix::json(&columns)),
        OutputFormat::Text => {
            println!("{}", matrix::text(&columns));
            println!("{} passed, {failed} failed", cells().count() - failed);
        }
    }
    failed == 0
}

/// Runs and prints a scenario. Returns `true` if it ran to its end and showed its anomaly in exactly the expected
/// modes.
fn print_scenario(id: &str, arguments: &Arguments) -> bool {
    let is_shown = modes(arguments).any(|mode| must_show(id, mode));
    let modes = modes(arguments).filter(|mode| !is_shown || must_show(id, *mode));
    let seed = arguments.seed.unwrap_or(1);
    let mut passed = true;
    for (mode, scenario) in modes.filter_map(|mode| Some((mode, scenarios::find(id, mode)?))) {
        let played = scenario.play(mode, seed);
        let shown = matches!(played.outcome, Ok(Some(_)));
        passed &= played.outcome.is_ok() && shown == must_show(id, mode);
        let result = match &played.outcome {
            Ok(Some(anomaly)) => json!({ "anomaly": anomaly.what, "reported_by": anomaly.reported_by }),
            Ok(None) => json!({ "anomaly": null }),
            Err(reason) => json!({ "error": reason }),
        };
        if arguments.output == OutputFormat::Json {
            let line = json!({ "scenario": id, "mode": mode.name(), "lines": played.lines, "result": result });
            println!("{line}");
            continue;
        }
        println!("{} in {mode}: {}\n", scenario.id, scenario.title);
        println!("{}\n", played.lines.join("\n"));
        match played.outcome {
            Ok(Some(anomaly)) => {
                print_wrapped("anomaly", &anomaly.what);
                print_wrapped("reported by", &anomaly.reported_by);
            }
            Ok(None) => print_wrapped("anomaly", "none"),
            Err(reason) => println!("FAILED: {reason}"),
        }
        println!();
    }
    passed
}

/// Returns whether a mode must show the anomaly of a scenario.
fn must_show(id: &str, mode: Mode) -> bool {
    properties::PROPERTIES.iter().any(|property| {
        let exception = property.exception_in(mode).map(|(_, scenario)| scenario);
        property.scenario_in(mode).or(exception) == Some(id)
    })
}

fn print_wrapped(name: &str, fact: &str) {
    const NAMES: usize = 13;
    for (number, line) in matrix::wrap(fact, matrix::WIDTH - NAMES).iter().enumerate() {
        let name = if number == 0 { name } else { "" };
        println!("{name:NAMES$}{line}");
    }
}
