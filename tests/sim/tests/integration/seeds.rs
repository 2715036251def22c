//! Regression seeds, which once found bugs, must pass.

use fulcrum_sim::sim::plan::{Plan, PlanOptions};
use fulcrum_sim::sim::run::{REGRESSIONS, run, run_plan, seeds_of};
use fulcrum_sim::sim::without_store::{MAP_FROM_PEER, STARTED_FROM_COPY, StoreLoss};
use fulcrum_types::Mode;

/// Runs the regression seeds for these plan options. Returns the number of seeds.
fn kept_seeds_pass(choice: PlanOptions) -> usize {
    let seeds = seeds_of(REGRESSIONS, choice.seed_prefix());
    for seed in &seeds {
        let report = run(*seed, choice, false);
        assert_eq!(report.failure, None, "seed {}{seed}", choice.seed_prefix());
        assert!(
            choice.transactions || report.tally.ok > 100,
            "seed {seed} completed too few operations: {:?}",
            report.tally
        );
    }
    seeds.len()
}

#[test]
fn seeds_that_found_bugs_pass() {
    assert!(kept_seeds_pass(PlanOptions::default()) > 0);
    for mode in [Mode::Raft, Mode::Paxos] {
        kept_seeds_pass(PlanOptions { mode: Some(mode), ..PlanOptions::default() });
    }
}

#[test]
fn transaction_seeds_that_found_bugs_pass() {
    let choice = PlanOptions { transactions: true, ..PlanOptions::default() };
    assert!(kept_seeds_pass(choice) > 0);
}

#[test]
fn a_node_without_the_metadata_store_needs_the_other_processes() {
    let choice = PlanOptions { mode: Some(Mode::Raft), profile: "metadata".parse().unwrap(), ..PlanOptions::default() };
    let report = |store_loss| {
        let plan = Plan::of(57, choice);
        run_plan(Plan { store_loss, ..plan }, false)
    };
    let aided = report(StoreLoss::OneNode);
    assert_eq!(aided.failure, None);
    for event in [MAP_FROM_PEER, STARTED_FROM_COPY] {
        assert!(aided.record.reached.contains_key(event), "{event}");
    }
    let failure = report(StoreLoss::OneNodeUnaided).failure;
    assert!(failure.is_some_and(|failure| failure.property.starts_with("progress")));
}

/// Regression test. A learner decided on a forced start while it had an old configuration, and executed the forced
/// start after the configuration had changed.
///
/// This seed is not in `seeds.txt`, because the seeds there must complete more than 100 operations. This run loses four
/// disks and completes too few. The test counts loss certificates to confirm that the run still has many failovers.
#[test]
fn seed_with_a_forced_start_on_an_old_configuration_passes() {
    let report = run(43808, PlanOptions::default(), false);
    assert_eq!(report.failure, None);
    let certificates = report.record.reached.get("loss certificate");
    assert!(certificates.is_some_and(|count| *count > 10), "{certificates:?}");
}
