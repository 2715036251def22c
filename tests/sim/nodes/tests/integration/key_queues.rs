//! Transactions on contended keys wait in the queues of their coordinator.

use crate::searches::search_plans;
use fulcrum_sim_nodes::plan::features::{Feature, Features};
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile, Workload};
use fulcrum_sim_nodes::run::situations::Situation;

#[test]
#[ignore = "slow"]
fn transfers_wait_for_contended_accounts() {
    let features = Features::of(&[Feature::KeyQueues]);
    let options = PlanOptions::of(Workload::Transactions).in_profile(Profile::Calm).with_only(features);
    let summary = search_plans(1..=2, |seed| {
        let mut plan = Plan::of(seed, options);
        let settings = plan.transactions.as_mut().unwrap();
        settings.coordinators = 1;
        settings.clients = 5;
        settings.bankers = 100;
        settings.crash_ppm = 0;
        plan
    });
    assert!(summary.coverage.times(Situation::QueuedReadAdmitted) >= 5);
}
