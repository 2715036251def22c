//! The keys of the queues in which routers wait for locks.
//!
//! A queue lies in the slot of its lock, so that both are available together. Its keys begin with a reserved prefix.
//! Scans, watches and backups skip them, so they must hold no data and must expire soon.
//!
//! An **entry** is the key of one waiting router. The entries of a lock share this prefix:
//!
//! ```text
//! reserved prefix (10 bytes) | tag that selects the lock's slot (4 or 5 bytes) | hash of the lock's key (16 bytes)
//! ```

use crate::partitioning::{Partitioning, slot_of};
use bytes::Bytes;
use fulcrum_types::{KeyRange, Mutation, Selection};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_128;

/// The reserved prefix. It is not valid UTF-8, and it contains no brace and no delimiter, which are ASCII.
pub(crate) const RESERVED: &[u8] = b"\xff\xff\xe6\xf5\xec\xe3\xf2\xf5\xed\xff";

/// Time to live of an entry. A killed router delays the queue by at most this time.
pub const ENTRY_TTL: Duration = Duration::from_secs(3);

/// Whether `key` belongs to the queue of a lock.
#[must_use]
pub fn is_entry(key: &[u8]) -> bool {
    key.starts_with(RESERVED)
}

/// Whether a watch reports `key`. A watch of a prefix or a keyspace omits the entries.
#[must_use]
pub fn is_watched(selection: &Selection, key: &[u8]) -> bool {
    selection.matches(key) && (matches!(selection, Selection::Key(_) | Selection::Filter(_)) || !is_entry(key))
}

/// Whether a router changes its entry in this way. Groups cannot tell routers from clients, so they accept no other
/// mutation of a reserved key.
pub(crate) fn is_entry_mutation(mutation: &Mutation) -> bool {
    match mutation {
        Mutation::Put { value, ttl } => value.is_empty() && *ttl == Some(ENTRY_TTL),
        Mutation::Renew { ttl } => *ttl == ENTRY_TTL,
        Mutation::Delete => true,
        Mutation::PutUntil { .. } | Mutation::PutKeepingExpiry { .. } | Mutation::Increment { .. } => false,
    }
}

/// Whether a scan of `range` skips `key`. Only a scan inside the reserved prefix returns the entries of queues.
#[must_use]
pub fn is_hidden(key: &[u8], range: &KeyRange) -> bool {
    is_entry(key) && !(is_entry(&range.start) && is_entry(&range.end))
}

/// Returns the parts of a range that lie below and above the reserved prefix, in ascending order.
pub fn outside_reserved(range: &KeyRange) -> impl DoubleEndedIterator<Item = KeyRange> + use<> {
    let KeyRange { start, end } = KeyRange::prefix(RESERVED);
    let sides = [KeyRange::new(Bytes::new(), start), KeyRange::new(end, Bytes::new())];
    sides.map(|side| side.intersect(range.clone())).into_iter().filter(|part| !part.is_empty())
}

/// Returns the prefix of the queue's keys for the lock `key`. It has at most 32 bytes, whatever the length of `key`.
///
/// The lock's own partition key can be too long, and can contain braces. This function therefore searches for a short
/// partition key with the same slot, which takes 1,024 hashes on average.
#[must_use]
pub fn prefix_of(key: &[u8], partitioning: Partitioning) -> Bytes {
    let slot = slot_of(key, partitioning);
    let (mut prefix, tag_offset) = match partitioning {
        Partitioning::HashTag => ([RESERVED, b"{...}"].concat(), RESERVED.len() + 1),
        Partitioning::Delimiter(delimiter) => ([RESERVED, b"...", &[delimiter]].concat(), RESERVED.len()),
    };

    // Each of the 3 bytes of the tag holds 7 bits of the candidate. Its high bit rules out braces and delimiters.
    for candidate in 0..1_u32 << 21 {
        let tag = [14, 7, 0].map(|shift| (candidate >> shift) as u8 | 0x80);
        prefix[tag_offset..tag_offset + tag.len()].copy_from_slice(&tag);
        if slot_of(&prefix, partitioning) == slot {
            break;
        }
    }

    // The hash separates the queues of locks that share a slot.
    prefix.extend_from_slice(&xxh3_128(key).to_be_bytes());
    prefix.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{LimitError, validate_write};
    use crate::limits::MAX_KEY_BYTES;
    use fulcrum_types::{Version, WriteOp};
    use std::collections::BTreeSet;

    #[test]
    fn a_reserved_key_can_hold_no_data_and_expires_soon() {
        let key = prefix_of(b"lock", Partitioning::HashTag);
        let write = |mutation| WriteOp::new(key.clone(), mutation);
        let put = |value: &'static str, ttl| write(Mutation::Put { value: value.into(), ttl });
        let renew = |ttl| WriteOp::renew(key.clone(), Version(1), ttl);
        for op in [put("", Some(ENTRY_TTL)), renew(ENTRY_TTL), write(Mutation::Delete)] {
            assert_eq!(validate_write(&op), Ok(()));
        }
        for op in [
            put("data", Some(ENTRY_TTL)),
            put("", None),
            put("", Some(ENTRY_TTL * 2)),
            renew(ENTRY_TTL * 2),
            write(Mutation::PutUntil { value: Bytes::new(), expires_at_ms: u64::MAX }),
            write(Mutation::increment(1)),
        ] {
            assert_eq!(validate_write(&op), Err(LimitError::ReservedKey), "{op:?}");
        }
    }

    #[test]
    fn each_lock_has_its_own_short_queue_in_its_slot() {
        let long = "k".repeat(MAX_KEY_BYTES);
        let keys = ["a", "a/b", "a/c", "/", "{a}", "{a}b", "x{}y", "x{open", "}{", "{{a}}", &long].map(str::as_bytes);
        for partitioning in [Partitioning::HashTag, Partitioning::Delimiter(b'/'), Partitioning::Delimiter(b'{')] {
            let prefixes = keys.map(|key| prefix_of(key, partitioning));
            assert_eq!(BTreeSet::from_iter(&prefixes).len(), keys.len());
            for (key, prefix) in keys.into_iter().zip(prefixes) {
                let entry = [&prefix[..], b"{x}/y"].concat();
                assert_eq!(slot_of(&entry, partitioning), slot_of(key, partitioning), "{prefix:?}");
                assert!(prefix.len() <= 32 && !is_hidden(&entry, &KeyRange::prefix(&prefix)));
                assert!(is_hidden(&entry, &KeyRange::default()) && is_hidden(&entry, &KeyRange::new(prefix, "")));
                assert!(!is_hidden(key, &KeyRange::default()));
            }
        }
    }
}
