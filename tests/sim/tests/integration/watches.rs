//! Tests watches under all simulated faults. No change may be missing, duplicated or wrong.

use fulcrum_sim::sim::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim::sim::pool;
use fulcrum_sim::sim::run::run_plan;
use fulcrum_types::Mode;

fn keeps_its_logs(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn seeds(mode: Mode, profile: Profile, count: u64) {
    let choice = PlanOptions { mode: Some(mode), profile, ..PlanOptions::default() };
    let (mut steps, mut anew, mut skipped) = (0, 0, 0);
    let seeds: Vec<u64> = (1..=count).collect();
    let one = |seed| {
        let mut plan = Plan::of(seed, choice);
        plan.watchers = 2;
        // Runs with even seeds never compact their logs, so that watches receive all changes.
        if keeps_its_logs(seed) {
            plan.options.retain_bytes = 64 * 1024 * 1024;
        }
        run_plan(plan, false)
    };
    pool::each(&seeds, 2, one, |report| {
        assert_eq!(report.failure, None, "seed {} of {profile}, {mode}", report.seed);
        let reached = |what| report.record.reached.get(what).copied().unwrap_or(0);
        steps += reached("watch step");
        anew += reached("watch restarted");
        skipped += reached("watch skipped compacted entries");
        let whole = !keeps_its_logs(report.seed) || reached("watch skipped compacted entries") == 0;
        assert!(
            whole,
            "seed {} of {profile}, {mode}: the watch skipped entries, but no log was compacted",
            report.seed
        );
        true
    });
    assert!(steps > 20 * count, "the watches completed only {steps} steps");
    println!("{mode} {profile}: {steps} steps, {anew} restarts, {skipped} with skipped entries");
}

#[test]
fn watches_of_sync_groups_report_every_change() {
    seeds(Mode::Sync, Profile::Swarm, 20);
    seeds(Mode::Sync, Profile::Crash, 10);
}

#[test]
fn watches_of_voting_groups_report_every_change() {
    seeds(Mode::Raft, Profile::Swarm, 10);
    seeds(Mode::Paxos, Profile::Crash, 10);
}

#[test]
fn watches_of_async_groups_report_every_surviving_change() {
    seeds(Mode::Async, Profile::Swarm, 20);
    seeds(Mode::Async, Profile::Network, 10);
}
