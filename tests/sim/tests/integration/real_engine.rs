//! Runs the simulation with the real storage engine on a simulated file system. `ENGINE_SEEDS=0..1000` selects the seeds
//! of each kind of run.

use crate::searches::{FREQUENT_SCRUBS, MODES, assert_passed, in_mode, reached, run_all, seeds};
use fulcrum_sim::sim::faults::Fault;
use fulcrum_sim::sim::host::Engine;
use fulcrum_sim::sim::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim::sim::record::ENGINE_RECOVERED;
use fulcrum_sim::sim::run::run_plan;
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

fn plan(seed: u64, choice: PlanOptions) -> Plan {
    let mut plan = Plan::of(seed, PlanOptions { profile: Profile::Swarm, ..choice });
    plan.engine = Some(|seed, content| Ok(Box::new(RealEngine(SimulatedDisk::new(seed, content)?))));
    plan.faults.extend([Fault::Crash, Fault::Crash, Fault::CrashAll]);
    // The final checks read the mirrors, so the scrub compares what the engines hold.
    plan.scrub = Some(FREQUENT_SCRUBS);
    plan
}

#[test]
fn clusters_keep_their_guarantees_on_the_real_engine() {
    let plain = PlanOptions::default();
    let others = [PlanOptions { transactions: true, ..plain }, PlanOptions { moves: true, ..plain }];

    let mut recoveries = 0;
    for (kind, choice) in (0..).zip(MODES.map(in_mode).into_iter().chain(others)) {
        let summary = run_all(&seeds("ENGINE_SEEDS", 2 * kind..2 * kind + 2), |seed| plan(seed, choice));
        assert_passed(&summary, choice);
        recoveries += reached(&summary, ENGINE_RECOVERED);
    }
    assert!(recoveries > 0);
}

#[test]
fn a_seed_with_the_real_engine_repeats_exactly() {
    let [first, second] = [(); 2].map(|()| run_plan(plan(3, PlanOptions::default()), false).record);
    assert!(first.reached.contains_key(ENGINE_RECOVERED));
    assert_eq!((first.events, first.hash()), (second.events, second.hash()));
}
