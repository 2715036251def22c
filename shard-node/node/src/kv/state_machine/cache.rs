//! Cache of frequently read records. It avoids lookups in the store.
//!
//! The cache has a young and an old generation. A hit in the old generation moves the record to the young generation.
//! When the young generation is full, it replaces the old generation, whose records are dropped. The cache never
//! changes a result.
//!
//! A key and its encoded record share one allocation, so a hit costs few misses in the processor's cache.

use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_storage::Location;
use fulcrum_types::codec;
use hashbrown::HashTable;
use std::hash::BuildHasher;

/// Estimated overhead of an entry in bytes. It covers the entry's bucket in the hash table, a share of the empty
/// buckets, and the allocator's bookkeeping.
const ENTRY_BYTES: usize = 96;

/// A generation has room for at least this many entries. Larger records are not cached.
const ENTRIES_MIN: usize = 8;

/// A record up to this size is *small*. It is cheap to copy, even if no client needs the copy.
const SMALL_RECORD_BYTES: usize = 512;

/// The write of a new key caches its record up to this size.
const NEW_RECORD_BYTES: usize = 256;

struct Entry {
    /// Each half of the key's hash.
    half_hash: u32,
    key_length: u32,
    /// Where the last write has left the record in the store.
    location: Location,
    /// The key, followed by the record.
    bytes: Box<[u8]>,
}

/// Repeats 32 bits of a hash, which keeps an entry small. The table uses the lowest and the highest bits.
fn full_hash(half: u32) -> u64 {
    (u64::from(half) << 32) | u64::from(half)
}

/// Loads small records into the processor's cache. It overlaps these loads, whereas later uses would wait for each.
pub(super) fn touch<'a>(records: impl Iterator<Item = &'a [u8]>) {
    for bytes in records {
        std::hint::black_box([bytes.first(), bytes.get(bytes.len() / 2), bytes.last()].map(Option::<&u8>::copied));
    }
}

impl Entry {
    fn hash(&self) -> u64 {
        full_hash(self.half_hash)
    }

    fn has_key(&self, key: &[u8]) -> bool {
        &self.bytes[..self.key_length as usize] == key
    }

    fn record(&self) -> &[u8] {
        &self.bytes[self.key_length as usize..]
    }

    /// Estimated size in bytes.
    fn size(&self) -> usize {
        self.bytes.len() + ENTRY_BYTES
    }
}

/// Cache of encoded records by key. An empty record means that the store has no record for the key.
pub(crate) struct Cache {
    young: HashTable<Entry>,
    old: HashTable<Entry>,
    /// Has a random seed, so that clients cannot predict collisions.
    hasher: RandomState,
    young_bytes: usize,
    /// Size limit of one generation, in bytes.
    budget: usize,
}

impl Cache {
    /// Creates a cache of approximately `bytes`. Zero disables it.
    pub(crate) fn new(bytes: usize) -> Self {
        Cache {
            young: HashTable::new(),
            old: HashTable::new(),
            hasher: RandomState::default(),
            young_bytes: 0,
            budget: bytes / 2,
        }
    }

    /// Changes the size limit. If the young generation exceeds the new limit, it becomes the old generation, and the
    /// previous old generation is dropped.
    pub(crate) fn resize(&mut self, bytes: usize) {
        self.budget = bytes / 2;
        if self.young_bytes > self.budget {
            self.rotate_generations();
        }
    }

    fn hash(&self, key: &[u8]) -> u64 {
        full_hash(self.hasher.hash_one(key) as u32)
    }

    /// Drops the old generation, and makes the young one old.
    fn rotate_generations(&mut self) {
        self.old = std::mem::take(&mut self.young);
        self.young_bytes = 0;
    }

    /// Calls `read` with the record of a key, if the key is cached.
    pub(crate) fn get<T>(&mut self, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let hash = self.hash(key);
        if let Some(entry) = self.young.find(hash, |entry| entry.has_key(key)) {
            return Some(read(entry.record()));
        }

        // A hit in the old generation makes the entry young again.
        let (entry, _) = self.old.find_entry(hash, |entry| entry.has_key(key)).ok()?.remove();
        let found = read(entry.record());
        self.add_to_young(entry);
        Some(found)
    }

    /// Returns the record of each key, if it is small and in the young generation. The copies share one allocation.
    /// [`Cache::get`] may still find the other keys.
    pub(super) fn get_many(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        let mut entries = self.load_by_hash(keys.iter().map(|key| &key[..]));
        for (entry, key) in entries.iter_mut().zip(keys) {
            entry.take_if(|entry| !entry.has_key(key) || entry.record().len() > SMALL_RECORD_BYTES);
        }

        let mut copies = codec::pack(entries.iter().flatten().map(|entry| entry.record()));
        entries.iter().map(|entry| entry.and_then(|_| copies.next())).collect()
    }

    /// Loads the entries of these keys into the processor's cache. Returns the location of each key in the young
    /// generation, and `None` for the others.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<Option<Location>> {
        let entries = self.load_by_hash(keys.clone()).into_iter().zip(keys);
        entries.map(|(entry, key)| Some(entry.filter(|entry| entry.has_key(key))?.location)).collect()
    }

    /// Loads and returns the young entry with the hash of each key. It can belong to another key.
    fn load_by_hash<'a>(&self, keys: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<Option<&Entry>> {
        // Each step has a short loop of its own, so that the processor overlaps more loads.
        let mut hashes = Vec::with_capacity(keys.clone().count());
        hashes.extend(keys.map(|key| self.hash(key)));
        let find = |hash: u64| self.young.find(hash, |entry| entry.half_hash == hash as u32);
        let entries = Vec::from_iter(hashes.into_iter().map(find));
        touch(entries.iter().flatten().map(|entry| &entry.bytes[..]));
        entries
    }

    /// Adds the record of a key that is not cached.
    pub(crate) fn insert(&mut self, key: &[u8], record: &[u8]) {
        if key.len() + record.len() + ENTRY_BYTES <= self.budget / ENTRIES_MIN {
            self.add_to_young(Entry {
                half_hash: self.hash(key) as u32,
                key_length: key.len() as u32,
                location: Location::default(),
                bytes: [key, record].concat().into(),
            });
        }
    }

    fn add_to_young(&mut self, entry: Entry) {
        if self.young_bytes + entry.size() > self.budget {
            self.rotate_generations();
        }
        self.young_bytes += entry.size();
        self.young.insert_unique(entry.hash(), entry, Entry::hash);
    }

    /// Updates the record of a key after a write, but only if the key is cached. A key that was absent leaves the cache,
    /// unless its new record is within [`NEW_RECORD_BYTES`].
    pub(crate) fn update(&mut self, key: &[u8], record: &[u8]) {
        self.write_through(key, |location| {
            *location = Location::default();
            record
        });
    }

    /// Like [`Cache::update`]. `write` stores the record with the help of its location, and returns the record.
    pub(super) fn write_through<'a>(&mut self, key: &[u8], write: impl FnOnce(&mut Location) -> &'a [u8]) {
        let hash = self.hash(key);
        let Some(entry) = self.young.find_mut(hash, |entry| entry.has_key(key)) else {
            return self.replace(key, write(&mut Location::default()));
        };
        let record = write(&mut entry.location);
        if entry.record().len() == record.len() {
            entry.bytes[key.len()..].copy_from_slice(record);
        } else {
            self.replace(key, record);
        }
    }

    /// Gives a cached key a new entry.
    fn replace(&mut self, key: &[u8], record: &[u8]) {
        // The large values of an import would displace the records that clients read.
        let Some(replaced) = self.remove(key) else { return };
        let is_new_key = replaced.record().is_empty();
        if !is_new_key || record.len() <= NEW_RECORD_BYTES {
            self.insert(key, record);
        }
    }

    /// Removes a key.
    pub(super) fn forget(&mut self, key: &[u8]) {
        self.remove(key);
    }

    fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        let hash = self.hash(key);
        if let Ok(found) = self.young.find_entry(hash, |entry| entry.has_key(key)) {
            let (entry, _) = found.remove();
            self.young_bytes -= entry.size();
            return Some(entry);
        }
        let (entry, _) = self.old.find_entry(hash, |entry| entry.has_key(key)).ok()?.remove();
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(cache: &mut Cache, key: &[u8]) -> Option<Vec<u8>> {
        cache.get(key, <[u8]>::to_vec)
    }

    #[test]
    fn the_cache_stays_within_its_limit_and_keeps_hot_records() {
        let mut cache = Cache::new(100_000);
        cache.insert(b"hot", b"v");
        for n in 1..10_000u32 {
            cache.insert(&n.to_be_bytes(), b"v");
            assert!(get(&mut cache, b"hot").is_some(), "the hot key was dropped at {n}");
        }
        assert!(cache.young.len() + cache.old.len() <= 100_000 / ENTRY_BYTES);
    }

    #[test]
    fn a_get_of_many_keys_returns_each_small_record_at_the_position_of_its_key() {
        let mut cache = Cache::new(100_000);
        for (key, record) in [("a", &b"1"[..]), ("absent", b""), ("large", &[0; 1_000]), ("b", b"22")] {
            cache.insert(key.as_bytes(), record);
        }
        let keys = ["b", "unknown", "absent", "large", "a", "b"].map(Bytes::from);
        let expected = [Some("22"), None, Some(""), None, Some("1"), Some("22")];
        assert_eq!(cache.get_many(&keys), expected.map(|record| record.map(Bytes::from)));
    }

    #[test]
    fn an_import_does_not_displace_the_records_that_clients_read() {
        let mut cache = Cache::new(100_000);
        cache.insert(b"read", b"v");
        for key in (0..1_000u32).map(u32::to_be_bytes) {
            // A write first looks its key up.
            cache.insert(&key, b"");
            cache.update(&key, &[0; 500]);
            assert_eq!(get(&mut cache, &key), None);
        }
        assert_eq!(get(&mut cache, b"read"), Some(b"v".into()));
    }

    #[test]
    fn a_write_updates_a_cached_record_in_either_generation() {
        let mut cache = Cache::new(10_000);
        cache.insert(b"k", b"1");
        cache.rotate_generations();
        for record in ["2", "3", "", "longer"] {
            cache.update(b"k", record.as_bytes());
            assert_eq!(get(&mut cache, b"k"), Some(record.into()));
        }
        cache.update(b"k", &[0; 1_000]);
        assert_eq!(get(&mut cache, b"k"), None, "a record that is too large must remove the old one");
        cache.update(b"k", b"4");
        assert_eq!(get(&mut cache, b"k"), None, "a write must not add a key to the cache");
        assert_eq!(cache.young_bytes, 0);
    }
}
