//! The same seed must produce the same run, event by event.

use fulcrum_sim_nodes::environment::time::SEC;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile, Workload};
use fulcrum_sim_nodes::run::record::RunRecord;
use fulcrum_sim_nodes::run::run_plan;
use fulcrum_types::Mode;

fn all_options() -> [PlanOptions; 7] {
    let swarm = |workload| PlanOptions::of(workload).in_profile(Profile::Swarm);
    [
        swarm(Workload::SingleKeys),
        swarm(Workload::SingleKeys).in_mode(Mode::Raft),
        swarm(Workload::SingleKeys).in_mode(Mode::Paxos),
        swarm(Workload::SingleKeys).in_mode(Mode::Leaderless),
        swarm(Workload::Transactions),
        swarm(Workload::Splits),
        swarm(Workload::Applications),
    ]
}

fn record_of(plan: Plan) -> RunRecord {
    let report = run_plan(plan, false);
    assert_eq!(report.failure, None, "seed {} ({})", report.seed, report.description);
    report.record
}

fn assert_repeats(plan: &Plan) {
    let first = record_of(plan.clone());
    let second = record_of(plan.clone());
    assert!(first.events > 1_000, "too few events: {plan:?}");
    assert_eq!((first.events, first.hash()), (second.events, second.hash()), "{plan:?}");
}

fn short_plan(seed: u64, options: PlanOptions) -> Plan {
    let plan = Plan::of(seed, options);
    Plan { safety_phase: plan.safety_phase.min(2 * SEC), ..plan }
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_trace() {
    for options in all_options() {
        assert_repeats(&short_plan(3, options));
    }
}

#[test]
#[ignore = "long search"]
fn long_search_further_seeds_repeat_in_full_length() {
    for options in all_options() {
        for seed in [2, 34, 111] {
            assert_repeats(&Plan::of(seed, options));
        }
    }
}

#[test]
fn different_seeds_give_different_traces() {
    let [first, second] = [5, 6].map(|seed| record_of(short_plan(seed, PlanOptions::default())));
    assert_ne!(first.hash(), second.hash());
}
