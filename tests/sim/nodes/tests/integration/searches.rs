//! Shared code of the tests that run many seeds.

use fulcrum_sim_nodes::plan::{Plan, PlanOptions};
use fulcrum_sim_nodes::run::summary::Summary;
use fulcrum_sim_nodes::run::{pool, run_plan};
use fulcrum_types::Mode;
use std::ops::Range;

pub const ORDERED_MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
pub const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];

pub fn in_mode(mode: Mode) -> PlanOptions {
    PlanOptions::default().in_mode(mode)
}

/// Returns the seeds in an environment variable, such as `0..1000`, or else the default.
pub fn seeds(variable: &str, default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(variable) else { return default };
    let (start, end) = text.split_once("..").expect("the seeds must be a range, such as 0..1000");
    start.parse().unwrap()..end.parse().unwrap()
}

/// Runs the plan of each seed, and fails unless all pass. Prints the trace if there is only one seed.
pub fn search_plans(seeds: impl IntoIterator<Item = u64>, plan: impl Fn(u64) -> Plan + Sync) -> Summary {
    let seeds: Vec<u64> = seeds.into_iter().collect();
    let mut summary = Summary::default();
    let run = |seed| run_plan(plan(seed), seeds.len() == 1);
    pool::each(&seeds, 2, run, |report| {
        if let Some(failure) = &report.failure {
            println!("seed {} ({}) FAILED: {}: {}", report.seed, report.description, failure.property, failure.reason);
        }
        summary.add(report);
        true
    });

    assert!(summary.failed.is_empty(), "{} of {} seeds failed", summary.failed.len(), summary.seeds);
    summary
}

/// Like [`search_plans`], with the unchanged plans of these options.
pub fn search(seeds: impl IntoIterator<Item = u64>, options: PlanOptions) -> Summary {
    search_plans(seeds, |seed| Plan::of(seed, options))
}

/// Lets the replicas keep their whole logs. Small values keep the logs below the limit of a node.
pub fn keep_whole_logs(plan: &mut Plan) {
    plan.options.retain_bytes = fulcrum_replication::RETAIN_BYTES;
    plan.load.value_max = 16;
}
