//! Runs the real engine on a simulated machine. One seed determines the options, the writes, the faults and the order
//! in which the threads run.
//!
//! `machine` replaces the operating system with the scheduler in `threads` and the files in `file_system`. `driver`
//! plays the event loop, and compares the store with `model`. The other modules are scenarios.
//!
//! `STORAGE_SEEDS=0..1000` selects the seeds.

mod driver;
mod faults;
mod file_system;
mod machine;
mod model;
mod steady;
mod threads;

pub(crate) use machine::{os, scaled};
pub(crate) use threads::{JoinHandle, Receiver, channel, spawn};

use driver::Driver;
use fulcrum_types::Mono;
use machine::Machine;
use std::ops::Range;

const DEFAULT_SEEDS: Range<u64> = 0..24;

/// Runs a seed. Returns the simulated time at its end, or `None` if a check has failed.
fn run(seed: u64) -> Option<Mono> {
    Machine::new(seed).enter();
    // Steady writes take much longer than faults, so they get few seeds.
    let scenario = match seed % 100 {
        0 => steady::run_overwrites,
        1 => steady::run_flood,
        _ => faults::run,
    };
    let result = std::panic::catch_unwind(|| {
        scenario(&mut Driver::new());
        os().now()
    });
    Machine::leave();
    result.ok()
}

fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("STORAGE_SEEDS").ok()?;
    let (start, end) = text.split_once("..").expect("STORAGE_SEEDS must be a range, such as 0..1000");
    Some(start.parse().unwrap()..end.parse().unwrap())
}

#[test]
fn the_engine_agrees_with_the_model() {
    let seeds = selected_seeds().unwrap_or(DEFAULT_SEEDS);
    let failed: Vec<u64> = seeds.filter(|seed| run(*seed).is_none()).take(10).collect();
    assert!(failed.is_empty(), "the seeds {failed:?} failed; STORAGE_SEEDS=7..8 replays seed 7");
}

/// Every operation takes a random time, so any difference between two runs changes their ends.
#[test]
fn a_seed_repeats_exactly() {
    for seed in 2..5 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}

#[cfg(planted)]
#[test]
fn each_planted_bug_is_found() {
    use fulcrum_types::planted;

    let mut survivors = Vec::new();
    for bug in planted::ALL.iter().filter(|bug| bug.part == "storage") {
        let active = planted::activate(bug.name);
        let mut seeds = bug.seed.into_iter().chain(selected_seeds().unwrap_or(0..500));
        let Some(seed) = seeds.find(|seed| run(*seed).is_none()) else {
            survivors.push(bug.name);
            continue;
        };

        drop(active);
        println!("seed {seed} finds {}", bug.name);
        assert!(DEFAULT_SEEDS.contains(&seed) || run(seed).is_some(), "seed {seed} also fails without {}", bug.name);
    }
    assert!(survivors.is_empty(), "no seed finds these planted bugs: {survivors:?}");
}
