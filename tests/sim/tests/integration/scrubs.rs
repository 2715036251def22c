//! Tests that the scrub of ordered groups reports no difference under any fault. `SCRUB_SEEDS=0..1000` selects the seeds.

use crate::searches::{FREQUENT_SCRUBS, assert_passed, reached, run_all, seeds};
use fulcrum_sim::sim::plan::{Plan, PlanOptions};
use fulcrum_sim::sim::record::RANGE_COMPARED;

fn compare_often(choice: PlanOptions) {
    let plan = |seed: u64| {
        let mut plan = Plan::of(seed, choice);
        plan.scrub = Some(FREQUENT_SCRUBS);
        plan.quiescence = choice.seed_prefix().is_empty() && seed % 3 == 2;
        plan
    };
    let summary = run_all(&seeds("SCRUB_SEEDS", 0..12), plan);
    assert_passed(&summary, choice);
    assert!(reached(&summary, RANGE_COMPARED) > 20 * summary.seeds);
}

#[test]
fn equal_replicas_never_differ_during_failovers_snapshots_and_expiry() {
    compare_often(PlanOptions::default());
}

#[test]
fn equal_replicas_never_differ_during_slot_moves() {
    compare_often(PlanOptions { moves: true, ..PlanOptions::default() });
}

#[test]
fn equal_replicas_never_differ_with_transactions_and_locks() {
    compare_often(PlanOptions { applications: true, ..PlanOptions::default() });
}
