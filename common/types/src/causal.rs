//! Causality in `leaderless` keyspaces: names of writes, sets of seen writes, and concurrent values.
//!
//! A replica writes under an identity, its **actor**, and numbers its writes. A [`Dot`] such as `a:3` names one write.
//! The [`VersionVector`] `[a:3, b:1]` **covers** the writes `a:1`, `a:2`, `a:3` and `b:1`. Values of one key that were
//! written concurrently are [`Siblings`].

use crate::DataId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A put is rejected if it would leave its key with more siblings than this.
pub const MAX_SIBLINGS: usize = 64;

/// The name of one write in a leaderless group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// The incarnation of the replica that accepted the write.
    #[serde(with = "fixed_actor")]
    pub actor: DataId,
    /// Each actor counts its own writes, starting from 1.
    pub counter: u64,
}

/// Encodes an actor in 8 bytes, because it has random bits.
mod fixed_actor {
    use crate::DataId;
    use crate::codec::fixed;

    pub(super) fn serialize<S: serde::Serializer>(actor: &DataId, to: S) -> Result<S::Ok, S::Error> {
        fixed::serialize(&actor.0, to)
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(from: D) -> Result<DataId, D::Error> {
        fixed::deserialize(from).map(DataId)
    }
}

/// The actor of a special entry in a [`VersionVector`]. The counter of that entry is [`VersionVector::retired_below`].
const RETIRED: DataId = DataId(u64::MAX - 0xdead);

/// For each actor, the counter up to which its writes are included.
///
/// Newer actors have higher ids. One special entry includes all writes of all actors below an id, and replaces their
/// entries. A vector therefore does not grow when replicas restart or are replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<Dot>")]
pub struct VersionVector {
    /// Sorted by actor, without duplicates and without counters of 0.
    entries: Vec<Dot>,
}

impl VersionVector {
    /// The vector that covers no write.
    #[must_use]
    pub const fn new() -> Self {
        Self { entries: Vec::new() }
    }

    /// The counter of `actor`, or 0 if the vector has none. It is `u64::MAX` for a retired actor.
    #[must_use]
    pub fn get(&self, actor: DataId) -> u64 {
        match self.position(actor) {
            Ok(position) => self.entries[position].counter,
            Err(_) if actor < self.retired_below() => u64::MAX,
            Err(_) => 0,
        }
    }

    /// The vector includes every write of every actor below this id.
    #[must_use]
    pub fn retired_below(&self) -> DataId {
        // The entries are sorted, so the special one is at or near the end.
        match self.entries.iter().rev().find(|dot| dot.actor <= RETIRED) {
            Some(dot) if dot.actor == RETIRED => DataId(dot.counter),
            _ => DataId::ZERO,
        }
    }

    /// Includes every write of every actor below `actor`.
    pub fn retire_below(&mut self, actor: DataId) {
        self.observe(Dot { actor: RETIRED, counter: actor.0 });
    }

    /// Like [`Self::iter`], but without the special entry.
    pub fn actors(&self) -> impl Iterator<Item = Dot> + '_ {
        self.iter().filter(|dot| dot.actor != RETIRED)
    }

    /// Raises the counter of the dot's actor, so that the vector covers `dot`.
    pub fn observe(&mut self, dot: Dot) {
        if self.covers(dot) {
            return;
        }

        match self.position(dot.actor) {
            Ok(position) => self.entries[position].counter = dot.counter,
            Err(position) => self.entries.insert(position, dot),
        }
        if dot.actor == RETIRED {
            self.drop_retired();
        }
    }

    /// Raises each counter to that of `other`.
    pub fn merge(&mut self, other: &Self) {
        other.iter().for_each(|dot| self.observe(dot));
    }

    /// Whether the vector includes the write `dot`.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.counter <= self.get(dot.actor)
    }

    /// Whether the vector includes every write that `other` includes.
    #[must_use]
    pub fn covers_all(&self, other: &Self) -> bool {
        other.iter().all(|dot| self.covers(dot))
    }

    /// Removes the entries that `keep` rejects.
    pub fn retain(&mut self, mut keep: impl FnMut(Dot) -> bool) {
        self.entries.retain(|dot| keep(*dot));
    }

    /// The highest dot of each actor, in the order of the actors. The special entry is one of them.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Dot> + '_ {
        self.entries.iter().copied()
    }

    /// Number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the vector covers no write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn drop_retired(&mut self) {
        let below = self.retired_below().min(RETIRED);
        self.entries.retain(|dot| dot.actor >= below);
    }

    fn position(&self, actor: DataId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&actor, |dot| dot.actor)
    }
}

impl From<Vec<Dot>> for VersionVector {
    fn from(dots: Vec<Dot>) -> Self {
        dots.into_iter().collect()
    }
}

impl FromIterator<Dot> for VersionVector {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut entries: Vec<Dot> = dots.into_iter().filter(|dot| dot.counter > 0).collect();
        entries.sort_unstable_by_key(|dot| (dot.actor, std::cmp::Reverse(dot.counter)));
        entries.dedup_by_key(|dot| dot.actor);

        let mut vector = Self { entries };
        vector.drop_retired();
        vector
    }
}

/// One of the concurrent values of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sibling {
    /// The value.
    pub value: Bytes,
    /// Wall clock of the replica that accepted the write, in milliseconds since the Unix epoch.
    pub written_at_ms: u64,
    /// When the value expires, in milliseconds since the Unix epoch. 0 means never.
    pub expires_at_ms: u64,
}

/// What a read returns for one key of a leaderless keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Siblings {
    /// The concurrent values, oldest first. An absent key has none.
    pub values: Vec<Sibling>,
    /// The causal context. A write that carries it replaces these values. Only shard-nodes interpret the bytes.
    pub context: Bytes,
}
