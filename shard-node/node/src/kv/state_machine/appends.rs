//! Chooses the keys of appends.
//!
//! **Guarantee.** An append gets a higher number than every earlier append of the group and its ancestors, and its key
//! has no value. The entry that chooses the number also makes the value visible. Every state of the group therefore
//! has a prefix of each feed.
//!
//! **Protocol.** Before an entry changes anything, its appends get consecutive numbers, and become plain puts. The
//! first number exceeds the group's last one, and is at least the entry's time in microseconds. It also exceeds the
//! numbers that are stored under the prefixes, because an import can come from a cluster whose clock was ahead.
//!
//! An entry that is blocked or repeated wastes its numbers.

use super::place::Place;
use super::{Command, StateMachine, read_decoded};
use fulcrum_storage::{STATE_PREFIX, Space, StateKind, StorageError, Store};
use fulcrum_types::append::{key_of, number_of};
use fulcrum_types::{Direction, Entry, KeyRange, Version, codec};
use std::collections::BTreeSet;

/// Stored keys from this number on are no reason to pass them, unless they are in the way. An application's key with
/// the largest integer then leaves the numbers small enough for JSON.
const PASSED_BELOW: u64 = 1 << 52;

/// The last number of a group's appends, or 0.
pub(super) struct LastAppended {
    place: Place,
    number: u64,
}

/// The appends of one entry.
#[derive(Default)]
pub(super) struct EntryAppends {
    first: u64,
    /// Their indexes among the writes of the entry, in order.
    writes: Vec<u32>,
}

impl EntryAppends {
    pub(super) fn first(&self) -> Option<u64> {
        (!self.writes.is_empty()).then_some(self.first)
    }

    /// Returns the number of the write with this index, if it is an append.
    pub(super) fn number_of(&self, write: u32) -> Option<u64> {
        self.writes.binary_search(&write).ok().map(|earlier| self.first + earlier as u64)
    }
}

impl LastAppended {
    pub(super) fn load(store: &Store, place: Place) -> Result<Self, StorageError> {
        let stored = read_decoded(store, &place.key(StateKind::LastAppended, &[]), "last append")?;
        Ok(Self { place, number: stored.unwrap_or(0) })
    }

    /// Records the numbers of the entry that is being applied.
    pub(super) fn record(&mut self, store: &mut Store, appends: &EntryAppends) {
        let Some(first) = appends.first() else { return };
        assert!(first > self.number, "the numbers of appends must grow");
        self.number = first + appends.writes.len() as u64 - 1;
        store.put(Space::State, self.place.key(StateKind::LastAppended, &[]), codec::encode(&self.number));
    }
}

impl StateMachine {
    /// The lowest number that the next append can get.
    pub(crate) fn next_appended(&self) -> u64 {
        self.last_appended.number + 1
    }

    /// Turns the appends of the next entry into puts. Changes no state.
    pub(super) fn number_appends(
        &self,
        store: &Store,
        entry: &Entry,
        command: &mut Command,
    ) -> Result<EntryAppends, StorageError> {
        let prefixes = command.writes().filter(|(_, mutation)| mutation.is_append()).map(|(prefix, _)| prefix);
        let count = prefixes.clone().count() as u64;
        if count == 0 {
            return Ok(EntryAppends::default());
        }

        // Replicas can differ in the keys that are left of other slots. The entry writes none of them.
        let is_served = |prefix: &&_| self.ownership.serves_keys(std::iter::once(*prefix));
        let prefixes = BTreeSet::from_iter(prefixes.filter(is_served));
        let mut first = self.next_appended().max(Version::bound_at(entry.time.0).0);
        loop {
            let mut highest = None;
            for prefix in &prefixes {
                let end = PASSED_BELOW.max(first + count);
                let range = KeyRange::new(key_of(prefix, first), key_of(prefix, end));
                let in_entry = command.writes().filter(|(key, _)| range.contains(key));
                let in_entry = in_entry.filter_map(|(key, _)| number_of(prefix, key)).max();
                highest = highest.max(in_entry).max(self.highest_stored(store, prefix, &range)?);
            }
            let Some(highest) = highest else {
                return Ok(EntryAppends { first, writes: command.number_appends(first) });
            };
            first = highest.max(first) + 1;
        }
    }

    fn highest_stored(&self, store: &Store, prefix: &[u8], range: &KeyRange) -> Result<Option<u64>, StorageError> {
        for record in self.values.walk(store, range, Direction::Reverse, self.expiry_clock.now()) {
            let record = record?;
            let number = record.value.and_then(|_| number_of(prefix, &record.key[STATE_PREFIX..]));
            if number.is_some() {
                return Ok(number);
            }
        }
        Ok(None)
    }
}
