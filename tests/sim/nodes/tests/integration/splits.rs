//! Runs with splits must reach the situations that their checks are about.

use crate::searches::search;
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{PlanOptions, Workload};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_types::Mode;

#[test]
#[ignore = "long search"]
fn long_search_children_inherit_keys_outcomes_and_home_groups() {
    let summary = search(1..=40, PlanOptions::of(Workload::Splits));
    let least = [
        (Situation::SplitDecided, 20),
        (Situation::SplitAbortedAfterFork, 2),
        (Situation::KeyInherited, 40),
        (Situation::RetryAnsweredByChild, 2),
        (Situation::CommitAtNewHome, 5),
        (Situation::ChildSplit, 5),
        (Situation::WatchPassedSplit, 10),
    ];
    for (situation, least) in least {
        let times = summary.coverage.times(situation);
        assert!(times >= least, "{situation} occurred only {times} times");
    }
}

#[test]
#[ignore = "long search"]
fn long_search_leaderless_groups_split_during_faults() {
    let summary = search(1..=10, PlanOptions::of(Workload::Splits).in_mode(Mode::Leaderless));
    assert!(summary.coverage.times(Situation::SplitDecided) >= 10);
}

#[test]
#[ignore = "long search"]
fn long_search_replicas_are_relocated_before_during_and_after_splits() {
    let summary = search(1..=20, PlanOptions::of(Workload::Splits).with(Feature::Relocation));
    for situation in [
        Situation::SplitAfterRelocation,
        Situation::RelocationDuringSplit,
        Situation::ChildRelocated,
        Situation::RelocatedWithOrphanedKeys,
    ] {
        assert!(summary.coverage.times(situation) > 0, "{situation} never occurred");
    }
}
