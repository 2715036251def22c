//! The same seed must produce the same run, event by event.

use fulcrum_sim::sim::plan::{PlanOptions, Profile};
use fulcrum_sim::sim::run::run;
use fulcrum_types::Mode;

#[test]
fn the_same_seed_gives_the_same_trace() {
    let plain = PlanOptions::default();
    let kinds: [(PlanOptions, &[u64]); 5] = [
        // Seed 10 runs `raft` and seed 17 `paxos`.
        (plain, &[2, 3, 10, 17, 34, 111]),
        (PlanOptions { transactions: true, ..plain }, &[2, 3, 34, 111]),
        (PlanOptions { moves: true, ..plain }, &[2, 3]),
        (PlanOptions { applications: true, ..plain }, &[3]),
        (PlanOptions { mode: Some(Mode::Leaderless), profile: Profile::Swarm, ..plain }, &[1, 2, 3]),
    ];
    for (choice, seeds) in kinds {
        for seed in seeds {
            let [first, second] = [(); 2].map(|()| run(*seed, choice, false));
            assert_eq!(first.failure, None, "seed {seed} of {choice:?}");
            let [first, second] = [first.record, second.record];
            assert!(first.events > 1_000, "seed {seed} of {choice:?} has too few events");
            assert_eq!((first.events, first.hash()), (second.events, second.hash()), "seed {seed} of {choice:?}");
        }
    }
}

#[test]
fn different_seeds_give_different_traces() {
    let [first, second] = [5, 6].map(|seed| run(seed, PlanOptions::default(), false));
    assert_ne!(first.record.hash(), second.record.hash());
}
