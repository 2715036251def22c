//! The open transactions of a group, in memory. Opening a state reads their records, and no others.

use super::keys::{id_from_key, id_key};
use super::locks::{LockMode, Locks};
use super::record::{CommitRecord, PreparedTransaction, TransactionRecord};
use crate::kv::state_machine::place::Place;
use crate::kv::state_machine::undecodable;
use bytes::Bytes;
use fulcrum_cluster::Partitioning;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store, state_range};
use fulcrum_types::TransactionId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The prepared transactions with their locks, and the commits that some participant may not have resolved. An index in
/// the store lists exactly these transactions.
pub(super) struct OpenTransactions {
    place: Place,
    prepared: BTreeMap<TransactionId, Arc<PreparedTransaction>>,
    unresolved: BTreeMap<TransactionId, CommitRecord>,
    locks: Locks,
}

impl OpenTransactions {
    pub(super) fn load(reader: &impl Reader, place: Place, partitioning: Partitioning) -> Result<Self, StorageError> {
        let locks = Locks::new(partitioning);
        let mut open = Self { place, prepared: BTreeMap::new(), unresolved: BTreeMap::new(), locks };

        // The index lists the ids. The record of each tells whether it is prepared or an unresolved commit.
        let (start, end) = state_range(place.group, place.generation, StateKind::OpenTransaction);
        for record in reader.range(Space::State, &start, &end) {
            let (key, _) = record?;
            let id = id_from_key(&key[start.len()..]).map_err(|e| undecodable("open transaction", e))?;
            match TransactionRecord::read(reader, place, id)? {
                Some(TransactionRecord::Prepared(prepared)) => open.lock(id, prepared),
                Some(TransactionRecord::Committed(commit)) if commit.unresolved => {
                    open.unresolved.insert(id, commit);
                }
                _ => return Err(undecodable("open transaction", "its record is missing or closed")),
            }
        }
        Ok(open)
    }

    pub(super) fn prepared(&self) -> &BTreeMap<TransactionId, Arc<PreparedTransaction>> {
        &self.prepared
    }

    pub(super) fn unresolved(&self) -> &BTreeMap<TransactionId, CommitRecord> {
        &self.unresolved
    }

    pub(super) fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Adds a prepared transaction and takes all its locks.
    pub(super) fn add_prepared(&mut self, store: &mut Store, id: TransactionId, prepared: PreparedTransaction) {
        self.add_to_index(store, id);
        self.lock(id, prepared);
    }

    /// Takes the locks of a prepared transaction and remembers it, without changing the store.
    fn lock(&mut self, id: TransactionId, prepared: PreparedTransaction) {
        for key in &prepared.exclusive {
            self.locks.take(key, LockMode::Exclusive, id);
        }
        for key in &prepared.shared {
            self.locks.take(key, LockMode::Shared, id);
        }
        for range in &prepared.ranges {
            self.locks.take_range(range, id);
        }
        self.prepared.insert(id, Arc::new(prepared));
    }

    /// Removes a prepared transaction and releases all its locks.
    pub(super) fn remove_prepared(&mut self, store: &mut Store, id: TransactionId) {
        debug_assert!(self.prepared.contains_key(&id), "only a prepared transaction can release locks");
        let Some(prepared) = self.prepared.remove(&id) else { return };
        for key in prepared.exclusive.iter().chain(&prepared.shared) {
            self.locks.release(key, id);
        }
        for range in &prepared.ranges {
            self.locks.release_range(range, id);
        }
        self.remove_from_index(store, id);
    }

    pub(super) fn add_unresolved(&mut self, store: &mut Store, id: TransactionId, commit: CommitRecord) {
        debug_assert!(commit.unresolved, "a restart would reject a resolved commit in the index");
        self.add_to_index(store, id);
        self.unresolved.insert(id, commit);
    }

    pub(super) fn remove_unresolved(&mut self, store: &mut Store, id: TransactionId) -> Option<CommitRecord> {
        let commit = self.unresolved.remove(&id)?;
        self.remove_from_index(store, id);
        Some(commit)
    }

    fn contains(&self, id: TransactionId) -> bool {
        self.prepared.contains_key(&id) || self.unresolved.contains_key(&id)
    }

    /// Call it before the transaction enters one of the maps.
    fn add_to_index(&self, store: &mut Store, id: TransactionId) {
        if !self.contains(id) {
            store.put_new(Space::State, self.place.key(StateKind::OpenTransaction, &id_key(id)), Bytes::new());
        }
    }

    /// Call it after the transaction has left one of the maps.
    fn remove_from_index(&self, store: &mut Store, id: TransactionId) {
        debug_assert!(!self.prepared.is_empty() || self.locks.is_empty(), "a lock must not outlive its transaction");
        if !self.contains(id) {
            store.delete(Space::State, self.place.key(StateKind::OpenTransaction, &id_key(id)));
        }
    }
}
