//! Tests snapshots and the history of watches in each ordered mode. `SNAPSHOT_SEEDS=0..1000` selects the seeds.

use crate::searches::{ORDERED_MODES, search, seeds};
use fulcrum_sim_nodes::plan::features::{Feature, Features};
use fulcrum_sim_nodes::plan::{PlanOptions, Workload};
use fulcrum_sim_nodes::run::situations::Situation;

#[test]
#[ignore = "long search"]
fn long_search_snapshots_and_history_survive_failovers_rebuilds_and_splits() {
    let with = Features::of(&[Feature::Snapshots, Feature::History, Feature::KeyspaceWatches]);
    let options = PlanOptions { with, ..PlanOptions::of(Workload::Splits) }.without(Feature::Zones);
    let summaries = ORDERED_MODES.map(|mode| search(seeds("SNAPSHOT_SEEDS", 0..5), options.in_mode(mode)));

    assert!(summaries.iter().all(|summary| summary.coverage.times(Situation::WatchAfterSnapshot) > 0));
    for situation in [Situation::CutReadAfterFailover, Situation::CutReadAfterSplit, Situation::HistoryBackfilled] {
        assert!(summaries.iter().any(|summary| summary.coverage.times(situation) > 0), "{situation} never occurred");
    }
}
