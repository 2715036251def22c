//! Runs the real engine on a simulated machine. One seed determines the options, the writes, the faults and the order
//! in which the threads run.
//!
//! `machine` replaces the operating system with the scheduler in `threads` and the files in `file_system`. `driver`
//! plays the event loop, and compares the store with `model`. `node_disk` serves the simulation of a cluster. The other
//! modules are scenarios.
//!
//! `STORAGE_SEEDS=0..1000` selects the seeds.

#[cfg(test)]
mod cold_scans;
#[cfg(test)]
mod driver;
#[cfg(test)]
mod faults;
mod file_system;
#[cfg(test)]
mod full_disk;
mod machine;
#[cfg(test)]
mod model;
#[cfg(feature = "simulation")]
mod node_disk;
#[cfg(test)]
mod steady;
mod threads;

pub(crate) use machine::{os, scaled};
#[cfg(feature = "simulation")]
pub use node_disk::SimulatedDisk;
pub(crate) use threads::{JoinHandle, Receiver, channel, spawn};

use machine::Machine;
#[cfg(test)]
use {driver::Driver, fulcrum_types::Mono, std::ops::Range};

#[cfg(test)]
const DEFAULT_SEEDS: Range<u64> = 0..40;
/// Seeds with faults and a full disk, but without steady writes.
#[cfg(test)]
const SHORT_SEEDS: Range<u64> = 3..12;
/// The seeds that have found bugs.
#[cfg(test)]
const REGRESSION_SEEDS: [u64; 2] = [7_913, 23_443];

/// Whether this thread belongs to a simulation.
pub(crate) fn is_active() -> bool {
    Machine::current().is_some()
}

/// Runs `work` on a machine without files and faults.
#[cfg(feature = "simulation")]
pub(crate) fn on_new_machine<T>(work: impl FnOnce() -> T) -> T {
    Machine::new(0).enter();
    let result = work();
    Machine::leave();
    result
}

/// Runs a seed. Returns the simulated time at its end, or `None` if a check has failed.
#[cfg(test)]
fn run(seed: u64) -> Option<Mono> {
    Machine::new(seed).enter();
    // Steady writes take much longer than faults, so they get few seeds.
    let scenario = match seed % 200 {
        0 => steady::run_overwrites,
        1 => steady::run_flood,
        _ if seed % 10 == 3 => full_disk::run,
        _ => faults::run,
    };
    let result = std::panic::catch_unwind(|| {
        scenario(&mut Driver::new());
        os().now()
    });
    Machine::leave();
    result.ok()
}

#[cfg(test)]
fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("STORAGE_SEEDS").ok()?;
    let (start, end) = text.split_once("..").expect("STORAGE_SEEDS must be a range, such as 0..1000");
    Some(start.parse().unwrap()..end.parse().unwrap())
}

#[cfg(test)]
fn search(default_seeds: Range<u64>) {
    let seeds = selected_seeds().unwrap_or(default_seeds);
    let failed: Vec<u64> = seeds.filter(|seed| run(*seed).is_none()).take(10).collect();
    assert!(failed.is_empty(), "the seeds {failed:?} failed; STORAGE_SEEDS=7..8 replays seed 7");
}

#[test]
#[ignore = "long search"]
fn the_engine_agrees_with_the_model() {
    search(DEFAULT_SEEDS);
}

#[test]
fn the_engine_agrees_with_the_model_in_a_few_seeds() {
    search(SHORT_SEEDS);
}

#[test]
fn the_seeds_that_have_found_bugs_pass() {
    for seed in REGRESSION_SEEDS {
        assert!(run(seed).is_some(), "seed {seed}");
    }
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
#[ignore = "long search"]
fn each_planted_bug_is_found() {
    use fulcrum_types::planted;

    let mut survivors = Vec::new();
    for bug in planted::ALL.iter().filter(|bug| bug.part == "storage") {
        let active = planted::activate(bug.name);
        let mut seeds = bug.seed.into_iter().chain(selected_seeds().unwrap_or(0..1_000));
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
