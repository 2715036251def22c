//! The same seed must produce the same run, event by event.

use fulcrum_sim::sim::plan::PlanOptions;
use fulcrum_sim::sim::run::run;

#[test]
fn the_same_seed_gives_the_same_trace() {
    // Seed 10 runs `raft` and seed 17 `paxos`.
    for seed in [2, 3, 10, 17, 34, 111] {
        let [first, second] = [(); 2].map(|()| run(seed, PlanOptions::default(), false));
        assert!(first.record.events > 1_000, "seed {seed} has too few events");
        assert_eq!(first.record.events, second.record.events, "seed {seed}");
        assert_eq!(first.record.hash(), second.record.hash(), "seed {seed}");
    }
}

#[test]
fn the_same_seed_gives_the_same_trace_with_transactions() {
    let choice = PlanOptions { transactions: true, ..PlanOptions::default() };
    for seed in [2, 3, 34, 111] {
        let [first, second] = [(); 2].map(|()| run(seed, choice, false));
        assert!(first.record.events > 1_000, "seed {seed} has too few events");
        assert_eq!(first.record.events, second.record.events, "seed {seed}");
        assert_eq!(first.record.hash(), second.record.hash(), "seed {seed}");
    }
}

#[test]
fn different_seeds_give_different_traces() {
    let [first, second] = [5, 6].map(|seed| run(seed, PlanOptions::default(), false));
    assert_ne!(first.record.hash(), second.record.hash());
}
