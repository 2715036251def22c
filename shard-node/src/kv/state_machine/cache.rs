//! Cache of frequently read records. It avoids lookups in the store.
//!
//! The cache has a young and an old generation. A hit in the old generation moves the record to the young generation.
//! When the young generation is full, it replaces the old generation, whose records are dropped. The cache never
//! changes a result.

use super::value::{Content, ValueRecord};
use bytes::Bytes;
use foldhash::fast::RandomState;
use std::collections::HashMap;

/// The record of a key, or `None` if the key has none.
type Cached = Option<ValueRecord>;

/// Keys are hashed with a random seed per process. This is fast, and collisions cannot be predicted.
type CacheSegment = HashMap<Bytes, Cached, RandomState>;

pub(super) struct Cache {
    young: CacheSegment,
    old: CacheSegment,
    young_bytes: usize,
    /// Size limit of one generation, in bytes.
    budget: usize,
}

impl Cache {
    /// Creates a cache of approximately `bytes`. Zero disables it.
    pub(super) fn new(bytes: usize) -> Self {
        Cache {
            young: CacheSegment::default(),
            old: CacheSegment::default(),
            young_bytes: 0,
            budget: bytes / 2,
        }
    }

    /// Changes the size limit. If the young generation exceeds the new limit, it replaces the old generation.
    pub(super) fn resize(&mut self, bytes: usize) {
        self.budget = bytes / 2;
        if self.young_bytes > self.budget {
            self.age();
        }
    }

    fn age(&mut self) {
        self.old = std::mem::take(&mut self.young);
        self.young_bytes = 0;
    }

    pub(super) fn get(&mut self, key: &[u8]) -> Option<Cached> {
        if let Some(found) = self.young.get(key) {
            return Some(found.clone());
        }
        let (key, found) = self.old.remove_entry(key)?;
        self.insert(key, found.clone());
        Some(found)
    }

    /// Adds the result of a read.
    pub(super) fn insert(&mut self, key: Bytes, record: Cached) {
        let size = size(&key, &record);
        if size > self.budget / 8 {
            return;
        }
        if self.young_bytes + size > self.budget {
            self.age();
        }
        self.young_bytes += size;
        let (key, record) = side_by_side(&key, record);
        if let Some(replaced) = self.young.insert(key.clone(), record) {
            self.young_bytes -= self::size(&key, &replaced);
        }
    }

    /// Updates the record of a key after a write, but only if the key is cached.
    pub(super) fn update(&mut self, key: &[u8], record: impl FnOnce() -> ValueRecord) {
        let in_young = self.young.remove_entry(key);
        if let Some((key, replaced)) = &in_young {
            self.young_bytes -= size(key, replaced);
        }
        let known = in_young.or_else(|| self.old.remove_entry(key));
        if let Some((key, _)) = known {
            self.insert(key, Some(record()));
        }
    }

    pub(super) fn forget(&mut self, key: &[u8]) {
        if let Some((key, replaced)) = self.young.remove_entry(key) {
            self.young_bytes -= size(&key, &replaced);
        }
        self.old.remove(key);
    }
}

/// Largest value that `side_by_side` copies, in bytes. Copying larger values would cost more than it saves.
const SMALL: usize = 1024;

/// Copies key and value into one allocation. Comparing the key then also loads the start of the value into the
/// processor's cache.
fn side_by_side(key: &Bytes, record: Cached) -> (Bytes, Cached) {
    let (version, value, expires_at_ms) = match record {
        Some(ValueRecord {
            version,
            content: Content::Value { value, expires_at_ms },
        }) if value.len() <= SMALL => (version, value, expires_at_ms),
        record => return (key.clone(), record),
    };
    let mut both = Vec::with_capacity(key.len() + value.len());
    both.extend_from_slice(key);
    both.extend_from_slice(&value);
    let mut key_and_value = Bytes::from(both);
    let key = key_and_value.split_to(key.len());
    let content = Content::Value {
        value: key_and_value,
        expires_at_ms,
    };
    (key, Some(ValueRecord { version, content }))
}

/// Estimated overhead of an entry in bytes: free slots of the map, the record, and the allocator.
const ENTRY_BYTES: usize = 260;

/// Estimated size of an entry, in bytes.
fn size(key: &Bytes, record: &Cached) -> usize {
    let value = match record {
        Some(ValueRecord {
            content: Content::Value { value, .. },
            ..
        }) => value.len(),
        _ => 0,
    };
    key.len() + value + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::Version;

    fn record(version: u64) -> ValueRecord {
        let content = Content::Value {
            value: Bytes::from_static(b"v"),
            expires_at_ms: 0,
        };
        ValueRecord {
            version: Version(version),
            content,
        }
    }

    fn key(n: u32) -> Bytes {
        Bytes::from(n.to_be_bytes().to_vec())
    }

    #[test]
    fn the_cache_stays_within_its_limit_and_keeps_hot_records() {
        let mut cache = Cache::new(100_000);
        cache.insert(key(0), Some(record(1)));
        for n in 1..10_000 {
            cache.insert(key(n), Some(record(1)));
            assert!(cache.get(&key(0)).is_some(), "the hot key was dropped at {n}");
        }
        assert!(cache.young.len() + cache.old.len() <= 100_000 / ENTRY_BYTES);
    }

    #[test]
    fn a_write_updates_a_cached_record_in_either_generation() {
        let mut cache = Cache::new(10_000);
        cache.insert(key(0), Some(record(1)));
        cache.old = std::mem::take(&mut cache.young);
        cache.young_bytes = 0;
        cache.update(&key(0), || record(2));
        assert_eq!(cache.get(&key(0)), Some(Some(record(2))));
        cache.update(&key(0), || record(3));
        assert_eq!(cache.get(&key(0)), Some(Some(record(3))));
        cache.forget(&key(0));
        assert_eq!(cache.get(&key(0)), None);
        cache.update(&key(0), || record(4));
        assert_eq!(cache.get(&key(0)), None, "a write must not add a key to the cache");
    }
}
