//! Reads the pinned snapshot of a backup cut.
//!
//! A *cut* is the moment that a backup shows. A transaction can be prepared at that moment, so that its writes are
//! still *intents*. They belong in the backup only if the snapshot of the transaction's home group has its commit.
//!
//! [`PinnedState::page`] returns keys with their intents, and [`PinnedState::verdicts`] returns the decisions of a home
//! group. The backup reader combines the two.

use super::damaged;
use super::expiry_clock::ExpiryClock;
use super::limits::Limits;
use super::ownership::Ownership;
use super::place::Place;
use super::transactions::{TransactionRecord, decode_intent};
use super::value::Summary;
use bytes::Bytes;
use fulcrum_cluster::lock_queue;
use fulcrum_storage::{Generation, Reader, RecordIter, STATE_PREFIX, Space, StateKind, StorageError};
use fulcrum_types::{CutIntent, CutPage, CutVerdict, GroupId, ReplicatedTime, TransactionId, VersionedValue};
use std::iter::Peekable;

/// Maximum work for one page. A small record counts 1. This limits the duration of an event loop iteration.
const WORK_PER_PAGE: usize = 8_192;

/// The state of a group at a cut.
pub(crate) struct PinnedState<'a, R> {
    reader: &'a R,
    place: Place,
    limits: &'a Limits,
    /// Replicated time of the cut.
    time: ReplicatedTime,
}

impl<'a, R: Reader> PinnedState<'a, R> {
    pub(crate) fn new(
        reader: &'a R,
        group: GroupId,
        generation: Generation,
        limits: &'a Limits,
        time: ReplicatedTime,
    ) -> Self {
        Self { reader, place: Place { group, generation }, limits, time }
    }

    /// Returns one page of keys in order, beginning at `start`. A page holds about `max_bytes`, and at least one key if
    /// any is left. The value of a key and its intent are always on the same page.
    pub(crate) fn page(&self, start: &[u8], max_bytes: usize) -> Result<CutPage, StorageError> {
        let mut values = self.cursor(StateKind::Value, start);
        let mut intents = self.cursor(StateKind::Intent, start);
        let owned = Ownership::load(self.reader, self.place, self.limits)?.owned_slots();
        let now = ExpiryClock::load(self.reader, self.place, self.time)?.now();
        let mut page = CutPage { slots: owned.map(Box::new), ..CutPage::default() };
        let mut bytes = 0;

        // Merge both kinds of records by their keys.
        while let Some(key) = [values.next_key()?, intents.next_key()?].into_iter().flatten().min() {
            if bytes >= max_bytes || values.work + intents.work >= WORK_PER_PAGE {
                page.next = Some(key);
                break;
            }
            bytes += key.len();

            // A key can have a value, an intent, or both.
            if let Some(stored) = values.take(&key)?
                && let Some(row) = self.row(&key, stored, now)?
            {
                bytes += row.value.len();
                page.rows.push((key.clone(), row));
            }
            if let Some(stored) = intents.take(&key)? {
                bytes += stored.len();
                page.intents.push(self.intent(key, stored, now)?);
            }
        }
        Ok(page)
    }

    fn cursor(&self, kind: StateKind, start: &[u8]) -> RecordCursor<'a> {
        let records = self.reader.records(Space::State, &self.place.key(kind, start), &self.place.end(kind));
        RecordCursor { records: records.peekable(), work: 0 }
    }

    /// Returns the value of a key if it belongs in a backup. The queues of locks do not.
    fn row(&self, key: &Bytes, stored: Bytes, now: ReplicatedTime) -> Result<Option<VersionedValue>, StorageError> {
        if lock_queue::is_entry(key) {
            return Ok(None);
        }

        // The summary saves the read of a large value that has expired.
        if Summary::decode(stored.clone())?.live_version(now).is_none() {
            return Ok(None);
        }
        Ok(self.place.record(self.reader, key, stored)?.visible(now))
    }

    fn intent(&self, key: Bytes, stored: Bytes, now: ReplicatedTime) -> Result<CutIntent, StorageError> {
        let (id, record) = decode_intent(stored)?;
        let Some(TransactionRecord::Prepared(prepared)) = TransactionRecord::read(self.reader, self.place, id)? else {
            return Err(damaged("intent", "its transaction is not prepared"));
        };
        let becomes = record.visible(now);
        Ok(CutIntent { key, id, fingerprint: prepared.fingerprint, home: prepared.home, becomes })
    }

    /// Returns a home group's decisions for transactions that have intents in the pinned snapshots of other groups.
    pub(crate) fn verdicts(&self, ids: &[TransactionId]) -> Result<Vec<CutVerdict>, StorageError> {
        ids.iter().map(|id| self.verdict(*id)).collect()
    }

    /// The home group keeps the record of a commit while any participant may hold an intent. A missing record therefore
    /// means "not committed", but only up to the maximum transaction age. The participant's snapshot can be older than
    /// the home group's, and the record of an older transaction may have been removed between the two.
    fn verdict(&self, id: TransactionId) -> Result<CutVerdict, StorageError> {
        let is_too_old = self.time.0 > id.begun_at_ms.saturating_add(self.limits.max_transaction_age_ms());
        Ok(match TransactionRecord::read(self.reader, self.place, id)? {
            Some(TransactionRecord::Committed(commit)) => CutVerdict::Committed(commit.fingerprint),
            None if is_too_old => CutVerdict::Expired,
            Some(_) | None => CutVerdict::NotCommitted,
        })
    }
}

/// Walks over the records of one kind, and counts the work.
struct RecordCursor<'a> {
    records: Peekable<RecordIter<'a>>,
    work: usize,
}

impl RecordCursor<'_> {
    fn next_key(&mut self) -> Result<Option<Bytes>, StorageError> {
        match self.records.peek() {
            Some(Ok(record)) => Ok(Some(record.key.slice(STATE_PREFIX..))),
            Some(Err(error)) => Err(error.clone()),
            None => Ok(None),
        }
    }

    /// Consumes the next record if it belongs to `key`. Returns its value, unless the record is deleted.
    fn take(&mut self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let next = self.records.next_if(|next| matches!(next, Ok(record) if record.key[STATE_PREFIX..] == *key));
        let Some(record) = next.transpose()? else { return Ok(None) };
        self.work += record.work();
        Ok(record.value)
    }
}
