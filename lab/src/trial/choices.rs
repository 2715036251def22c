//! The kinds of events, and the choice of the calls that get one.
//!
//! A choice depends only on the seed and on the number of earlier calls of the same sort. It therefore stays the same
//! when a later run has fewer kinds of events, or other names of keyspaces.

use crate::mutex::lock;
use fulcrum_cluster::Keyspace;
use fulcrum_types::Level;
use serde::Serialize;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Mutex;
use std::time::Duration;
use strum::{Display, EnumString};
use tokio::time::Instant;

/// The first calls of each sort all get the event. Each further run of this many calls gets it more rarely.
const CERTAIN_CALLS: u64 = 4;
/// At least one in this many calls gets the event, on average.
const RAREST: u64 = 20;
/// Above this number of sorts, the key of a call no longer gives it a new sort.
const SORTS_MAX: usize = 1024;
/// Limit of each table that remembers calls. A full table starts again.
pub(super) const REMEMBERED_MAX: usize = 100_000;
/// Reads can miss a write for this long after the first one has. A program that polls therefore ends.
const LAG: Duration = Duration::from_millis(500);

/// A kind of event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Display, EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum EventKind {
    /// A weak read returns an old value, or half a transaction.
    StaleReads,
    /// A `leaderless` write is slow, so that others overlap it.
    ConcurrentWrites,
    /// A transaction loses its first attempt.
    RepeatedTransactions,
    /// A write is applied, and its response is lost.
    LostResponses,
    /// A watch loses its connection.
    BrokenWatches,
    /// All attempts of a write fail, and the first may have been applied.
    UnknownOutcomes,
    /// A lock ends while its holder works.
    LostLocks,
    /// An `async` failover loses an acknowledged write.
    LostWrites,
}

impl EventKind {
    /// The kinds that a correct program does not notice as an error.
    pub const DEFAULT: [Self; 5] = [
        Self::StaleReads,
        Self::ConcurrentWrites,
        Self::RepeatedTransactions,
        Self::LostResponses,
        Self::BrokenWatches,
    ];
}

/// A selection of keyspaces by their names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyspaces {
    /// One keyspace.
    Named(String),
    /// All others. Tests often give their keyspaces new names in each run.
    Except(BTreeSet<String>),
}

impl Keyspaces {
    /// Every keyspace.
    pub const ALL: Self = Self::Except(BTreeSet::new());

    /// Whether the selection has this keyspace.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        match self {
            Self::Named(own) => own == name,
            Self::Except(others) => !others.contains(name),
        }
    }
}

/// The levels below `level` that are worth a run, weakest first.
#[must_use]
pub fn weaker_levels(level: Level) -> &'static [Level] {
    const LEVELS: &[Level] = &[Level::Eventual, Level::Session, Level::Bounded(Duration::from_millis(500))];
    match level {
        Level::Linearizable => LEVELS,
        Level::Bounded(_) => &LEVELS[..2],
        Level::Session => &LEVELS[..1],
        Level::Eventual | Level::Snapshot => &[],
    }
}

/// Chooses the calls that get an event.
pub(super) struct Choices {
    seed: u64,
    kinds: BTreeSet<EventKind>,
    keyspaces: Keyspaces,
    /// The number of calls, by the fingerprint of their keyspace and sort.
    counts: Mutex<HashMap<u64, u64>>,
    /// The keys whose last call got an event. The next call gets none, so that a retry of the program succeeds.
    spared: Mutex<HashSet<u64>>,
}

/// A hash that is the same in each run.
pub(super) fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Choices {
    pub(super) fn new(seed: u64, kinds: BTreeSet<EventKind>, keyspaces: Keyspaces) -> Self {
        Self { seed, kinds, keyspaces, counts: Mutex::default(), spared: Mutex::default() }
    }

    pub(super) fn causes(&self, kind: EventKind, keyspace: &Keyspace) -> bool {
        self.kinds.contains(&kind) && self.keyspaces.contains(&keyspace.name)
    }

    /// Counts a call. Returns the number of earlier calls of its sort, and a random number.
    pub(super) fn draw(&self, keyspace: &Keyspace, sort: impl Hash) -> (u64, u64) {
        let sort = fingerprint(sort);
        let mut counts = lock(&self.counts);
        let count = counts.entry(fingerprint((keyspace.id, sort))).or_default();
        *count += 1;
        (*count - 1, fingerprint((self.seed, sort, *count)))
    }

    /// Whether a call gets an event. The first word of `key` is part of its sort, so that a busy part of the program
    /// does not make events rare for the other parts.
    pub(super) fn selects(&self, kind: EventKind, keyspace: &Keyspace, operation: &str, key: &[u8]) -> bool {
        if !self.causes(kind, keyspace) {
            return false;
        }
        let word = key.split(|byte| !byte.is_ascii_alphabetic()).find(|word| !word.is_empty());
        let word = if lock(&self.counts).len() < SORTS_MAX { word } else { None };
        let (earlier, random) = self.draw(keyspace, (kind, operation, word));
        random.is_multiple_of(RAREST.min(earlier / CERTAIN_CALLS + 1))
    }

    /// Returns `chooses()`, except that a key never gets this kind of event twice in a row.
    pub(super) fn unless_spared(
        &self,
        kind: EventKind,
        keyspace: &Keyspace,
        key: &[u8],
        chooses: impl FnOnce() -> bool,
    ) -> bool {
        if self.take_spared(kind, keyspace, key) || !chooses() {
            return false;
        }
        let mut spared = lock(&self.spared);
        if spared.len() >= REMEMBERED_MAX {
            spared.clear();
        }
        spared.insert(fingerprint((kind, keyspace.id, key)));
        true
    }

    /// Whether the last call of this key got the event. The key can then get it again.
    pub(super) fn take_spared(&self, kind: EventKind, keyspace: &Keyspace, key: &[u8]) -> bool {
        lock(&self.spared).remove(&fingerprint((kind, keyspace.id, key)))
    }

    /// [`Self::selects`], but never twice in a row for one key.
    pub(super) fn selects_once(&self, kind: EventKind, keyspace: &Keyspace, operation: &str, key: &[u8]) -> bool {
        self.unless_spared(kind, keyspace, key, || self.selects(kind, keyspace, operation, key))
    }

    /// Whether a read misses a write. The first read that may miss it does, and then three in four during [`LAG`].
    pub(super) fn misses(&self, keyspace: &Keyspace, first_missed: &mut Option<Instant>) -> bool {
        let Some(first) = first_missed else {
            *first_missed = Some(Instant::now());
            return true;
        };
        first.elapsed() < LAG && !self.draw(keyspace, EventKind::StaleReads).1.is_multiple_of(4)
    }
}
