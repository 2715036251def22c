//! Tests runs in which all clients pause at regular intervals. Groups become quiescent, and faults hit them in that
//! state. `QUIESCENCE_SEEDS` sets the number of seeds per mode.

use fulcrum_sim::sim::plan::{Plan, PlanOptions};
use fulcrum_sim::sim::pool;
use fulcrum_sim::sim::run::run_plan;
use fulcrum_types::Mode;

fn plan(seed: u64, choice: PlanOptions) -> Plan {
    let mut plan = Plan::of(seed, choice);
    plan.quiescence = true;
    // Groups with short timeouts never become quiescent.
    plan.options.silent_after = plan.options.silent_after.max(plan.options.lease);
    if let Some(transactions) = &mut plan.transactions {
        transactions.options.forget_every = fulcrum_two_phase::Options::default().forget_every;
    }
    plan
}

fn seeds(choice: PlanOptions) {
    let count = std::env::var("QUIESCENCE_SEEDS").map_or(30, |count| count.parse().unwrap());
    let seeds: Vec<u64> = (1..=count).collect();
    let one = |seed| run_plan(plan(seed, choice), false);
    let mut quiescent = 0;
    pool::each(&seeds, 2, one, |report| {
        assert_eq!(report.failure, None, "seed {} of {choice:?}", report.seed);
        quiescent += u64::from(report.record.reached.contains_key("node heartbeat acknowledged"));
        true
    });
    println!("{choice:?}: groups became quiescent in {quiescent} of {count} seeds");
    assert!(quiescent * 3 > count, "too few seeds had quiescent groups");
}

#[test]
fn quiescent_groups_keep_the_guarantees_of_every_mode() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        seeds(PlanOptions { mode: Some(mode), ..PlanOptions::default() });
    }
}

#[test]
fn transactions_over_quiescent_groups_are_serializable() {
    seeds(PlanOptions { transactions: true, ..PlanOptions::default() });
}

#[cfg(planted)]
#[test]
fn the_simulation_finds_a_backup_that_forgets_its_promise() {
    let _active = fulcrum_types::planted::activate("ResumeWithoutPromise");
    let choice = PlanOptions { profile: fulcrum_sim::sim::plan::Profile::Network, ..PlanOptions::default() };
    assert!((1..=200).any(|seed| run_plan(plan(seed, choice), false).failure.is_some()));
}
