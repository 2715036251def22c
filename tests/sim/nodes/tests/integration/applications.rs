//! Runs with applications must reach the situations that their checks are about.

use crate::searches::search;
use fulcrum_sim_nodes::plan::features::{Feature, Features};
use fulcrum_sim_nodes::plan::{PlanOptions, Profile, Workload};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_sim_nodes::run::summary::Summary;

fn assert_reached(summary: &Summary, situations: &[Situation], least: u64) {
    for situation in situations {
        let times = summary.coverage.times(*situation);
        assert!(times >= least, "{situation} occurred only {times} times");
    }
}

#[test]
#[ignore = "long search"]
fn long_search_applications_commit_ranges_transfer_and_lose_locks_while_groups_split() {
    use Situation::*;
    let situations = [
        (Feature::Ranges, &[CommitWithRanges, ReadOnlyCommitWithRanges, ConsistentReadOfRanges][..]),
        (Feature::WideRanges, &[CommitWithRangeOfSeveralGroups]),
        (Feature::Counters, &[TransferByIncrements, KeyInherited]),
        (Feature::Leases, &[LockAcquired, LeaseRenewed, FencedCommit, OldTokenRefused]),
    ];
    for (feature, situations) in situations {
        let options = PlanOptions::of(Workload::Applications).with(feature).without(Feature::FixedSlots);
        assert_reached(&search(1..=4, options), situations, 5);
    }
}

#[test]
#[ignore = "slow"]
fn increments_count_once_although_coordinators_and_clients_repeat_them() {
    let features = Features::of(&[Feature::Counters, Feature::FixedSlots]);
    let summary = search(4..=5, PlanOptions::of(Workload::Applications).in_profile(Profile::Calm).with_only(features));
    assert_reached(&summary, &[Situation::InternalAttemptRepeated, Situation::EarlierAttemptCommitted], 1);
}

#[test]
#[ignore = "slow"]
fn a_greedy_reader_leaves_time_to_the_writers() {
    let features = Features::of(&[Feature::Leases, Feature::FixedSlots, Feature::LimitedLocks]);
    let summary = search(1..=2, PlanOptions::of(Workload::Applications).in_profile(Profile::Calm).with_only(features));
    assert_reached(&summary, &[Situation::TurnsMeasured, Situation::WriteDelayedByLimitedCommits], 1);
}
