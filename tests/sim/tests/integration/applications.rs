//! Runs with applications must reach the situations that their checks are about.

use fulcrum_sim::sim::moves::KEY_MOVED;
use fulcrum_sim::sim::plan::PlanOptions;
use fulcrum_sim::sim::pool::Summary;
use fulcrum_sim::sim::run::run;

#[test]
fn applications_commit_ranges_transfer_and_lose_locks_while_slots_move() {
    let mut summary = Summary::default();
    for seed in 1..=9 {
        let report = run(seed, PlanOptions { applications: true, ..PlanOptions::default() }, false);
        assert_eq!(report.failure, None, "seed a{seed}");
        summary.add(report);
    }
    let events = [
        KEY_MOVED,
        "commit with ranges",
        "read-only commit with ranges",
        "consistent read of ranges",
        "transfer by increments",
        "lock acquired",
        "lease renewed",
        "fenced commit",
        "old token refused",
    ];
    for event in events {
        let count = summary.reached.get(event).copied().unwrap_or(0);
        assert!(count >= 5, "'{event}' occurred only {count} times");
    }
}
