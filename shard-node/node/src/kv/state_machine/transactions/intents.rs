//! Intents: the writes of prepared transactions. They are stored apart from the values and stay invisible until the
//! decision is known.
//!
//! The intent of an increment holds the resulting counter and its expiry, both computed at the prepare. The exclusive
//! lock keeps that result valid. Reads, watches and backups therefore treat it like the intent of a put.

use super::Moment;
use super::keys::{ID_BYTES, id_from_key, id_key};
use super::record::Prepared;
use crate::kv::state_machine::annotation::Became;
use crate::kv::state_machine::value::{Content, Summary, ValueRecord};
use crate::kv::state_machine::writes::effect_of;
use crate::kv::state_machine::{StateMachine, damaged};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store, state_key};
use fulcrum_types::{
    AbortCause, Condition, Direction, Fingerprint, KeyRange, KeyWrite, Mutation, Observed, Part, Participant,
    ReadCheck, ReplicatedTime, TransactionId, Versioned, WriteOutcome,
};

/// An intent that a read has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The transaction.
    pub id: TransactionId,
    /// Fingerprint of the transaction.
    pub fingerprint: Fingerprint,
    /// The group that records the decision.
    pub home: Participant,
    /// The state that the key will have if the transaction commits, evaluated at the replicated time of the last
    /// applied entry.
    pub becomes: Observed,
}

impl StateMachine {
    pub(super) fn intent_key(&self, key: &[u8]) -> Bytes {
        state_key(self.group, self.generation, StateKind::Intent, key)
    }

    /// Returns the abort cause for the first increment of a part that cannot take effect.
    pub(super) fn objection_to_increments(
        &mut self,
        store: &Store,
        moment: Moment,
        part: &Part,
    ) -> Result<Option<AbortCause>, StorageError> {
        let (group, mut condition) = (self.group, part.conditions.len() as u32);
        for write in part.writes.iter().filter(|write| matches!(write.mutation, Mutation::Increment { .. })) {
            match effect_of(&write.mutation, &self.read_summary(store, &write.key)?, moment) {
                Ok(_) => condition += u32::from(write.mutation.at_least().is_some()),
                Err(WriteOutcome::ConditionFailed { current }) => {
                    return Ok(Some(AbortCause::ConditionFailed { group, condition, current }));
                }
                Err(outcome) => {
                    let overflow = outcome == WriteOutcome::NotIncremented { overflow: true };
                    return Ok(Some(AbortCause::NotIncremented { overflow }));
                }
            }
        }
        Ok(None)
    }

    /// Stores a write whose part has met no objection in this entry.
    pub(super) fn store_intent(
        &mut self,
        store: &mut Store,
        id: TransactionId,
        moment: Moment,
        write: &KeyWrite,
    ) -> Result<(), StorageError> {
        let found = match write.mutation {
            Mutation::Increment { .. } => self.read_summary(store, &write.key)?,
            _ => Summary::default(),
        };
        let effect = effect_of(&write.mutation, &found, moment);
        let (content, _) = effect.map_err(|_| damaged("counter", "it changed during a prepare"))?;
        let record = ValueRecord { version: moment.version, content }.encode();
        let mut buffer = BytesMut::with_capacity(ID_BYTES + record.len());
        buffer.put_slice(&id_key(id));
        buffer.put_slice(&record);
        let (key, intent) = (self.intent_key(&write.key), buffer.freeze());
        // `put_new` is safe, because the exclusive lock guarantees that the key has no other intent. With `put_new`,
        // an intent that is resolved before its batch is written never reaches the disk.
        store.put_new(Space::State, key, intent);
        Ok(())
    }

    /// Reads the records that a step of a transaction needs, including those that settle its intents.
    pub(in crate::kv::state_machine) fn prefetch_transaction(
        &mut self,
        store: &Store,
        id: TransactionId,
        now: ReplicatedTime,
    ) {
        drop(self.as_home(store, id));
        self.prefetch_overdue(store, id, now);
        let prepared = self.transactions.prepared.get(&id).cloned();
        for key in prepared.iter().flat_map(|prepared| &prepared.exclusive) {
            drop(store.get(Space::State, &self.intent_key(key)));
            self.prefetch_key(store, key, &Condition::None);
        }
    }

    /// Turns the intents of a prepared transaction into values, or deletes them.
    pub(super) fn settle_intents(
        &mut self,
        store: &mut Store,
        moment: Moment,
        id: TransactionId,
        prepared: &Prepared,
        commit: bool,
    ) -> Result<(), StorageError> {
        for key in &prepared.exclusive {
            let intent_key = self.intent_key(key);
            let intent = store.get(Space::State, &intent_key)?;
            let own = intent.map(decode).transpose()?.filter(|(owner, _)| *owner == id);
            let Some((_, record)) = own else {
                return Err(damaged("intent", "the record is missing"));
            };
            store.delete(Space::State, intent_key);
            if commit {
                self.become_value(store, key, record, moment.time)?;
            } else if self.read_summary(store, key)?.expired(moment.time).is_some() {
                // The sweep skips an expired counter that has an intent.
                self.schedule(store, moment.time.0, key);
            }
        }
        Ok(())
    }

    pub(super) fn become_value(
        &mut self,
        store: &mut Store,
        key: &Bytes,
        record: ValueRecord,
        now: ReplicatedTime,
    ) -> Result<(), StorageError> {
        let replaced = &self.read_summary(store, key)?;
        // An increment takes over the expiry that it found at the prepare. Only the sum then expires.
        let keeps_expiry =
            matches!(record.content, Content::Value { expires_at_ms, .. } if expires_at_ms == replaced.due_ms);
        let upon_expired = replaced.expired(now).filter(|_| !keeps_expiry);
        let existed = replaced.current(now).is_some();
        self.touch(store, key, replaced.version, record.version);
        match &record.content {
            Content::Value { expires_at_ms, .. } => {
                self.write_record(store, key, replaced, &record);
                self.schedule_unless_earlier(store, key, replaced, *expires_at_ms, now);
            }
            Content::Tombstone { .. } => self.bury(store, key, replaced, record.version, now),
        }
        let noticed = existed || !matches!(record.content, Content::Tombstone { .. });
        self.annotation.became.push(Became { key: key.clone(), upon_expired, record: noticed.then_some(record) });
        Ok(())
    }

    /// Whether any key is locked. Without locks there are no intents.
    #[must_use]
    pub fn holds_locks(&self) -> bool {
        !self.transactions.locks.is_empty()
    }

    /// Returns the intent on a key, if there is one.
    pub fn intent_on(&self, store: &Store, key: &[u8]) -> Result<Option<Intent>, StorageError> {
        if self.transactions.locks.writer(key).is_none() {
            return Ok(None);
        }
        let found = store.get(Space::State, &self.intent_key(key))?;
        found.map(|intent| self.seen(intent)).transpose()
    }

    /// Returns the first `limit` intents of a range, in a direction.
    pub fn intents_between(
        &self,
        store: &Store,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Bytes, Intent)>, StorageError> {
        let locked = direction.order(self.transactions.locks.exclusive_in(range));
        let intent = |key: &Bytes| Ok(self.intent_on(store, key)?.map(|intent| (key.clone(), intent)));
        locked.filter_map(|key| intent(key).transpose()).take(limit).collect()
    }

    /// Whether a key has an intent.
    #[must_use]
    pub fn has_intent(&self, key: &[u8]) -> bool {
        self.transactions.locks.writer(key).is_some()
    }

    /// Returns the transactions that have an intent in a range. It reads no values.
    pub fn writers_in<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = (TransactionId, &'a Prepared)> + use<'a> {
        let writers = self.transactions.locks.writers_in(range).into_iter();
        writers.filter_map(move |id| Some((id, &**self.transactions.prepared.get(&id)?)))
    }

    fn seen(&self, intent: Bytes) -> Result<Intent, StorageError> {
        let (id, record) = decode(intent)?;
        let prepared = self.transactions.prepared.get(&id);
        let prepared = prepared.ok_or_else(|| damaged("intent", "its transaction is not prepared"))?;
        Ok(Intent {
            id,
            fingerprint: prepared.fingerprint,
            home: prepared.home,
            becomes: observed(Some(record), self.time()),
        })
    }

    /// Returns a key's value and version, as a transaction reads them. For a deleted key, the version is that of the
    /// delete.
    pub fn observe(&mut self, store: &Store, key: &Bytes) -> Result<Observed, StorageError> {
        let at = self.time();
        Ok(observed(self.read_record(store, key)?, at))
    }

    /// Whether a key is still as a transaction has read it.
    pub fn is_unchanged(&mut self, store: &Store, read: &ReadCheck, at: ReplicatedTime) -> Result<bool, StorageError> {
        let found = self.read_summary(store, &read.key)?;
        Ok((found.version.unwrap_or_default(), found.current(at).is_some()) == (read.version, read.exists))
    }
}

fn observed(record: Option<ValueRecord>, at: ReplicatedTime) -> Observed {
    let version = record.as_ref().map(|record| record.version).unwrap_or_default();
    let value: Option<Versioned> = record.and_then(|record| record.visible(at));
    Observed { version, value }
}

pub(super) fn decode(intent: Bytes) -> Result<(TransactionId, ValueRecord), StorageError> {
    let wrong = |e| damaged("intent", e);
    let id = id_from_key(intent.get(..ID_BYTES).unwrap_or_default()).map_err(wrong)?;
    Ok((id, ValueRecord::decode(intent.slice(ID_BYTES..)).map_err(wrong)?))
}
