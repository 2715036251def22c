//! Tests runs in which all clients pause at regular intervals. Groups become quiescent, and faults hit them in that
//! state. `QUIESCENCE_SEEDS=0..1000` selects the seeds of each mode.

use crate::searches::{ORDERED_MODES, in_mode, search, seeds};
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{PlanOptions, Workload};
use fulcrum_sim_nodes::run::situations::Situation;

fn become_quiescent(options: PlanOptions) {
    let summary = search(seeds("QUIESCENCE_SEEDS", 1..31), options.with(Feature::IdleClients));
    let quiescent = summary.coverage.seeds(Situation::NodeHeartbeatAcknowledged);
    assert!(quiescent * 3 > summary.seeds, "only {quiescent} seeds had quiescent groups");
}

#[test]
#[ignore = "long search"]
fn long_search_quiescent_groups_keep_the_guarantees_of_every_mode() {
    for mode in ORDERED_MODES {
        become_quiescent(in_mode(mode));
    }
}

#[test]
#[ignore = "long search"]
fn long_search_transactions_over_quiescent_groups_are_serializable() {
    become_quiescent(PlanOptions::of(Workload::Transactions));
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_the_simulation_finds_a_backup_that_forgets_its_promise() {
    let _active = fulcrum_types::planted::activate("ResumeWithoutPromise");
    let options =
        PlanOptions::default().in_profile(fulcrum_sim_nodes::plan::Profile::Network).with(Feature::IdleClients);
    assert!((1..=200).any(|seed| fulcrum_sim_nodes::run::run(seed, options, false).failure.is_some()));
}
