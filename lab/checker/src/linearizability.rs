//! Checks that each key behaves as one register: every operation takes effect at one instant between its start and its
//! end.
//!
//! Sources: Herlihy and Wing, *Linearizability* (1990). They also prove that keys can be checked separately. The search
//! follows Lowe, *Testing for linearizability* (2017).
//!
//! The register model (`register`) includes versions. The versions allow only one order of the acknowledged writes, so
//! long histories are easy to check. The search verifies that this order respects real time and explains every
//! response. If a history has no versions, the search takes exponential time in general, and the result can be
//! [`Verdict::Undecided`].
//!
//! The check covers all writes, all compare-and-sets, and reads at level `linearizable`. A write with an unknown
//! outcome may take effect at any time after its start, even after all other operations, or never. A failed write never
//! takes effect.
//!
//! A `place` is the index of an operation in the history.

mod prepare;
mod register;
mod search;

#[cfg(test)]
mod brute_force;
#[cfg(test)]
mod tests;

use crate::history::{History, ObservedValue, Operation, ValueId};
use crate::violation::Violation;
use bytes::Bytes;
use fulcrum_types::Index;
use prepare::{SharedVersion, prepare};
use register::State;
use search::{SearchResult, Stuck, search};
use std::fmt;

/// Maximum number of configurations (partial orderings of the operations) that the search tries for one key. Beyond
/// this limit, the key counts as undecided.
pub const BUDGET: u64 = 2_000_000;

/// Maximum number of related operations or register states that the explanation of a violation lists.
const NAMED: usize = 12;

const PROPERTY: &str = "linearizability";

/// The result of the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every key is linearizable.
    Linearizable,
    /// Some key is not linearizable.
    Violation(Violation),
    /// The check reached no decision. This does not count as a pass.
    Undecided {
        /// The key, and the reason.
        why: String,
    },
}

/// The result of the check, with counts of what was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of checked keys.
    pub keys: usize,
    /// Number of checked operations.
    pub operations: usize,
    /// One violation for each key that is not linearizable.
    pub violations: Vec<Violation>,
    /// One message for each key whose search exceeded the budget. The message names the key and the operation at which
    /// the search stopped.
    pub undecided: Vec<String>,
}

impl Report {
    /// Summarises the report. A violation takes precedence over an undecided key.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        if let Some(violation) = self.violations.first() {
            return Verdict::Violation(violation.clone());
        }
        match self.undecided.first() {
            Some(why) => Verdict::Undecided { why: why.clone() },
            None => Verdict::Linearizable,
        }
    }
}

/// Checks every key of the history. All keys start without a value.
#[must_use]
pub fn check(history: &History) -> Report {
    check_within(history, BUDGET)
}

/// Same as [`check`], but limits the search to `budget` configurations (partial orderings of the operations) for each
/// key.
#[must_use]
pub fn check_within(history: &History, budget: u64) -> Report {
    let mut report = Report::default();
    for (key, places) in history.by_key() {
        report.keys += 1;
        check_key(history.operations(), key, &places, budget, &mut report);
    }
    report
}

/// Checks the operations at `places`, which all concern `key`, and adds the result to `report`.
fn check_key(operations: &[Operation], key: &Bytes, places: &[usize], budget: u64, report: &mut Report) {
    let prepared = match prepare(operations, places) {
        Ok(prepared) => prepared,
        Err(shared) => return report.violations.push(explain_shared_version(&shared, key)),
    };

    report.operations += prepared.ops.len();
    match search(&prepared, budget) {
        SearchResult::Explained => {}
        SearchResult::Stuck(stuck) => report.violations.push(explain(operations, key, places, &stuck)),
        SearchResult::Exhausted { place } => report.undecided.push(format!(
            "key {}: no decision within {budget} configurations, at operation #{place} {}",
            key.escape_ascii(),
            operations[place]
        )),
    }
}

fn explain_shared_version(SharedVersion { first, second, version }: &SharedVersion, key: &Bytes) -> Violation {
    let why = format!("two writes returned the same version {version}");
    Violation::new(PROPERTY, vec![*first, *second], why).on_key(key)
}

/// Explains a violation. Names the operation that no order explains, the possible register states before it, the writes
/// that produced those states, and the other open operations.
fn explain(operations: &[Operation], key: &Bytes, places: &[usize], stuck: &Stuck) -> Violation {
    let culprit = &operations[stuck.place];
    let states: Vec<String> = stuck.before.iter().take(NAMED).map(ToString::to_string).collect();
    let why = format!(
        "the result of operation #{} ({culprit}) is impossible in every order of the {} operations that were open at \
         time {}; before this operation, the register held {}",
        stuck.place,
        stuck.open.len() + 1,
        culprit.returned.unwrap_or(u64::MAX),
        states.join(", or "),
    );

    // Find the puts of the value that the operation has seen, and those of the possible states.
    let writers = places.iter().copied().filter(|&p| {
        let operation = &operations[p];
        let Some(written) = operation.call.writes() else {
            return false;
        };
        let is_result_of_write = |s: &State| s.value == written && s.version == operation.written_version();
        let was_read = written.is_some() && written == culprit.seen().and_then(value_of);
        was_read || (written.is_some() && stuck.before.iter().any(is_result_of_write))
    });

    // The violation lists the unexplained operation first, and the others in the order of the history.
    let mut named: Vec<usize> = writers.chain(stuck.open.iter().copied()).collect();
    named.retain(|&place| place != stuck.place);
    named.sort_unstable();
    named.dedup();
    named.truncate(NAMED);
    named.insert(0, stuck.place);
    Violation::new(PROPERTY, named, why).on_key(key)
}

fn value_of(seen: ObservedValue) -> Option<ValueId> {
    match seen {
        ObservedValue::Absent => None,
        ObservedValue::Present { value, .. } => Some(value),
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.value, self.version) {
            (None, _) => write!(f, "nothing")?,
            (Some(value), Some(version)) => write!(f, "{value} at {version}")?,
            (Some(value), None) => write!(f, "{value} at an unknown version")?,
        }
        if self.max_version > Index::ZERO { write!(f, " (versions up to {} used)", self.max_version) } else { Ok(()) }
    }
}
