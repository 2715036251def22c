//! The causal context that clients carry from a read or write to their next write.

use super::codec::{Decoder, Encode, mix_bytes};
use super::marks::Request;
use super::object::{Object, Version};
use bytes::Bytes;
use fulcrum_types::{DataId, Dot, GroupId, MAX_SIBLINGS, VersionVector};

/// The first byte of a context.
const FORMAT: u64 = 1;
const CHECKSUM_BYTES: usize = 4;
/// A context names at most this many requests. A write is rejected if its context would leave the object with more
/// actors or more unseen siblings. The limit keeps forged contexts from growing an object without end.
pub(super) const MAX_CONTEXT_ENTRIES: usize = 8 * MAX_SIBLINGS;

/// The writes of one key that a client has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Context {
    pub group: GroupId,
    /// The highest timestamp among the writes. Under `last_writer_wins`, the next write takes a higher one.
    pub newest_ms: u64,
    pub seen: VersionVector,
    /// Siblings that `seen` covers although the client has not seen them. Sorted.
    pub except: Vec<Dot>,
    /// The requests that wrote the values. A retry can have stored a second copy of a value under another dot.
    pub requests: Vec<Request>,
    /// The timeline of the group. The encoding omits the first one.
    pub timeline: DataId,
}

impl Context {
    /// The context of a client that has seen everything about `object` except the versions that `is_hidden` selects.
    pub(super) fn of(
        group: GroupId,
        object: &Object,
        floor: &VersionVector,
        is_hidden: impl Fn(&Version) -> bool,
    ) -> Self {
        let mut context = Self { group, seen: floor.clone(), ..Self::default() };
        context.seen.merge(&object.context);
        for version in &object.versions {
            if !version.is_seen() || is_hidden(version) {
                context.except.push(version.dot);
                continue;
            }
            context.newest_ms = context.newest_ms.max(version.written_at_ms);
            context.requests.extend(version.request);
        }
        context.requests.truncate(MAX_CONTEXT_ENTRIES);
        context
    }

    pub(super) fn covers(&self, dot: Dot) -> bool {
        self.seen.covers(dot) && !self.except.contains(&dot)
    }

    /// Removes the actors from `era` on.
    pub(super) fn limit_to(&mut self, era: DataId) {
        let retired = self.seen.retired_below().min(era);
        self.seen.retain(|dot| dot.actor < era);
        self.seen.retire_below(retired);
        self.except.retain(|dot| dot.actor < era);
    }

    /// An object in which everything that the client has seen is replaced.
    pub(super) fn to_object(&self) -> Object {
        Object { versions: self.except.iter().copied().map(Version::unseen).collect(), context: self.seen.clone() }
    }

    /// Encodes the context. The checksum includes the key, so that the context is invalid for other keys.
    pub(super) fn encode(&self, key: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(48 + 12 * self.seen.len());
        out.number(FORMAT);
        out.number(self.group.0);
        out.number(self.newest_ms);
        out.vector(&self.seen);
        out.dots(&self.except);
        out.list(&self.requests, |out, request| request.write(out));
        if self.timeline > DataId::ZERO {
            out.era(self.timeline);
        }
        out.extend(checksum(key, &out));
        out.into()
    }

    pub(super) fn decode(key: &[u8], bytes: &Bytes) -> Option<Self> {
        let (content, stated) = bytes.split_last_chunk()?;
        if checksum(key, content) != *stated {
            return None;
        }
        Self::read(&bytes.slice_ref(content))
    }

    fn read(content: &Bytes) -> Option<Self> {
        let context = Decoder::whole(content, |from| {
            from.number().filter(|format| *format == FORMAT)?;
            Some(Self {
                group: GroupId(from.number()?),
                newest_ms: from.number()?,
                seen: from.vector()?,
                except: from.dots()?,
                requests: from.list(Request::read).filter(|all| all.len() <= MAX_CONTEXT_ENTRIES)?,
                timeline: if from.is_done() { DataId::ZERO } else { from.era()? },
            })
        })?;
        let is_covered = |dot: &Dot| context.seen.covers(*dot);
        (context.except.is_sorted_by(|a, b| a < b) && context.except.iter().all(is_covered)).then_some(context)
    }
}

fn checksum(key: &[u8], content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (mix_bytes(mix_bytes(0, key), content) as u32).to_be_bytes()
}

/// Number of actors in a client's context, or `None` if the bytes are no context.
#[must_use]
pub fn context_entries(context: &[u8]) -> Option<usize> {
    if context.is_empty() {
        return Some(0);
    }
    Some(read_unchecked(context)?.seen.actors().count())
}

fn read_unchecked(context: &[u8]) -> Option<Context> {
    let (content, _) = context.split_last_chunk::<CHECKSUM_BYTES>()?;
    Context::read(&Bytes::copy_from_slice(content))
}
