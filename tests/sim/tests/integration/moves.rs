//! Runs with slot moves must reach the situations that their checks are about.

use fulcrum_sim::sim::moves::{CANCELLED, FINISHED, KEY_MOVED, MOVED_OUTCOME, NEW_HOME};
use fulcrum_sim::sim::plan::PlanOptions;
use fulcrum_sim::sim::pool::Summary;
use fulcrum_sim::sim::run::run;

#[test]
fn runs_with_moves_transfer_keys_outcomes_and_home_groups() {
    let mut summary = Summary::default();
    for seed in 1..=40 {
        let report = run(seed, PlanOptions { moves: true, ..PlanOptions::default() }, false);
        assert_eq!(report.failure, None, "seed m{seed}");
        summary.add(report);
    }
    let least = [
        (FINISHED, 20),
        (CANCELLED, 2),
        (KEY_MOVED, 40),
        (MOVED_OUTCOME, 2),
        (NEW_HOME, 5),
        ("scale down", 5),
        ("two drivers at once", 1),
    ];
    for (event, least) in least {
        let count = summary.reached.get(event).copied().unwrap_or(0);
        assert!(count >= least, "'{event}' occurred only {count} times");
    }
}
