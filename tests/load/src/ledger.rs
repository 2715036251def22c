//! The ledger of acknowledged writes. It detects writes that are lost, applied twice or reported out of order.
//!
//! A key has at most one write in flight. Each value names its key and its **generation**, the number of writes to that
//! key so far. Responses, reads, watch events and the final scan must all agree with these numbers.
//!
//! Unlike a history, the ledger needs constant memory per key, so it suits long loads on millions of keys. It does no
//! I/O. The caller sends the requests in any form, for example in batches.

use bytes::Bytes;
use fulcrum_client::{Change, ChangeKind, Condition, Mutation, Version, VersionedValue, WriteOp, WriteOutcome};
use fulcrum_lab::checked_load::judge::Check;
use std::fmt;

/// Size of a value that the ledger creates.
const VALUE_BYTES: usize = 100;

/// The kinds of writes. If a key has no value, each kind becomes a put that requires this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// An unconditional put.
    Put,
    /// A put that requires the version of the ledger's previous write.
    PutIfVersion,
    /// A delete that requires that version. A ledger that checks a watch must not delete.
    DeleteIfVersion,
}

/// The expected state of one key.
#[derive(Clone, Copy, Debug, Default)]
struct KeyState {
    /// Generation of the last acknowledged write.
    generation: u32,
    /// Version of that write. It is unknown in generation 0.
    version: Option<Version>,
    has_value: bool,
    /// Generation of the last change that the watch reported.
    watched_generation: u32,
    /// The write that is in flight or has failed. The key may then be one generation ahead.
    pending: Option<WriteKind>,
}

impl KeyState {
    fn allows(self, generation: u32) -> bool {
        generation == self.generation || (self.pending.is_some() && generation == self.generation + 1)
    }
}

impl fmt::Display for KeyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = self.version.map_or("unknown".to_owned(), |version| version.0.to_string());
        let value = if self.has_value { "a value" } else { "no value" };
        let pending = if self.pending.is_some() { ", a pending write" } else { "" };
        write!(f, "generation {} ({value}, version {version}{pending})", self.generation)
    }
}

fn describe(outcome: &WriteOutcome) -> String {
    match outcome {
        WriteOutcome::Applied { version, existed: true } => format!("replaced a value at version {}", version.0),
        WriteOutcome::Applied { version, existed: false } => format!("found no value at version {}", version.0),
        WriteOutcome::ConditionFailed { current: Some(version) } => format!("failed on version {}", version.0),
        WriteOutcome::ConditionFailed { current: None } => "failed on a missing value".to_owned(),
        _ => "got the outcome of another kind of write".to_owned(),
    }
}

/// The results of a [`Ledger`].
#[derive(Clone, Debug)]
pub struct LedgerChecks {
    /// Each write was applied, found the expected state, and raised the version of its key.
    pub writes: Check,
    /// Reads and the final scan returned the last write of each key.
    pub reads: Check,
    /// The watch reported each write once, and in order.
    pub changes: Check,
}

/// The expected state of a set of keys, which are numbered from 0.
pub struct Ledger {
    prefix: String,
    /// The value of all keys in generation 0.
    initial_value: Option<Bytes>,
    keys: Vec<KeyState>,
    /// Number of the first key that the final scan has not passed yet.
    next_row: usize,
    checks: LedgerChecks,
}

impl Ledger {
    /// Creates the ledger of keys that all have `initial_value`.
    #[must_use]
    pub fn new(prefix: &str, keys: usize, initial_value: Option<Bytes>) -> Self {
        let state = KeyState { has_value: initial_value.is_some(), ..KeyState::default() };
        let checks = LedgerChecks {
            writes: Check::new("writes with a wrong outcome or version", 0, "writes acknowledged"),
            reads: Check::new("keys lost, repeated or wrong in the scan", keys, "keys"),
            changes: Check::new("changes missed or repeated by the watch", 0, "changes reported"),
        };
        Self { prefix: prefix.to_owned(), initial_value, keys: vec![state; keys], next_row: 0, checks }
    }

    /// The key with this number. Keys sort like their numbers.
    #[must_use]
    pub fn key(&self, number: usize) -> Bytes {
        format!("{}{number:012}", self.prefix).into()
    }

    /// The results so far.
    #[must_use]
    pub fn checks(&self) -> &LedgerChecks {
        &self.checks
    }

    /// Returns the next write of a key, or `None` if the key has a pending write.
    pub fn begin_write(&mut self, number: usize, kind: WriteKind) -> Option<WriteOp> {
        let state = self.keys[number];
        if state.pending.is_some() {
            return None;
        }

        let condition = match kind {
            _ if !state.has_value => Condition::Absent,
            WriteKind::Put => Condition::None,
            WriteKind::PutIfVersion | WriteKind::DeleteIfVersion => {
                state.version.map_or(Condition::None, Condition::VersionIs)
            }
        };
        let kind = if state.has_value { kind } else { WriteKind::Put };
        let mutation = match kind {
            WriteKind::DeleteIfVersion => Mutation::Delete,
            _ => Mutation::put(self.value(number, state.generation + 1)),
        };

        self.keys[number].pending = Some(kind);
        Some(WriteOp { condition, ..WriteOp::new(self.key(number), mutation) })
    }

    /// Checks and records the response to the pending write of a key.
    pub fn end_write(&mut self, number: usize, outcome: &WriteOutcome) {
        let state = &mut self.keys[number];
        match *outcome {
            WriteOutcome::Applied { version, existed }
                if existed == state.has_value && Some(version) > state.version =>
            {
                state.generation += 1;
                state.version = Some(version);
                state.has_value = state.pending != Some(WriteKind::DeleteIfVersion);
                state.pending = None;
                self.checks.writes.judged += 1;
            }
            _ => {
                let violation = format!("a write of key {number} {} after {state}", describe(outcome));
                self.checks.writes.add_violation(violation);
            }
        }
    }

    /// Checks a read that must see the last acknowledged write of a key.
    pub fn check_read(&mut self, number: usize, found: Option<&VersionedValue>) {
        let state = self.keys[number];
        let is_correct = match found {
            None => !state.has_value || state.pending == Some(WriteKind::DeleteIfVersion),
            Some(found) if found.value == self.value(number, state.generation) => {
                state.has_value && state.version.is_none_or(|version| version == found.version)
            }
            Some(found) => state.pending.is_some() && found.value == self.value(number, state.generation + 1),
        };

        if !is_correct {
            let found = match found {
                Some(found) => format!("'{}' at version {}", found.value.escape_ascii(), found.version.0),
                None => "no value".to_owned(),
            };
            self.checks.reads.add_violation(format!("key {number} has {found}; expected {state}"));
        }
    }

    /// Checks the next row of the final scan.
    pub fn check_row(&mut self, key: &[u8], found: &VersionedValue) {
        match self.number_of(key) {
            Some(number) if number >= self.next_row => {
                self.skip_rows_before(number);
                self.check_read(number, Some(found));
                self.next_row = number + 1;
            }
            _ => self.checks.reads.add_violation(format!("the scan returned {} out of order", key.escape_ascii())),
        }
    }

    /// Checks the keys after the last row of the final scan.
    pub fn end_scan(&mut self) {
        self.skip_rows_before(self.keys.len());
    }

    fn skip_rows_before(&mut self, number: usize) {
        for skipped in self.next_row..number {
            self.check_read(skipped, None);
        }
    }

    /// Checks a change that the watch reported. It must be the next generation of its key.
    pub fn check_change(&mut self, change: &Change) {
        match (self.number_of(&change.key), &change.kind) {
            (Some(number), ChangeKind::Put(put)) => self.check_watched_put(number, &put.value),
            _ => {
                let violation = format!(
                    "the watch reported a change of {} that is no put of the ledger",
                    change.key.escape_ascii()
                );
                self.checks.changes.add_violation(violation);
            }
        }
    }

    fn check_watched_put(&mut self, number: usize, value: &[u8]) {
        self.checks.changes.judged += 1;
        let Some(generation) = self.generation_of(number, value) else {
            self.checks.changes.add_violation(format!("the watch reported a foreign value for key {number}"));
            return;
        };

        let previous = self.keys[number].watched_generation;
        self.keys[number].watched_generation = previous.max(generation);
        if generation != previous + 1 {
            let violation = format!("the watch reported generation {generation} of key {number} after {previous}");
            self.checks.changes.add_violation(violation);
        }
    }

    /// Whether the watch has yet to report an acknowledged write.
    #[must_use]
    pub fn is_watch_behind(&self) -> bool {
        self.keys.iter().any(|state| state.watched_generation < state.generation)
    }

    /// Checks that the watch has reported the last write of each key.
    pub fn end_watch(&mut self) {
        for (number, state) in self.keys.iter().enumerate() {
            if !state.allows(state.watched_generation) {
                let watched = state.watched_generation;
                let violation =
                    format!("the watch missed a write of key {number} between generation {watched} and {state}");
                self.checks.changes.add_violation(violation);
            }
        }
    }

    fn value(&self, number: usize, generation: u32) -> Bytes {
        match &self.initial_value {
            Some(initial) if generation == 0 => initial.clone(),
            _ => format!("{:v<VALUE_BYTES$}", format!("{generation} {number}")).into(),
        }
    }

    /// The inverse of [`Ledger::key`].
    fn number_of(&self, key: &[u8]) -> Option<usize> {
        let number = std::str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?.parse().ok()?;
        (number < self.keys.len()).then_some(number)
    }

    /// Returns the generation of a value, if the ledger creates that value for this key.
    fn generation_of(&self, number: usize, value: &[u8]) -> Option<u32> {
        let (generation, _) = std::str::from_utf8(value).ok()?.split_once(' ')?;
        let generation = generation.parse().ok()?;
        (self.value(number, generation) == value).then_some(generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(ledger: &Ledger, number: usize, generation: u32, version: u64) -> VersionedValue {
        VersionedValue { value: ledger.value(number, generation), version: Version(version), expires_at_ms: 0 }
    }

    /// Writes key 1 of 3 twice, with these versions. Then passes the generations to the watch, and the rows to the
    /// scan. Returns the numbers of wrong outcomes, events and rows.
    fn judge(versions: [u64; 2], watched: &[u32], rows: &[(usize, u32)]) -> [usize; 3] {
        let mut ledger = Ledger::new("k", 3, Some("initial".into()));
        for version in versions.map(Version) {
            assert!(ledger.begin_write(1, WriteKind::Put).is_some() && ledger.begin_write(1, WriteKind::Put).is_none());
            ledger.end_write(1, &WriteOutcome::Applied { version, existed: true });
        }
        for generation in watched {
            ledger.check_watched_put(1, &ledger.value(1, *generation));
        }
        for &(number, generation) in rows {
            ledger.check_row(&ledger.key(number), &stored(&ledger, number, generation, versions[1]));
        }
        ledger.end_scan();
        ledger.end_watch();
        [ledger.checks.writes, ledger.checks.changes, ledger.checks.reads].map(|check| check.violations)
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

    #[test]
    fn a_read_must_see_the_last_version_and_the_last_delete() {
        let mut ledger = Ledger::new("k", 1, None);
        let reads = [Some(stored(&ledger, 0, 1, 5)), Some(stored(&ledger, 0, 1, 4)), None];
        let steps = [(Condition::Absent, 5, [0, 1, 1]), (Condition::VersionIs(Version(5)), 6, [1, 1, 0])];
        for (condition, version, violations) in steps {
            assert_eq!(ledger.begin_write(0, WriteKind::DeleteIfVersion).unwrap().condition, condition);
            ledger.end_write(0, &WriteOutcome::Applied { version: Version(version), existed: version == 6 });
            for (read, expected) in reads.iter().zip(violations) {
                ledger.check_read(0, read.as_ref());
                assert_eq!(std::mem::take(&mut ledger.checks.reads.violations), expected, "{read:?}");
            }
        }
    }
}
