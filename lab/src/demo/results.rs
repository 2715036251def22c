//! Results of the demo: whether every guarantee was kept, as text and as JSON.

use super::RECOVER_WITHIN;
use super::story::{COLUMNS, Story};
use crate::recorded::judge::Check;
use crate::tradeoff::Matrix;
use fulcrum_terminal::{count, number_of, wrap};
use serde_json::{Value, json};

/// Everything that the demo has measured and checked.
pub struct DemoResults {
    pub(super) seed: u64,
    pub(super) matrix: Matrix,
    /// Number of reads and writes of the load.
    pub(super) operations: usize,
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
        let (paint, problems) = (story.paint, self.problems());
        let mut lines = Vec::new();
        for (keyspace, check) in self.checks.iter().filter(|_| story.verbose) {
            let verdict = match (check.violations, check.undecided) {
                (0, 0) => paint.green("kept"),
                (0, _) => paint.yellow("undecided"),
                _ => paint.red("BROKEN"),
            };
            lines.push(format!(
                "{verdict}  {keyspace}: {} ({} {})",
                check.name,
                count(check.judged as u64),
                check.unit
            ));
        }
        if problems.is_empty() {
            let [operations, transfers] = [self.operations, self.transfers].map(|number| count(number as u64));
            let checks = self.checks.len();
            lines.push(paint.green("All guarantees were kept."));
            lines
                .push(format!("{checks} checks cover {operations} requests and {transfers} transfers; -v lists them."));
            let lost = number_of(self.lost as u64, "acknowledged write");
            lines
                .extend((self.lost > 0).then(|| format!("Only async lost data: {lost}. Loss certificates list each.")));
        } else {
            lines.push(paint.red("A guarantee was broken or could not be checked:"));
            lines.extend(problems.iter().flat_map(|problem| problem.lines()).map(|line| format!("  {line}")));
            lines.push(format!("Repeat the demo with the same load: fulcrum demo --seed {}", self.seed));
        }
        lines.iter().map(|line| wrap(line, COLUMNS, 6)).collect::<Vec<_>>().join("\n")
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
            "operations": self.operations,
            "transfers": self.transfers,
            "acknowledged_writes_lost": self.lost,
            "checks": checks.collect::<Value>(),
        })
    }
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
