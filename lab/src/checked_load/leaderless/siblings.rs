//! Judges the reads of a leaderless key that has a single client.
//!
//! The client reads with a quorum and in a session, and then replaces the values that it has read. Each put has a new
//! number as its value. Increment `i` of a counter adds `4^i`, so the sum shows how often each increment has counted.

use anyhow::bail;
use fulcrum_terminal::words;
use std::collections::BTreeSet;

/// Number of increments per counter. `4^30` still fits into its 63 bits.
pub const INCREMENTS: u32 = 30;

/// What the client knows about one of its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum WriteFate {
    /// The write was acknowledged.
    Acknowledged,
    /// The write was certainly not applied.
    Rejected,
    /// The write may be applied, at any time.
    Unknown,
}

/// The values that a read of one key must return, and those that it may return.
#[derive(Debug, Default)]
pub struct ValueLedger {
    /// Whether the key keeps only the last writer's value.
    last_writer_wins: bool,
    required: BTreeSet<u64>,
    /// Includes `required`.
    allowed: BTreeSet<u64>,
    /// Whether a write with an unknown outcome can still arrive.
    has_unknown: bool,
}

impl ValueLedger {
    /// Creates the ledger of a key without a value.
    #[must_use]
    pub fn new(last_writer_wins: bool) -> Self {
        Self { last_writer_wins, ..Self::default() }
    }

    /// Records a put of `value`, or a delete, with the context of a read that returned `seen`.
    pub fn wrote(&mut self, seen: &[u64], value: Option<u64>, fate: WriteFate) {
        if fate == WriteFate::Rejected {
            return;
        }
        self.required.retain(|old| !seen.contains(old));
        if fate == WriteFate::Acknowledged {
            self.allowed.retain(|old| !seen.contains(old));
            self.required.extend(value);
        }
        self.has_unknown |= fate == WriteFate::Unknown;
        self.allowed.extend(value);
    }

    /// Checks a read.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&self, seen: &[u64]) -> anyhow::Result<()> {
        if seen.iter().collect::<BTreeSet<_>>().len() < seen.len() {
            bail!("one put has become several siblings: {}", words(seen));
        }
        if let Some(value) = seen.iter().find(|value| !self.allowed.contains(value)) {
            bail!("value {value} was replaced or rejected, but a read returned the values {}", words(seen));
        }
        // A late write may win against an acknowledged one.
        let may_be_dropped = self.last_writer_wins && self.has_unknown;
        match self.required.iter().find(|value| !seen.contains(value)) {
            Some(value) if !may_be_dropped => {
                bail!("acknowledged value {value} is missing in a read that returned [{}]", words(seen))
            }
            _ => Ok(()),
        }
    }
}

/// Checks the sum of a counter against the fates of its increments.
///
/// # Errors
/// A description of the violation.
pub fn check_counter(sum: i64, increments: &[WriteFate]) -> anyhow::Result<()> {
    if sum >> (2 * increments.len()) != 0 {
        bail!("the sum {sum} contains an increment that was never sent");
    }
    for (number, fate) in increments.iter().enumerate() {
        match (fate, (sum >> (2 * number)) & 3) {
            (WriteFate::Acknowledged, 1) | (WriteFate::Rejected, 0) | (WriteFate::Unknown, 0 | 1) => {}
            (_, times) => bail!("{fate} increment {number} has counted {times} times"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::WriteFate::{Acknowledged, Rejected, Unknown};
    use super::*;

    #[test]
    fn a_value_may_not_return_vanish_or_double() {
        let mut ledger = ValueLedger::new(false);
        ledger.wrote(&[], Some(1), Acknowledged);
        ledger.wrote(&[1], Some(2), Acknowledged);
        ledger.wrote(&[2], Some(3), Rejected);
        let passes = |ledger: &ValueLedger, seen: &[u64]| ledger.check(seen).is_ok();
        assert!(passes(&ledger, &[2]));
        for wrong in [&[1, 2][..], &[], &[2, 2], &[2, 3]] {
            assert!(!passes(&ledger, wrong), "{wrong:?}");
        }
        ledger.wrote(&[2], Some(4), Unknown);
        assert!(passes(&ledger, &[2]) && passes(&ledger, &[4]));
        ledger.wrote(&[4], None, Acknowledged);
        assert!(passes(&ledger, &[]) && !passes(&ledger, &[4]));
    }

    #[test]
    fn an_increment_counts_at_most_once() {
        let fates = [Acknowledged, Unknown, Rejected];
        let passing: Vec<i64> = (-1..100).filter(|sum| check_counter(*sum, &fates).is_ok()).collect();
        assert_eq!(passing, [1, 5]);
    }
}
