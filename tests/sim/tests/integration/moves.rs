//! Runs with slot moves must reach the situations that their checks are about.

use crate::searches::search;
use fulcrum_sim::plan::{PlanOptions, Workload};
use fulcrum_sim::run::situations::Situation;

#[test]
#[ignore = "long search"]
fn runs_with_moves_transfer_keys_outcomes_and_home_groups() {
    let summary = search(1..=40, PlanOptions::of(Workload::Moves));
    let least = [
        (Situation::MoveFinished, 20),
        (Situation::MoveCancelled, 2),
        (Situation::KeyMoved, 40),
        (Situation::RetryAnsweredFromMovedOutcome, 2),
        (Situation::CommitAtNewHome, 5),
        (Situation::ScaleDown, 5),
        (Situation::TwoDrivers, 1),
    ];
    for (situation, least) in least {
        let times = summary.coverage.times(situation);
        assert!(times >= least, "{situation} occurred only {times} times");
    }
}
