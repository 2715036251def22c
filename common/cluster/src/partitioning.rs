//! The slot of a key.
//!
//! The slot is the xxh3 hash of the *partition key*, modulo the number of slots. An option of the keyspace determines
//! the partition key: the part inside the first non-empty `{...}`, or the part before a delimiter. If a key has no such
//! part, the whole key is the partition key. Keys with the same partition key always share a slot, and thus a group.

use fulcrum_types::{KeyRange, SLOTS, Slot};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Determines which part of a key selects its slot. This option of a keyspace never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Partitioning {
    /// The part inside the first non-empty `{...}`, otherwise the whole key.
    #[default]
    HashTag,
    /// The partition key is the part before the first occurrence of this byte. If the byte is missing or comes first,
    /// the partition key is the whole key.
    Delimiter(u8),
}

impl Partitioning {
    /// Returns the part of `key` that determines its slot.
    #[must_use]
    #[inline]
    pub fn partition_key(self, key: &[u8]) -> &[u8] {
        self.find(key).map_or(key, |part| &key[part])
    }

    /// Returns the shortest prefix of `key` that contains its whole partition key. All keys with this prefix are in one
    /// slot. Returns `None` if the whole key is the partition key.
    #[must_use]
    pub fn partition_prefix(self, key: &[u8]) -> Option<&[u8]> {
        self.find(key).map(|part| &key[..=part.end])
    }

    /// Returns the position of the partition key, if `}` or the delimiter ends it.
    fn find(self, key: &[u8]) -> Option<Range<usize>> {
        let position = |from: usize, byte: u8| Some(from + key[from..].iter().position(|b| *b == byte)?);
        if let Partitioning::Delimiter(delimiter) = self {
            return position(0, delimiter).filter(|at| *at > 0).map(|at| 0..at);
        }

        // An empty pair of braces is no hash tag, so the search continues after it.
        let mut from = 0;
        loop {
            let start = position(from, b'{')? + 1;
            let end = position(start, b'}')?;
            if end > start {
                return Some(start..end);
            }
            from = end + 1;
        }
    }
}

/// Returns the slot of all keys of a range, if they share one partition key. That holds for a single key, and within a
/// prefix that contains a whole partition key, such as `order/{1001}/`.
#[must_use]
pub fn slot_of_range(range: &KeyRange, partitioning: Partitioning) -> Option<Slot> {
    let partition = match partitioning.partition_prefix(&range.start) {
        Some(prefix) => KeyRange::prefix(prefix),
        None => KeyRange::key(&range.start),
    };
    if range.end.is_empty() || range.end > partition.end {
        return None;
    }
    Some(slot_of(&range.start, partitioning))
}

/// Returns the slot of `key`.
#[must_use]
pub fn slot_of(key: &[u8], partitioning: Partitioning) -> Slot {
    let hash = xxh3_64(partitioning.partition_key(key));
    // The remainder is below `SLOTS`, so it fits in a `u16`.
    Slot((hash % u64::from(SLOTS)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_tag_is_the_partition_key() {
        let part = |key: &'static str| Partitioning::HashTag.partition_key(key.as_bytes());
        assert_eq!(part("plain"), b"plain");
        assert_eq!(part("user:{42}:name"), b"42");
        assert_eq!(part("{a}{b}"), b"a");
        assert_eq!(part("x{}{b}"), b"b");
        assert_eq!(part("x{}y"), b"x{}y");
        assert_eq!(part("x{open"), b"x{open");
        assert_eq!(part("}{a}"), b"a");
        assert_eq!(part("{{a}}"), b"{a");
    }

    #[test]
    fn the_part_before_the_delimiter_is_the_partition_key() {
        let part = |key: &'static str| Partitioning::Delimiter(b'/').partition_key(key.as_bytes());
        assert_eq!(part("a/b/c"), b"a");
        assert_eq!(part("abc"), b"abc");
        assert_eq!(part("/abc"), b"/abc");
        assert_eq!(part("{x}y/z"), b"{x}y");
    }

    #[test]
    fn related_keys_share_a_slot() {
        let tag = Partitioning::HashTag;
        assert_eq!(slot_of(b"cart:{u7}", tag), slot_of(b"{u7}:orders", tag));
        let delimiter = Partitioning::Delimiter(b':');
        assert_eq!(slot_of(b"u7:cart", delimiter), slot_of(b"u7:orders", delimiter));
    }

    #[test]
    fn a_range_has_a_slot_only_within_one_partition_key() {
        let (tag, slash) = (Partitioning::HashTag, Partitioning::Delimiter(b'/'));
        let of_prefix = |prefix: &str, partitioning| slot_of_range(&KeyRange::prefix(prefix.as_bytes()), partitioning);
        let slot = Some(slot_of(b"7", tag));
        assert_eq!(["a/{7}", "a/{7}/b", "{}{7}{8"].map(|prefix| of_prefix(prefix, tag)), [slot; 3]);
        assert_eq!(["", "7", "a/{7", "a/{}"].map(|prefix| of_prefix(prefix, tag)), [None; 4]);
        assert_eq!(["7/", "7/a/", "7", "/7/"].map(|prefix| of_prefix(prefix, slash)), [slot, slot, None, None]);
        let up_to = |end: &'static str| slot_of_range(&KeyRange::new("{7}a", end), tag);
        assert_eq!(["{7}b", "{7~", "{8}", ""].map(up_to), [slot, slot, None, None]);
        assert_eq!(slot_of_range(&KeyRange::key(b"7"), tag), slot);
    }

    /// Pins the slots of some keys. If the hash ever changed, keys that are already stored would no longer be found.
    #[test]
    fn slots_of_known_keys_do_not_change() {
        assert_eq!(xxh3_64(b""), 0x2d06_8005_38d3_94c2, "test vector of the xxh3 specification");
        let keys = ["a", "user:1", "user:{42}:name", "caf\u{e9}", "k0000000001", "a key of more than sixteen bytes"];
        let slots = keys.map(|key| slot_of(key.as_bytes(), Partitioning::HashTag).0);
        assert_eq!(slots, [543, 257, 401, 639, 909, 906]);
    }

    #[test]
    fn keys_are_spread_evenly_over_the_slots() {
        let mut counts = vec![0u32; usize::from(SLOTS)];
        for i in 0..200_000 {
            counts[usize::from(slot_of(format!("user{i}").as_bytes(), Partitioning::HashTag).0)] += 1;
        }
        let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
        // The expected number of keys per slot is 195, with a standard deviation of 14.
        assert!(*least > 120 && *most < 270, "{least}..{most}");
    }
}
