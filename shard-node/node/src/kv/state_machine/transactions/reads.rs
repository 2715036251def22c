//! Reads of transactions and their intents at the applied position. The module `ranges` reads ranges.

use super::intents::decode_intent;
use crate::kv::state_machine::outcome::ApplyRejection;
use crate::kv::state_machine::value::ValueRecord;
use crate::kv::state_machine::{StateMachine, undecodable};
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StorageError, Store};
use fulcrum_types::{
    Direction, Fingerprint, KeyRange, Observed, Participant, ReadCheck, ReplicatedTime, TransactionId, TransactionState,
};

/// An intent that a read has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The transaction.
    pub id: TransactionId,
    /// Fingerprint of the transaction.
    pub fingerprint: Fingerprint,
    /// Its home group.
    pub home: Participant,
    /// The state that the key will have if the transaction commits, evaluated at the replicated time of the last
    /// applied entry.
    pub becomes: Observed,
}

impl StateMachine {
    /// Returns what this group knows about a transaction, as of the applied position.
    pub fn state_of(&self, store: &Store, id: TransactionId) -> Result<TransactionState, StorageError> {
        Ok(match self.transactions.record(store, id)? {
            Some(record) => record.state(),
            None if self.transactions.is_too_old(id, self.time) => TransactionState::Expired,
            None => TransactionState::NotSeen,
        })
    }

    /// Returns an error if a transaction that began at `begun_at_ms` is too old or too far in the future at `now`.
    ///
    /// To detect old transactions, the caller can pass the time of the last applied entry as `now`. To detect begin
    /// times in the future, the caller must pass the current time, because the applied time does not advance in a group
    /// without writes.
    pub fn check_transaction_age(&self, begun_at_ms: u64, now: ReplicatedTime) -> Result<(), ApplyRejection> {
        self.transactions.check_age(begun_at_ms, now)
    }

    /// Returns the intent on a key, if there is one.
    pub fn intent_on(&self, store: &Store, key: &[u8]) -> Result<Option<Intent>, StorageError> {
        if !self.transactions.has_intent(key) {
            return Ok(None);
        }
        let Some(stored) = store.get(Space::State, &self.transactions.intent_key(key))? else { return Ok(None) };

        let (id, record) = decode_intent(stored)?;
        let Some(prepared) = self.transactions.find_prepared(id) else {
            return Err(undecodable("intent", "its transaction is not prepared"));
        };
        let becomes = observed(record, self.expiry_clock.now());
        Ok(Some(Intent { id, fingerprint: prepared.fingerprint, home: prepared.home, becomes }))
    }

    /// Returns the first `limit` intents of a range, in a direction.
    pub fn intents_between(
        &self,
        store: &Store,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Bytes, Intent)>, StorageError> {
        let mut intents = Vec::new();
        for key in direction.order(self.transactions.open.locks().exclusive_in(range)) {
            if intents.len() == limit {
                break;
            }
            if let Some(intent) = self.intent_on(store, key)? {
                intents.push((key.clone(), intent));
            }
        }
        Ok(intents)
    }

    /// Returns a key's value and version, as a transaction reads them. See [`Observed::version`].
    pub fn observe(&mut self, store: &Store, key: &Bytes) -> Result<Observed, StorageError> {
        if let Some(record) = self.values.read_record(store, key)? {
            return Ok(observed(record, self.expiry_clock.now()));
        }

        // An intent commits with the version of its prepare, which is lower than that of the applied position.
        let writer = self.transactions.writer_of(key).and_then(|id| self.transactions.find_prepared(id));
        let applied = self.version_bases().version_at(self.position.index);
        Ok(Observed { version: writer.map_or(applied, |prepared| prepared.version_before()), value: None })
    }

    /// Whether the applied value of a key exists, and lasts beyond the replicated time `time`.
    pub fn has_value_at(&mut self, store: &Store, key: &[u8], time: ReplicatedTime) -> Result<bool, StorageError> {
        Ok(self.values.read_header(store, key)?.live_version(time).is_some())
    }

    /// Whether a key has stayed the same at all times since it was read. The caller must check for intents first.
    pub fn is_key_untouched(&mut self, store: &Store, read: &ReadCheck) -> Result<bool, StorageError> {
        self.values.is_untouched(store, read, self.expiry_clock.now())
    }
}

/// Converts a record to what a transaction reads. A deleted or expired key keeps its version.
fn observed(record: ValueRecord, now: ReplicatedTime) -> Observed {
    Observed { version: record.version, value: record.visible(now) }
}
