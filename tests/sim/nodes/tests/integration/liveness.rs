//! Tests liveness while faults remain. `LIVENESS_SEEDS=0..1000` selects the seeds of each mode.

use crate::searches::{in_mode, search, seeds};
use fulcrum_sim_nodes::faults::lasting::checks::{REPAIRS_END, SERVES};
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile, Workload};
use fulcrum_sim_nodes::run::run_plan;
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_types::Mode;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

/// Runs the seeds, of which more than a quarter must reach `situation`.
fn reach_with_lasting_faults(options: PlanOptions, situation: Situation) {
    // The quorums of a `leaderless` keyspace often need every node.
    let count = if options.mode == Some(Mode::Leaderless) { 20 } else { 10 };
    let summary = search(seeds("LIVENESS_SEEDS", 0..count), options.with(Feature::LastingFaults));
    assert!(4 * summary.coverage.times(situation) > summary.seeds, "too few seeds had a lasting fault");
}

fn stays_live(mode: Mode) {
    reach_with_lasting_faults(in_mode(mode), Situation::LiveWithLastingFaults);
}

fn violated_property(plan: Plan) -> Option<&'static str> {
    run_plan(plan, false).failure.map(|failure| failure.property)
}

#[test]
#[ignore = "long search"]
fn long_search_sync_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Sync);
}

#[test]
#[ignore = "long search"]
fn long_search_async_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Async);
}

#[test]
#[ignore = "long search"]
fn long_search_raft_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Raft);
}

#[test]
#[ignore = "long search"]
fn long_search_paxos_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Paxos);
}

#[test]
#[ignore = "long search"]
fn long_search_leaderless_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Leaderless);
}

#[test]
#[ignore = "long search"]
fn long_search_transactions_commit_and_resolve_while_faults_remain() {
    reach_with_lasting_faults(PlanOptions::of(Workload::Transactions), Situation::ResolvedWithLastingFaults);
}

#[test]
#[ignore = "long search"]
fn long_search_splits_end_while_faults_remain() {
    reach_with_lasting_faults(PlanOptions::of(Workload::Splits), Situation::SplitEndedWithLastingFaults);
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_the_check_reveals_a_replica_that_removes_members_without_hearing_the_store() {
    let options = in_mode(Mode::Sync).in_profile(Profile::Calm).with(Feature::LastingFaults);
    let plan = |seed| Plan { safety_phase: 2 * fulcrum_sim_nodes::environment::time::SEC, ..Plan::of(seed, options) };

    let active = fulcrum_types::planted::activate("SwapWithoutHearingStore");
    let seed = (0..300).find(|seed| violated_property(plan(*seed)) == Some(SERVES)).expect("no seed finds the bug");
    drop(active);
    assert_eq!(violated_property(plan(seed)), None, "seed {seed}");
}

#[test]
#[ignore = "long search"]
fn long_search_only_lasting_faults_reveal_a_primary_that_never_removes_a_silent_backup() {
    let reveals = |seed| {
        let mut plan = Plan::of(seed, in_mode(Mode::Sync).with(Feature::LastingFaults));
        plan.options.silent_after = HOUR;
        plan.options.lag_after = HOUR;
        let with_lasting_faults = plan.clone();
        plan.features.remove(Feature::LastingFaults);
        violated_property(with_lasting_faults) == Some(SERVES) && violated_property(plan).is_none()
    };
    assert!((0..30).any(reveals));
}

#[test]
#[ignore = "long search"]
fn long_search_the_check_reveals_leaderless_replicas_that_never_repair() {
    let options = in_mode(Mode::Leaderless).in_profile(Profile::Network).with(Feature::LastingFaults);
    let reveals = |seed| {
        let mut plan = Plan::of(seed, options);
        let options = &mut plan.leaderless.as_mut().unwrap().options;
        options.repair_every = HOUR;
        options.idle_repair_every = HOUR;
        violated_property(plan) == Some(REPAIRS_END)
    };
    assert!((0..30).any(reveals));
}
