//! Runs the simulation with the real storage engine on a simulated file system. `ENGINE_SEEDS=0..1000` selects the
//! seeds of each kind of run.

use crate::searches::{MODES, in_mode, search_plans, seeds};
use fulcrum_sim_nodes::environment::host::Engine;
use fulcrum_sim_nodes::environment::time::SEC;
use fulcrum_sim_nodes::faults::Fault;
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile, Workload};
use fulcrum_sim_nodes::run::run_plan;
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_storage::{Backend, BatchDone, MemoryBackend, MemoryDisk, SimulatedDisk, StorageError};
use std::time::Duration;

struct RealEngine(SimulatedDisk);

impl Engine for RealEngine {
    fn open(&mut self, mirror: MemoryBackend) -> Box<dyn Backend> {
        self.0.open(mirror)
    }

    fn run_for(&self, duration: Duration) {
        self.0.run_for(duration);
    }

    fn await_batch(&self) -> BatchDone {
        self.0.await_batch()
    }

    fn recover(&mut self, has_lost_power: bool) -> Result<MemoryDisk, StorageError> {
        self.0.recover(has_lost_power)
    }
}

fn plan(seed: u64, options: PlanOptions) -> Plan {
    // The final checks read the mirrors, so the scrub compares what the engines hold.
    let mut plan = Plan::of(
        seed,
        options.in_profile(Profile::Swarm).with(Feature::Scrubs).without(Feature::Zones).without(Feature::LimitedDisks),
    );
    plan.engine = Some(|seed, content| Ok(Box::new(RealEngine(SimulatedDisk::new(seed, content)?))));
    plan.faults.extend([Fault::Crash, Fault::Crash, Fault::CrashAll]);
    plan
}

#[test]
#[ignore = "long search"]
fn long_search_clusters_keep_their_guarantees_on_the_real_engine() {
    let workloads = [Workload::Transactions, Workload::Splits].map(PlanOptions::of);
    let mut recoveries = 0;
    for (number, options) in (0..).zip(MODES.map(in_mode).into_iter().chain(workloads)) {
        let summary = search_plans(seeds("ENGINE_SEEDS", 2 * number..2 * number + 2), |seed| plan(seed, options));
        recoveries += summary.coverage.times(Situation::EngineRecovered);
    }
    assert!(recoveries > 0);
}

#[test]
#[ignore = "slow"]
fn a_seed_with_the_real_engine_repeats_exactly() {
    let plan = Plan { safety_phase: 2 * SEC, faults: vec![Fault::Crash], ..plan(3, PlanOptions::default()) };
    let [first, second] = [plan.clone(), plan].map(|plan| run_plan(plan, false).record);
    assert!(first.coverage.times(Situation::EngineRecovered) > 0);
    assert_eq!((first.events, first.hash()), (second.events, second.hash()));
}
