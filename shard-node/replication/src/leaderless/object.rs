//! The object of a key: its concurrent versions, and the writes that they have replaced.
//!
//! The context of an object covers every write of its key that the replica has seen. A covered write that is not among
//! the versions has been replaced. A stored context omits what the replica's *floor* covers: the floor is a part of
//! every context. A key without a record therefore still rejects the writes that were deleted long ago.

use super::codec::{Decoder, Encode, mix, mix_bytes};
use super::counter;
use super::marks::{Mark, Request};
use bytes::Bytes;
use fulcrum_types::{Conflicts, DataId, Dot, GroupId, Sibling, VersionVector};
use std::collections::BTreeSet;

/// A value that a client has put.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Value {
    pub bytes: Bytes,
    /// 0 means never.
    pub expires_at_ms: u64,
    /// The group that the value was moved from, and its dot there. A context of any other group says nothing about this
    /// dot, although its retired actors may cover it.
    pub origin: Option<(GroupId, Dot)>,
}

impl Value {
    pub(super) fn is_expired(&self, wall_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= wall_ms
    }
}

/// What a write has removed from a counter. All fields are empty for other keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tombstone {
    /// The deleted total of each actor, with the dot of that total.
    pub totals: Vec<(Dot, i128)>,
    /// The delete has seen all increments of the actors below this id.
    pub below: DataId,
    /// Second copies of increments, which their totals include but reads subtract.
    pub cancelled: Vec<counter::Increment>,
}

/// What a write has left in an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The write has not arrived, and nothing has replaced it. It is an exception from the context.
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
        below: DataId,
    },
    /// A delete, or an expired value. It stays until every replica has seen it.
    Deleted(Tombstone),
}

impl Content {
    /// The tag in the encoding. Of two contents with the same dot, the higher tag is the later state.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub dot: Dot,
    pub written_at_ms: u64,
    pub content: Content,
    /// Versions with the same request are copies of one write.
    pub request: Option<Request>,
    /// The marks that the write carries.
    pub marks: Vec<Mark>,
}

impl Version {
    pub(super) fn new(dot: Dot, written_at_ms: u64, content: Content) -> Self {
        Self { dot, written_at_ms, content, request: None, marks: Vec::new() }
    }

    pub(super) fn unseen(dot: Dot) -> Self {
        Self::new(dot, 0, Content::Unseen)
    }

    pub(super) fn value(&self) -> Option<&Value> {
        match &self.content {
            Content::Value(value) => Some(value),
            _ => None,
        }
    }

    pub(super) fn is_seen(&self) -> bool {
        self.content != Content::Unseen
    }

    pub(super) fn has_data(&self) -> bool {
        !matches!(self.content, Content::Unseen | Content::Deleted(_))
    }
}

/// A value that moves between groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The value.
    pub sibling: Sibling,
    /// Its dot in the previous group. A context of that group replaces the value if it covers this dot.
    pub origin: Option<Dot>,
    /// The request that wrote it.
    pub request: Option<Request>,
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
        let visible = self.visible(conflicts, wall_ms).into_iter();
        visible.map(|value| value.sibling).collect()
    }

    /// The dots of the stored values, including those that reads do not return.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        let with_data = self.versions.iter().filter(|version| version.has_data());
        with_data.map(|version| version.dot)
    }

    pub(super) fn visible(&self, conflicts: Conflicts, wall_ms: u64) -> Vec<Imported> {
        let shown = |version: &Version| {
            let value = version.value().filter(|value| !value.is_expired(wall_ms))?;
            let sibling = Sibling {
                value: value.bytes.clone(),
                written_at_ms: version.written_at_ms,
                expires_at_ms: value.expires_at_ms,
            };
            Some(Imported { sibling, origin: Some(version.dot), request: version.request })
        };
        match conflicts {
            Conflicts::Siblings => {
                let mut values: Vec<_> = self.distinct_values().filter_map(shown).collect();
                values.sort_by_key(|value| value.sibling.written_at_ms);
                values
            }
            Conflicts::LastWriterWins => self.winner().and_then(shown).into_iter().collect(),
            Conflicts::Counter => {
                let put = self.versions.iter().rev().find_map(shown);
                counter::visible(self, put).into_iter().collect()
            }
        }
    }

    /// The versions with a value, without the copies that retries have made.
    pub(super) fn distinct_values(&self) -> impl Iterator<Item = &Version> {
        let (is_alone, mut seen) = (self.versions.len() == 1, BTreeSet::new());
        let values = self.versions.iter().filter(|version| version.value().is_some());
        values.filter(move |version| is_alone || version.request.is_none_or(|request| seen.insert(request)))
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = Request> + '_ {
        self.versions.iter().filter_map(|version| version.request)
    }

    /// Drops the bytes of all values, which can be large.
    pub(super) fn without_bytes(mut self) -> Self {
        for version in &mut self.versions {
            if let Content::Value(value) = &mut version.content {
                value.bytes = Bytes::new();
            }
        }
        self
    }

    /// The version that counts under `last_writer_wins`. It can be a delete.
    pub(super) fn winner(&self) -> Option<&Version> {
        let seen = self.versions.iter().filter(|version| version.is_seen());
        seen.max_by_key(|version| (version.written_at_ms, version.dot))
    }

    /// Number of values that have lost under `last_writer_wins`.
    pub(super) fn losers(&self) -> usize {
        let winner_has_value = self.winner().is_some_and(Version::has_data);
        self.distinct_values().count() - usize::from(winner_has_value && self.distinct_values().next().is_some())
    }

    /// Number of values, including expired ones.
    pub(super) fn value_count(&self, conflicts: Conflicts) -> usize {
        match conflicts {
            Conflicts::Siblings => self.distinct_values().count(),
            Conflicts::LastWriterWins => usize::from(self.winner().is_some_and(Version::has_data)),
            Conflicts::Counter => usize::from(counter::exists(self)),
        }
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.stored_values().map(|value| value.bytes.len()).sum()
    }

    pub(super) fn first_expiry(&self) -> Option<u64> {
        let expiries = self.stored_values().map(|value| value.expires_at_ms);
        expiries.filter(|at| *at != 0).min()
    }

    pub(super) fn stored_values(&self) -> impl Iterator<Item = &Value> {
        self.versions.iter().filter_map(Version::value)
    }

    pub(super) fn newest_ms(&self) -> u64 {
        self.winner().map_or(0, |version| version.written_at_ms)
    }

    /// The siblings that a context has named, and that have not arrived.
    pub(super) fn unseen(&self) -> impl Iterator<Item = Dot> + '_ {
        let unseen = self.versions.iter().filter(|version| !version.is_seen());
        unseen.map(|version| version.dot)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.context.is_empty()
    }

    pub(super) fn version(&self, dot: Dot) -> Option<&Version> {
        self.position(dot).ok().map(|at| &self.versions[at])
    }

    pub(super) fn version_mut(&mut self, dot: Dot) -> Option<&mut Version> {
        self.position(dot).ok().map(|at| &mut self.versions[at])
    }

    fn position(&self, dot: Dot) -> Result<usize, usize> {
        self.versions.binary_search_by_key(&dot, |version| version.dot)
    }

    pub(super) fn add(&mut self, version: Version) {
        self.context.observe(version.dot);
        match self.position(version.dot) {
            Ok(at) => self.versions[at] = version,
            Err(at) => self.versions.insert(at, version),
        }
    }

    /// Merges another state of the key into this one. Returns whether the versions have changed.
    ///
    /// A version stays if both sides have it, or if the other side has not seen it. The merge is the same for all
    /// conflict options. They differ only in what a write replaces and what a read returns.
    pub(super) fn merge(&mut self, floor: &VersionVector, other: &Self, other_floor: &VersionVector) -> bool {
        let before = self.versions.len();
        self.versions.retain(|version| {
            let was_seen = other.context.covers(version.dot) || other_floor.covers(version.dot);
            !was_seen || other.version(version.dot).is_some()
        });
        let mut changed = self.versions.len() != before;
        for version in &other.versions {
            match self.position(version.dot) {
                Ok(at) if self.versions[at].content.tag() < version.content.tag() => {
                    self.versions[at] = version.clone();
                }
                Err(at) if !self.context.covers(version.dot) && !floor.covers(version.dot) => {
                    self.versions.insert(at, version.clone());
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
        let mut encoded = Vec::new();
        let with_data = self.versions.iter().filter(|version| version.has_data());
        with_data.for_each(|version| write_version(&mut encoded, version));
        match encoded.is_empty() {
            true => hash,
            false => mix_bytes(mix_bytes(hash, key), &encoded),
        }
    }

    /// Encodes the object. The context omits the entries that equal the dot of a version.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.value_bytes() + 80 * self.versions.len() + 12 * self.context.len() + 2);
        out.list(&self.versions, write_version);
        let entries = || self.context.iter().filter(|dot| self.version(*dot).is_none());
        out.count(entries().count());
        entries().for_each(|dot| out.dot(dot));
        out.into()
    }

    /// Decodes a record of [`super::Table::Objects`].
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let (versions, mut context) = Decoder::whole(bytes, |from| Some((from.list(read_version)?, from.vector()?)))?;
        let is_valid = versions.is_sorted_by(|a, b| a.dot < b.dot) && versions.iter().all(|v| v.dot.counter > 0);
        versions.iter().for_each(|version| context.observe(version.dot));
        is_valid.then_some(Self { versions, context })
    }
}

fn write_version(out: &mut Vec<u8>, version: &Version) {
    out.dot(version.dot);
    out.number(version.written_at_ms);
    out.optional(version.request, |out, request| request.write(out));
    Mark::write_all(out, &version.marks);
    out.number(version.content.tag());
    match &version.content {
        Content::Unseen => {}
        Content::Value(value) => {
            out.bytes(&value.bytes);
            out.number(value.expires_at_ms);
            out.optional(value.origin, |out, (group, dot)| {
                out.number(group.0);
                out.dot(dot);
            });
        }
        Content::Total { total, since } => {
            out.signed(*total);
            out.number(*since);
        }
        Content::RetiredTotal { total, below } => {
            out.signed(*total);
            out.era(*below);
        }
        Content::Deleted(tombstone) => {
            for amounts in [&tombstone.totals, &tombstone.cancelled] {
                out.list(amounts, |out, (dot, amount)| {
                    out.dot(*dot);
                    out.signed(*amount);
                });
            }
            out.era(tombstone.below);
        }
    }
}

fn read_version(from: &mut Decoder<'_>) -> Option<Version> {
    let (dot, written_at_ms) = (from.dot()?, from.number()?);
    let (request, marks) = (from.optional(Request::read)?, from.list(Mark::read)?);
    let content = match from.number()? {
        0 => Content::Unseen,
        1 => Content::Value(Value {
            bytes: from.bytes()?,
            expires_at_ms: from.number()?,
            origin: from.optional(|from| Some((GroupId(from.number()?), from.dot()?)))?,
        }),
        2 => Content::Total { total: from.signed()?, since: from.number()? },
        3 => Content::RetiredTotal { total: from.signed()?, below: from.era()? },
        4 => Content::Deleted(Tombstone {
            totals: from.list(|from| Some((from.dot()?, from.signed()?)))?,
            cancelled: from.list(|from| Some((from.dot()?, from.signed()?)))?,
            below: from.era()?,
        }),
        _ => return None,
    };
    Some(Version { dot, written_at_ms, content, request, marks })
}
