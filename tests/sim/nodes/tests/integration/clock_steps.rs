//! Tests runs in which all wall clocks jump by the same number of hours and are later corrected. Clients must be able
//! to write afterwards, and no write may be applied twice.

use crate::searches::{ORDERED_MODES, in_mode, search};
use fulcrum_sim_nodes::faults::Fault;
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{PlanOptions, Profile, Workload};
use fulcrum_types::Mode;

fn step_clocks(options: PlanOptions) {
    let summary = search(1..=20, options.in_profile(Profile::Swarm).with(Feature::ClockSteps));
    let stepped = summary.coverage.seeds(Fault::WallJump);
    assert!(stepped * 2 > summary.seeds, "clocks were corrected in only {stepped} seeds");
}

#[test]
#[ignore = "long search"]
fn long_search_single_operations_survive_clock_corrections() {
    for mode in ORDERED_MODES {
        step_clocks(in_mode(mode));
    }
}

#[test]
#[ignore = "long search"]
fn long_search_transactions_survive_clock_corrections() {
    step_clocks(PlanOptions::of(Workload::Transactions).in_mode(Mode::Sync));
}
