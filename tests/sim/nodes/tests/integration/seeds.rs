//! The recorded seeds, which once found bugs, must pass.

use crate::searches::in_mode;
use fulcrum_sim_nodes::plan::features::{Feature, Features};
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim_nodes::run::kinds::{Kind, SeedRun};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_sim_nodes::run::{pool, recorded_seeds, run, run_plan};
use fulcrum_types::Mode;

#[test]
#[ignore = "slow"]
fn seeds_that_found_bugs_pass_with_their_features() {
    let execute = |run: SeedRun| (run, run.execute(false));
    pool::each(&recorded_seeds::all(), 2, execute, |(run, report)| {
        assert_eq!(report.failure, None, "{}", run.command());
        for feature in run.options.with.iter() {
            assert_eq!(report.record.coverage.times(feature), 1, "{} has no use for {feature}", run.command());
        }

        let is_busy = matches!(run.kind, Kind::Default | Kind::Paxos);
        assert!(!is_busy || report.tally.ok > 100, "{} completed only {:?}", run.command(), report.tally);
        true
    });
}

#[test]
#[ignore = "long search"]
fn long_search_a_node_without_the_metadata_store_needs_the_other_processes() {
    let options = in_mode(Mode::Raft).in_profile(Profile::Metadata).with_only(Features::of(&[Feature::StoreLoss]));
    let needs_relays = |seed| {
        let plan = Plan::of(seed, options);
        let report = run_plan(plan.clone(), false);
        assert_eq!(report.failure, None, "seed {seed}");
        let is_reached = |situation| report.record.coverage.times(situation) > 0;
        if !is_reached(Situation::MapFromPeer) || !is_reached(Situation::StartWithoutStore) {
            return false;
        }

        let failure = run_plan(Plan { has_relays: false, ..plan }, false).failure;
        failure.is_some_and(|failure| failure.property.starts_with("progress"))
    };
    assert!((57..87).any(needs_relays));
}

/// Regression test. A learner decided on a forced start while it had an old configuration, and executed the forced
/// start after the configuration had changed.
///
/// This seed is not in `seeds.txt`, because the seeds there must complete more than 100 operations. This run loses four
/// disks and completes too few. The test counts loss certificates to confirm that the run still has many failovers.
#[test]
fn seed_with_a_forced_start_on_an_old_configuration_passes() {
    let report = run(43808, PlanOptions::default().with_only(Features::of(&[Feature::Drains])), false);
    assert_eq!(report.failure, None);
    let certificates = report.record.coverage.times(Situation::LossCertificate);
    assert!(certificates > 10, "{certificates}");
}
