//! Tests watches under all simulated faults. No change may be missing, duplicated or wrong.

use crate::searches::{in_mode, keep_whole_logs, search, search_plans};
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{Plan, Profile};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_types::Mode;

/// Runs `count` seeds. Half of them never compact their logs, so that their watches receive all changes.
fn watch(mode: Mode, profile: Profile, count: u64) {
    let options = in_mode(mode).in_profile(profile).with(Feature::Watches);
    let compacting = search(1..=count / 2, options);
    let whole = search_plans(count / 2 + 1..=count, |seed| {
        let mut plan = Plan::of(seed, options);
        keep_whole_logs(&mut plan);
        plan
    });

    let skipped = whole.coverage.times(Situation::WatchSkippedEntries);
    assert_eq!(skipped, 0, "{mode}, {profile}: a watch skipped entries, but no log was compacted");
    let steps = compacting.coverage.times(Situation::WatchStep) + whole.coverage.times(Situation::WatchStep);
    assert!(steps > 20 * count, "the watches completed only {steps} steps");
}

#[test]
#[ignore = "long search"]
fn long_search_watches_of_sync_groups_report_every_change() {
    watch(Mode::Sync, Profile::Swarm, 20);
    watch(Mode::Sync, Profile::Crash, 10);
}

#[test]
#[ignore = "long search"]
fn long_search_watches_of_voting_groups_report_every_change() {
    watch(Mode::Raft, Profile::Swarm, 10);
    watch(Mode::Paxos, Profile::Crash, 10);
}

#[test]
#[ignore = "long search"]
fn long_search_watches_of_async_groups_report_every_surviving_change() {
    watch(Mode::Async, Profile::Swarm, 20);
    watch(Mode::Async, Profile::Network, 10);
}
