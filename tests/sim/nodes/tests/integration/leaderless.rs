//! Tests of the simulation of leaderless keyspaces. `cargo xtask sim --kind leaderless` runs more seeds.

use crate::searches::{in_mode, search};
use fulcrum_sim_nodes::plan::Profile;
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::run::run;
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_types::Mode;

#[test]
#[ignore = "long search"]
fn long_search_the_first_seeds_pass_and_reach_the_rare_situations() {
    use Situation::*;
    let summary = search(1..=40, in_mode(Mode::Leaderless));
    for situation in [ReadWithSiblings, WriteRepeated, LateDuplicate, ReplicaReplaced, OlderDisk, BoundProvedByRepair] {
        assert!(summary.coverage.times(situation) > 0, "no seed reached {situation}");
    }
}

#[test]
#[ignore = "slow"]
fn nearly_all_requests_succeed_without_faults() {
    let options = in_mode(Mode::Leaderless).in_profile(Profile::Calm).without(Feature::LastingFaults);
    for seed in 1..=5 {
        let report = run(seed, options, false);
        assert_eq!(report.failure, None, "seed {seed}");
        let tally = report.tally;
        assert!(tally.ok > 4 * (tally.failed + tally.unknown), "seed {seed}: {tally:?}");
    }
}
