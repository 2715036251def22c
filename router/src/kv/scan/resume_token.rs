//! The resume token of a scan. It has one of these forms:
//!
//! | bytes | meaning |
//! | --- | --- |
//! | none | in a request, the start of the range; in a page, its end |
//! | keyspace id, `1`, key | continue after this key, the last row of a page |
//! | keyspace id, `2`, boundary | continue at this boundary, for example after a page without rows |
//! | keyspace id, `3`, length, moment, `1` or `2`, … | the same, at the moment of a whole scan. The length has 4 bytes |
//!
//! The keyspace's id has 8 bytes, and makes the token invalid in another cluster or keyspace.
//!
//! `tests/fuzz` includes this file, so it must use no other module of the router.

use bytes::Bytes;
use fulcrum_types::{Direction, KeyspaceId};

const AFTER_KEY: u8 = 1;
const AT_BOUNDARY: u8 = 2;
const WITH_MOMENT: u8 = 3;
const ID_BYTES: usize = 8;

/// Returns the token for the rows after `key`.
pub fn after(keyspace: KeyspaceId, key: &[u8]) -> Bytes {
    encode(keyspace, AFTER_KEY, key)
}

/// Returns the token for the rows beyond `boundary`.
pub(crate) fn at(keyspace: KeyspaceId, boundary: &[u8]) -> Bytes {
    encode(keyspace, AT_BOUNDARY, boundary)
}

fn encode(keyspace: KeyspaceId, form: u8, position: &[u8]) -> Bytes {
    [&keyspace.0.to_be_bytes()[..], &[form], position].concat().into()
}

/// Adds a moment to a result of [`after`] or [`at`].
pub(crate) fn with_moment(token: &[u8], moment: &[u8]) -> Bytes {
    let (id, position) = token.split_at(ID_BYTES);
    [id, &[WITH_MOMENT], &(moment.len() as u32).to_be_bytes(), moment, position].concat().into()
}

/// Returns the moment of a token, if it has one.
pub(crate) fn moment(token: &Bytes) -> Option<Bytes> {
    split_moment(token.get(ID_BYTES..)?).map(|(moment, _)| token.slice_ref(moment))
}

/// Divides the bytes after the id into a moment and a position.
fn split_moment(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.strip_prefix(&[WITH_MOMENT])?.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

/// Returns the keyspace of a token, and the boundary at which its scan continues. `None` if it is empty or malformed.
pub fn decode(token: &Bytes, direction: Direction) -> Option<(KeyspaceId, Bytes)> {
    let (id, rest) = token.split_first_chunk()?;
    let boundary = match split_moment(rest).map_or(rest, |(_, position)| position) {
        [AFTER_KEY, key @ ..] => direction.after(key),
        [AT_BOUNDARY, boundary @ ..] => token.slice_ref(boundary),
        _ => return None,
    };
    Some((KeyspaceId(u64::from_be_bytes(*id)), boundary))
}
