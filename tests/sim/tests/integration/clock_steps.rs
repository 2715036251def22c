//! Tests runs in which all wall clocks jump by the same number of hours and are later corrected. Clients must be able
//! to write afterwards, and no write may be applied twice.

use fulcrum_sim::sim::faults::Fault;
use fulcrum_sim::sim::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim::sim::pool;
use fulcrum_sim::sim::run::run_plan;
use fulcrum_types::Mode;

fn seeds(choice: PlanOptions, count: u64) {
    let seeds: Vec<u64> = (1..=count).collect();
    let one = |seed| {
        let mut plan = Plan::of(seed, choice);
        plan.clock_steps = true;
        // Make wall clock jumps as likely as all other faults together.
        let steps = vec![Fault::WallJump; plan.faults.len().max(1)];
        plan.faults.extend(steps);
        run_plan(plan, false)
    };
    let mut stepped = 0;
    pool::each(&seeds, 2, one, |report| {
        assert_eq!(report.failure, None, "seed {} of {choice:?}", report.seed);
        stepped += u64::from(report.record.faults.get(&Fault::WallJump).is_some_and(|count| *count > 0));
        true
    });
    assert!(stepped * 2 > count, "clocks were corrected in only {stepped} of {count} seeds");
}

#[test]
fn single_operations_survive_clock_corrections() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let choice = PlanOptions { mode: Some(mode), profile: Profile::Swarm, ..PlanOptions::default() };
        seeds(choice, 20);
    }
}

#[test]
fn transactions_survive_clock_corrections() {
    let choice =
        PlanOptions { mode: Some(Mode::Sync), profile: Profile::Swarm, transactions: true, ..PlanOptions::default() };
    seeds(choice, 20);
}
