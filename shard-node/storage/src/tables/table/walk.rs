//! Walks over the records of one run, block by block.
//!
//! A long walk reads adjacent data blocks as one [`Extent`], because a system call costs more than the copy of a block.
//! An extent is as long as the blocks that the walk has passed, so the walk reads at most twice what it needs.

use super::Table;
use crate::cursor::{Cursor, RecordRef};
use crate::error::StorageError;
use crate::tables::block::{BLOCK_BYTES, Block, Handle};
use crate::tables::files::{Access, Extent, TableFiles};
use fulcrum_types::{Direction, KeyRange};
use std::borrow::Borrow;
use std::ops::Range;

/// Limits of the length of an extent.
const EXTENT_BYTES_MIN: u64 = 2 * BLOCK_BYTES as u64;
const EXTENT_BYTES_MAX: u64 = 128 * 1024;

/// A depth-first walk over the blocks of tables with disjoint keys. It includes tombstones.
pub(crate) struct RunCursor<'a, R> {
    table: &'a Table,
    later_tables: std::slice::Iter<'a, Table>,
    files: &'a TableFiles,
    range: R,
    direction: Direction,
    access: Access,
    /// The block to enter before the next record.
    next_block: Option<Handle>,
    /// The blocks from the root down, each with the positions that are left.
    path: Vec<(Block, Range<usize>)>,
    extent: Extent,
    /// Size of the data blocks that the walk has entered since its start, or since an extent was not readable.
    passed_bytes: u64,
    /// The whole key of the current record, and the place of its value in the last block of `path`.
    key: Vec<u8>,
    value: Option<Range<usize>>,
}

impl<'a, R: Borrow<KeyRange>> RunCursor<'a, R> {
    /// Returns `None` without tables. They must be in key order.
    pub(crate) fn new(
        tables: &'a [Table],
        files: &'a TableFiles,
        range: R,
        direction: Direction,
        access: Access,
    ) -> Option<Self> {
        Some(Self {
            table: tables.first()?,
            later_tables: tables.iter(),
            files,
            range,
            direction,
            access,
            next_block: None,
            path: Vec::new(),
            extent: Extent::default(),
            passed_bytes: 0,
            key: Vec::new(),
            value: None,
        })
    }

    /// The key of the last record, also after an error. It is empty before the first one.
    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Continues with the next table. Returns false if none is left.
    fn open_table(&mut self) -> bool {
        let Some(table) = self.direction.order(&mut self.later_tables).next() else { return false };
        let (start, end) = table.bounds_within(self.range.borrow());
        self.next_block = (start < end).then_some(table.root);
        self.table = table;
        self.extent = Extent::default();
        true
    }

    /// Reads a block, and adds it to the path.
    fn enter(&mut self, handle: Handle) -> Result<(), StorageError> {
        let level = self.table.depth - self.path.len();
        let block = if level == 0 {
            self.data_block(handle)?
        } else {
            self.table.block(self.files, handle, level, self.access)?
        };
        let (start_key, end_key) = self.table.bounds_within(self.range.borrow());
        let (start_key, end_key) = (self.table.stored_key(start_key), self.table.stored_key(end_key));

        // Most blocks of a long walk lie wholly within its range, and need no search.
        let count = block.len();
        if level == 0 && !self.key.is_empty() && block.key(0) >= start_key && block.key(count - 1) < end_key {
            self.path.push((block, 0..count));
            return Ok(());
        }

        // A short range ends within the next two records, which saves the second search.
        let start = block.seek(start_key);
        let near_end = (start..count).take(2).find(|position| block.key(*position) >= end_key);
        let mut end = near_end.unwrap_or_else(|| block.seek(end_key));

        // The first child that ends beyond the range can still begin within it.
        if level > 0 && end < count {
            end += 1;
        }

        self.path.push((block, start..end));
        Ok(())
    }

    fn data_block(&mut self, handle: Handle) -> Result<Block, StorageError> {
        let Self { table, files, access, .. } = *self;
        let extent_bytes = self.passed_bytes.min(EXTENT_BYTES_MAX);
        self.passed_bytes += u64::from(handle.length);

        let kind = table.kind_of_level(0);
        if let Some(block) = files.cached_block(table.location(), handle, kind, access) {
            return Ok(block);
        }

        let mut stored = self.extent.block(handle);
        if stored.is_none()
            && extent_bytes >= EXTENT_BYTES_MIN
            && let Some(place) = self.place_from(handle, extent_bytes)
        {
            self.extent = files.read_extent(table.location(), place, access);
            stored = self.extent.block(handle);
            if stored.is_none() {
                self.passed_bytes = 0;
            }
        }
        match stored {
            Some(stored) => {
                files.block_of_extent(table.location(), handle, stored, kind, access, extent_bytes == EXTENT_BYTES_MAX)
            }
            None => files.read_block(table.location(), handle, kind, access),
        }
    }

    /// Returns the place of a data block and of up to `bytes` after it in the walk. `None` if its parent has no further
    /// block in the range.
    fn place_from(&self, first: Handle, bytes: u64) -> Option<Range<u64>> {
        let (index, positions) = self.path.last()?;
        let position =
            if self.direction == Direction::Forward { positions.clone().next_back() } else { positions.clone().next() };
        let (last, _) = Handle::decode(index.value(position?)?)?;
        Some(match self.direction {
            Direction::Forward => first.offset..last.end().min(first.end().saturating_add(bytes)),
            Direction::Reverse => last.offset.clamp(first.offset.saturating_sub(bytes), first.offset)..first.end(),
        })
    }
}

impl<R: Borrow<KeyRange>> Cursor for RunCursor<'_, R> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        loop {
            if let Some(handle) = self.next_block.take() {
                self.enter(handle)?;
            }

            // Take the next position of the lowest block. If it has none left, return to its parent.
            let is_data = self.path.len() > self.table.depth;
            let Some((block, positions)) = self.path.last_mut() else {
                if self.open_table() {
                    continue;
                }
                return Ok(false);
            };
            let Some(position) = self.direction.order(positions).next() else {
                self.path.pop();
                continue;
            };

            // In a data block, the position is a record. In an index block, it is the child to enter next.
            if is_data {
                let (key, value) = block.record(position);
                self.key.clear();
                self.key.extend_from_slice(self.table.prefix());
                self.key.extend_from_slice(key);
                self.value = value;
                return Ok(true);
            }
            let (child, _) = self.table.child(self.files, block, position)?;
            self.next_block = Some(child);
        }
    }

    fn record(&self) -> RecordRef<'_> {
        let (block, _) = self.path.last().expect("the cursor must be at a record");
        RecordRef::new(&self.key, self.value.clone().map(|place| &block.bytes()[place]), Some(block.bytes()))
    }
}
