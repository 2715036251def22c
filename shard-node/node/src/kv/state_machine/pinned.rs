//! Reads the pin of a consistent cut.
//!
//! A transaction can have committed before the cut, while its writes are still *intents* in the pin. The read names
//! the versions of these intents, which replace the values of their keys. All other intents are ignored.

use super::expiry_clock::ExpiryClock;
use super::limits::Limits;
use super::ownership::Ownership;
use super::page::{OpenPage, Rows, SKIPPED_MAX};
use super::place::Place;
use super::transactions::decode_intent;
use super::value::{Summary, ValueRecord};
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_BATCH_BYTES;
use fulcrum_cluster::locks;
use fulcrum_storage::{
    BYTES_PER_WORK, Generation, Reader, RecordIter, RecordRef, STATE_PREFIX, Space, StateKind, StorageError,
};
use fulcrum_types::{Answer, GroupId, ReplicatedTime, ScanQuery, SlotSet, TransactionId, Version, VersionedValue};
use std::cmp::Ordering;

/// The state of a group at a cut.
pub struct PinnedState<'a, R> {
    reader: &'a R,
    place: Place,
    /// The versions of the committed intents, in ascending order.
    committed: &'a [Version],
    /// The time of the expiry clock at the cut.
    now: ReplicatedTime,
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
        let mut page = OpenPage::new(scan);
        let next = self.fill(&mut page, limits, scan, slots)?;
        Ok(page.end_at(next))
    }

    /// Counts the rows that [`PinnedState::scan`] would return.
    pub(crate) fn count(
        &self,
        limits: &Limits,
        scan: &ScanQuery,
        slots: Option<SlotSet>,
    ) -> Result<Answer, StorageError> {
        let scan = ScanQuery { keys_only: true, ..scan.clone() };
        let mut page = OpenPage::counting(&scan);
        let next = self.fill(&mut page, limits, &scan, slots)?;
        Ok(Answer::Count { keys: page.count() as u32, next })
    }

    /// Adds rows to a page. Returns the boundary at which it ends, or `None` at the end of the range.
    fn fill(
        &self,
        page: &mut OpenPage<'_>,
        limits: &Limits,
        scan: &ScanQuery,
        slots: Option<SlotSet>,
    ) -> Result<Option<Bytes>, StorageError> {
        let ownership = Ownership::load(self.reader, self.place, limits)?;
        let is_wanted = |key: &[u8]| {
            !locks::is_hidden(key, &scan.range) && slots.is_none_or(|slots| slots.contains(ownership.slot_of(key)))
        };
        let mut values = self.walk(StateKind::Value, scan)?;
        let mut intents = if self.committed.is_empty() { None } else { self.walk(StateKind::Intent, scan)? };
        let mut skipped_work = 0;

        loop {
            // Merge values and intents by their keys.
            let mut value = values.as_ref().map(|values| values.record());
            let mut intent = intents.as_ref().map(|intents| intents.record());
            if let (Some(left), Some(right)) = (&value, &intent) {
                match scan.direction.compare(&left.key[STATE_PREFIX..], &right.key[STATE_PREFIX..]) {
                    Ordering::Less => intent = None,
                    Ordering::Greater => value = None,
                    Ordering::Equal => {}
                }
            }
            let Some(key) = value.as_ref().or(intent.as_ref()).map(|record| &record.key[STATE_PREFIX..]) else {
                return Ok(None);
            };

            let work = value.as_ref().map_or(0, RecordRef::work) + intent.as_ref().map_or(0, RecordRef::work);
            skipped_work += work;
            if is_wanted(key) {
                match self.add_row(page, scan, key, value.as_ref(), intent.as_ref())? {
                    Added::Nothing => {}
                    Added::Row { bytes } => skipped_work -= work.min(1 + bytes / BYTES_PER_WORK),
                    Added::NoRoom => return Ok(Some(scan.direction.before(key))),
                }
            }
            if skipped_work >= SKIPPED_MAX {
                return Ok(Some(scan.direction.after(key)));
            }

            let (has_value, has_intent) = (value.is_some(), intent.is_some());
            if has_value {
                advance(&mut values)?;
            }
            if has_intent {
                advance(&mut intents)?;
            }
        }
    }

    /// Returns a walk that is at the first record of a kind in the range, or `None` without any.
    fn walk(&self, kind: StateKind, scan: &ScanQuery) -> Result<Option<RecordIter<'a>>, StorageError> {
        let range = &scan.range;
        let end = if range.end.is_empty() { self.place.end(kind) } else { self.place.key(kind, &range.end) };
        let mut records = self.reader.walk(Space::State, &self.place.key(kind, &range.start), &end, scan.direction);
        Ok(records.advance()?.then_some(records))
    }

    /// Adds the value of a key at the cut to a page. Checks the size before it reads a large value.
    fn add_row(
        &self,
        page: &mut OpenPage<'_>,
        scan: &ScanQuery,
        key: &[u8],
        value: Option<&RecordRef<'_>>,
        intent: Option<&RecordRef<'_>>,
    ) -> Result<Added, StorageError> {
        if let Some(intent) = intent
            && let Some(record) = self.if_committed(intent.value.map(|stored| intent.share(stored)))?
        {
            let Some(row) = record.visible(self.now) else { return Ok(Added::Nothing) };
            let bytes = page.size_of(key, row.value.len());
            if !page.has_room(bytes) {
                return Ok(Added::NoRoom);
            }
            page.push(key, if scan.keys_only { VersionedValue { value: Bytes::new(), ..row } } else { row });
            return Ok(Added::Row { bytes });
        }

        let Some(record @ RecordRef { value: Some(stored), .. }) = value else { return Ok(Added::Nothing) };
        let header = Summary::decode_header(stored)?;
        if header.live_version(self.now).is_none() {
            return Ok(Added::Nothing);
        }
        let bytes = page.size_of(key, header.length.unwrap_or(0));
        if !page.has_room(bytes) {
            return Ok(Added::NoRoom);
        }
        page.push(key, self.place.row(self.reader, scan.keys_only, key, record, &header)?);
        Ok(Added::Row { bytes })
    }

    /// Returns the record of an intent whose transaction had committed.
    fn if_committed(&self, intent: Option<Bytes>) -> Result<Option<ValueRecord>, StorageError> {
        let record = intent.map(decode_intent).transpose()?.map(|(_, record)| record);
        Ok(record.filter(|record| self.committed.binary_search(&record.version).is_ok()))
    }
}

/// What a key has added to a page.
enum Added {
    /// The key has no value at the cut.
    Nothing,
    Row {
        bytes: usize,
    },
    NoRoom,
}

/// Moves a walk to its next record, and drops it at its end.
fn advance(walk: &mut Option<RecordIter<'_>>) -> Result<(), StorageError> {
    if let Some(records) = walk
        && !records.advance()?
    {
        *walk = None;
    }
    Ok(())
}
