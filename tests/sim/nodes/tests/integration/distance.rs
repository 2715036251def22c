//! Runs in three zones, with round trips of up to 150 ms.

use crate::searches::{MODES, ORDERED_MODES, in_mode, search_plans};
use fulcrum_sim_nodes::faults::Fault;
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile, Workload};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_sim_nodes::run::summary::Summary;

/// Runs the first seeds that have at least three replicas in a group, and so span all zones.
fn run_in_zones(count: usize, options: PlanOptions, change: impl Fn(&mut Plan) + Sync) -> Summary {
    let options = options.with(Feature::Zones).without(Feature::LastingFaults);
    let seeds = (1..).filter(|seed| Plan::of(*seed, options).groups[0].replicas.len() >= 3);
    let summary = search_plans(seeds.take(count), |seed| {
        let mut plan = Plan::of(seed, options);
        change(&mut plan);
        plan
    });
    assert!(summary.tally.ok >= 10 * summary.seeds, "{options:?}: {:?}", summary.tally);
    summary
}

fn run_without_faults(count: usize, options: PlanOptions) -> Summary {
    run_in_zones(count, options.in_profile(Profile::Calm), |_| {})
}

#[test]
#[ignore = "long search"]
fn long_search_distance_alone_causes_no_failover_removal_timeout_or_confirming_round() {
    for mode in MODES {
        run_without_faults(3, in_mode(mode));
    }
}

#[test]
#[ignore = "long search"]
fn long_search_idle_groups_keep_their_leases_at_a_distance() {
    for mode in ORDERED_MODES {
        let summary = run_without_faults(2, in_mode(mode).with(Feature::IdleClients));
        assert!(summary.coverage.times(Situation::NodeHeartbeatAcknowledged) > 0, "no {mode} group became quiescent");
    }
}

#[test]
#[ignore = "long search"]
fn long_search_transactions_and_splits_finish_in_time_at_a_distance() {
    run_without_faults(4, PlanOptions::of(Workload::Transactions));
    let summary = run_without_faults(4, PlanOptions::of(Workload::Splits));
    assert!(summary.coverage.times(Situation::SplitDecided) > 0, "no split was decided");
}

#[test]
#[ignore = "long search"]
fn long_search_lost_and_returning_zones_and_one_way_delays_lose_nothing() {
    let faults = [Fault::LostZone, Fault::OneWayDelay];
    for options in MODES.map(in_mode).into_iter().chain([PlanOptions::of(Workload::Transactions)]) {
        let summary = run_in_zones(3, options.in_profile(Profile::Swarm), |plan| plan.faults = faults.to_vec());
        assert!(faults.iter().all(|fault| summary.coverage.times(*fault) > 0), "{options:?}");
    }
}
