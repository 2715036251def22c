//! The interface for reads, and the unit in which they count their work.
//!
//! A *walk* iterates over a key range, and also returns the deleted records that it passes. *Work* estimates the cost
//! of a read: 1 for each record, plus 1 for each KiB. Callers add it up to bound their time on the event loop.

use super::cursor::{Cursor, RecordRef};
use super::error::StorageError;
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, Version};

/// Records in key order.
pub type RangeIter<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StorageError>> + 'a>;

/// Records in the direction of a walk, including deleted ones.
pub type RecordIter<'a> = Box<dyn Cursor + 'a>;

/// Reading this many bytes is one unit of work, like reading a small record.
pub const BYTES_PER_WORK: usize = 1_024;

/// The newest version of a key, as a walk finds it.
#[derive(Debug)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// `None` if the key is deleted.
    pub value: Option<Bytes>,
    /// The work of reading large values that the walk does not return. Until a merge drops the older versions of a key,
    /// each walk reads them too.
    pub overhead: usize,
    /// In a walk of [`Store::visible`](super::Store::visible): the highest version of this record, if it is hidden, and
    /// of the hidden records that the walk skips after it. Otherwise 0.
    pub hidden: Version,
}

impl Record {
    pub(super) fn new(key: Bytes, value: Option<Bytes>) -> Self {
        Self { key, value, overhead: 0, hidden: Version(0) }
    }

    pub(super) fn lend(&self) -> RecordRef<'_> {
        let Self { ref key, ref value, overhead, hidden } = *self;
        RecordRef { key, value: value.as_deref(), owner: value.as_ref(), overhead, hidden }
    }

    /// Size of the key and the value.
    pub(super) fn bytes(&self) -> usize {
        self.lend().bytes()
    }

    /// See [`RecordRef::work`].
    #[must_use]
    pub fn work(&self) -> usize {
        self.lend().work()
    }

    /// See [`RecordRef::wasted`].
    #[must_use]
    pub fn wasted(&self) -> usize {
        self.lend().wasted()
    }
}

/// Reads from the store or from a snapshot of it.
pub trait Reader {
    /// Returns the value of a key.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Returns the records from `start` (inclusive) to `end` (exclusive) in a direction. An empty `end` means no end.
    ///
    /// It also returns the deleted records that it passes, so that the caller can limit its work. The deleted records
    /// differ between replicas, so they must not affect replicated state.
    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a>;

    /// A forward [`Reader::walk`].
    fn records<'a>(&'a self, space: Space, start: &[u8], end: &[u8]) -> RecordIter<'a> {
        self.walk(space, start, end, Direction::Forward)
    }

    /// Like [`Reader::records`], without the deleted records.
    fn range<'a>(&'a self, space: Space, start: &[u8], end: &[u8]) -> RangeIter<'a> {
        Box::new(self.records(space, start, end).filter_map(|record| match record {
            Ok(Record { key, value: Some(value), .. }) => Some(Ok((key, value))),
            Ok(Record { value: None, .. }) => None,
            Err(error) => Some(Err(error)),
        }))
    }
}
