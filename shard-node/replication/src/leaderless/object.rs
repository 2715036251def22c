//! The object of a key: its concurrent versions, and the writes that they have replaced.
//!
//! The context of an object covers every write of its key that the replica has seen. A covered write that is not among
//! the versions has been replaced. A stored context omits what the replica's *floor* covers: the floor is a part of
//! every context. A key without a record therefore still rejects the writes that were deleted long ago.
//!
//! A *dot* is the id of one write. The *floor* is the set of writes that every replica is known to have. In this merge,
//! the write B1 has replaced A1, and C1 is concurrent with both:
//!
//! | | versions | context |
//! | --- | --- | --- |
//! | one replica | A1, C1 | A1, C1 |
//! | another replica | B1 | A1, B1 |
//! | merged | B1, C1 | A1, B1, C1 |

pub(super) mod counter;

use super::codec::{mix, mix_bytes};
use super::request::{Mark, Request};
use bytes::Bytes;
use fulcrum_types::{Conflicts, DataId, Dot, Sibling, VersionVector, codec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The timestamp of a version that no client has written. It loses against every other under `last_writer_wins`.
pub(super) const NO_TIMESTAMP: u64 = 0;
/// A wall clock reading at which no value has expired.
pub(super) const BEFORE_ANY_EXPIRY: u64 = 0;
/// Approximate size of an encoded version without its value.
const VERSION_BYTES: usize = 80;
/// Approximate size of an encoded entry of a context.
const CONTEXT_ENTRY_BYTES: usize = 12;

/// A value that a client has put.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Value {
    /// [`Object::encode`] appends the bytes, so that decoding need not copy them.
    #[serde(skip)]
    pub bytes: Bytes,
    /// The wall clock time at which the value expires. 0 means never.
    pub expires_at_ms: u64,
}

impl Value {
    pub(super) fn is_expired(&self, wall_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= wall_ms
    }
}

/// What a write has removed from a counter. All fields are empty for other keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tombstone {
    /// The deleted total of each actor, with the dot of that total.
    pub totals: Vec<(Dot, i128)>,
    /// The delete has seen all increments of the actors below this id.
    #[serde(with = "super::codec::era")]
    pub below: DataId,
    /// Second copies of increments, which their totals include but reads subtract.
    pub cancelled: Vec<counter::Increment>,
}

/// What a write has left in an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Content {
    /// A placeholder for a write that the context covers, but that has neither arrived nor been replaced. Without it, a
    /// merge would take that write for a replaced one.
    Unseen,
    Value(Value),
    /// The sum of one actor's increments, from its counter `since` on.
    Total {
        total: i128,
        since: u64,
    },
    /// The sum of the totals of all actors below an id.
    RetiredTotal {
        total: i128,
        #[serde(with = "super::codec::era")]
        below: DataId,
    },
    /// A delete, or an expired value. It stays until every replica has seen it.
    Deleted(Tombstone),
}

impl Content {
    /// Of two contents with the same dot, the higher tag is the later state.
    fn tag(&self) -> u64 {
        match self {
            Content::Unseen => 0,
            Content::Value(_) => 1,
            Content::Total { .. } => 2,
            Content::RetiredTotal { .. } => 3,
            Content::Deleted(_) => 4,
        }
    }
}

/// One write that nothing has replaced yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Version {
    pub dot: Dot,
    pub written_at_ms: u64,
    pub content: Content,
    /// Versions with the same request are copies of one write.
    pub request: Option<Request>,
    /// The requests that this write has applied or replaced. They make late retries harmless.
    pub marks: Vec<Mark>,
}

impl Version {
    pub(super) fn new(dot: Dot, written_at_ms: u64, content: Content) -> Self {
        Self { dot, written_at_ms, content, request: None, marks: Vec::new() }
    }

    pub(super) fn unseen(dot: Dot) -> Self {
        Self::new(dot, NO_TIMESTAMP, Content::Unseen)
    }

    /// Whether a client has written this version. Replicas write placeholders and tombstones without a timestamp.
    pub(super) fn is_from_client(&self) -> bool {
        self.written_at_ms != NO_TIMESTAMP
    }

    pub(super) fn value(&self) -> Option<&Value> {
        match &self.content {
            Content::Value(value) => Some(value),
            _ => None,
        }
    }

    pub(super) fn has_expiry(&self) -> bool {
        self.value().is_some_and(|value| value.expires_at_ms != 0)
    }

    pub(super) fn is_expired(&self, wall_ms: u64) -> bool {
        self.value().is_some_and(|value| value.is_expired(wall_ms))
    }

    /// The value of this version, unless it has expired.
    fn visible(&self, wall_ms: u64) -> Option<VisibleValue> {
        let value = self.value().filter(|value| !value.is_expired(wall_ms))?;
        let sibling = Sibling {
            value: value.bytes.clone(),
            written_at_ms: self.written_at_ms,
            expires_at_ms: value.expires_at_ms,
        };
        Some(VisibleValue { sibling, dot: Some(self.dot) })
    }

    pub(super) fn is_seen(&self) -> bool {
        self.content != Content::Unseen
    }

    pub(super) fn has_data(&self) -> bool {
        !matches!(self.content, Content::Unseen | Content::Deleted(_))
    }
}

/// A value that a read returns, with the identity of its write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleValue {
    /// The value.
    pub sibling: Sibling,
    /// The write. `None` for the sum of a counter.
    pub dot: Option<Dot>,
}

/// The state of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// Sorted by dot.
    pub(super) versions: Vec<Version>,
    pub(super) context: VersionVector,
}

impl Object {
    /// The values that a read returns at this time, oldest first.
    #[must_use]
    pub fn values(&self, conflicts: Conflicts, wall_ms: u64) -> Vec<Sibling> {
        self.visible(conflicts, wall_ms).into_iter().map(|value| value.sibling).collect()
    }

    /// The dots of the stored values, including those that reads do not return.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.versions.iter().filter(|version| version.has_data()).map(|version| version.dot)
    }

    /// Like [`Self::values`], with the dot of each value.
    #[must_use]
    pub fn visible(&self, conflicts: Conflicts, wall_ms: u64) -> Vec<VisibleValue> {
        let visible = |version: &Version| version.visible(wall_ms);
        match conflicts {
            Conflicts::Siblings => {
                let mut values: Vec<_> = self.distinct_values().filter_map(visible).collect();
                values.sort_by_key(|value| value.sibling.written_at_ms);
                values
            }
            Conflicts::LastWriterWins => self.winner().and_then(visible).into_iter().collect(),
            Conflicts::Counter => {
                // The versions are sorted by dot, so all replicas choose the same put as the base of the counter.
                let put = self.versions.iter().rev().find_map(visible);
                counter::visible(self, put).into_iter().collect()
            }
        }
    }

    /// The versions with a value, without the copies that retries have made.
    pub(super) fn distinct_values(&self) -> impl Iterator<Item = &Version> {
        // Most objects have one version, and need not allocate the set.
        let may_have_copies = self.versions.len() > 1;
        let mut requests = BTreeSet::new();
        self.versions.iter().filter(|version| version.value().is_some()).filter(move |version| match version.request {
            Some(request) if may_have_copies => requests.insert(request),
            _ => true,
        })
    }

    /// The versions whose writes have arrived.
    pub(super) fn seen_versions(&self) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(|version| version.is_seen())
    }

    pub(super) fn has_request(&self, request: Request) -> bool {
        self.requests().any(|own| own == request)
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = Request> + '_ {
        self.versions.iter().filter_map(|version| version.request)
    }

    /// Drops the bytes of all values, which can be large.
    pub(super) fn without_bytes(mut self) -> Self {
        for value in self.stored_values_mut() {
            value.bytes = Bytes::new();
        }
        self
    }

    /// The version that counts under `last_writer_wins`. It can be a delete.
    pub(super) fn winner(&self) -> Option<&Version> {
        self.seen_versions().max_by_key(|version| (version.written_at_ms, version.dot))
    }

    /// Number of values that have lost under `last_writer_wins`.
    pub(super) fn loser_count(&self) -> usize {
        let values = self.distinct_values().count();
        if self.winner().is_some_and(Version::has_data) { values.saturating_sub(1) } else { values }
    }

    /// Number of values, including expired ones.
    pub(super) fn value_count(&self, conflicts: Conflicts) -> usize {
        match conflicts {
            Conflicts::Siblings => self.distinct_values().count(),
            Conflicts::LastWriterWins if self.winner().is_some_and(Version::has_data) => 1,
            Conflicts::Counter if counter::exists(self) => 1,
            Conflicts::LastWriterWins | Conflicts::Counter => 0,
        }
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.stored_values().map(|value| value.bytes.len()).sum()
    }

    pub(super) fn first_expiry(&self) -> Option<u64> {
        let expiries = self.stored_values().map(|value| value.expires_at_ms);
        expiries.filter(|expires_at_ms| *expires_at_ms != 0).min()
    }

    pub(super) fn stored_values(&self) -> impl Iterator<Item = &Value> {
        self.versions.iter().filter_map(Version::value)
    }

    fn stored_values_mut(&mut self) -> impl Iterator<Item = &mut Value> {
        self.versions.iter_mut().filter_map(|version| match &mut version.content {
            Content::Value(value) => Some(value),
            _ => None,
        })
    }

    /// Whether the winning version is a client's put or delete.
    pub(super) fn has_client_write(&self) -> bool {
        self.winner().is_some_and(Version::is_from_client)
    }

    pub(super) fn newest_ms(&self) -> u64 {
        self.winner().map_or(NO_TIMESTAMP, |version| version.written_at_ms)
    }

    /// The siblings that a context has named, and that have not arrived.
    pub(super) fn unseen(&self) -> impl Iterator<Item = Dot> + '_ {
        self.versions.iter().filter(|version| !version.is_seen()).map(|version| version.dot)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.context.is_empty()
    }

    pub(super) fn version(&self, dot: Dot) -> Option<&Version> {
        self.position(dot).ok().map(|index| &self.versions[index])
    }

    pub(super) fn version_mut(&mut self, dot: Dot) -> Option<&mut Version> {
        self.position(dot).ok().map(|index| &mut self.versions[index])
    }

    /// The index of the version with this dot, or else the index at which to insert it.
    fn position(&self, dot: Dot) -> Result<usize, usize> {
        self.versions.binary_search_by_key(&dot, |version| version.dot)
    }

    /// Adds a version, or replaces the one with the same dot. The context then covers it.
    pub(super) fn add(&mut self, version: Version) {
        self.context.observe(version.dot);
        match self.position(version.dot) {
            Ok(index) => self.versions[index] = version,
            Err(index) => self.versions.insert(index, version),
        }
    }

    /// Merges another state of the key into this one. Returns whether the versions have changed.
    ///
    /// A version stays if both sides have it, or if the other side has not seen it. The merge is the same for all
    /// conflict options. They differ only in what a write replaces and what a read returns.
    pub(super) fn merge(&mut self, floor: &VersionVector, other: &Self, other_floor: &VersionVector) -> bool {
        // The other side has replaced the versions that it has seen and no longer has.
        let before = self.versions.len();
        self.versions.retain(|version| {
            let was_seen = other.context.covers(version.dot) || other_floor.covers(version.dot);
            !was_seen || other.version(version.dot).is_some()
        });
        let mut changed = self.versions.len() != before;

        // This side takes the versions that it has never seen, and later states of those that it has.
        for version in &other.versions {
            match self.position(version.dot) {
                Ok(index) if self.versions[index].content.tag() < version.content.tag() => {
                    self.versions[index] = version.clone();
                }
                Err(index) if !self.context.covers(version.dot) && !floor.covers(version.dot) => {
                    self.versions.insert(index, version.clone());
                }
                _ => continue,
            }
            changed = true;
        }

        self.context.merge(&other.context);
        changed
    }

    /// A hash that is equal on two replicas if they have the same versions.
    pub(super) fn digest(&self) -> u64 {
        self.versions.iter().fold(0, |hash, version| {
            let named = mix(mix(hash, version.dot.actor.0), version.dot.counter);
            mix(named, version.content.tag())
        })
    }

    /// Mixes the key and the data of its versions into a checksum. Tombstones do not count.
    pub(super) fn checksum(&self, hash: u64, key: &[u8]) -> u64 {
        let with_data = self.versions.iter().filter(|version| version.has_data());
        with_data.fold(hash, |hash, version| {
            let hash = mix_bytes(mix_bytes(hash, key), &codec::encode(version));
            version.value().map_or(hash, |value| mix_bytes(hash, &value.bytes))
        })
    }

    /// Encodes the versions, the context and then the values. The context omits the dots of the versions.
    pub(super) fn encode(&self) -> Bytes {
        let capacity =
            self.value_bytes() + VERSION_BYTES * self.versions.len() + CONTEXT_ENTRY_BYTES * self.context.len() + 2;
        let mut out = Vec::with_capacity(capacity);

        let context: Vec<Dot> = self.context.iter().filter(|dot| self.version(*dot).is_none()).collect();
        codec::put(&mut out, &(&self.versions, context));
        for value in self.stored_values() {
            codec::put_bytes(&mut out, &value.bytes);
        }
        out.into()
    }

    /// Decodes a record of [`super::Table::Objects`]. The values share the memory of `bytes`.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut rest = bytes.clone();
        let (versions, mut context): (Vec<Version>, VersionVector) = codec::take(&mut rest).ok()?;
        let is_sorted = versions.is_sorted_by(|a, b| a.dot < b.dot);
        if !is_sorted || versions.iter().any(|version| version.dot.counter == 0) {
            return None;
        }

        // The encoded context omits the dots of the versions.
        for version in &versions {
            context.observe(version.dot);
        }

        // The bytes of the values follow, in the order of their versions.
        let mut object = Self { versions, context };
        for value in object.stored_values_mut() {
            value.bytes = codec::take_bytes(&mut rest).ok()?;
        }
        rest.is_empty().then_some(object)
    }
}
