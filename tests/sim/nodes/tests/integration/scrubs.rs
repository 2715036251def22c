//! Tests that the scrub of ordered groups reports no difference under any fault. `SCRUB_SEEDS=0..1000` selects the
//! seeds.

use crate::searches::{search, seeds};
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{PlanOptions, Workload};
use fulcrum_sim_nodes::run::situations::Situation;

fn compare_often(options: PlanOptions) {
    let summary = search(seeds("SCRUB_SEEDS", 0..12), options.with(Feature::Scrubs));
    assert!(summary.coverage.times(Situation::RangeCompared) > 20 * summary.seeds);
}

#[test]
#[ignore = "long search"]
fn long_search_equal_replicas_never_differ_during_failovers_snapshots_and_expiry() {
    compare_often(PlanOptions::default());
    compare_often(PlanOptions::default().with(Feature::IdleClients));
}

#[test]
#[ignore = "long search"]
fn long_search_equal_replicas_never_differ_during_splits() {
    compare_often(PlanOptions::of(Workload::Splits));
}

#[test]
#[ignore = "long search"]
fn long_search_equal_replicas_never_differ_with_transactions_and_locks() {
    compare_often(PlanOptions::of(Workload::Applications));
}
