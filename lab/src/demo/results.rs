//! Results of the demo: whether every guarantee was kept, as text and as JSON.

use super::RECOVER_WITHIN;
use super::mirror::MirrorReads;
use super::story::{COLUMNS, Story};
use crate::checked_load::judge::Check;
use crate::tradeoff::Matrix;
use fulcrum_terminal::{Paint, count, number_of, wrap};
use serde_json::{Value, json};

/// Indentation of the continuation of a wrapped line, in columns.
const WRAP_INDENT: usize = 6;

/// Everything that the demo has measured and checked.
pub struct DemoResults {
    pub(super) seed: u64,
    pub(super) matrix: Matrix,
    pub(super) mirror: MirrorReads,
    /// Number of reads and writes of the load.
    pub(super) operations: usize,
    /// Number of the bank's transfers.
    pub(super) transfers: usize,
    /// Number of acknowledged writes that the crash lost.
    pub(super) lost: usize,
    /// What was still missing at the end of the wait for the recovery.
    pub(super) not_recovered: Option<String>,
    /// Each check with the name of its keyspace, or with `bank`.
    pub(super) checks: Vec<(String, Check)>,
}

impl DemoResults {
    /// Whether every guarantee was kept and every check reached a decision.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.problems().is_empty()
    }

    /// Lists all problems with their explanations.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.matrix.breaks_a_guarantee() {
            problems.push("the table shows a stale linearizable read, or a lost write outside async".to_owned());
        }

        for (keyspace, check) in self.checks.iter().filter(|(_, check)| !check.holds()) {
            problems.push(format!("{keyspace}: {}: {} violations", check.name, check.violations));
            problems.extend_from_slice(&check.shown);
        }

        if let Some(missing) = &self.not_recovered {
            let within = RECOVER_WITHIN.as_secs();
            problems.push(format!("the cluster has not recovered {within} s after the load: {missing}"));
        }
        problems
    }

    /// Formats the verdict. A verbose `story` first lists every check.
    #[must_use]
    pub fn report(&self, story: Story) -> String {
        let mut lines = Vec::new();
        if story.verbose {
            lines.extend(self.checks.iter().map(|(keyspace, check)| describe_check(keyspace, check, story.paint)));
        }

        let problems = self.problems();
        if problems.is_empty() {
            lines.extend(self.describe_success(story.paint));
        } else {
            lines.push(story.paint.red("A guarantee was broken or could not be checked:"));
            lines.extend(problems.iter().flat_map(|problem| problem.lines()).map(|line| format!("  {line}")));
            lines.push(format!("Repeat the demo with the same load: fulcrum demo --seed {}", self.seed));
        }

        lines.iter().map(|line| wrap(line, COLUMNS, WRAP_INDENT)).collect::<Vec<_>>().join("\n")
    }

    fn describe_success(&self, paint: Paint) -> Vec<String> {
        let checks = self.checks.len();
        let operations = count(self.operations as u64);
        let transfers = count(self.transfers as u64);
        let mut lines = vec![
            paint.green("All guarantees were kept."),
            format!("{checks} checks cover {operations} requests and {transfers} transfers; -v lists them."),
        ];

        if self.lost > 0 {
            let lost = number_of(self.lost as u64, "acknowledged write");
            lines.push(format!("Only async lost data: {lost}. Loss certificates list each."));
        }
        lines
    }

    /// Returns all results as JSON.
    #[must_use]
    pub fn as_json(&self) -> Value {
        let checks = self.checks.iter().map(|(keyspace, check)| json!({ "keyspace": keyspace, "check": check }));
        json!({
            "seed": self.seed,
            "holds": self.holds(),
            "problems": self.problems(),
            "tradeoff": self.matrix,
            "mirror": self.mirror,
            "operations": self.operations,
            "transfers": self.transfers,
            "acknowledged_writes_lost": self.lost,
            "checks": checks.collect::<Value>(),
        })
    }
}

/// Formats one check: its verdict, its name, and how much it has examined.
fn describe_check(keyspace: &str, check: &Check, paint: Paint) -> String {
    let verdict = match (check.violations, check.undecided) {
        (0, 0) => paint.green("kept"),
        (0, _) => paint.yellow("undecided"),
        _ => paint.red("BROKEN"),
    };
    format!("{verdict}  {keyspace}: {} ({} {})", check.name, count(check.judged as u64), check.unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_violation_an_undecided_check_and_a_missing_recovery_fail_the_demo() {
        let damages: [fn(&mut DemoResults); 3] = [
            |results| results.checks[0].1.undecided = 1,
            |results| results.checks[0].1.violations = 1,
            |results| results.not_recovered = Some("no primary ".repeat(20)),
        ];
        for damage in damages {
            let mut results = DemoResults {
                seed: u64::MAX,
                matrix: Matrix { round_trips_ms: [].into(), modes: Vec::new() },
                mirror: MirrorReads::default(),
                operations: 1,
                transfers: 1,
                lost: 0,
                not_recovered: None,
                checks: vec![("bank".to_owned(), Check::new("transfers are atomic", 1, "statements"))],
            };
            assert_eq!(results.as_json()["holds"], true);
            damage(&mut results);
            assert_eq!(results.as_json()["holds"], false);
            let text = results.report(Story::new(false, true));
            assert!(text.contains("A guarantee was broken"), "{text}");
            assert!(text.lines().all(|line| fulcrum_terminal::width(line) <= COLUMNS), "{text}");
        }
    }
}
