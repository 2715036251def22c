//! Collects the rows of one page of a scan, for the applied state and for pins.

use super::place::Place;
use super::value::Summary;
use bytes::{Bytes, BytesMut};
use fulcrum_storage::{BYTES_PER_WORK, Fetch, Reader, RecordRef, StorageError};
use fulcrum_types::{ScanQuery, VersionedValue};

/// Maximum work that one scan spends on records that it does not return. A small record counts 1.
pub(super) const SKIPPED_MAX: usize = 2_048;
/// The keys of a page share allocations of this size.
const KEY_BUFFER_BYTES: usize = 1024;

/// The result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// Rows in the direction of the scan.
    pub rows: Vec<(Bytes, VersionedValue)>,
    /// The boundary at which the scan ended. `None` if it reached the end of the range.
    pub next: Option<Bytes>,
}

impl Rows {
    /// Ends the page before an oversized row, unless the scan allows that row. The router scans many groups
    /// at once, so such rows could exhaust its memory.
    pub(crate) fn defer_oversized_row(&mut self, scan: &ScanQuery) {
        if let [(key, row)] = &self.rows[..]
            && key.len() + row.value.len() > scan.max_bytes as usize
            && !scan.allows_oversized(key)
        {
            *self = Self { rows: Vec::new(), next: Some(scan.direction.before(key)) };
        }
    }
}

/// A page that is being filled.
pub(super) struct OpenPage<'a> {
    scan: &'a ScanQuery,
    /// Whether `rows` stays empty, because only their number matters.
    only_counts: bool,
    rows: Vec<(Bytes, VersionedValue)>,
    count: usize,
    bytes: usize,
    keys: BytesMut,
}

impl<'a> OpenPage<'a> {
    /// Also tells the storage how far the walk will read.
    pub(super) fn new(scan: &'a ScanQuery) -> Self {
        // The values count as skipped work if the page has only keys. A scan also reads the row after its last one.
        let bytes = if scan.keys_only { 2 * SKIPPED_MAX * BYTES_PER_WORK } else { scan.max_bytes as usize };
        Fetch::announce(scan.limit as usize + 1, bytes);
        Self { scan, only_counts: false, rows: Vec::new(), count: 0, bytes: 0, keys: BytesMut::new() }
    }

    /// Returns a page that keeps no rows.
    pub(super) fn counting(scan: &'a ScanQuery) -> Self {
        Self { only_counts: true, ..Self::new(scan) }
    }

    /// Returns the size of a row in this page.
    pub(super) fn size_of(&self, key: &[u8], value_bytes: usize) -> usize {
        key.len() + if self.scan.keys_only { 0 } else { value_bytes }
    }

    /// Whether the page takes a further row of this size. Its first row may exceed the byte limit.
    pub(super) fn has_room(&self, row_bytes: usize) -> bool {
        let fits = self.count == 0 || self.bytes + row_bytes <= self.scan.max_bytes as usize;
        fits && self.count < self.scan.limit as usize
    }

    #[inline]
    pub(super) fn push(&mut self, key: &[u8], row: VersionedValue) {
        self.count += 1;
        self.bytes += key.len() + row.value.len();
        if self.only_counts {
            return;
        }

        if self.keys.capacity() < key.len() {
            self.keys = BytesMut::with_capacity(key.len().max(KEY_BUFFER_BYTES));
        }
        self.keys.extend_from_slice(key);
        self.rows.push((self.keys.split().freeze(), row));
    }

    /// Number of rows so far.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Ends the page at a boundary, or else at the end of the range.
    pub(super) fn end_at(self, next: Option<Bytes>) -> Rows {
        Rows { rows: self.rows, next }
    }
}

impl Place {
    /// Returns the row of a record that has a value, given its header. The value is empty with `keys_only`.
    #[inline]
    pub(super) fn row(
        self,
        reader: &impl Reader,
        keys_only: bool,
        key: &[u8],
        record: &RecordRef<'_>,
        header: &Summary,
    ) -> Result<VersionedValue, StorageError> {
        let value = if keys_only {
            Bytes::new()
        } else if header.is_large() {
            self.large_value(reader, key, header)?
        } else {
            let stored = record.value.unwrap_or_default();
            record.share(&stored[stored.len() - header.length.unwrap_or(0)..])
        };
        Ok(VersionedValue { value, version: header.version.unwrap_or_default(), expires_at_ms: header.due_ms })
    }
}
