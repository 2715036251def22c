//! The checks must find each bug of `tests/mutants/cluster.txt` that names no test. `ONLY=Name` selects one.

use super::{process, run};
use crate::parallel;
use fulcrum_types::planted::{self, Bug};

const SEEDS: u64 = 200;

/// Returns a seed that fails with the bug, and passes without it.
fn find(bug: &'static Bug) -> Option<u64> {
    bug.seed.into_iter().chain(0..SEEDS).find(|&seed| {
        let outcome = process::run(seed, Some(bug.name));
        let Some(check) = outcome.checks.iter().find(|check| check.violations > 0) else { return false };
        println!("{}: seed {seed} fails \"{}\"", bug.name, check.name);
        run(seed).failures().next().is_none()
    })
}

#[test]
#[ignore = "long search"]
fn long_search_finds_each_planted_bug() {
    let only = std::env::var("ONLY").ok();
    let is_selected =
        |bug: &&Bug| bug.part == "cluster" && only.as_ref().map_or(bug.found_by().is_none(), |name| name == bug.name);
    let found = parallel::map(planted::ALL.iter().filter(is_selected), |bug| (bug.name, find(bug)));

    assert!(!found.is_empty(), "no planted bug has that name");
    let missed = Vec::from_iter(found.iter().filter(|(_, seed)| seed.is_none()).map(|(name, _)| name));
    assert!(missed.is_empty(), "{SEEDS} seeds miss {missed:?}");
}
