//! Tests runs in which a keyspace changes between `raft`, `paxos` and `sync` while faults occur. `MODE_CHANGE_SEEDS`
//! sets the number of seeds. `MODE_CHANGE_SEED` runs one seed and prints its trace.

use fulcrum_sim::sim::mode_changes::{CANCELLED_BY_VOTER, LEFT_VOTES};
use fulcrum_sim::sim::plan::{Plan, PlanOptions};
use fulcrum_sim::sim::pool;
use fulcrum_sim::sim::run::run_plan;
use fulcrum_types::Mode;

fn plan(seed: u64) -> Plan {
    let choice = PlanOptions {
        mode: Some(if seed.is_multiple_of(2) { Mode::Raft } else { Mode::Paxos }),
        transactions: seed.is_multiple_of(5),
        ..PlanOptions::default()
    };
    Plan { mode_changes: true, ..Plan::of(seed, choice) }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|number| number.parse().unwrap())
}

#[test]
fn keyspaces_keep_their_guarantees_while_they_change_between_votes_and_sync() {
    if let Some(seed) = variable("MODE_CHANGE_SEED") {
        return assert_eq!(run_plan(plan(seed), true).failure, None);
    }
    let count = variable("MODE_CHANGE_SEEDS").unwrap_or(12);
    let seeds: Vec<u64> = (1..=count).collect();
    let one = |seed| run_plan(plan(seed), false);
    let (mut changed, mut cancelled, mut failures) = (0, 0, Vec::new());
    pool::each(&seeds, 2, one, |report| {
        changed += u64::from(report.record.reached.contains_key(LEFT_VOTES));
        cancelled += u64::from(report.record.reached.contains_key(CANCELLED_BY_VOTER));
        failures.extend(report.failure.map(|failure| (report.seed, failure)));
        failures.len() < 10
    });
    println!("of {count} seeds, {changed} changed a group to sync, and in {cancelled} a voter cancelled a change");
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(changed * 2 > count && cancelled > 0, "too few changes");
}
