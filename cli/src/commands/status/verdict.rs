//! The first lines of `fulcrum status`: the headline and the problems. The router words them with the console's code.

use super::{columns, omitted};
use crate::exit::CheckResult;
use crate::render::{Paint, visible, wrap};
use fulcrum_client::ClusterStatus;
use fulcrum_client::v1::status_response::Problem;
use std::collections::BTreeMap;

/// Width of the longest severity, with the space after it.
const INDENT: usize = 10;

/// What a problem means for this command. The API sends ids as text, and a newer router can know more of them.
#[derive(PartialEq, Eq)]
enum ProblemKind {
    /// Its groups accept only the writes that add no data.
    NoSpace,
    Other,
}

impl ProblemKind {
    fn from_wire(id: &str) -> Self {
        match id {
            "quota-exceeded" | "disk-full" => Self::NoSpace,
            _ => Self::Other,
        }
    }
}

/// What the operator should do first about a problem.
enum NextStep<'a> {
    Run(&'a str),
    /// The router suggests the command that is running, so only the runbook adds something.
    ReadRunbook,
}

impl<'a> NextStep<'a> {
    fn from_wire(command: &'a str) -> Self {
        if command == "fulcrum status" { Self::ReadRunbook } else { Self::Run(command) }
    }
}

/// Returns the severity of the worst problem.
pub(super) fn result(status: &ClusterStatus) -> CheckResult {
    status.verdict.as_ref().map_or(CheckResult::Unknown, |verdict| severity_from_wire(&verdict.level))
}

/// The API sends severities as text, and a newer router can know more of them.
fn severity_from_wire(name: &str) -> CheckResult {
    match name {
        "ok" => CheckResult::Ok,
        "warning" => CheckResult::Warning,
        "critical" => CheckResult::Critical,
        _ => CheckResult::Unknown,
    }
}

/// Formats the headline, and at most `per_kind` problems of each kind. Many dead nodes thus hide no other problem.
pub(super) fn render(status: &ClusterStatus, paint: Paint, per_kind: usize) -> String {
    let Some(verdict) = &status.verdict else { return String::new() };
    let level = coloured(result(status), &verdict.level.to_uppercase(), paint);
    let mut text = format!("{level}: {}\n", paint.bold(&verdict.headline));
    if !verdict.problems.is_empty() {
        text.push('\n');
    }

    let mut seen_by_kind: BTreeMap<&str, usize> = BTreeMap::new();
    for problem in &verdict.problems {
        let seen = seen_by_kind.entry(&problem.id).or_default();
        *seen += 1;
        if *seen <= per_kind {
            text.push_str(&describe(problem, paint));
        }
    }
    text + &omitted(seen_by_kind.values().map(|seen| seen.saturating_sub(per_kind)).sum(), paint)
}

/// Whether a quota or a full disk leaves a group only the writes that add no data.
pub(super) fn rejects_data(status: &ClusterStatus, group: u64) -> bool {
    let mut problems = status.verdict.iter().flat_map(|verdict| &verdict.problems);
    problems
        .any(|problem| ProblemKind::from_wire(&problem.id) == ProblemKind::NoSpace && problem.groups.contains(&group))
}

/// Says what is wrong and what that means. The next steps follow on lines of their own.
fn describe(problem: &Problem, paint: Paint) -> String {
    let Problem { severity, what, effect, command, runbook, .. } = problem;
    let severity = coloured(severity_from_wire(severity), &format!("{severity:INDENT$}"), paint);
    let next = match NextStep::from_wire(command) {
        NextStep::ReadRunbook => format!("See docs/runbooks/{runbook}.md"),
        NextStep::Run(command) => format!("Run `{command}`\n{:INDENT$}See docs/runbooks/{runbook}.md", ""),
    };
    let text =
        format!("{severity}{} {effect}\n{:INDENT$}{}", paint.bold(&visible(what.as_bytes())), "", paint.dim(&next));
    wrap(&text, columns(paint), INDENT) + "\n"
}

fn coloured(severity: CheckResult, text: &str, paint: Paint) -> String {
    match severity {
        CheckResult::Ok => paint.green(text),
        CheckResult::Warning => paint.yellow(text),
        CheckResult::Critical | CheckResult::Unknown => paint.red(text),
    }
}
