//! The checks that only chaos runs need: loss certificates, lists and leaderless keys. The others are in
//! [`fulcrum_lab::recorded::judge`].

mod certificates;
pub mod siblings;
#[cfg(test)]
mod tests;

pub use certificates::certified;

use fulcrum_checker::{TransactionHistory, serializability};
use fulcrum_lab::recorded::judge::Check;

/// Adds the verdict on one item to a check.
pub fn note(check: &mut Check, verdict: Result<(), String>) {
    *check = std::mem::take(check).with_violations(verdict.err().into_iter());
    check.judged += 1;
}

/// Checks that the list-append history is strictly serializable.
#[must_use]
pub fn lists(history: &TransactionHistory) -> Check {
    let report = serializability::check(history);
    let mut check = Check::new("lists: strictly serializable", report.transactions, "transactions")
        .with_violations(report.violations.iter().map(|violation| history.describe(violation)))
        .with_undecided(report.undecided);
    check.violations = check.violations.max(report.counts.values().sum());
    check
}
