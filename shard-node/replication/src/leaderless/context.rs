//! The causal context that clients carry from a read or write to their next write.
//!
//! A write replaces exactly the values that its context covers. A *dot* is the id of one write. A version vector covers
//! all dots of an actor up to a counter, so the context lists exceptions: a client that has seen the write A3 but not
//! its sibling A2 gets `seen = A3` and `except = [A2]`.
//!
//! Contexts return from clients, so decoding checks a checksum and the limits.

use super::codec::mix_bytes;
use super::object::{Object, Version};
use super::request::Request;
use bytes::Bytes;
use fulcrum_types::{DataId, Dot, GroupId, MAX_SIBLINGS, VersionVector, codec};
use serde::{Deserialize, Serialize};

const CHECKSUM_BYTES: usize = 4;
/// A context names at most this many requests. A write is rejected if its context would leave the object with more
/// actors or more unseen siblings. The limit keeps forged contexts from growing an object without end.
pub(super) const MAX_CONTEXT_ENTRIES: usize = 8 * MAX_SIBLINGS;

/// The writes of one key that a client has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Context {
    /// The [root](super::Options::root) of the group that has issued the context. A split keeps all dots of a key.
    pub root: GroupId,
    /// The highest timestamp among the writes. Under `last_writer_wins`, the next write takes a higher one.
    pub newest_ms: u64,
    pub seen: VersionVector,
    /// Siblings that `seen` covers although the client has not seen them. Sorted.
    pub except: Vec<Dot>,
    /// The requests that wrote the values. A retry can have stored a second copy of a value under another dot.
    pub requests: Vec<Request>,
    /// Changes when all members of the group have lost their data. A context covers no write of a later timeline.
    #[serde(with = "super::codec::era")]
    pub timeline: DataId,
}

impl Context {
    /// The context of a client that has seen everything about `object` except the versions that `is_hidden` selects.
    pub(super) fn of(
        root: GroupId,
        object: &Object,
        floor: &VersionVector,
        is_hidden: impl Fn(&Version) -> bool,
    ) -> Self {
        let mut context = Self { root, seen: floor.clone(), ..Self::default() };
        context.seen.merge(&object.context);

        // The version vector covers all versions. Those that the client has not seen become exceptions.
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
        let content = codec::encode_versioned(self);
        [&content[..], &checksum(key, &content)].concat().into()
    }

    pub(super) fn decode(key: &[u8], bytes: &[u8]) -> Option<Self> {
        let (content, stated) = bytes.split_last_chunk()?;
        if checksum(key, content) != *stated {
            return None;
        }
        Self::decode_content(content)
    }

    /// Decodes and validates a context without its checksum.
    fn decode_content(content: &[u8]) -> Option<Self> {
        let context: Self = codec::decode_versioned(content).ok()?;
        let is_covered = |dot: &Dot| dot.counter > 0 && context.seen.covers(*dot);
        let has_valid_exceptions = context.except.is_sorted_by(|a, b| a < b) && context.except.iter().all(is_covered);
        (has_valid_exceptions && context.requests.len() <= MAX_CONTEXT_ENTRIES).then_some(context)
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
    let (content, _) = context.split_last_chunk::<CHECKSUM_BYTES>()?;
    Some(Context::decode_content(content)?.seen.actors().count())
}
