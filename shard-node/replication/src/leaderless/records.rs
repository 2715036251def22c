//! The layout of the records in a replica's tables. Numbers in keys are big-endian, so that keys sort by them.
//!
//! | table | key | meaning |
//! | --- | --- | --- |
//! | `Objects` | key | the object of the key |
//! | `Dots` | dot | a run of the dot index that ends with this dot |
//! | `Dots` | dot, [`GARBAGE`], key | the key has garbage once the floor covers the dot |
//! | `Tasks` | [`TIMED`], time, key | the key has garbage at that time |
//! | `Tasks` | [`UNLISTED`], dot | an object contains the dot, and the clock does not list it yet |
//!
//! The modules `state`, `slot_totals` and `marks` own the other two tables.
//!
//! A *dot* names one write by its actor and a counter, 8 bytes each. The *floor* is the set of writes that every
//! replica is known to have.

use super::contract::{Fault, Table};
use super::object::Object;
use super::request::Mark;
use bytes::Bytes;
use fulcrum_types::{DataId, Dot};

/// Size of an encoded dot in a key.
pub(super) const DOT_BYTES: usize = 16;
/// Size of a [`garbage_key`] without the object's key.
pub(super) const GARBAGE_PREFIX_BYTES: usize = DOT_BYTES + 1;
/// Size of a [`timed_key`] without the object's key.
pub(super) const TIMED_PREFIX_BYTES: usize = 1 + size_of::<u64>();

/// Separates the dot from the object's key in a [`garbage_key`].
const GARBAGE: u8 = 0;
/// The first byte of a [`timed_key`].
const TIMED: u8 = 0;
/// The first byte of an [`unlisted_key`].
pub(super) const UNLISTED: u8 = 1;

/// What the tables store about a dot: the key and the marks of its write.
pub(super) type DotRecord = (Bytes, Vec<Mark>);

pub(super) fn dot_key(dot: Dot) -> Vec<u8> {
    [dot.actor.0.to_be_bytes(), dot.counter.to_be_bytes()].concat()
}

/// The dot at the start of a key.
pub(super) fn dot_of(key: &[u8]) -> Option<Dot> {
    let (actor, rest) = key.split_first_chunk()?;
    Some(Dot { actor: DataId(u64::from_be_bytes(*actor)), counter: u64::from_be_bytes(*rest.first_chunk()?) })
}

/// The first key of [`Table::Dots`] after all keys that start with `dot`.
pub(super) fn after_dot(dot: Dot) -> Vec<u8> {
    [&dot_key(dot)[..], &[GARBAGE + 1]].concat()
}

pub(super) fn garbage_key(dot: Dot, key: &[u8]) -> Vec<u8> {
    [&dot_key(dot)[..], &[GARBAGE], key].concat()
}

pub(super) fn unlisted_key(dot: Dot) -> Vec<u8> {
    [&[UNLISTED][..], &dot_key(dot)].concat()
}

pub(super) fn timed_key(at_ms: u64, key: &[u8]) -> Vec<u8> {
    [&[TIMED][..], &at_ms.to_be_bytes(), key].concat()
}

/// The time and the object's key in a [`timed_key`].
pub(super) fn split_timed(task: &Bytes) -> Result<(u64, Bytes), Fault> {
    let parts = task.strip_prefix(&[TIMED]).and_then(<[u8]>::split_first_chunk);
    let (at_ms, key) = parts.ok_or(Fault::Damaged(Table::Tasks))?;
    Ok((u64::from_be_bytes(*at_ms), task.slice_ref(key)))
}

/// Decodes a record, which is empty for a key without one.
pub(super) fn decode(record: &Bytes) -> Option<Object> {
    if record.is_empty() { Some(Object::default()) } else { Object::decode(record) }
}

/// Like [`decode`], for a record of this replica's own store.
pub(super) fn decode_stored(record: &Bytes) -> Result<Object, Fault> {
    decode(record).ok_or(Fault::Damaged(Table::Objects))
}
