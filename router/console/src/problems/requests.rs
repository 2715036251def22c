//! Problems of the calls through this router in the last 60 s: errors and latency.

use super::Problem;
use super::Severity::Warning;
use crate::model::Outcomes;
use crate::view::View;
use std::time::Duration;

/// Number of calls that a share of slow calls needs to be meaningful: 1 per second.
const CALLS_MIN: u64 = 60;
/// Number of failed calls from which they are a problem, however light the traffic is.
const FAILED_MIN: u64 = 5;
/// Share of failed calls above which they are a problem.
const ERRORS_MAX: f64 = 0.01;
/// Share of slow calls that uses up the budget of 30 days within 50 hours.
const SLOW_MAX: f64 = 0.144;

pub(super) fn by_keyspace(view: &View<'_>) -> Vec<Problem> {
    let goal = view.snapshot.traffic.latency_goal;
    let mut problems = Vec::new();
    for (keyspace, outcomes) in &view.outcomes {
        let calls = format!("calls to {keyspace} at the router {}", view.snapshot.cluster.router);
        let found = errors(&calls, outcomes).into_iter().chain(slow(&calls, outcomes, goal));
        problems.extend(found.map(|problem| problem.about_keyspace(keyspace)));
    }
    problems
}

fn errors(calls: &str, outcomes: &Outcomes) -> Option<Problem> {
    let (cause, _) = outcomes.errors.iter().filter(|(_, count)| **count > 0).max_by_key(|(_, count)| **count)?;
    let share = outcomes.failed as f64 / outcomes.calls as f64;
    if outcomes.failed < FAILED_MIN || share <= ERRORS_MAX {
        return None;
    }

    let percent = share * 100.0;
    let what = format!("{percent:.0} % of the {calls} failed in the last minute.");
    let effect = format!("The clients received errors. The most frequent cause is {cause}.");
    Some(Problem::new("request-errors", Warning, what, effect))
}

fn slow(calls: &str, outcomes: &Outcomes, goal: Duration) -> Option<Problem> {
    let share = outcomes.slow as f64 / outcomes.timed.max(1) as f64;
    if outcomes.calls <= CALLS_MIN || share <= SLOW_MAX {
        return None;
    }

    let percent = share * 100.0;
    let goal_ms = goal.as_micros() as f64 / 1e3;
    let what = format!("{percent:.0} % of the {calls} missed the goal of {goal_ms} ms in the last minute.");
    let effect = "The latency objective allows at most 1 %. Round trips between zones do not count against the goal.";
    Some(Problem::new("latency-budget-burns", Warning, what, effect))
}
