//! Reads the pin of a consistent cut.
//!
//! A transaction can have committed before the cut, while its writes are still *intents* in the pin. The read names
//! the versions of these intents, which replace the values of their keys. All other intents are ignored.

use super::expiry_clock::ExpiryClock;
use super::limits::Limits;
use super::ownership::Ownership;
use super::place::Place;
use super::read::{Rows, SKIPPED_MAX};
use super::transactions::decode_intent;
use super::value::{Summary, ValueRecord};
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_BATCH_BYTES;
use fulcrum_cluster::locks;
use fulcrum_storage::{
    BYTES_PER_WORK, Generation, Reader, Record, RecordIter, STATE_PREFIX, Space, StateKind, StorageError,
};
use fulcrum_types::{GroupId, ReplicatedTime, ScanQuery, SlotSet, TransactionId, Version, VersionedValue};

/// The state of a group at a cut.
pub struct PinnedState<'a, R> {
    reader: &'a R,
    place: Place,
    /// The versions of the committed intents, in ascending order.
    committed: &'a [Version],
    /// The time of the expiry clock at the cut.
    now: ReplicatedTime,
}

/// The records of one key.
struct KeyRecords {
    key: Bytes,
    value: Option<Bytes>,
    intent: Option<Bytes>,
    /// The work of reading them.
    work: usize,
}

/// A key that has a value at the cut. Its size is known before a large value is read.
enum FoundRow {
    Complete(VersionedValue),
    Stored { record: Bytes, length: usize },
}

impl FoundRow {
    fn length(&self) -> usize {
        match self {
            Self::Complete(row) => row.value.len(),
            Self::Stored { length, .. } => *length,
        }
    }
}

impl<'a, R: Reader> PinnedState<'a, R> {
    /// `time` is the replicated time of the cut.
    pub fn open(
        reader: &'a R,
        group: GroupId,
        generation: Generation,
        time: ReplicatedTime,
        committed: &'a [Version],
    ) -> Result<Self, StorageError> {
        let place = Place { group, generation };
        Ok(Self { reader, place, committed, now: ExpiryClock::load(reader, place, time)?.now() })
    }

    /// Returns the first values that fit into a response.
    pub fn get(&self, keys: &[Bytes]) -> Result<Vec<Option<VersionedValue>>, StorageError> {
        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let value = match self.get_one(key) {
                // The read will be repeated. Continue, so that the blocks of the other keys are loaded in parallel.
                Err(StorageError::NotInMemory) => None,
                found => found?,
            };
            bytes += value.as_ref().map_or(0, |found| found.value.len());
            if bytes > MAX_BATCH_BYTES {
                break;
            }
            values.push(value);
        }
        Ok(values)
    }

    /// Returns one of these transactions that has an intent on one of the keys.
    pub(crate) fn writer_among(
        &self,
        ids: &[TransactionId],
        keys: &[Bytes],
    ) -> Result<Option<TransactionId>, StorageError> {
        if ids.is_empty() {
            return Ok(None);
        }
        for key in keys {
            let intent = self.reader.get(Space::State, &self.place.key(StateKind::Intent, key))?;
            if let Some((id, _)) = intent.map(decode_intent).transpose()?.filter(|(id, _)| ids.contains(id)) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    fn get_one(&self, key: &[u8]) -> Result<Option<VersionedValue>, StorageError> {
        let read = |kind| self.reader.get(Space::State, &self.place.key(kind, key));
        if !self.committed.is_empty()
            && let Some(record) = self.if_committed(read(StateKind::Intent)?)?
        {
            return Ok(record.visible(self.now));
        }
        let Some(stored) = read(StateKind::Value)? else { return Ok(None) };
        Ok(self.place.record(self.reader, key, stored)?.visible(self.now))
    }

    /// Returns one page of a scan, by the rules of [`StateMachine::scan`](super::StateMachine::scan).
    pub(crate) fn scan(&self, limits: &Limits, scan: &ScanQuery, slots: Option<SlotSet>) -> Result<Rows, StorageError> {
        let ownership = Ownership::load(self.reader, self.place, limits)?;
        let is_wanted = |key: &Bytes| {
            !locks::is_hidden(key, &scan.range) && slots.is_none_or(|slots| slots.contains(ownership.slot_of(key)))
        };
        let mut values = self.cursor(StateKind::Value, scan)?;
        let mut intents = self.cursor(StateKind::Intent, scan)?;
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut skipped_work = 0;

        while let Some(KeyRecords { key, value, intent, work }) = next_key(scan, &mut values, &mut intents)? {
            skipped_work += work;
            if is_wanted(&key)
                && let Some(found) = self.find_row(scan, value, intent)?
            {
                let row_bytes = key.len() + found.length();
                bytes += row_bytes;
                if rows.len() == scan.limit as usize || (bytes > scan.max_bytes as usize && !rows.is_empty()) {
                    return Ok(Rows { rows, next: Some(scan.direction.before(&key)) });
                }
                skipped_work -= work.min(1 + row_bytes / BYTES_PER_WORK);
                let row = match found {
                    FoundRow::Complete(row) => Some(row),
                    FoundRow::Stored { record, .. } => self.place.record(self.reader, &key, record)?.visible(self.now),
                };
                rows.extend(row.map(|row| (key.clone(), row)));
            }
            if skipped_work >= SKIPPED_MAX {
                return Ok(Rows { rows, next: Some(scan.direction.after(&key)) });
            }
        }
        Ok(Rows { rows, next: None })
    }

    fn cursor(&self, kind: StateKind, scan: &ScanQuery) -> Result<RecordCursor<'a>, StorageError> {
        if kind == StateKind::Intent && self.committed.is_empty() {
            return Ok(RecordCursor { next: None, rest: Box::new(std::iter::empty()) });
        }
        let range = &scan.range;
        let end = if range.end.is_empty() { self.place.end(kind) } else { self.place.key(kind, &range.end) };
        let mut rest = self.reader.walk(Space::State, &self.place.key(kind, &range.start), &end, scan.direction);
        Ok(RecordCursor { next: rest.next().transpose()?, rest })
    }

    /// Returns the value of a key at the cut. It is empty if the scan wants only keys.
    fn find_row(
        &self,
        scan: &ScanQuery,
        value: Option<Bytes>,
        intent: Option<Bytes>,
    ) -> Result<Option<FoundRow>, StorageError> {
        if let Some(record) = self.if_committed(intent)? {
            let strip = |row| if scan.keys_only { VersionedValue { value: Bytes::new(), ..row } } else { row };
            return Ok(record.visible(self.now).map(strip).map(FoundRow::Complete));
        }

        let Some(record) = value else { return Ok(None) };
        let summary = Summary::decode(record.clone())?;
        let Some(version) = summary.live_version(self.now) else { return Ok(None) };
        Ok(Some(if scan.keys_only {
            FoundRow::Complete(VersionedValue { value: Bytes::new(), version, expires_at_ms: summary.due_ms })
        } else {
            FoundRow::Stored { record, length: summary.length.unwrap_or(0) }
        }))
    }

    /// Returns the record of an intent whose transaction had committed.
    fn if_committed(&self, intent: Option<Bytes>) -> Result<Option<ValueRecord>, StorageError> {
        let record = intent.map(decode_intent).transpose()?.map(|(_, record)| record);
        Ok(record.filter(|record| self.committed.binary_search(&record.version).is_ok()))
    }
}

/// Walks over the records of one kind.
struct RecordCursor<'a> {
    next: Option<Record>,
    rest: RecordIter<'a>,
}

impl RecordCursor<'_> {
    /// Consumes the next record if it belongs to `key`, and counts its work. Returns its value, unless it is deleted.
    fn take(&mut self, key: &[u8], work: &mut usize) -> Result<Option<Bytes>, StorageError> {
        let Some(record) = self.next.take_if(|next| next.key[STATE_PREFIX..] == *key) else { return Ok(None) };
        self.next = self.rest.next().transpose()?;
        *work += record.work();
        Ok(record.value)
    }
}

/// Merges values and intents by their keys.
fn next_key(
    scan: &ScanQuery,
    values: &mut RecordCursor<'_>,
    intents: &mut RecordCursor<'_>,
) -> Result<Option<KeyRecords>, StorageError> {
    let candidates = values.next.iter().chain(&intents.next);
    let first = candidates.min_by(|a, b| scan.direction.compare(&a.key[STATE_PREFIX..], &b.key[STATE_PREFIX..]));
    let Some(key) = first.map(|record| record.key.slice(STATE_PREFIX..)) else { return Ok(None) };

    let mut work = 0;
    let value = values.take(&key, &mut work)?;
    let intent = intents.take(&key, &mut work)?;
    Ok(Some(KeyRecords { key, value, intent, work }))
}
