//! Reads of the state at the applied position.
//!
//! A scan hides deleted keys, expired values, the queues of client locks, and keys of slots that the request does not
//! cover. Skipping them costs work too, so a page can end early, even without a row.

use super::StateMachine;
use super::due::NEVER;
use super::page::{OpenPage, Rows, SKIPPED_MAX};
use super::retry::RetryStatus;
use super::value::Summary;
use super::versions::VersionBases;
use bytes::Bytes;
use fulcrum_cluster::locks;
use fulcrum_storage::{
    BYTES_PER_WORK, Reader, SEEK_WORK, STATE_PREFIX, Space, StateKind, StorageError, Store, state_range,
};
use fulcrum_types::{
    DataSize, Direction, IdempotencyKey, KeyRange, LastTransaction, RecordedOutcome, ReplicatedTime, ScanQuery, Slot,
    SlotSet, VersionedValue, WriteRequest,
};
use xxhash_rust::xxh3::Xxh3;

/// After this many consecutive keys of other slots, a scan jumps past their partition. During a split, a group can
/// hold a large partition that it does not serve. Reading all of it would block the event loop.
const SEEK_AFTER: usize = 32;

impl StateMachine {
    /// Returns the replicated time of the last applied entry.
    #[must_use]
    pub fn time(&self) -> ReplicatedTime {
        self.time
    }

    /// Returns the replicated time at which the group needs an entry: for a due record, or for its expiry clock.
    #[must_use]
    pub fn next_due(&self) -> Option<ReplicatedTime> {
        match self.expiry_clock.next_entry_ms(self.values.due().next_ms()) {
            NEVER => None,
            at_ms => Some(ReplicatedTime(at_ms)),
        }
    }

    /// Whether the lease of a client can still be running.
    pub(crate) fn has_leases(&self) -> bool {
        self.expiry_clock.has_leases()
    }

    /// The slots that the group owns and has not sealed. `None` before the first step of a split.
    #[must_use]
    pub fn served_slots(&self) -> Option<SlotSet> {
        self.ownership.served_slots()
    }

    /// The version bases, which turn the index of an applied entry into its version.
    #[must_use]
    pub fn version_bases(&self) -> &VersionBases {
        self.ownership.version_bases()
    }

    /// Whether the retry table would let this request take effect.
    pub(crate) fn is_new(&self, store: &Store, request: &WriteRequest) -> Result<bool, StorageError> {
        let Some(key) = &request.idempotency else { return Ok(true) };
        Ok(matches!(self.retries.check(store, key, request.fingerprint, self.time)?, RetryStatus::New))
    }

    pub(crate) fn largest_slot(&self) -> DataSize {
        self.values.largest_slot()
    }

    /// Returns the recorded outcome of a request. It covers the request's writes in this group.
    pub fn outcome(&self, store: &Store, key: &IdempotencyKey, slot: Slot) -> Result<RecordedOutcome, StorageError> {
        self.retries.outcome(store, &self.ownership, key, slot, self.time)
    }

    /// Returns the last transaction that has written one of these keys. `None` in cluster version 1.
    #[must_use]
    pub fn last_transaction_in_keys(&self, keys: &[Bytes]) -> Option<LastTransaction> {
        Some(self.recent_transactions.as_ref()?.in_keys(keys))
    }

    /// Returns the last transaction that has written in a range. `None` in cluster version 1.
    #[must_use]
    pub fn last_transaction_in_range(&self, range: &KeyRange) -> Option<LastTransaction> {
        Some(self.recent_transactions.as_ref()?.in_range(range))
    }

    /// Returns the value of a key.
    pub fn get(&mut self, store: &Store, key: &Bytes) -> Result<Option<VersionedValue>, StorageError> {
        let now = self.expiry_clock.now();
        Ok(self.values.read_record(store, key)?.and_then(|record| record.visible(now)))
    }

    /// Returns the value of each key, in their order. An error concerns only its own key.
    pub(crate) fn get_many(
        &mut self,
        store: &Store,
        keys: &[Bytes],
    ) -> impl Iterator<Item = Result<Option<VersionedValue>, StorageError>> {
        let now = self.expiry_clock.now();
        self.values.read_records(store, keys).map(move |found| Ok(found?.and_then(|record| record.visible(now))))
    }

    /// Returns one page of a scan. Its first row may exceed the byte limit.
    ///
    /// If `slots` is set, it skips the keys of other slots. It ends early, even without a row, if it has skipped many
    /// records.
    pub fn scan(&self, store: &Store, scan: &ScanQuery, slots: Option<&SlotSet>) -> Result<Rows, StorageError> {
        let direction = scan.direction;
        let mut page = OpenPage::new(scan);
        let mut records = self.values.walk(store, &scan.range, direction, self.expiry_clock.now());

        // `skipped_work` is the work that has added nothing to the page. `orphaned_keys` counts the keys of other slots
        // since the last row or jump.
        let mut skipped_work = 0;
        let mut orphaned_keys = 0;

        while records.advance()? {
            let record = records.record();
            let key = &record.key[STATE_PREFIX..];
            skipped_work += record.wasted();
            let mut jump = None;

            match record.value {
                // The key is deleted, or its value has expired.
                None => {}
                Some(_) if locks::is_hidden(key, &scan.range) => skipped_work += 1,

                // The key belongs to another slot. After many of those, jump over the rest of their partition.
                Some(_) if slots.is_some_and(|slots| !slots.contains(self.ownership.slot_of(key))) => {
                    skipped_work += record.work() - record.wasted();
                    orphaned_keys += 1;
                    if orphaned_keys >= SEEK_AFTER
                        && let Some(next) = self.after_partition(key, direction)
                    {
                        jump = Some(scan.range.rest(direction, next));
                        skipped_work += SEEK_WORK;
                        orphaned_keys = 0;
                    }
                }

                // The key is a row. Its header tells whether it fits, before a large value is read.
                Some(stored) => {
                    orphaned_keys = 0;
                    let header = Summary::decode_header(stored)?;
                    if !page.has_room(page.size_of(key, header.length.unwrap_or(0))) {
                        return Ok(page.end_at(Some(direction.before(key))));
                    }
                    if scan.keys_only {
                        skipped_work += stored.len() / BYTES_PER_WORK;
                    }
                    page.push(key, self.place.row(store, scan.keys_only, key, &record, &header)?);
                }
            }

            // End the page early, so that skipped records cannot block the event loop.
            if skipped_work >= SKIPPED_MAX {
                return Ok(page.end_at(Some(direction.after(key))));
            }
            if let Some(rest) = jump {
                records = self.values.walk(store, &rest, direction, self.expiry_clock.now());
            }
        }
        Ok(page.end_at(None))
    }

    /// Returns the boundary after all keys that begin like `key`, up to the end of its partition key. All these keys
    /// are in one slot. Returns `None` if the whole key is the partition key.
    fn after_partition(&self, key: &[u8], direction: Direction) -> Option<Bytes> {
        let KeyRange { start, end } = KeyRange::prefix(self.limits.partitioning.partition_prefix(key)?);
        Some(if direction == Direction::Forward { end } else { start })
    }

    /// Returns a hash of the whole state, including retry table and tombstones. Replicas that applied the same entries
    /// have the same hash. This reads everything and is meant for tests and explicit checks.
    pub fn checksum(&self, store: &Store) -> Result<u64, StorageError> {
        let mut hash = Xxh3::new();
        for kind in StateKind::ALL {
            let (start, end) = state_range(self.place.group, self.place.generation, kind);
            for record in store.range(Space::State, &start, &end) {
                let (key, value) = record?;
                // Leave out group and generation, because a snapshot installs the same state under another generation.
                let kind_and_key = &key[start.len() - 1..];
                hash.update(&(kind_and_key.len() as u64).to_be_bytes());
                hash.update(kind_and_key);
                hash.update(&(value.len() as u64).to_be_bytes());
                hash.update(&value);
            }
        }
        Ok(hash.digest())
    }
}
