//! Messages between the replicas of a group. A message is a [`Header`], followed by any number of bodies.
//!
//! | request | response | purpose |
//! | --- | --- | --- |
//! | `Store` | `Stored` | replicates writes |
//! | `Get` | `Got` | reads keys from a quorum |
//! | `Fetch` | `Fetched` | reads a key range, for a scan, a full copy or a scrub |
//! | `Probe` | `Report` | finds out which writes a peer has |
//! | `Pull` | `Pulled` | repairs missing writes |
//! | `Inquire` | `Known` | looks for earlier attempts of a write |
//!
//! A *dot* is the id of one write. An *actor* is the identity under which a replica writes, and changes at least with
//! each start. The *floor* is the set of writes that every replica is known to have. A *mark* records that a request
//! was applied or replaced, so that a retry changes nothing.

use super::clock::Clock;
use super::membership::{Membership, Responder, Timelines};
use super::removals::Removals;
use super::request::Mark;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, DataId, Direction, Dot, Mono, VersionVector, codec};
use serde::{Deserialize, Serialize};

/// Maximum size of an encoded mark.
const MARK_BYTES: usize = 30;
/// Approximate size of an encoded dot in a run.
const DOT_BYTES: usize = 4;
/// Approximate size of the lengths and the actor in an encoded entry.
const ENTRY_OVERHEAD_BYTES: usize = 16;
/// A message holds bodies up to this size, or a single larger one. The same limit applies to the objects of a body.
const MESSAGE_BYTES: usize = 1024 * 1024;

/// The sender's state when the message left. `core/retirement.rs` explains the eras.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub version: ConfigVersion,
    /// Present if the recipient may not know this version.
    pub membership: Option<Membership>,
    /// The first actor id of the generation in which the sender writes.
    #[serde(with = "super::codec::era")]
    pub era: DataId,
    /// The sender accepts unknown writes of actors below this id only from replicas that have sealed them too.
    #[serde(with = "super::codec::era")]
    pub sealed: DataId,
    /// The sender holds no write of an actor below this id that the group has given up.
    #[serde(with = "super::codec::era")]
    pub clean: DataId,
    /// The sender's clock no longer lists the actors below this id.
    #[serde(with = "super::codec::era")]
    pub forgotten: DataId,
    pub timelines: Timelines,
    pub removals: Removals,
}

/// A write as clock and dot index list it: its dot and its marks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListedWrite {
    pub dot: Dot,
    pub marks: Vec<Mark>,
}

impl ListedWrite {
    /// Approximate size in a message.
    pub(super) fn size(&self) -> usize {
        DOT_BYTES + MARK_BYTES * self.marks.len()
    }
}

/// The object of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub key: Bytes,
    /// Writes of this key that the recipient has seen once it has merged the object.
    #[serde(with = "runs")]
    pub dots: Vec<ListedWrite>,
    /// Further marks of this key, whose effects the object shows.
    pub marks: Vec<Mark>,
    /// The encoded object. Empty if the key has no record.
    #[serde(deserialize_with = "codec::shared")]
    pub object: Bytes,
}

impl Entry {
    pub(super) fn new(key: Bytes, object: Bytes) -> Self {
        Self { key, dots: Vec::new(), marks: Vec::new(), object }
    }

    /// Approximate size in a message.
    pub(super) fn size(&self) -> usize {
        let dots: usize = self.dots.iter().map(ListedWrite::size).sum();
        self.key.len() + self.object.len() + dots + MARK_BYTES * self.marks.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// Objects, with the floor that their sender had when it read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Objects {
    pub floor: VersionVector,
    pub entries: Vec<Entry>,
}

impl Objects {
    /// Approximate size of the entries.
    pub(super) fn bytes(&self) -> usize {
        self.entries.iter().map(Entry::size).sum()
    }
}

/// Names a probe. The report repeats it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Probe {
    pub incarnation: u64,
    pub sent: Mono,
}

/// What a replica had on its disk at a moment after a probe was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub probe: Probe,
    pub responder: Responder,
    pub wall_ms: u64,
    /// The current actor of the replica.
    pub actor: DataId,
    /// The replica has sealed the actors below this id, and `clock` has all its writes of them.
    #[serde(with = "super::codec::era")]
    pub sealed: DataId,
    pub floor: VersionVector,
    pub clock: Clock,
    /// Size of the replica's keys and objects, in bytes.
    pub data_bytes: u64,
    /// The space that they need on a disk, in bytes. It is at most `data_bytes`.
    pub disk_bytes: u64,
    /// The recipient was removed, and the replica still needs its last report, or the news that it knows this.
    pub awaits_recipient: bool,
    pub has_ample_room: bool,
    /// The floor need not wait for these writes. The replica is not ready until it has them.
    pub waived: VersionVector,
    /// The replica may have acknowledged these writes, and has removed them from its full disk.
    pub cleared: Clock,
}

impl Report {
    /// The highest floor that the replica allows.
    pub(super) fn floor_limit(&self) -> VersionVector {
        let mut limit = self.clock.base();
        limit.merge(&self.waived);
        limit
    }

    /// Makes the report state that no actor is sealed.
    pub(super) fn withdraw_seal(&mut self) {
        self.sealed = DataId::ZERO;
    }
}

/// Asks for the objects of a key range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fetch {
    pub id: u64,
    pub start: Bytes,
    /// Empty means no end.
    pub end: Bytes,
    pub direction: Direction,
    pub limit: usize,
    pub max_bytes: usize,
    /// The page stays empty if the whole range has this checksum.
    pub checksum: Option<u64>,
    /// If the page has this digest, its entries have only their keys.
    pub digest: Option<u64>,
    /// The response counts as traffic of background repair.
    pub is_repair: bool,
    /// Asks for the records of marks instead.
    pub wants_marks: bool,
}

/// Answers a get or a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Page {
    pub id: u64,
    pub responder: Responder,
    /// The base of the sender's clock. The response to a get has it if the get asks for it, or if objects differ.
    pub base: VersionVector,
    /// For a get, only the objects that differ from those of the replica that asked.
    pub objects: Objects,
    /// The boundary before the first key that did not fit.
    pub next: Option<Bytes>,
    /// The range has the checksum or the digest that the request stated.
    pub is_equal: bool,
}

impl Page {
    /// Whether the page has an entry for `key`. Its entries must be sorted in `direction`.
    pub(super) fn contains(&self, key: &Bytes, direction: Direction) -> bool {
        self.objects.entries.binary_search_by(|entry| direction.compare(&entry.key, key)).is_ok()
    }
}

/// Answers an inquiry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownMarks {
    pub id: u64,
    pub responder: Responder,
    /// One entry for each mark that the sender has.
    pub objects: Objects,
    /// All entries have fitted.
    pub is_complete: bool,
}

/// One request or response. Each response follows its request here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// New writes, which the recipient acknowledges. A read repair has no id and gets no response.
    Store {
        id: Option<u64>,
        objects: Objects,
    },
    /// The objects are durable.
    Stored {
        id: u64,
        responder: Responder,
    },
    /// Asks for the objects that do not have the stated digests.
    Get {
        id: u64,
        wants_base: bool,
        keys: Vec<(Bytes, u64)>,
    },
    Got(Page),
    Fetch(Fetch),
    Fetched(Page),
    Probe(Probe),
    Report(Report),
    /// Asks for the writes that this clock lacks.
    Pull {
        id: u64,
        clock: Clock,
    },
    /// The first page of those writes.
    Pulled {
        id: u64,
        objects: Objects,
    },
    /// Asks which of these marks the recipient has. Each mark follows its key.
    Inquire {
        id: u64,
        marks: Vec<(Bytes, Mark)>,
    },
    Known(KnownMarks),
}

impl Body {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }
}

/// Splits items into groups of at most [`MESSAGE_BYTES`]. A larger item is alone. There is at least one group.
pub(super) fn split_by_size<T>(items: Vec<T>, size_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    if items.iter().map(&size_of).sum::<usize>() <= MESSAGE_BYTES {
        return vec![items];
    }

    let mut groups = Vec::new();
    let mut group = Vec::new();
    let mut bytes = 0;
    for item in items {
        if !group.is_empty() && bytes + size_of(&item) > MESSAGE_BYTES {
            groups.push(std::mem::take(&mut group));
            bytes = 0;
        }
        bytes += size_of(&item);
        group.push(item);
    }
    groups.push(group);
    groups
}

/// Encodes listed writes. Consecutive writes of one actor name it once. A counter of 0 is malformed.
mod runs {
    use super::{DataId, Dot, ListedWrite, Mark};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::num::NonZeroU64;

    pub(super) fn serialize<S: Serializer>(dots: &[ListedWrite], to: S) -> Result<S::Ok, S::Error> {
        let mut runs = Vec::new();
        for run in dots.chunk_by(|a, b| a.dot.actor == b.dot.actor) {
            let writes: Vec<_> = run.iter().map(|write| (write.dot.counter, &write.marks)).collect();
            runs.push((run[0].dot.actor, writes));
        }
        runs.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<ListedWrite>, D::Error> {
        let runs = Vec::<(DataId, Vec<(NonZeroU64, Vec<Mark>)>)>::deserialize(from)?;
        let mut dots = Vec::new();
        for (actor, writes) in runs {
            for (counter, marks) in writes {
                dots.push(ListedWrite { dot: Dot { actor, counter: counter.get() }, marks });
            }
        }
        Ok(dots)
    }
}
