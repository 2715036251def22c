//! The tables of a leaderless core, as records in the node's store.
//!
//! Each table is one kind of state record. The store writes all state of a group in one batch, so objects, clock and
//! dot index always match after a crash.
//!
//! [`Records`] lives as long as the replica. For each step of the core, [`Tables`] joins it with the node's store, and
//! implements the core's storage interface. It also caches objects.
//!
//! Reads may run as an *attempt* of a [`Fetch`]. An attempt does not wait for the disk. If it misses a block,
//! background threads load the block, the result is discarded, and the reads run again later.

use crate::kv::state_machine::Cache;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::{self, BackgroundRead, Fault, Table, Visitor};
use fulcrum_storage::{
    Fetch, Generation, KeptSlots, Reader, Record, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key,
    state_range,
};
use fulcrum_types::{Direction, GroupId, Slot};
use std::collections::BTreeMap;

/// Smaller records do not count towards [`Records::loaded_bytes`].
const LARGE_RECORD_BYTES: usize = 16 * 1024;

/// The records of one replica.
pub(super) struct Records {
    group: GroupId,
    generation: Generation,
    /// Recently read objects.
    cache: Cache,
    cache_bytes: usize,
    /// Total size of the large objects that the core has read since [`Self::take_loaded_bytes`].
    loaded_bytes: usize,
    /// The unfinished reads of the core's background work.
    background_reads: BTreeMap<BackgroundRead, Fetch>,
}

impl Records {
    pub(super) fn new(group: GroupId, generation: Generation, cache_bytes: usize) -> Self {
        Self {
            group,
            generation,
            cache: Cache::new(cache_bytes),
            cache_bytes,
            loaded_bytes: 0,
            background_reads: BTreeMap::new(),
        }
    }

    /// Hides the objects of all other slots for good.
    pub(super) fn retain_slots(&mut self, store: &mut Store, kept: KeptSlots) {
        store.retain_slots(self.group, self.generation, kept);
        self.cache = Cache::new(self.cache_bytes);
    }

    pub(super) fn take_loaded_bytes(&mut self) -> usize {
        std::mem::take(&mut self.loaded_bytes)
    }

    pub(super) fn resize_cache(&mut self, bytes: usize) {
        self.cache.resize(bytes);
        self.cache_bytes = bytes;
    }

    /// Calls `work` with the core's view of the records.
    pub(super) fn with<T>(
        &mut self,
        store: &mut Store,
        keyspace: &Keyspace,
        work: impl FnOnce(&mut dyn leaderless::Store) -> Result<T, Fault>,
    ) -> Result<T, ReplicaFault> {
        let mut tables = Tables { records: self, store, keyspace, error: None };
        let result = work(&mut tables);
        result.map_err(|fault| match tables.error {
            Some(error) => error.into(),
            None => ReplicaFault::Damaged(format!("{}: {fault}", tables.records.group)),
        })
    }

    /// Returns the records of a table from `start` (inclusive) to `end` (exclusive). An empty `end` means no end.
    pub(super) fn range<'a>(
        &self,
        store: &'a Store,
        table: Table,
        start: &[u8],
        end: &[u8],
        direction: Direction,
    ) -> impl Iterator<Item = Result<Record, StorageError>> + use<'a> {
        let end = match end {
            [] => state_range(self.group, self.generation, kind_of(table)).1,
            end => self.key(table, end.max(start)),
        };
        let records = store.walk(Space::State, &self.key(table, start), &end, direction);
        records.map(|record| record.map(|record| Record { key: record.key.slice(STATE_PREFIX..), ..record }))
    }

    fn get(&mut self, store: &Store, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if table != Table::Objects {
            return store.get(Space::State, &self.key(table, key));
        }

        // The cache holds an empty record for an absent key.
        if let Some(cached) = self.cache.get(key, Bytes::copy_from_slice) {
            return Ok(if cached.is_empty() { None } else { Some(cached) });
        }
        let found = store.get(Space::State, &self.key(table, key))?;
        self.cache.insert(key, found.as_deref().unwrap_or_default());
        Ok(found)
    }

    fn set(&mut self, store: &mut Store, table: Table, key: &[u8], value: Option<Bytes>) {
        if table == Table::Objects {
            self.cache.update(key, value.as_deref().unwrap_or_default());
        }
        match value {
            Some(value) => store.put(Space::State, self.key(table, key), value),
            None => store.delete(Space::State, self.key(table, key)),
        }
    }

    fn key(&self, table: Table, key: &[u8]) -> Bytes {
        state_key(self.group, self.generation, kind_of(table), key)
    }
}

const fn kind_of(table: Table) -> StateKind {
    match table {
        Table::Objects => StateKind::Object,
        Table::Clock => StateKind::Clock,
        Table::Dots => StateKind::Dot,
        Table::Tasks => StateKind::Task,
        Table::Marks => StateKind::Mark,
    }
}

/// The core's view of its records during one step.
struct Tables<'a> {
    records: &'a mut Records,
    store: &'a mut Store,
    keyspace: &'a Keyspace,
    /// The cause of a [`Fault::Unreadable`].
    error: Option<StorageError>,
}

/// Keeps the cause of a failed read.
fn unreadable(cause: &mut Option<StorageError>, error: StorageError) -> Fault {
    *cause = Some(error);
    Fault::Unreadable
}

impl leaderless::Store for Tables<'_> {
    fn get(&mut self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let found = self.records.get(self.store, table, key);
        if let Ok(Some(record)) = &found
            && record.len() >= LARGE_RECORD_BYTES
        {
            self.records.loaded_bytes = self.records.loaded_bytes.saturating_add(record.len());
        }

        match found {
            // The result of this attempt will be discarded. Continue, so that the blocks of its other keys are loaded
            // in parallel.
            Err(StorageError::NotInMemory) => Ok(None),
            found => found.map_err(|error| unreadable(&mut self.error, error)),
        }
    }

    fn scan(
        &mut self,
        table: Table,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), Fault> {
        let mut overhead = 0;
        for record in self.records.range(self.store, table, start, end, direction) {
            let record = record.map_err(|error| unreadable(&mut self.error, error))?;

            // The core bounds a step by the deleted records (`None`) that it visits. Report the store's extra work,
            // `overhead`, as that many deleted records. They come before the next key, so that the core always advances
            // by at least one key.
            for value in std::iter::repeat_n(None, overhead).chain([record.value]) {
                let continues = visit(&record.key, value);
                if !continues {
                    return Ok(());
                }
            }
            overhead = record.overhead;
        }
        Ok(())
    }

    fn begin_attempt(&mut self, kind: BackgroundRead) -> bool {
        let fetch = self.records.background_reads.entry(kind).or_default();
        if fetch.is_pending() {
            return false;
        }
        fetch.begin();
        true
    }

    fn end_attempt(&mut self, kind: BackgroundRead) -> bool {
        self.error.take_if(|error| *error == StorageError::NotInMemory);
        let is_complete = self.records.background_reads.entry(kind).or_default().end();
        if is_complete {
            self.records.background_reads.remove(&kind);
        }
        is_complete
    }

    fn set(&mut self, table: Table, key: &[u8], value: Option<Bytes>) {
        self.records.set(self.store, table, key, value);
    }

    fn is_reserved(&self, key: &[u8]) -> bool {
        fulcrum_cluster::locks::is_reserved(key)
    }

    fn disk_bytes(&self) -> Option<u64> {
        Some(self.store.state_bytes(self.records.group))
    }

    fn slot_of(&self, key: &[u8]) -> Slot {
        self.keyspace.slot_of(key)
    }
}
