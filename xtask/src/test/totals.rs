//! Counts the tests in the output of all test programs.

use std::collections::BTreeSet;
use std::fmt;

use fulcrum_test_support::skip;

/// The results of all tests so far.
#[derive(Default)]
pub(super) struct Totals {
    /// Includes the skipped tests, as the test harness does.
    passed: usize,
    failed: usize,
    ignored: usize,
    /// The name and the reason of each skipped test.
    skipped: BTreeSet<(String, String)>,
}

impl Totals {
    /// Reads one line of a test program.
    pub(super) fn add(&mut self, line: &str) {
        if let Some((test, reason)) = skip::parse(line) {
            self.skipped.insert((test.to_owned(), reason.to_owned()));
        } else if let Some(summary) = line.strip_prefix("test result: ") {
            self.passed += count(summary, " passed");
            self.failed += count(summary, " failed");
            self.ignored += count(summary, " ignored");
        }
    }
}

/// Returns the number before `word` in a summary such as `ok. 3 passed; 0 failed`.
fn count(summary: &str, word: &str) -> usize {
    let number = summary.split([';', '.']).find_map(|part| part.strip_suffix(word));
    number.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (test, reason) in &self.skipped {
            writeln!(f, "skipped {test}: {reason}")?;
        }

        let skipped = self.skipped.len();
        let passed = self.passed.saturating_sub(skipped);
        write!(f, "{passed} passed, {} failed, {skipped} skipped, {} ignored", self.failed, self.ignored)
    }
}

#[cfg(test)]
mod tests {
    use super::Totals;

    fn summary(output: &str) -> String {
        let mut totals = Totals::default();
        output.lines().for_each(|line| totals.add(line));
        totals.to_string()
    }

    #[test]
    fn totals_add_up_over_test_programs() {
        let output = "test result: ok. 3 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s\n\
                      test result: FAILED. 4 passed; 2 failed; 5 ignored; 0 measured; 7 filtered out";
        assert_eq!(summary(output), "7 passed, 2 failed, 0 skipped, 5 ignored");
    }

    #[test]
    fn a_skipped_test_counts_once_and_not_as_passed() {
        let output = "SKIPPED a::b: no etcd\ntest c ... SKIPPED a::b: no etcd\ntest result: ok. 2 passed; 0 failed";
        assert_eq!(summary(output), "skipped a::b: no etcd\n1 passed, 0 failed, 1 skipped, 0 ignored");
    }
}
