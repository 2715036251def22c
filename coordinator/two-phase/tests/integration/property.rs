//! Randomised tests of coordinators against the real participants.
//!
//! Calls and responses are lost, duplicated, delayed and reordered. Coordinators crash between any two effects. Groups
//! lose their primary for a while, and their clocks run ahead. Clients send the same commit to several coordinators,
//! cancel requests, reuse ids and look up outcomes. Then all faults end.
//!
//! Every transaction increments a counter that several groups store. Like a real client, it reads the counter first,
//! and commits only if the value is unchanged. Lost, duplicate and partial commits therefore show in the counters.
//!
//! `SIM_SEED=n` replays one seed and prints its trace. `SIM_SEEDS=n` sets the number of seeds (long search: 2,000).

#![allow(clippy::disallowed_methods, reason = "environment variables select the runs")]

use crate::simulation::{Figures, Simulation};
use std::fmt::Write as _;

/// Runs the simulation of one seed and returns the violations found. A failed assertion in the core counts as a
/// violation.
fn broken_by(make: impl FnOnce() -> Simulation + std::panic::UnwindSafe) -> (Vec<String>, Figures) {
    let ran = std::panic::catch_unwind(|| {
        let mut simulation = make();
        simulation.run();
        (simulation.broken, simulation.figures)
    });
    ran.unwrap_or_else(|_| (vec!["an assertion of the core failed".into()], Figures::default()))
}

/// The kinds of coordinator effects. In a run of 500 or more seeds, a coordinator must crash just before each kind at
/// least once.
const EFFECTS: [&str; 11] = [
    "transact",
    "prepare",
    "decide",
    "resolve",
    "forget",
    "heartbeat",
    "look_up",
    "transaction_read",
    "validate",
    "reply",
    "observed",
];

fn search(seeds: u64) {
    if let Some(seed) = std::env::var("SIM_SEED").ok().and_then(|text| text.parse().ok()) {
        let mut simulation = Simulation::new(seed);
        simulation.world.silent = false;
        simulation.run();
        println!("{}", simulation.world.trace.join("\n"));
        assert!(simulation.broken.is_empty(), "seed {seed}: {:#?}", simulation.broken);
        return;
    }
    let seeds = std::env::var("SIM_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(seeds);
    let mut report = String::new();
    let mut all = Figures::default();
    for seed in 0..seeds {
        let (broken, figures) = broken_by(|| Simulation::new(seed));
        for (sum, one) in [
            (&mut all.committed, figures.committed),
            (&mut all.aborted, figures.aborted),
            (&mut all.unknown, figures.unknown),
            (&mut all.other, figures.other),
            (&mut all.reads, figures.reads),
        ] {
            *sum += one;
        }
        for (effect, times) in figures.crashes {
            *all.crashes.entry(effect).or_default() += times;
        }
        if !broken.is_empty() {
            let _ = writeln!(report, "SIM_SEED={seed}: {}", broken.join("; "));
        }
    }
    println!("{seeds} seeds: {all:?}");
    assert!(report.is_empty(), "{report}");
    assert!(all.committed > 0 && all.aborted > 0 && all.unknown > 0 && all.reads > 0);
    for effect in EFFECTS.iter().filter(|_| seeds >= 500) {
        assert!(all.crashes.contains_key(effect), "no coordinator crashed just before the effect `{effect}`");
    }
}

#[test]
#[ignore = "long search"]
fn long_search_transactions_are_atomic_and_none_stays_in_doubt() {
    search(2_000);
}

#[test]
fn transactions_are_atomic_and_none_stays_in_doubt_in_a_few_seeds() {
    search(10);
}

fn compare_traces(seeds: u64) {
    for seed in 0..seeds {
        let trace = || {
            let mut simulation = Simulation::new(seed);
            simulation.world.silent = false;
            simulation.run();
            simulation.world.trace
        };
        assert_eq!(trace(), trace(), "seed {seed}");
    }
}

#[test]
#[ignore = "long search"]
fn long_search_the_same_seed_gives_the_same_trace() {
    compare_traces(20);
}

#[test]
fn the_same_seed_gives_the_same_trace_in_a_few_seeds() {
    compare_traces(2);
}

/// A few hundred seeds find most planted bugs. The golden scripts cover every planted bug of the transaction core.
#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_random_seeds_find_the_planted_bugs() {
    use fulcrum_types::planted;
    let mut survivors = Vec::new();
    // This simulation does not make backup cuts. The simulation of whole nodes covers `TrustLapsedPauses`.
    for bug in planted::of("coordinator").filter(|bug| *bug != "TrustLapsedPauses") {
        let _active = planted::activate(bug);
        let found = (0..600).find(|seed| !broken_by(|| Simulation::new(*seed)).0.is_empty());
        match found {
            Some(seed) => println!("{bug}: SIM_SEED={seed}"),
            None => survivors.push(bug),
        }
    }
    // Only `NoHeartbeats` may go undetected. Missing heartbeats cause unnecessary aborts, but never a wrong outcome.
    assert_eq!(survivors, ["NoHeartbeats"], "planted bugs that 600 seeds did not find");
}
