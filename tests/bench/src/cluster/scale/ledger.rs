//! The ledger of acknowledged writes. It detects writes that are lost, applied twice or reported out of order.
//!
//! A key has at most one write in flight. Each value names its key and its **generation**, the number of writes to that
//! key so far. Responses, watch events and the final scan must all agree with these numbers.

use crate::scenario::{VALUE, VALUE_BYTES};
use bytes::Bytes;
use fulcrum_client::{Version, Versioned, WriteOutcome};
use std::collections::BTreeMap;

/// The prefix of all keys in the ledger.
pub(super) const PREFIX: &str = "user";
/// Number of examples that are kept for each kind of violation.
const EXAMPLES: usize = 5;

/// The kinds of violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    ClientError,
    WrongOutcome,
    WrongRow,
    WrongEvent,
    WrongBalance,
    InvalidHistory,
}

impl Violation {
    /// Each kind with its name in the report.
    pub(super) const ALL: [(Self, &'static str); 6] = [
        (Self::ClientError, "errors at clients"),
        (Self::WrongOutcome, "writes with a wrong outcome or version"),
        (Self::WrongRow, "keys lost, repeated or wrong in the scan"),
        (Self::WrongEvent, "changes missed or repeated by the watch"),
        (Self::WrongBalance, "accounts with a wrong balance"),
        (Self::InvalidHistory, "histories that are not linearizable"),
    ];
}

/// The number of violations of each kind, and the first examples.
#[derive(Debug, Default)]
pub(super) struct Violations(BTreeMap<Violation, (u64, Vec<String>)>);

impl Violations {
    /// Counts a violation. Prints the first examples immediately, so that they also appear if the run fails later.
    pub(super) fn add(&mut self, kind: Violation, example: String) {
        let (count, examples) = self.0.entry(kind).or_default();
        *count += 1;
        if examples.len() < EXAMPLES {
            eprintln!("violation: {example}");
            examples.push(example);
        }
    }

    pub(super) fn count(&self, kind: Violation) -> u64 {
        self.0.get(&kind).map_or(0, |(count, _)| *count)
    }
}

#[derive(Clone, Copy, Default)]
struct KeyState {
    /// Generation of the last acknowledged write.
    generation: u32,
    /// Version of that write. 0 if the key still has its initial value.
    version: u64,
    /// Generation of the last change that the watch reported.
    watched: u32,
    /// Whether a write is in flight or has failed. The key may then be one generation ahead.
    is_pending: bool,
}

impl KeyState {
    fn allows(self, generation: u32) -> bool {
        generation == self.generation || self.is_pending && generation == self.generation + 1
    }
}

/// The expected state of all keys.
pub(super) struct Ledger {
    keys: Vec<KeyState>,
    /// Number of the key that the final scan must return next.
    next_row: usize,
    pub(super) acknowledged: u64,
    pub(super) watched: u64,
    pub(super) violations: Violations,
}

impl Ledger {
    /// Creates the ledger for keys that all have the initial value.
    pub(super) fn new(keys: usize) -> Self {
        Self {
            keys: vec![KeyState::default(); keys],
            next_row: 0,
            acknowledged: 0,
            watched: 0,
            violations: Violations::default(),
        }
    }

    /// Starts a write. Returns the current value and the new one, or `None` if the key has a pending write.
    pub(super) fn begin(&mut self, key: usize) -> Option<(Bytes, Bytes)> {
        let state = &mut self.keys[key];
        let was_pending = std::mem::replace(&mut state.is_pending, true);
        (!was_pending).then(|| (value(key, state.generation), value(key, state.generation + 1)))
    }

    /// Records the response to a write. The write must have found the key and raised its version.
    pub(super) fn end(&mut self, key: usize, outcome: &WriteOutcome) {
        let state = &mut self.keys[key];
        match *outcome {
            WriteOutcome::Applied { version, existed: true } if version.0 > state.version => {
                (state.version, state.is_pending) = (version.0, false);
                state.generation += 1;
                self.acknowledged += 1;
            }
            _ => {
                let example = format!("key {key} had version {}, and its write got {outcome:?}", state.version);
                self.violations.add(Violation::WrongOutcome, example);
            }
        }
    }

    /// Records a change that the watch reported. It must be the next generation of its key.
    pub(super) fn change(&mut self, key: &[u8], value: &[u8]) {
        self.watched += 1;
        let Some((key, generation)) = self.parse(key, value) else {
            let example = format!("the watch reported a foreign value for {}", key.escape_ascii());
            return self.violations.add(Violation::WrongEvent, example);
        };
        let last = self.keys[key].watched;
        self.keys[key].watched = last.max(generation);
        if generation != last + 1 {
            let example = format!("the watch reported generation {generation} of key {key} after {last}");
            self.violations.add(Violation::WrongEvent, example);
        }
    }

    /// Checks the next row of the final scan.
    pub(super) fn row(&mut self, key: &[u8], found: &Versioned) {
        let Some((key, generation)) = self.parse(key, &found.value) else {
            let example = format!("the scan returned a foreign value for {}", key.escape_ascii());
            return self.violations.add(Violation::WrongRow, example);
        };
        self.skip_to(key);
        let state = self.keys[key];
        let has_its_version = state.is_pending || state.generation == 0 || found.version == Version(state.version);
        if key < self.next_row || !state.allows(generation) || !has_its_version {
            let example = format!(
                "row {} is key {key} with generation {generation} and version {}; expected {} and {}",
                self.next_row, found.version.0, state.generation, state.version
            );
            self.violations.add(Violation::WrongRow, example);
        }
        self.next_row = self.next_row.max(key + 1);
    }

    /// Counts the keys that the scan did not reach, and the keys whose last change the watch did not report.
    pub(super) fn close(&mut self) {
        self.skip_to(self.keys.len());
        for (key, state) in self.keys.iter().enumerate() {
            if !state.allows(state.watched) {
                let (watched, written) = (state.watched, state.generation);
                let example = format!("the watch reported {watched} of {written} writes of key {key}");
                self.violations.add(Violation::WrongEvent, example);
            }
        }
    }

    fn skip_to(&mut self, key: usize) {
        for missing in self.next_row..key {
            let example = format!("the scan did not return key {missing}");
            self.violations.add(Violation::WrongRow, example);
        }
    }

    /// Returns the number of the key and the generation of the value, if the value belongs to the key.
    fn parse(&self, key: &[u8], found: &[u8]) -> Option<(usize, u32)> {
        let number = std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok()?;
        let stamp = std::str::from_utf8(found).ok()?.split_once(' ');
        let generation = stamp.map_or(Some(0), |(generation, _)| generation.parse().ok())?;
        (number < self.keys.len() && value(number, generation) == found).then_some((number, generation))
    }
}

fn value(key: usize, generation: u32) -> Bytes {
    match generation {
        0 => Bytes::from_static(&VALUE),
        _ => format!("{:v<VALUE_BYTES$}", format!("{generation} {key}")).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::key;

    /// Writes key 1 of 3 twice, with these versions. Then passes the generations to the watch, and the rows to the
    /// scan.
    /// Returns the numbers of wrong outcomes, events and rows.
    fn judge(versions: [u64; 2], watched: &[u32], rows: &[(usize, u32)]) -> [u64; 3] {
        let mut ledger = Ledger::new(3);
        for version in versions.map(Version) {
            assert!(ledger.begin(1).is_some() && ledger.begin(1).is_none());
            ledger.end(1, &WriteOutcome::Applied { version, existed: true });
        }
        for generation in watched {
            ledger.change(key(1).as_bytes(), &value(1, *generation));
        }
        for &(number, generation) in rows {
            let found = Versioned { value: value(number, generation), version: Version(versions[1]), expires_at_ms: 0 };
            ledger.row(key(number as u64).as_bytes(), &found);
        }
        ledger.close();
        [Violation::WrongOutcome, Violation::WrongEvent, Violation::WrongRow].map(|kind| ledger.violations.count(kind))
    }

    #[test]
    fn the_ledger_finds_lost_repeated_and_reordered_writes() {
        let rows = [(0, 0), (1, 2), (2, 0)];
        assert_eq!(judge([5, 6], &[1, 2], &rows), [0, 0, 0]);
        assert_eq!(judge([5, 5], &[1, 2], &rows), [1, 0, 0]);
        assert_eq!(judge([5, 6], &[1], &rows), [0, 1, 0]);
        assert_eq!(judge([5, 6], &[1, 2, 2], &rows), [0, 1, 0]);
        assert_eq!(judge([5, 6], &[2, 1], &rows), [0, 2, 0]);
        assert_eq!(judge([5, 6], &[1, 2], &[(0, 0), (1, 1), (2, 0)]), [0, 0, 1]);
        assert_eq!(judge([5, 6], &[1, 2], &[(1, 2)]), [0, 0, 2]);
        assert_eq!(judge([5, 6], &[1, 2], &[(0, 0), (1, 2), (1, 2), (2, 0)]), [0, 0, 1]);
    }
}
