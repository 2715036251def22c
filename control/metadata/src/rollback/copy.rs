//! A process's local copy of the cluster's metadata keys.
//!
//! The copy is the evidence against a **rollback**, a restore of the store from an older snapshot: no listing may be
//! older than the copy ([`StoreCopy::contradiction`]). After a rollback, processes merge their copies, and a **repair**
//! writes the result back. A process that cannot reach the store also serves from its copy.

use super::{Keys, counter_or_zero, find, revision_of};
use crate::snapshot::MetadataSnapshot;
use crate::stored_map::{MapKeys, MapReader};
use crate::{Compare, KeyValue, LeaseId, Listing, Revision, StoreError, WatchEvent};
use bytes::Bytes;
use fulcrum_cluster::map::{ClusterId, ClusterMap};
use std::collections::BTreeMap;

/// Orders copies by age. The revision alone is not enough: after a forced repair, the store's revision can be lower
/// than the revision in the copy of a node that was down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopyVersion {
    /// Number of completed repairs.
    pub(super) repairs: u64,
    pub(super) revision: Revision,
}

/// All keys of a cluster that are not attached to a lease, as of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoreCopy {
    pub(super) revision: Revision,
    entries: BTreeMap<String, KeyValue>,
}

impl StoreCopy {
    /// Copies the relevant keys of a listing.
    pub(super) fn of(keys: &Keys, listing: &Listing) -> Self {
        let included = listing.entries.iter().filter(|entry| Self::includes(keys, entry));
        Self { revision: listing.revision, entries: included.map(|entry| (entry.key.clone(), entry.clone())).collect() }
    }

    /// Whether a key belongs in a copy. Keys with a lease do not, nor do the keys that manage a rollback.
    fn includes(keys: &Keys, entry: &KeyValue) -> bool {
        entry.lease.is_none() && !entry.key.starts_with(&keys.rollback())
    }

    /// Applies a watch event to this copy. Returns whether it has changed a key that processes act on. The copy must
    /// then be written to disk soon.
    pub(super) fn apply(&mut self, keys: &Keys, event: &WatchEvent) -> bool {
        // The copy is ahead of the watch if it comes from another process.
        let predates_copy = event.revision() < self.revision;
        let is_applied = revision_of(self.get(event.key())) >= event.revision();
        if predates_copy || is_applied {
            return false;
        }

        self.revision = self.revision.max(event.revision());
        match event {
            WatchEvent::Put(entry) if Self::includes(keys, entry) => {
                self.entries.insert(entry.key.clone(), entry.clone());
            }
            WatchEvent::Put(_) => return false,
            WatchEvent::Delete { key, .. } => {
                if self.entries.remove(key).is_none() {
                    return false;
                }
            }
        }
        keys.is_cluster_state(event.key())
    }

    /// Adds a value unless a newer one is present. Returns whether it was added.
    pub(super) fn put_newer(&mut self, entry: &KeyValue) -> bool {
        let is_newer = revision_of(self.get(&entry.key)) < entry.mod_revision;
        if is_newer {
            self.entries.insert(entry.key.clone(), entry.clone());
        }
        is_newer
    }

    pub(super) fn version(&self, keys: &Keys) -> CopyVersion {
        CopyVersion { repairs: counter_or_zero(self.get(&keys.repairs())), revision: self.revision }
    }

    /// Returns the revision of the token table, or [`Revision::ABSENT`] if there is none.
    pub(super) fn tokens_revision(&self, keys: &Keys) -> Revision {
        revision_of(self.get(&keys.tokens()))
    }

    /// Returns the cluster map without its keyspaces. `None` if the copy has no map.
    pub(super) fn map_head(&self, keys: &Keys) -> Option<Result<ClusterMap, StoreError>> {
        let map_keys = MapKeys::new(&keys.root);
        let head = self.get(map_keys.head())?;
        let mut reader = MapReader::new(map_keys, ClusterId::new(keys.cluster()).ok()?);
        reader.put(head);
        Some(reader.map())
    }

    /// Returns the number of nodes in the cluster map. `None` if the copy names none.
    pub(super) fn cluster_size(&self, keys: &Keys) -> Option<usize> {
        let size = self.map_head(keys)?.ok()?.nodes().len();
        (size > 0).then_some(size)
    }

    /// Merges two copies. The newer copy decides which keys exist.
    ///
    /// For keys that stay writable during a rollback, the value with the higher revision wins. Exception: if the newer
    /// copy has seen more repairs, the older copy's group configurations are obsolete, and the merge ignores them.
    pub(super) fn merge(&self, keys: &Keys, other: &Self) -> Self {
        let (newer, older) = if other.version(keys) > self.version(keys) { (other, self) } else { (self, other) };
        let is_before_repair = older.version(keys).repairs < newer.version(keys).repairs;

        let mut merged = newer.clone();
        for entry in older.entries().filter(|entry| keys.is_writable_during_rollback(&entry.key)) {
            let is_group = keys.is_group(&entry.key);
            if is_group && is_before_repair {
                continue;
            }

            // A key that the newer copy lacks is kept only if it was created during the rollback, for example by a node
            // that joined. This never applies to group keys, because groups cannot be created during a rollback.
            let is_new = entry.mod_revision > newer.revision && !is_group;
            if is_new || newer.get(&entry.key).is_some() {
                merged.put_newer(entry);
            }
        }
        merged
    }

    /// Returns the highest revision of the copy or any of its values. Changes during a rollback do not advance the
    /// copy's own revision, so a value's revision can be higher.
    pub(super) fn highest_revision(&self) -> Revision {
        let revisions = self.entries().map(|entry| entry.mod_revision);
        revisions.fold(self.revision, Revision::max)
    }

    /// Returns the sum of the revisions of the keys that processes act on. It is a cheap fingerprint of their state.
    pub(super) fn revision_sum(&self, keys: &Keys) -> u64 {
        let entries = self.entries().filter(|entry| keys.is_cluster_state(&entry.key));
        entries.fold(0, |sum, entry| sum.wrapping_add(entry.mod_revision.0))
    }

    pub(super) fn listing(&self) -> Listing {
        Listing { revision: self.revision, entries: self.entries().cloned().collect() }
    }

    /// Shrinks the copy for a receiver that has revision `since`: empties all older values. Their keys stay, so that
    /// the receiver can tell them from deleted keys.
    pub(super) fn without_values_before(&self, since: Revision) -> Self {
        let mut copy = self.clone();
        for entry in copy.entries.values_mut().filter(|entry| entry.mod_revision < since) {
            entry.value = Bytes::new();
        }
        copy
    }

    /// Reverses [`Self::without_values_before`] with the values of `known`. Returns `None` if `known` lacks a value.
    pub(super) fn with_values_before(mut self, since: Revision, known: &Self) -> Option<Self> {
        for entry in self.entries.values_mut().filter(|entry| entry.mod_revision < since) {
            let same = known.get(&entry.key).filter(|own| own.mod_revision == entry.mod_revision)?;
            entry.value = same.value.clone();
        }
        Some(self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn get(&self, key: &str) -> Option<&KeyValue> {
        self.entries.get(key)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &KeyValue> {
        self.entries.values()
    }

    pub(super) fn with_prefix(&self, prefix: &str) -> impl Iterator<Item = &KeyValue> {
        let from_prefix = self.entries.range(prefix.to_owned()..);
        let prefix = prefix.to_owned();
        from_prefix.take_while(move |(key, _)| key.starts_with(&prefix)).map(|(_, entry)| entry)
    }

    /// Whether the key has the revision that a transaction expects.
    pub(super) fn satisfies(&self, compare: &Compare) -> bool {
        compare.accepts(revision_of(self.get(&compare.key)))
    }

    /// Returns a description of the evidence that the store was rolled back since this copy was made. Returns `None` if
    /// the listing could be the same state as the copy or a later one.
    pub(super) fn contradiction(&self, keys: &Keys, listing: &Listing) -> Option<String> {
        // A repair assigns new revisions, so revisions are comparable only between two repairs.
        let store_repairs = counter_or_zero(find(listing, &keys.repairs()));
        let known_repairs = counter_or_zero(self.get(&keys.repairs()));
        if store_repairs > known_repairs {
            return None;
        }
        if store_repairs < known_repairs {
            return Some("the store's state predates the latest repair".to_owned());
        }

        if listing.revision < self.revision {
            return Some(format!(
                "the store is at revision {}, but had already reached revision {}",
                listing.revision.0, self.revision.0
            ));
        }

        // The store's revision is high enough, but later writes can have raised it. Each key must also be as new as in
        // the copy.
        let changed = self.entries().find(|known| {
            find(listing, &known.key).is_some_and(|found| {
                let is_older = found.mod_revision < known.mod_revision;
                is_older || (found.mod_revision == known.mod_revision && found.value != known.value)
            })
        });
        changed.map(|known| format!("{} has reverted to an older value", known.key))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let snapshot = MetadataSnapshot {
            revision: self.revision,
            next_lease: LeaseId::default(),
            leases: Vec::new(),
            entries: self.entries.values().cloned().collect(),
        };
        snapshot.encode()
    }

    /// Returns `None` unless the bytes are exactly one valid copy.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let MetadataSnapshot { revision, entries, .. } = MetadataSnapshot::decode(bytes)?;
        let entries = entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        Some(Self { revision, entries })
    }
}
