//! The record of a run: the hash of its trace, the trace itself on request, and counts of the faults and events that
//! occurred.

use super::faults::Fault;
use super::time::{MS, Time, US};
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use std::collections::BTreeMap;

/// Counts by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// Event name: a voting group elected a primary.
pub const ELECTION: &str = "elections";
/// Event name: a voting group added or removed a voter.
pub const CHANGE_OF_VOTERS: &str = "changes of voters";
/// Event name: the winner of a `paxos` election fetched entries that it lacked.
pub const FETCH: &str = "fetches";
/// The names of all events of voting groups. The report prints a count for each, including zeros.
pub const VOTING_EVENTS: [&str; 3] = [ELECTION, CHANGE_OF_VOTERS, FETCH];

/// Event name: a primary found a range of its state equal to that of a member.
pub const RANGE_COMPARED: &str = "range compared";
/// Event name: the real storage engine recovered after a crash.
pub const ENGINE_RECOVERED: &str = "real engine recovered";

/// The record of one run.
#[derive(Debug, Default)]
pub struct RunRecord {
    hash: u64,
    trace: bool,
    /// Number of events in the hash.
    pub events: u64,
    /// Faults that took effect.
    pub faults: BTreeMap<Fault, u64>,
    /// States of the nodes when they crashed.
    pub crash_points: Counts,
    /// How often each rare code path or situation was reached, by name.
    pub reached: Counts,
    /// Event counts of voting groups, keyed by the names in [`VOTING_EVENTS`].
    pub voting: Counts,
    /// How often each transaction crash point was hit. The keys are the rows of the crash table in
    /// `docs/design/transactions.md`.
    pub rows: Counts,
    /// The effects that coordinators were about to execute when they crashed.
    pub died_before: Counts,
}

impl RunRecord {
    /// Creates a record. With `trace`, it prints every event.
    #[must_use]
    pub fn new(trace: bool) -> Self {
        Self { trace, hash: 0xcbf2_9ce4_8422_2325, ..Self::default() }
    }

    /// Adds an event to the trace hash. `words` are the values to hash and must be the same in every run with this
    /// seed. `describe` returns the text to print if tracing is enabled.
    pub fn event(&mut self, at: Time, words: &[u64], describe: impl FnOnce() -> String) {
        self.events += 1;
        self.mix(at);
        for word in words {
            self.mix(*word);
        }
        if self.trace {
            println!("{:>6}.{:03} {}", at / MS, at % MS / US, describe());
        }
    }

    fn mix(&mut self, word: u64) {
        self.hash = (self.hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    /// Returns the hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Counts a fault that took effect.
    pub fn fault(&mut self, fault: Fault) {
        *self.faults.entry(fault).or_default() += 1;
    }

    /// Counts the state in which a node crashed.
    pub fn crash_point(&mut self, point: &'static str) {
        *self.crash_points.entry(point).or_default() += 1;
    }

    /// Counts the step that a transaction had reached when its coordinator or a primary crashed. `row` names a row of
    /// the crash table in `docs/design/transactions.md`.
    pub fn row(&mut self, row: &'static str) {
        *self.rows.entry(row).or_default() += 1;
    }

    /// Counts the effect that a coordinator was about to execute when it crashed.
    pub fn died_before(&mut self, effect: &'static str) {
        *self.died_before.entry(effect).or_default() += 1;
    }

    /// Counts an event of a voting group.
    pub fn voting(&mut self, event: &'static str) {
        *self.voting.entry(event).or_default() += 1;
    }

    /// Counts a rare event.
    pub fn reached(&mut self, what: &'static str) {
        *self.reached.entry(what).or_default() += 1;
    }
}

/// Returns the values that identify a message in the trace hash.
#[must_use]
pub fn words_of(message: &Message) -> [u64; 6] {
    let header = &message.header;
    let (kind, a, b) = match &message.body {
        Body::Append { previous, entries, commit, .. } => (1, previous.index.0 << 20 | entries.len() as u64, commit.0),
        Body::Acknowledge { persisted, applied, .. } => (2, persisted.0, applied.0),
        Body::Mismatch { try_next, .. } => (3, try_next.index.0, try_next.epoch.0),
        Body::Snapshot { transfer, chunk, .. } => (5, transfer.0, chunk.number),
        Body::SnapshotProgress { transfer, next, .. } => (6, transfer.0, *next),
        Body::Leaderless(message) => (8, message.len() as u64, 0),
        _ => (7, 0, 0),
    };
    [kind, header.epoch.0, header.version.0, header.boot.0, a, b]
}
