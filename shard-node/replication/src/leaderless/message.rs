//! Messages between the replicas of a group. A message is a [`Header`], followed by any number of bodies.

use super::clock::Clock;
use super::codec::{Decoder, Encode};
use super::marks::Mark;
use super::timeline::Timelines;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, DataId, Dot, Member, Mono, NodeId, VersionVector};

/// Maximum size of an encoded mark.
const MARK_BYTES: usize = 30;

/// The replicas of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Membership {
    pub version: ConfigVersion,
    pub replicas: Vec<NodeId>,
    pub in_sync: Vec<Member>,
    /// The group's current timeline.
    pub timeline: DataId,
}

impl Membership {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.number(self.version.0);
        out.list(&self.replicas, |out, node| out.number(node.0));
        out.list(&self.in_sync, |out, member| {
            out.number(member.node.0);
            out.fixed(member.data.0);
        });
        out.era(self.timeline);
    }

    pub(super) fn read(from: &mut Decoder<'_>) -> Option<Self> {
        Some(Self {
            version: ConfigVersion(from.number()?),
            replicas: from.list(|from| from.number().map(NodeId))?,
            in_sync: from.list(|from| Some(Member::new(from.number()?, from.fixed()?)))?,
            timeline: from.era()?,
        })
    }
}

/// The sender's state when the message left. The module `collect` explains the eras.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    pub version: ConfigVersion,
    /// Present if the recipient may not know this version.
    pub membership: Option<Membership>,
    pub era: DataId,
    pub sealed: DataId,
    /// The sender holds no write of an actor below this id that the group has given up.
    pub clean: DataId,
    pub forgotten: DataId,
    pub timelines: Timelines,
}

impl Header {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.number(self.version.0);
        out.optional(self.membership.as_ref(), |out, membership| membership.write(out));
        [self.era, self.sealed, self.clean, self.forgotten].into_iter().for_each(|era| out.era(era));
        self.timelines.write(out);
    }

    pub(super) fn read(from: &mut Decoder<'_>) -> Option<Self> {
        Some(Self {
            version: ConfigVersion(from.number()?),
            membership: from.optional(Membership::read)?,
            era: from.era()?,
            sealed: from.era()?,
            clean: from.era()?,
            forgotten: from.era()?,
            timelines: Timelines::read(from)?,
        })
    }
}

/// The sender's state when it made a response. It decides whether the response counts for a quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Responder {
    pub version: ConfigVersion,
    pub data: DataId,
    pub ready: bool,
}

/// A write as clock and dot index list it: its dot and its marks.
pub(super) type Listed = (Dot, Vec<Mark>);

/// The object of one key. The key is empty for writes that only import marks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub key: Bytes,
    /// Writes of this key that the recipient has seen once it has merged the object.
    pub dots: Vec<Listed>,
    /// Further marks of this key, whose effects the object shows.
    pub marks: Vec<Mark>,
    /// The encoded object. Empty if the key has no record.
    pub object: Bytes,
}

impl Entry {
    pub(super) fn new(key: Bytes, object: Bytes) -> Self {
        let (dots, marks) = (Vec::new(), Vec::new());
        Self { key, dots, marks, object }
    }

    pub(super) fn size(&self) -> usize {
        let dots: usize = self.dots.iter().map(listed_size).sum();
        self.key.len() + self.object.len() + dots + MARK_BYTES * self.marks.len() + 16
    }
}

pub(super) fn listed_size((_, marks): &Listed) -> usize {
    4 + MARK_BYTES * marks.len()
}

/// Objects, with the floor that their sender had when it read them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Objects {
    pub floor: VersionVector,
    pub entries: Vec<Entry>,
}

/// Names a probe. The report repeats it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Probe {
    pub incarnation: u64,
    pub sent: Mono,
}

/// What a replica had on its disk at a moment after a probe was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub probe: Probe,
    pub responder: Responder,
    pub wall_ms: u64,
    /// The current actor of the replica.
    pub actor: DataId,
    pub sealed: DataId,
    pub floor: VersionVector,
    pub clock: Clock,
}

/// Asks for the objects of a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fetch {
    pub id: u64,
    pub start: Bytes,
    /// Empty means no end.
    pub end: Bytes,
    pub limit: usize,
    pub max_bytes: usize,
    /// The page stays empty if the whole range has this checksum.
    pub checksum: Option<u64>,
    /// If the page is one object with this digest, its entry has only the key.
    pub digest: Option<u64>,
    pub is_repair: bool,
    /// Asks for the records of marks instead.
    pub wants_marks: bool,
}

/// Answers a get or a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub id: u64,
    pub responder: Responder,
    /// The base of the sender's clock. The response to a get has it if the get asks for it, or if objects differ.
    pub base: VersionVector,
    /// For a get, only the objects that differ from those of the replica that asked.
    pub objects: Objects,
    /// The first key that did not fit.
    pub next: Option<Bytes>,
    /// The range has the checksum or the digest that the request stated.
    pub is_equal: bool,
}

/// Answers an inquiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Known {
    pub id: u64,
    pub responder: Responder,
    /// One entry for each mark that the sender has.
    pub objects: Objects,
    /// All entries have fitted.
    pub is_complete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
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
    Known(Known),
}

impl Body {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        match self {
            Body::Store { id, objects } => {
                out.number(0);
                out.optional(*id, Encode::number);
                write_objects(&mut out, objects);
            }
            Body::Stored { id, responder } => {
                out.number(1);
                out.number(*id);
                write_responder(&mut out, *responder);
            }
            Body::Get { id, wants_base, keys } => {
                out.number(2);
                out.number(*id);
                out.flag(*wants_base);
                out.list(keys, |out, (key, digest)| {
                    out.bytes(key);
                    out.fixed(*digest);
                });
            }
            Body::Got(page) => write_page(&mut out, 3, page),
            Body::Fetch(fetch) => write_fetch(&mut out, 4, fetch),
            Body::Fetched(page) => write_page(&mut out, 5, page),
            Body::Probe(probe) => write_probe(&mut out, 6, *probe),
            Body::Report(report) => write_report(&mut out, 7, report),
            Body::Pull { id, clock } => {
                out.number(8);
                out.number(*id);
                clock.write(&mut out);
            }
            Body::Pulled { id, objects } => {
                out.number(9);
                out.number(*id);
                write_objects(&mut out, objects);
            }
            Body::Inquire { id, marks } => {
                out.number(10);
                out.number(*id);
                out.list(marks, |out, (key, mark)| {
                    out.bytes(key);
                    mark.write(out);
                });
            }
            Body::Known(known) => {
                out.number(11);
                out.number(known.id);
                write_responder(&mut out, known.responder);
                write_objects(&mut out, &known.objects);
                out.flag(known.is_complete);
            }
        }
        out.into()
    }

    pub(super) fn read(from: &mut Decoder<'_>) -> Option<Self> {
        Some(match from.number()? {
            0 => Body::Store { id: from.optional(Decoder::number)?, objects: read_objects(from)? },
            1 => Body::Stored { id: from.number()?, responder: read_responder(from)? },
            2 => Body::Get {
                id: from.number()?,
                wants_base: from.flag()?,
                keys: from.list(|from| Some((from.bytes()?, from.fixed()?)))?,
            },
            3 => Body::Got(read_page(from)?),
            4 => Body::Fetch(read_fetch(from)?),
            5 => Body::Fetched(read_page(from)?),
            6 => Body::Probe(read_probe(from)?),
            7 => Body::Report(read_report(from)?),
            8 => Body::Pull { id: from.number()?, clock: Clock::read(from)? },
            9 => Body::Pulled { id: from.number()?, objects: read_objects(from)? },
            10 => {
                Body::Inquire { id: from.number()?, marks: from.list(|from| Some((from.bytes()?, Mark::read(from)?)))? }
            }
            11 => Body::Known(Known {
                id: from.number()?,
                responder: read_responder(from)?,
                objects: read_objects(from)?,
                is_complete: from.flag()?,
            }),
            _ => return None,
        })
    }
}

fn write_responder(out: &mut Vec<u8>, responder: Responder) {
    out.number(responder.version.0);
    out.fixed(responder.data.0);
    out.flag(responder.ready);
}

fn read_responder(from: &mut Decoder<'_>) -> Option<Responder> {
    Some(Responder { version: ConfigVersion(from.number()?), data: DataId(from.fixed()?), ready: from.flag()? })
}

fn write_objects(out: &mut Vec<u8>, objects: &Objects) {
    out.reserve(objects.entries.iter().map(Entry::size).sum());
    out.vector(&objects.floor);
    out.list(&objects.entries, |out, entry| {
        out.bytes(&entry.key);
        out.dots(&Vec::from_iter(entry.dots.iter().map(|(dot, _)| *dot)));
        entry.dots.iter().for_each(|(_, marks)| Mark::write_all(out, marks));
        Mark::write_all(out, &entry.marks);
        out.bytes(&entry.object);
    });
}

fn read_objects(from: &mut Decoder<'_>) -> Option<Objects> {
    let floor = from.vector()?;
    let entries = from.list(|from| {
        let (key, dots) = (from.bytes()?, from.dots()?.into_iter());
        Some(Entry {
            key,
            dots: dots.map(|dot| Some((dot, from.list(Mark::read)?))).collect::<Option<_>>()?,
            marks: from.list(Mark::read)?,
            object: from.bytes()?,
        })
    })?;
    Some(Objects { floor, entries })
}

fn write_fetch(out: &mut Vec<u8>, tag: u64, fetch: &Fetch) {
    out.number(tag);
    out.number(fetch.id);
    out.bytes(&fetch.start);
    out.bytes(&fetch.end);
    out.count(fetch.limit);
    out.count(fetch.max_bytes);
    out.optional(fetch.checksum, Encode::fixed);
    out.optional(fetch.digest, Encode::fixed);
    out.flag(fetch.is_repair);
    out.flag(fetch.wants_marks);
}

fn read_fetch(from: &mut Decoder<'_>) -> Option<Fetch> {
    Some(Fetch {
        id: from.number()?,
        start: from.bytes()?,
        end: from.bytes()?,
        limit: from.count()?,
        max_bytes: from.count()?,
        checksum: from.optional(Decoder::fixed)?,
        digest: from.optional(Decoder::fixed)?,
        is_repair: from.flag()?,
        wants_marks: from.flag()?,
    })
}

fn write_page(out: &mut Vec<u8>, tag: u64, page: &Page) {
    out.number(tag);
    out.number(page.id);
    write_responder(out, page.responder);
    out.vector(&page.base);
    write_objects(out, &page.objects);
    out.optional(page.next.as_deref(), Encode::bytes);
    out.flag(page.is_equal);
}

fn read_page(from: &mut Decoder<'_>) -> Option<Page> {
    Some(Page {
        id: from.number()?,
        responder: read_responder(from)?,
        base: from.vector()?,
        objects: read_objects(from)?,
        next: from.optional(Decoder::bytes)?,
        is_equal: from.flag()?,
    })
}

fn write_probe(out: &mut Vec<u8>, tag: u64, probe: Probe) {
    out.number(tag);
    out.fixed(probe.incarnation);
    out.number(probe.sent.0);
}

fn read_probe(from: &mut Decoder<'_>) -> Option<Probe> {
    let (incarnation, sent) = (from.fixed()?, Mono(from.number()?));
    Some(Probe { incarnation, sent })
}

fn write_report(out: &mut Vec<u8>, tag: u64, report: &Report) {
    write_probe(out, tag, report.probe);
    write_responder(out, report.responder);
    out.number(report.wall_ms);
    out.fixed(report.actor.0);
    out.era(report.sealed);
    out.vector(&report.floor);
    report.clock.write(out);
}

fn read_report(from: &mut Decoder<'_>) -> Option<Report> {
    Some(Report {
        probe: read_probe(from)?,
        responder: read_responder(from)?,
        wall_ms: from.number()?,
        actor: DataId(from.fixed()?),
        sealed: from.era()?,
        floor: from.vector()?,
        clock: Clock::read(from)?,
    })
}
