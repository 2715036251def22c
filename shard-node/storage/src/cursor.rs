//! Cursors: walks that lend their records.
//!
//! A record passes the merge of the runs, the changes in memory and the filters of the store. An owned record would
//! need an allocation and a move at each of these steps, which costs several times as much as finding it. A [`Cursor`]
//! leaves the record where it is, and only its final reader copies what it keeps.

use super::error::StorageError;
use super::reader::{BYTES_PER_WORK, Record, RecordIter};
use bytes::Bytes;
use fulcrum_types::Version;

/// A position in a walk. It begins before the first record. As an iterator, it returns copies of the records.
pub trait Cursor {
    /// Moves to the next record. Returns false at the end.
    fn advance(&mut self) -> Result<bool, StorageError>;

    /// Returns the current record.
    ///
    /// # Panics
    /// Can panic unless the last [`Cursor::advance`] has returned true.
    fn record(&self) -> RecordRef<'_>;
}

impl Iterator for dyn Cursor + '_ {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().map(|has_record| has_record.then(|| self.record().to_record())).transpose()
    }
}

/// A borrowed [`Record`].
#[derive(Clone, Copy)]
pub struct RecordRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// `None` if the key is deleted.
    pub value: Option<&'a [u8]>,
    /// The memory of the value, if it can be shared.
    pub(super) owner: Option<&'a Bytes>,
    /// See [`Record::overhead`].
    pub(super) overhead: usize,
    /// See [`Record::hidden`].
    pub hidden: Version,
}

impl<'a> RecordRef<'a> {
    pub(super) fn new(key: &'a [u8], value: Option<&'a [u8]>, owner: Option<&'a Bytes>) -> Self {
        Self { key, value, owner, overhead: 0, hidden: Version(0) }
    }

    /// Returns a part of the value, without a copy if possible.
    #[must_use]
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.owner.map_or_else(|| Bytes::copy_from_slice(part), |owner| owner.slice_ref(part))
    }

    pub(super) fn to_record(self) -> Record {
        let value = self.value.map(|value| self.share(value));
        Record { key: Bytes::copy_from_slice(self.key), value, overhead: self.overhead, hidden: self.hidden }
    }

    /// Size of the key and the value.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.map_or(0, <[u8]>::len)
    }

    /// The bytes that a walk has read for this record, including its older versions.
    pub(super) fn read_bytes(&self) -> usize {
        self.bytes() + self.overhead * BYTES_PER_WORK
    }

    /// The work of reading this record.
    #[must_use]
    #[inline]
    pub fn work(&self) -> usize {
        1 + self.overhead + self.bytes() / BYTES_PER_WORK
    }

    /// The part of the work that has not produced a value.
    #[must_use]
    #[inline]
    pub fn wasted(&self) -> usize {
        if self.value.is_some() { self.overhead } else { self.work() }
    }
}

/// Returns a cursor over owned records.
pub(super) fn cursor_over<'a>(records: impl Iterator<Item = Result<Record, StorageError>> + 'a) -> RecordIter<'a> {
    Box::new(Owned { records, current: None })
}

struct Owned<I> {
    records: I,
    current: Option<Record>,
}

impl<I: Iterator<Item = Result<Record, StorageError>>> Cursor for Owned<I> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        self.current = self.records.next().transpose()?;
        Ok(self.current.is_some())
    }

    fn record(&self) -> RecordRef<'_> {
        self.current.as_ref().expect("the cursor must be at a record").lend()
    }
}

/// Treats the records as deleted for which a function returns a version. It calls that function once for each record.
pub(super) struct Hiding<'a, F> {
    records: RecordIter<'a>,
    hidden_version: F,
    /// The result for the current record.
    hidden: Option<Version>,
}

impl<'a, F: Fn(&RecordRef<'_>) -> Option<Version>> Hiding<'a, F> {
    pub(super) fn new(records: RecordIter<'a>, hidden_version: F) -> Self {
        Self { records, hidden_version, hidden: None }
    }
}

impl<F: Fn(&RecordRef<'_>) -> Option<Version>> Cursor for Hiding<'_, F> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        let has_record = self.records.advance()?;
        if has_record {
            self.hidden = (self.hidden_version)(&self.records.record());
        }
        Ok(has_record)
    }

    fn record(&self) -> RecordRef<'_> {
        let Some(hidden) = self.hidden else { return self.records.record() };
        let record = self.records.record();
        let overhead = record.overhead + record.value.map_or(0, <[u8]>::len) / BYTES_PER_WORK;
        RecordRef { value: None, overhead, hidden, ..record }
    }
}
