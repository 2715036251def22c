//! Tests runs in which a keyspace changes between `raft`, `paxos` and `sync` while faults occur.
//! `MODE_CHANGE_SEEDS=0..1000` selects the seeds.

use crate::searches::{search_plans, seeds};
use fulcrum_sim_nodes::environment::rng::Rng;
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Workload};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_types::Mode;

fn plan(seed: u64) -> Plan {
    let mut rng = Rng::named(seed, "search of mode changes");
    let workload = if rng.percent(20) { Workload::Transactions } else { Workload::SingleKeys };
    let mode = rng.one_of(&[Mode::Raft, Mode::Paxos]);
    Plan::of(seed, PlanOptions::of(workload).in_mode(mode).with(Feature::ModeChanges))
}

#[test]
#[ignore = "long search"]
fn long_search_keyspaces_keep_their_guarantees_while_they_change_between_votes_and_sync() {
    let summary = search_plans(seeds("MODE_CHANGE_SEEDS", 1..21), plan);
    assert!(summary.coverage.seeds(Situation::ChangedToSync) * 2 > summary.seeds, "too few changes");
    assert!(summary.coverage.seeds(Situation::ChangeToSyncCancelled) > 0, "no voter cancelled a change");
}
