//! Shared code of the tests that run seeds with a changed plan.

use fulcrum_node::ScrubSettings;
use fulcrum_sim::sim::plan::{Plan, PlanOptions};
use fulcrum_sim::sim::pool::{self, Summary};
use fulcrum_sim::sim::run::run_plan;
use fulcrum_types::Mode;
use std::ops::Range;
use std::time::Duration;

pub const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];

/// Scrubs that run almost without a pause, and need several ranges for a pass.
pub const FREQUENT_SCRUBS: ScrubSettings =
    ScrubSettings { every: Duration::from_millis(50), timeout: Duration::from_millis(400), range_records: 8 };

pub fn in_mode(mode: Mode) -> PlanOptions {
    PlanOptions { mode: Some(mode), ..PlanOptions::default() }
}

/// Returns the seeds in an environment variable, such as `0..1000`, or else the default.
pub fn seeds(variable: &str, default: Range<u64>) -> Vec<u64> {
    let Ok(text) = std::env::var(variable) else { return default.collect() };
    let (start, end) = text.split_once("..").expect("the seeds must be a range, such as 0..1000");
    (start.parse().unwrap()..end.parse().unwrap()).collect()
}

/// Runs the plan of each seed. Prints the trace if there is only one.
pub fn run_all(seeds: &[u64], plan: impl Fn(u64) -> Plan + Sync) -> Summary {
    let mut summary = Summary::default();
    let run = |seed| run_plan(plan(seed), seeds.len() == 1);
    pool::each(seeds, 2, run, |report| {
        summary.add(report);
        true
    });
    summary
}

/// Fails unless all seeds have passed.
pub fn assert_passed(summary: &Summary, choice: PlanOptions) {
    for report in &summary.failed {
        let failure = report.failure.as_ref().unwrap();
        println!("seed {} ({}) FAILED: {}: {}", report.seed, report.mode, failure.property, failure.reason);
    }
    assert!(summary.failed.is_empty(), "{} of {} seeds of {choice:?} failed", summary.failed.len(), summary.seeds);
}

/// Returns how often all runs together have reached an event.
pub fn reached(summary: &Summary, event: &str) -> u64 {
    let count = summary.reached.get(event).copied().unwrap_or(0);
    println!("{} seeds: {event}: {count}", summary.seeds);
    count
}
