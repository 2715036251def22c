//! Seeds that found bugs must pass now.

use fulcrum_tests::planted::PlantedBug;
use fulcrum_tests::sim::plan::PlanOptions;
use fulcrum_tests::sim::run::{REGRESSIONS, run, seeds_of};
use fulcrum_types::Mode;

/// Runs the regression seeds of these settings. Returns their number.
fn kept_seeds_pass(choice: PlanOptions) -> usize {
    let seeds = seeds_of(REGRESSIONS, choice.seed_prefix());
    for seed in &seeds {
        let report = run(*seed, choice, PlantedBug::default(), false);
        assert_eq!(report.failure, None, "seed {}{seed}", choice.seed_prefix());
        assert!(
            choice.transactions || report.tally.ok > 100,
            "seed {seed} completed too few operations: {:?}",
            report.tally
        );
    }
    seeds.len()
}

#[test]
fn seeds_that_found_bugs_pass() {
    assert!(kept_seeds_pass(PlanOptions::default()) > 0);
    for mode in [Mode::Raft, Mode::Paxos] {
        kept_seeds_pass(PlanOptions {
            mode: Some(mode),
            ..PlanOptions::default()
        });
    }
}

#[test]
fn transaction_seeds_that_found_bugs_pass() {
    let choice = PlanOptions {
        transactions: true,
        ..PlanOptions::default()
    };
    assert!(kept_seeds_pass(choice) > 0);
}
