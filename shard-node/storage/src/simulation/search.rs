//! Runs the scenarios of the simulation with many seeds.
//!
//! `STORAGE_SEEDS=0..1000` selects the seeds, and each of them draws its scenario.
//! `STORAGE_SCENARIO=full-disk` forces one.

use super::driver::Driver;
use super::{faults, full_disk, pins, snapshots, steady};
use crate::os::simulated::machine::{Machine, os};
use fulcrum_test_support::Rng;
use fulcrum_types::Mono;
use std::ops::Range;
use strum::{Display, EnumIter, EnumString, IntoEnumIterator};

#[derive(Clone, Copy, PartialEq, Eq, Display, EnumIter, EnumString)]
#[strum(serialize_all = "kebab-case")]
enum Scenario {
    Faults,
    FullDisk,
    Overwrites,
    Flood,
    Splits,
    Snapshots,
    Pins,
}

impl Scenario {
    /// Steady writes take much longer than faults, so they get few seeds.
    fn draw(seed: u64) -> Self {
        match Rng::named(seed, "scenario").below(200) {
            0 => Self::Overwrites,
            1 => Self::Flood,
            2..22 => Self::FullDisk,
            22..72 => Self::Splits,
            72..92 => Self::Snapshots,
            92..102 => Self::Pins,
            _ => Self::Faults,
        }
    }

    /// Returns the simulated time at the end of the run, or `None` if a check has failed.
    fn run(self, seed: u64) -> Option<Mono> {
        let play = match self {
            Self::Faults => faults::run,
            Self::Splits => faults::run_with_splits,
            Self::Snapshots => snapshots::run,
            Self::Pins => pins::run,
            Self::FullDisk => full_disk::run,
            Self::Overwrites => steady::run_overwrites,
            Self::Flood => steady::run_flood,
        };

        Machine::new(seed).enter();
        let result = std::panic::catch_unwind(|| {
            play(&mut Driver::new());
            os().now()
        });
        Machine::leave();
        result.ok()
    }
}

const SHORT_SEARCH: [(Scenario, Range<u64>); 5] = [
    (Scenario::Pins, 0..1),
    (Scenario::FullDisk, 3..4),
    (Scenario::Faults, 4..12),
    (Scenario::Splits, 0..4),
    (Scenario::Snapshots, 0..4),
];
const LONG_SEARCH: [(Scenario, Range<u64>); 7] = [
    (Scenario::Overwrites, 0..1),
    (Scenario::Flood, 1..2),
    (Scenario::FullDisk, 3..7),
    (Scenario::Faults, 2..40),
    (Scenario::Splits, 0..20),
    (Scenario::Snapshots, 0..20),
    (Scenario::Pins, 0..6),
];
/// The seeds that have found bugs.
const REGRESSIONS: [(Scenario, u64); 2] = [(Scenario::FullDisk, 7_913), (Scenario::FullDisk, 23_443)];

fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("STORAGE_SEEDS").ok()?;
    let (start, end) = text.split_once("..").expect("STORAGE_SEEDS must be a range, such as 0..1000");
    Some(start.parse().unwrap()..end.parse().unwrap())
}

fn runs_of(search: &[(Scenario, Range<u64>)]) -> Vec<(Scenario, u64)> {
    search.iter().flat_map(|(scenario, seeds)| seeds.clone().map(|seed| (*scenario, seed))).collect()
}

fn search(default: &[(Scenario, Range<u64>)]) {
    let forced = std::env::var("STORAGE_SCENARIO").ok().map(|name| name.parse().expect("unknown STORAGE_SCENARIO"));
    let runs = match selected_seeds() {
        Some(seeds) => seeds.map(|seed| (forced.unwrap_or(Scenario::draw(seed)), seed)).collect(),
        None => runs_of(default),
    };
    for scenario in Scenario::iter() {
        println!("{:>7} {scenario}", runs.iter().filter(|(drawn, _)| *drawn == scenario).count());
    }

    let failed = runs.into_iter().filter(|(scenario, seed)| scenario.run(*seed).is_none()).take(10);
    let replays: Vec<String> = failed
        .map(|(scenario, seed)| format!("STORAGE_SCENARIO={scenario} STORAGE_SEEDS={seed}..{}", seed + 1))
        .collect();
    assert!(replays.is_empty(), "these runs failed: {replays:#?}");
}

#[test]
#[ignore = "long search"]
fn long_search_the_engine_agrees_with_the_model() {
    search(&LONG_SEARCH);
}

#[test]
fn the_engine_agrees_with_the_model_in_a_few_seeds() {
    search(&SHORT_SEARCH);
}

#[test]
fn the_seeds_that_have_found_bugs_pass() {
    for (scenario, seed) in REGRESSIONS {
        assert!(scenario.run(seed).is_some(), "{scenario}, seed {seed}");
    }
}

/// Every operation takes a random time, so any difference between two runs changes their ends.
#[test]
fn a_seed_repeats_exactly() {
    for (scenario, seed) in [(Scenario::Faults, 2), (Scenario::FullDisk, 3), (Scenario::Faults, 4)] {
        assert_eq!(scenario.run(seed), scenario.run(seed), "{scenario}, seed {seed}");
    }
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_each_planted_bug_is_found() {
    use fulcrum_types::planted;

    let mut survivors = Vec::new();
    for bug in planted::ALL.iter().filter(|bug| bug.part == "storage") {
        let scenario = bug.with.map_or(Scenario::Faults, |name| name.parse().expect("unknown scenario"));
        let seed_count = if matches!(scenario, Scenario::Faults | Scenario::Splits) { 1_000 } else { 20 };
        let mut seeds = bug.seed.into_iter().chain(selected_seeds().unwrap_or(0..seed_count));

        let active = planted::activate(bug.name);
        let Some(seed) = seeds.find(|seed| scenario.run(*seed).is_none()) else {
            survivors.push(bug.name);
            continue;
        };
        drop(active);

        println!("seed {seed} finds {}", bug.name);
        let is_in_long_search = runs_of(&LONG_SEARCH).contains(&(scenario, seed));
        assert!(is_in_long_search || scenario.run(seed).is_some(), "seed {seed} also fails without {}", bug.name);
    }
    assert!(survivors.is_empty(), "no seed finds these planted bugs: {survivors:?}");
}
