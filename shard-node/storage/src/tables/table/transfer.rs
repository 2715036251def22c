//! Copies data blocks from the tables of one node to those of another, without encoding their records again.
//!
//! Index blocks and filters do not travel. The receiver builds its own, so it trusts no offset of the sender, and it
//! chooses a size of tables that suits its disk.

use super::{Table, TableWriter};
use crate::error::StorageError;
use crate::kept_slots::KeptSlots;
use crate::keys::{GENERATION_END, StateKind, TreeId};
use crate::reader::Record;
use crate::tables::block::{Block, Handle};
use crate::tables::{Access, FileWriter, TableFiles};
use bytes::Bytes;
use std::io;

/// Reads the visible data blocks of one table in order. It waits for the disk, and leaves the cache to requests.
pub(crate) struct BlockCursor {
    table: Table,
    /// The blocks with visible keys. Only the first and the last one can have other keys too.
    blocks: Vec<Handle>,
    next: usize,
}

/// What one step of a [`BlockCursor`] has read.
pub(crate) enum TablePiece {
    /// The visible records of the first or the last block.
    Records(Vec<Record>),
    /// Blocks as they are stored.
    Blocks(Vec<Bytes>),
}

impl BlockCursor {
    /// Reads the index of a table.
    pub(crate) fn open(table: Table, files: &TableFiles) -> Result<Self, StorageError> {
        let mut blocks = vec![table.root];
        for level in (1..=table.depth).rev() {
            for handle in std::mem::take(&mut blocks) {
                let index = table.block(files, handle, level, Access::Maintenance)?;
                let first = index.seek(table.stored_key(&table.keys.start));
                let last = index.seek(table.stored_key(&table.keys.end)).min(index.len() - 1);
                for position in first..=last {
                    blocks.push(table.child(files, &index, position)?.0);
                }
            }
        }
        Ok(Self { table, blocks, next: 0 })
    }

    /// Reads up to `limit_bytes`, and at least one block. Returns `None` at the end. An error skips nothing.
    pub(crate) fn read(&mut self, files: &TableFiles, limit_bytes: u64) -> Result<Option<TablePiece>, StorageError> {
        let Some(&first) = self.blocks.get(self.next) else { return Ok(None) };
        let before_last = &self.blocks[self.next..self.blocks.len() - 1];
        if self.next == 0 || before_last.is_empty() {
            let block = self.table.block(files, first, 0, Access::Maintenance)?;
            let records = (0..block.len()).map(|position| self.table.record(&block, position));
            let visible = records.filter(|record| self.table.keys.contains(&record.key)).collect();
            self.next += 1;
            return Ok(Some(TablePiece::Records(visible)));
        }

        let count = before_last.partition_point(|block| block.end() <= first.offset + limit_bytes).max(1);
        let stored = files.read_adjacent(self.table.location(), &before_last[..count])?;
        self.next += count;
        Ok(Some(TablePiece::Blocks(stored)))
    }
}

/// A data block from another node. Its records are whole, in order, and of known kinds.
pub(crate) struct ReceivedBlock {
    stored: Bytes,
    block: Block,
    state: TreeId,
}

impl ReceivedBlock {
    /// Returns `None` if the block is malformed.
    pub(crate) fn check(stored: Bytes, state: TreeId) -> Option<Self> {
        let block = Block::decode(stored.clone())?;
        let keys = || (0..block.len()).map(|position| block.key(position));
        let is_valid_key = |key: &[u8]| {
            let has_kind = key.first().copied().and_then(StateKind::from_tag).is_some();
            has_kind && u16::try_from(GENERATION_END + key.len()).is_ok()
        };
        let is_valid = keys().all(is_valid_key) && keys().is_sorted_by(|earlier, later| earlier < later);
        is_valid.then_some(Self { stored, block, state })
    }

    pub(crate) fn first(&self) -> Record {
        self.record(0)
    }

    pub(crate) fn last(&self) -> Record {
        self.record(self.block.len() - 1)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        (0..self.block.len()).map(|position| self.record(position))
    }

    /// Size without compression.
    pub(crate) fn bytes(&self) -> usize {
        self.block.size()
    }

    fn record(&self, position: usize) -> Record {
        let key = [&self.state.kept_slots_key()[..GENERATION_END], self.block.key(position)].concat();
        Record::new(key.into(), self.block.value(position).map(|value| self.block.share(value)))
    }
}

impl TableWriter<FileWriter> {
    /// Adds a block unchanged. Its keys must be above all earlier keys.
    pub(crate) fn add_block(&mut self, received: &ReceivedBlock) -> io::Result<()> {
        if self.first_key.is_none() {
            self.begin(&received.first().key);
        }
        self.close_block(0)?;

        let block = &received.block;
        for position in 0..block.len() {
            self.note_record(block.key(position), block.value(position));
        }
        let in_file = self.file.append(&received.stored)?;
        self.index_block(0, block.key(block.len() - 1), Handle { offset: in_file.offset - self.start, ..in_file })
    }

    pub(crate) fn file(&self) -> &FileWriter {
        &self.file
    }

    pub(crate) fn into_file(self) -> FileWriter {
        self.file
    }
}

impl Table {
    /// Records that the table has no orphaned values, which lie outside `kept`.
    pub(crate) fn without_orphaned_keys(self, kept: &KeptSlots) -> Self {
        Self { slots: kept.slots.len() as u16, ..self }
    }
}
