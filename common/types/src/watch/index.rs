//! Finds the selections that contain a key, in a time that hardly depends on their number.
//!
//! A selection is known only by a hash of its key or prefix. A lookup hashes the whole key, and each of its prefixes
//! whose length is in use. Hashes can collide, so the receiver of a change must compare its key with the selection.
//!
//! A **selection** is the key or prefix that a watch follows. With watches of the prefixes `a/` and `user/`, the
//! lengths 2 and 5 are in use. A change of `user/7` then looks up the prefixes `us` and `user/`, and the key `user/7`.

use super::Selection;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The constants of the hash function FNV-1a. They are part of the format of a [`KeyFilter`].
const EMPTY_HASH: u32 = 0x811c_9dc5;
const PRIME: u32 = 0x0100_0193;

fn extend(hash: u32, bytes: &[u8]) -> u32 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(PRIME))
}

/// The hash of a key differs from that of a prefix with the same bytes.
fn key_hash(key: &[u8]) -> u32 {
    !extend(EMPTY_HASH, key)
}

/// Returns the hashes of the selections that can contain `key`. `prefix_lengths` must ascend.
fn hashes_of(key: &[u8], prefix_lengths: impl Iterator<Item = u16>) -> impl Iterator<Item = u32> {
    // Each hash continues that of the previous prefix. The scan ends at the first length that exceeds the key.
    let prefixes = prefix_lengths.map(usize::from).scan((EMPTY_HASH, 0), |(hash, hashed), length| {
        *hash = extend(*hash, key.get(*hashed..length)?);
        *hashed = length;
        Some(*hash)
    });
    prefixes.chain([key_hash(key)])
}

/// What a [`SelectionIndex`] stores of a selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelectionHash {
    hash: u32,
    /// `None` if the selection is one key.
    prefix_length: Option<u16>,
}

impl SelectionHash {
    /// The hash by which a lookup finds the selection.
    #[must_use]
    pub const fn value(self) -> u32 {
        self.hash
    }
}

impl From<&Selection> for SelectionHash {
    fn from(selection: &Selection) -> Self {
        let prefix = match selection {
            Selection::Key(key) => return Self { hash: key_hash(key), prefix_length: None },
            Selection::Prefix(prefix) => &prefix[..],
            Selection::All | Selection::Filter(_) => &[],
        };
        Self { hash: extend(EMPTY_HASH, prefix), prefix_length: Some(u16::try_from(prefix.len()).unwrap_or(u16::MAX)) }
    }
}

/// The ids of polls (requests that wait for changes), by their selections.
#[derive(Debug, Default)]
pub struct SelectionIndex {
    /// Pairs of a selection's hash and an id, so that the ids of one hash are adjacent.
    ids: BTreeSet<(u32, u64)>,
    /// The number of prefixes of each length.
    prefix_lengths: BTreeMap<u16, usize>,
}

impl SelectionIndex {
    /// Adds an id.
    pub fn insert(&mut self, selection: SelectionHash, id: u64) {
        let is_new = self.ids.insert((selection.hash, id));
        if is_new && let Some(length) = selection.prefix_length {
            *self.prefix_lengths.entry(length).or_default() += 1;
        }
    }

    /// Removes an id. Returns whether the index contained it.
    pub fn remove(&mut self, selection: SelectionHash, id: u64) -> bool {
        if !self.ids.remove(&(selection.hash, id)) {
            return false;
        }

        // A length that is no longer in use would cost every lookup a hash.
        if let Some(length) = selection.prefix_length
            && let Some(count) = self.prefix_lengths.get_mut(&length)
        {
            *count -= 1;
            if *count == 0 {
                self.prefix_lengths.remove(&length);
            }
        }
        true
    }

    /// Whether the index has no ids.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Returns all ids.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.ids.iter().map(|(_, id)| *id)
    }

    /// Returns the hashes of the selections that can contain `key`.
    pub fn hashes_of(&self, key: &[u8]) -> impl Iterator<Item = u32> {
        hashes_of(key, self.prefix_lengths.keys().copied())
    }

    /// Returns the ids whose selections have this hash.
    pub fn ids_of(&self, hash: u32) -> impl Iterator<Item = u64> {
        self.ids.range((hash, 0)..=(hash, u64::MAX)).map(|(_, id)| *id)
    }
}

/// The union of many selections, in 4 bytes for each. A node searches it without decoding it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyFilter {
    prefix_lengths: Vec<u16>,
    /// The hashes in ascending order, big endian.
    hashes: Bytes,
}

impl FromIterator<SelectionHash> for KeyFilter {
    fn from_iter<I: IntoIterator<Item = SelectionHash>>(selections: I) -> Self {
        let mut selections: Vec<_> = selections.into_iter().collect();
        selections.dedup();
        selections.sort_unstable_by_key(|selection| selection.hash);

        let mut prefix_lengths = BTreeSet::new();
        prefix_lengths.extend(selections.iter().filter_map(|selection| selection.prefix_length));
        let hashes = selections.iter().flat_map(|selection| selection.hash.to_be_bytes()).collect();
        Self { prefix_lengths: prefix_lengths.into_iter().collect(), hashes }
    }
}

impl KeyFilter {
    /// Returns the hashes of the selections that can contain `key`.
    pub fn hashes_of(&self, key: &[u8]) -> impl Iterator<Item = u32> {
        hashes_of(key, self.prefix_lengths.iter().copied())
    }

    /// Whether the filter has a selection with this hash.
    #[must_use]
    pub fn has(&self, hash: u32) -> bool {
        let (hashes, _) = self.hashes.as_chunks();
        hashes.binary_search_by_key(&hash, |bytes| u32::from_be_bytes(*bytes)).is_ok()
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        self.hashes_of(key).any(|hash| self.has(hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_and_its_union_agree_with_the_selections() {
        let keys = ["a", "ab", "abc", "abd", "b", "ba", "c"].map(Bytes::from);
        let mut selections: Vec<_> = keys[..5].iter().cloned().map(Selection::Key).collect();
        selections.extend(["ab", "ab", "b", "a", "abcd"].map(|prefix| Selection::Prefix(prefix.into())));
        selections.push(Selection::All);
        let mut index = SelectionIndex::default();
        (0..).zip(&selections).for_each(|(id, selection)| index.insert(selection.into(), id));

        while let Some(last) = selections.last() {
            for key in &keys {
                let matching = (0..).zip(&selections).filter(|(_, selection)| selection.matches(key));
                let found: BTreeSet<u64> = index.hashes_of(key).flat_map(|hash| index.ids_of(hash)).collect();
                assert_eq!(found, matching.map(|(id, _)| id).collect());
                let union: KeyFilter = selections.iter().map(SelectionHash::from).collect();
                assert_eq!(union.matches(key), !found.is_empty());
            }
            assert!(index.remove(last.into(), selections.len() as u64 - 1));
            selections.pop();
        }
        assert!(index.is_empty() && index.prefix_lengths.is_empty());
    }

    #[test]
    fn all_releases_compute_the_same_hashes() {
        assert!(hashes_of(b"a", [0, 1, 2].into_iter()).eq([0x811c_9dc5, 0xe40c_292c, 0x1bf3_d6d3]));
    }
}
