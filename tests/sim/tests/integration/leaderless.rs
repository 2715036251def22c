//! Tests of the simulation of leaderless keyspaces. `cargo xtask sim --mode leaderless` runs more seeds.

use fulcrum_sim::sim::leaderless::{BOUND_BY_REPAIR, DUPLICATED, OLD_DISK, REPLACED, RETRIED, SIBLINGS};
use fulcrum_sim::sim::plan::{PlanOptions, Profile};
use fulcrum_sim::sim::pool::Summary;
use fulcrum_sim::sim::run::{REGRESSIONS, SeedReport, run, seeds_of};
use fulcrum_types::Mode;

fn passing(seed: u64, profile: Profile) -> SeedReport {
    let choice = PlanOptions { mode: Some(Mode::Leaderless), profile, ..PlanOptions::default() };
    let report = run(seed, choice, false);
    assert_eq!(report.failure, None, "seed {seed}, {profile}");
    report
}

#[test]
fn the_first_seeds_and_those_that_found_bugs_pass_and_reach_the_rare_events() {
    let mut summary = Summary::default();
    for seed in seeds_of(REGRESSIONS, "l").into_iter().chain(1..=20) {
        summary.add(passing(seed, Profile::Mixed));
    }
    for event in [SIBLINGS, RETRIED, DUPLICATED, REPLACED, OLD_DISK, BOUND_BY_REPAIR] {
        assert!(summary.reached.contains_key(event), "no seed reached '{event}'");
    }
}

#[test]
fn nearly_all_requests_succeed_without_faults() {
    for seed in 1..=5 {
        let tally = passing(seed, Profile::Calm).tally;
        assert!(tally.ok > 4 * (tally.failed + tally.unknown), "seed {seed}: {tally:?}");
    }
}
