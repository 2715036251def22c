//! Intents: the writes of prepared transactions. They are stored apart from the values and stay invisible until the
//! decision is known.
//!
//! The intent of an increment holds the resulting counter and its expiry, both computed at the prepare. The exclusive
//! lock keeps that result valid. Reads, watches and backups therefore treat it like the intent of a put. A put
//! that keeps the expiry also takes that expiry at the prepare.

use super::Transactions;
use super::keys::{ID_BYTES, id_from_key, id_key};
use super::record::PreparedTransaction;
use crate::kv::state_machine::undecodable;
use crate::kv::state_machine::value::{Summary, ValueRecord};
use crate::kv::state_machine::values::Values;
use crate::kv::state_machine::writer::{EntryWriter, effect_of};
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{Condition, Decision, KeyRange, KeyWrite, Mutation, ReplicatedTime, TransactionId};

impl Transactions {
    pub(super) fn intent_key(&self, key: &[u8]) -> Bytes {
        self.place.key(StateKind::Intent, key)
    }

    /// Whether a key has an intent.
    pub(crate) fn has_intent(&self, key: &[u8]) -> bool {
        self.writer_of(key).is_some()
    }

    /// Returns the transaction that has an intent on a key.
    pub(crate) fn writer_of(&self, key: &[u8]) -> Option<TransactionId> {
        self.open.locks().writer(key)
    }

    /// Returns the transactions that have an intent in a range. It reads no values.
    pub(crate) fn writers_in<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (TransactionId, &'a PreparedTransaction)> + use<'a> {
        let writers = self.open.locks().writers_in(range);
        writers.into_iter().filter_map(move |id| Some((id, self.find_prepared(id)?.as_ref())))
    }

    /// Stores a write whose part has passed all checks in this entry.
    pub(super) fn put_intent(
        &self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        write: &KeyWrite,
    ) -> Result<(), StorageError> {
        debug_assert!(!self.has_intent(&write.key), "a key must have only one intent");
        let moment = writer.moment;

        // Only these writes depend on the current value.
        let found = match write.mutation {
            Mutation::Increment { .. } | Mutation::IncrementUpTo { .. } | Mutation::PutKeepingExpiry { .. } => {
                writer.read_summary(&write.key)?
            }
            _ => Summary::default(),
        };
        let effect = effect_of(&write.mutation, &found, moment, writer.expiry_clock);
        let (content, _) = effect.map_err(|_| undecodable("counter", "it changed during a prepare"))?;

        // `put_new` is safe, because the exclusive lock guarantees that the key has no other intent. With `put_new`,
        // an intent that is resolved before its batch is written never reaches the disk.
        let key = self.intent_key(&write.key);
        let intent = encode_intent(id, &ValueRecord { version: moment.version, content });
        writer.store.put_new(Space::State, key, intent);
        Ok(())
    }

    /// Turns the intents of a prepared transaction into values, or deletes them.
    pub(super) fn settle_intents(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        prepared: &PreparedTransaction,
        decision: &Decision,
    ) -> Result<(), StorageError> {
        let now = writer.moment.expiry_time;
        for key in &prepared.exclusive {
            let intent_key = self.intent_key(key);
            // A state that has missed a seal gives up slots with locks. Their new owner has its own copy of the intent.
            if !writer.ownership.serves_keys(std::iter::once(key)) {
                writer.store.delete(Space::State, intent_key);
                continue;
            }

            let intent = writer.store.get(Space::State, &intent_key)?.map(decode_intent).transpose()?;
            let Some((_, record)) = intent.filter(|(owner, _)| *owner == id) else {
                return Err(undecodable("intent", "the record is missing"));
            };
            writer.store.delete(Space::State, intent_key);

            // A commit stores the record of the intent. An abort leaves the old value.
            if decision.is_commit() {
                writer.commit_intent(id.of_client(prepared.priority), key, record)?;
            } else if writer.read_summary(key)?.expired_version(now).is_some() {
                // The sweep has skipped this key because of the intent. Schedule its expiry again.
                writer.values.schedule(writer.store, now.0, key, writer.moment.time);
            }
        }
        Ok(())
    }

    /// Reads the records that a step of a transaction needs, including those that settle its intents.
    pub(crate) fn prefetch(&self, store: &Store, values: &mut Values, id: TransactionId, now: ReplicatedTime) {
        // The step repeats these reads, and reports any error.
        drop(self.record(store, id));
        self.prefetch_overdue(store, id, now);

        let Some(prepared) = self.find_prepared(id) else { return };
        for key in &prepared.exclusive {
            drop(store.get(Space::State, &self.intent_key(key)));
            values.prefetch(store, key, &Condition::None);
        }
    }
}

/// Encodes an intent: the id of its transaction, followed by the future record of its key.
fn encode_intent(id: TransactionId, record: &ValueRecord) -> Bytes {
    [&id_key(id)[..], &record.encode()].concat().into()
}

pub(crate) fn decode_intent(intent: Bytes) -> Result<(TransactionId, ValueRecord), StorageError> {
    let id = id_from_key(intent.get(..ID_BYTES).unwrap_or_default()).map_err(|e| undecodable("intent", e))?;
    let record = ValueRecord::decode(intent.slice(ID_BYTES..)).map_err(|e| undecodable("intent", e))?;
    Ok((id, record))
}
