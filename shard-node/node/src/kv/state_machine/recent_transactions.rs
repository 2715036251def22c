//! Remembers which keys transactions have written lately, so that a read can prove that it is whole.
//!
//! A key is listed under the entry that made the write visible. The version of its value would be too low, because it
//! comes from the prepare. Whatever the list has forgotten counts as written by the last forgotten entry.
//!
//! The list exists only in memory, and changes no outcome. Only the fact that the group has had a transaction is
//! replicated state. Routers of 0.2.0 rely on it after a restart, a failover or a split.

use super::place::Place;
use super::read_decoded;
use super::transactions::Transactions;
use bytes::Bytes;
use fulcrum_storage::{Space, StateKind, StorageError, Store};
use fulcrum_types::range::successor;
use fulcrum_types::{ClusterVersion, Entry, Index, KeyRange, LastTransaction, ReplicatedTime, codec};
use std::collections::BTreeMap;

/// A generation ends at this size. The list has two generations.
const GENERATION_BYTES: usize = 128 * 1024;
/// It also ends at this age, in milliseconds. Routers know the positions of a busy group much sooner.
const GENERATION_MS: u64 = 5_000;
/// Estimated memory of a listed key, without its bytes.
const KEY_BYTES: usize = 80;

/// The last entry that has made a transaction's write of each key visible.
type Generation = BTreeMap<Bytes, Index>;

/// The keys of the recent transactions of a group in cluster version 2.
pub(super) struct RecentTransactions {
    place: Place,
    has_had_any: bool,
    /// The entries up to this one can have written any key.
    listed_after: Index,
    /// A range with all keys that have left the list, and the last entry among them.
    forgotten: Option<(KeyRange, Index)>,
    older: Generation,
    newer: Generation,
    newer_bytes: usize,
    newer_since: ReplicatedTime,
}

impl RecentTransactions {
    /// Starts an empty list for a state at the entry `applied`, whose log has begun in the version `initial`.
    pub(super) fn load(
        store: &Store,
        place: Place,
        initial: ClusterVersion,
        applied: Index,
    ) -> Result<Self, StorageError> {
        let has_had_any = read_decoded(store, &place.key(StateKind::HadTransaction, &[]), "transactions")?;
        let has_had_any = has_had_any.unwrap_or(false);
        let may_have_had_any = has_had_any || initial < ClusterVersion::SECOND;
        Ok(Self::empty(place, has_had_any, if may_have_had_any { applied } else { Index::ZERO }))
    }

    fn empty(place: Place, has_had_any: bool, listed_after: Index) -> Self {
        Self {
            place,
            has_had_any,
            listed_after,
            forgotten: None,
            older: Generation::new(),
            newer: Generation::new(),
            newer_bytes: 0,
            newer_since: ReplicatedTime(0),
        }
    }

    /// Starts the list at the entry that raises the group to version 2. Only the records of the last minutes tell
    /// whether version 1 has had transactions.
    pub(super) fn after_upgrade(store: &mut Store, place: Place, entry: &Entry, transactions: &Transactions) -> Self {
        let mut recent = Self::empty(place, false, entry.position.index);
        if transactions.finished_bytes() > 0 || transactions.holds_locks() {
            recent.note_any(store);
        }
        recent
    }

    /// Records that the group has had a transaction.
    fn note_any(&mut self, store: &mut Store) {
        if !self.has_had_any {
            self.has_had_any = true;
            store.put(Space::State, self.place.key(StateKind::HadTransaction, &[]), codec::encode(&true));
        }
    }

    /// Lists the keys that transactions have written in an entry. Every entry also forgets old keys.
    pub(super) fn apply(&mut self, store: &mut Store, entry: &Entry, keys: &[Bytes]) {
        if self.older.is_empty() && self.newer.is_empty() {
            self.newer_since = entry.time;
        }
        let generations = entry.time.0.saturating_sub(self.newer_since.0) / GENERATION_MS;
        for _ in 0..generations.min(2) {
            self.begin_generation(entry.time);
        }

        for key in keys {
            self.note_any(store);
            if self.newer_bytes >= GENERATION_BYTES {
                self.begin_generation(entry.time);
            }
            // Copy the key, because it shares the memory of its whole entry.
            if self.newer.insert(Bytes::copy_from_slice(key), entry.position.index).is_none() {
                self.newer_bytes += KEY_BYTES + key.len();
            }
        }
    }

    fn begin_generation(&mut self, now: ReplicatedTime) {
        let oldest = std::mem::replace(&mut self.older, std::mem::take(&mut self.newer));
        self.newer_bytes = 0;
        self.newer_since = now;

        let Some((first, last)) = oldest.keys().next().zip(oldest.keys().next_back()) else { return };
        let mut range = KeyRange::new(first.clone(), successor(last));
        if let Some((earlier, _)) = self.forgotten.take() {
            range = KeyRange::new(range.start.min(earlier.start), range.end.max(earlier.end));
        }
        self.forgotten = oldest.values().max().map(|index| (range, *index));
    }

    /// Returns the last transaction in these keys.
    pub(super) fn in_keys(&self, keys: &[Bytes]) -> LastTransaction {
        let of_key = |key: &Bytes| {
            let forgotten = self.forgotten.as_ref().filter(|(range, _)| range.contains(key));
            self.newer.get(key).or_else(|| self.older.get(key)).or(forgotten.map(|(_, index)| index)).copied()
        };
        self.last_of(keys.iter().filter_map(of_key))
    }

    /// Returns the last transaction in a range, also if it has deleted its key.
    pub(super) fn in_range(&self, range: &KeyRange) -> LastTransaction {
        if range.is_empty() {
            return self.last_of(std::iter::empty());
        }
        let listed = [&self.older, &self.newer].into_iter().flat_map(|keys| keys.range::<Bytes, _>(range.bounds()));
        let overlaps = |other: &KeyRange| !other.clone().intersect(range.clone()).is_empty();
        let forgotten = self.forgotten.iter().filter(|(other, _)| overlaps(other)).map(|(_, index)| *index);
        self.last_of(listed.map(|(_, index)| *index).chain(forgotten))
    }

    fn last_of(&self, entries: impl Iterator<Item = Index>) -> LastTransaction {
        if !self.has_had_any {
            return LastTransaction::NoneInGroupAfter(self.listed_after);
        }
        LastTransaction::NoneInKeysAfter(entries.fold(self.listed_after, Index::max))
    }
}
