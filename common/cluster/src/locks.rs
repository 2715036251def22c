//! The keys and values that store locks and their queues.
//!
//! A lock lies in the slot of its name, so a fenced write of the record with that name needs one log entry. Its key
//! begins with a reserved prefix. Scans, watches and backups skip that prefix, and public services reject it.
//!
//! ```text
//! lock:  prefix (11 bytes) | tag that selects the slot (5 bytes) | hash of the name (16 bytes)
//! entry: key of the lock | id of a router
//! ```
//!
//! Groups treat a lock as any other key. A put with the condition `absent` acquires it, and its version is the fencing
//! token. An **entry** is the place of one router in the queue of a lock. It has no value.

use crate::partitioning::{Partitioning, slot_of};
use bytes::Bytes;
use fulcrum_types::{KeyRange, Mutation, SLOTS, Selection, WriteFingerprint, WriteOp, codec};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_128;

/// The prefix of locks and entries. It is not valid UTF-8, and it contains no brace and no delimiter, which are ASCII.
const PREFIX: &[u8] = b"\xff\xff\xe6\xf5\xec\xe3\xf2\xf5\xed\xff\xec";
/// The reserved prefix. Restores use it too.
pub(crate) const RESERVED: &[u8] = PREFIX.split_at(10).0;

/// Time to live of an entry. A killed router delays the queue by at most this time.
pub const ENTRY_TTL: Duration = Duration::from_secs(3);

/// The part of a key that selects its slot.
type Tag = [u8; 5];

/// The tag of each slot, for hash tags and for delimiters. The last byte of the latter stands for any delimiter.
static HASH_TAGS: LazyLock<Vec<Tag>> = LazyLock::new(|| search_tags(*b"{...}", Partitioning::HashTag));
static DELIMITED_TAGS: LazyLock<Vec<Tag>> = LazyLock::new(|| search_tags(*b"\x80.../", Partitioning::Delimiter(b'/')));

/// The stored value of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// The name of the lock. The key has only its hash, because a name can be as long as a key.
    pub name: Bytes,
    /// The text that names the holder.
    pub holder: String,
    /// The holder's value.
    pub value: Bytes,
    /// When the router received the request, in replicated time.
    pub acquired_at_ms: u64,
}

/// Whether `key` has the reserved prefix, and thus holds no data of clients.
#[must_use]
pub fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED)
}

/// Whether `key` belongs to a lock or to its queue.
#[must_use]
pub fn is_lock_key(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// Whether a watch reports `key`. A watch of a prefix or a keyspace omits the reserved keys.
#[must_use]
pub fn is_watched(selection: &Selection, key: &[u8]) -> bool {
    selection.matches(key) && (matches!(selection, Selection::Key(_) | Selection::Filter(_)) || !is_reserved(key))
}

/// Whether a scan of `range` skips `key`. Only a scan between two keys of locks returns reserved keys.
#[must_use]
pub fn is_hidden(key: &[u8], range: &KeyRange) -> bool {
    is_reserved(key) && !(is_lock_key(&range.start) && is_lock_key(&range.end))
}

/// Returns the parts of a range that lie below and above the reserved prefix, in ascending order.
pub fn outside_reserved(range: &KeyRange) -> impl DoubleEndedIterator<Item = KeyRange> + use<> {
    let KeyRange { start, end } = KeyRange::prefix(RESERVED);
    let sides = [KeyRange::new(Bytes::new(), start), KeyRange::new(end, Bytes::new())];
    sides.map(|side| side.intersect(range.clone())).into_iter().filter(|part| !part.is_empty())
}

/// Whether a write begins or extends an exclusive right, which a failover must not lose.
#[must_use]
pub fn needs_strict_mode(op: &WriteOp) -> bool {
    op.is_renewal() || (is_lock_key(&op.key) && op.mutation != Mutation::Delete)
}

/// Returns the key of the lock `name`. It has 32 bytes, whatever the length of `name`.
///
/// The partition key of the name can be too long, and can contain braces. The key therefore has a short partition key
/// with the same slot.
#[must_use]
pub fn key_of(name: &[u8], partitioning: Partitioning) -> Bytes {
    let slot = usize::from(slot_of(name, partitioning).0);
    let tag = match partitioning {
        Partitioning::HashTag => HASH_TAGS[slot],
        Partitioning::Delimiter(delimiter) => {
            let [a, b, c, d, _] = DELIMITED_TAGS[slot];
            [a, b, c, d, delimiter]
        }
    };
    [PREFIX, &tag, &xxh3_128(name).to_be_bytes()].concat().into()
}

/// Varies the middle 3 bytes of `tag`, and returns one variant for each slot. That takes about 8,000 hashes.
fn search_tags(mut tag: Tag, partitioning: Partitioning) -> Vec<Tag> {
    let mut tags = vec![Tag::default(); usize::from(SLOTS)];
    let mut missing = tags.len();
    let mut candidate = 0_u32;
    while missing > 0 {
        // Each byte holds 7 bits of the candidate. Its high bit rules out braces and delimiters.
        tag[1..4].copy_from_slice(&[14, 7, 0].map(|shift| (candidate >> shift) as u8 | 0x80));
        let found = &mut tags[usize::from(slot_of(&[PREFIX, &tag].concat(), partitioning).0)];
        if *found == Tag::default() {
            *found = tag;
            missing -= 1;
        }
        candidate += 1;
    }
    tags
}

/// The range of the entries of the lock with this key.
#[must_use]
pub fn queue_range(key: &[u8]) -> KeyRange {
    KeyRange { start: KeyRange::key(key).end, ..KeyRange::prefix(key) }
}

/// The range of all locks and entries.
#[must_use]
pub fn whole_range() -> KeyRange {
    // No tag begins with this byte.
    KeyRange::new(PREFIX, [PREFIX, b"\xff"].concat())
}

/// Returns the fingerprint of a put that acquires a lock. It omits the time, which differs in each attempt.
#[must_use]
pub fn fingerprint_of(op: &WriteOp) -> Option<WriteFingerprint> {
    if !is_lock_key(&op.key) {
        return None;
    }
    let record = LockRecord { acquired_at_ms: 0, ..codec::decode(op.mutation.value()?).ok()? };
    Some(WriteFingerprint::of(&[WriteOp::new(op.key.clone(), Mutation::put(codec::encode(&record)))]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{LimitError, validate_range, validate_write};
    use crate::limits::MAX_KEY_BYTES;
    use crate::restore_progress::reserved_key;
    use std::collections::BTreeSet;

    #[test]
    fn other_reserved_keys_can_hold_no_data() {
        let write = |mutation| validate_write(&WriteOp::new(reserved_key(b"x"), mutation));
        assert_eq!(write(Mutation::Delete), Ok(()));
        assert_eq!([Mutation::put(""), Mutation::increment(1)].map(write), [Err(LimitError::ReservedKey); 2]);
    }

    #[test]
    fn each_lock_has_its_own_hidden_key_and_queue_in_the_slot_of_its_name() {
        let long = "k".repeat(MAX_KEY_BYTES);
        let names = ["a", "a/b", "a/c", "/", "{a}", "{a}b", "x{}y", "x{open", "}{", "{{a}}", &long].map(str::as_bytes);
        for partitioning in [Partitioning::HashTag, Partitioning::Delimiter(b':'), Partitioning::Delimiter(b'{')] {
            let keys = names.map(|name| key_of(name, partitioning));
            assert_eq!(BTreeSet::from_iter(&keys).len(), names.len());
            for (name, key) in names.into_iter().zip(keys) {
                let entry = [&key[..], b"{x}:y"].concat();
                let queue = queue_range(&key);
                assert!(queue.contains(&entry) && !queue.contains(&key) && !is_hidden(&entry, &queue));
                assert_eq!(validate_range(&queue), Err(LimitError::ReservedKey));
                assert!(!is_hidden(name, &KeyRange::default()));

                for stored in [&key[..], &entry] {
                    assert_eq!(slot_of(stored, partitioning), slot_of(name, partitioning), "{key:?}");
                    assert!(whole_range().contains(stored) && !is_hidden(stored, &whole_range()));
                    let around = KeyRange::new(RESERVED, reserved_key(b"\xff"));
                    assert!(is_hidden(stored, &KeyRange::default()) && is_hidden(stored, &around));
                    assert!(!is_watched(&Selection::All, stored));
                }
            }
        }
    }

    #[test]
    fn attempts_to_acquire_a_lock_have_one_fingerprint() {
        let fingerprint = |holder: &str, acquired_at_ms| {
            let record = LockRecord { name: "a".into(), holder: holder.into(), value: Bytes::new(), acquired_at_ms };
            let put = Mutation::put(codec::encode(&record));
            fingerprint_of(&WriteOp::new(key_of(b"a", Partitioning::HashTag), put)).unwrap()
        };
        assert_eq!(fingerprint("x", 1), fingerprint("x", 1 << 40));
        assert_ne!(fingerprint("x", 1), fingerprint("y", 1));
    }
}
