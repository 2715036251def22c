//! A table: records in key order, in blocks under a tree of index blocks.
//!
//! An index block has one record per child, with the child's last key and its [`Handle`]. Data blocks have level 0. A
//! record at level 2 also has a Bloom filter of all keys below it. The levels from 2 up take about 2 bytes per key, so
//! they can [stay in memory](super::cache). A lookup then reads two blocks if the table has the key, and else none.
//!
//! The writer puts each block after its children. A table of depth 2 thus looks like this in its file:
//!
//! ```text
//! | data | data | ... | index | data | ... | index | root |
//! ^ Table::start                                   ^ Table::root
//! ```
//!
//! The blocks depend neither on their place nor on their owner, so several trees can list one table. Offsets count from
//! the start of the table, and the keys of a state omit their group and generation.

mod transfer;
mod walk;

pub(crate) use transfer::{BlockCursor, ReceivedBlock, TablePiece};
pub(crate) use walk::RunCursor;

use super::block::{BLOCK_BYTES, Block, BlockBuilder, Compression, Handle, may_hold};
use super::cache::BlockKind;
use super::file::FileWriter;
use super::files::{Access, TableFiles, TableLocation};
use crate::cursor::RecordRef;
use crate::error::StorageError;
use crate::fetch::FileOffset;
use crate::kept_slots::KeptSlots;
use crate::keys::{GENERATION_END, StateKind, TreeId, group_of};
use crate::reader::Record;
use crate::space::Space;
use bytes::Bytes;
use fulcrum_types::range::successor;
use fulcrum_types::{GroupId, KeyRange, SLOTS};
use serde::{Deserialize, Serialize};
use std::borrow::BorrowMut;
use std::io;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// An index block has at least this many children, even if their keys are long.
const CHILDREN_MIN: usize = 8;
/// The level of the index blocks that have filters.
const FILTER_LEVEL: usize = 2;
/// A filter ends at this many keys, so that small records do not make its block large.
const FILTER_KEYS: usize = 1024;
/// No writer comes near these limits. They keep sums of sizes from overflowing, and walks from running without end.
const FILE_BYTES_MAX: u64 = 1 << 40;
const DEPTH_MAX: usize = 16;

/// The result of looking up a key.
pub(crate) enum Lookup {
    /// The key has no record here. An older table may have one.
    Absent,
    /// The key is deleted, whatever older tables hold.
    Tombstone,
    Value(Bytes),
}

/// A table in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    /// The number of the file.
    pub(crate) file: u64,
    /// The keys that reads can see. Clears and merges narrow the range, and the other records stay in the file.
    pub(crate) keys: KeyRange,
    /// Offset of the first block. The root is the last one.
    start: u64,
    root: Handle,
    /// Number of index blocks between the root and a record, including the root.
    depth: usize,
    /// The blocks omit this many bytes at the start of each key. Both bounds of `keys` begin with these bytes.
    prefix_bytes: usize,
    /// Number of slots that the writer has kept. States only lose slots, so one with fewer has orphaned keys here.
    slots: u16,
    /// Size of the [bookkeeping](StateKind::is_bookkeeping) records, without compression.
    bookkeeping_bytes: u64,
    /// See [`FileSummary::users`](super::file::FileSummary::users).
    #[serde(skip)]
    pub(super) users: Arc<()>,
}

impl Table {
    /// The file and the offset of the table.
    pub(crate) fn id(&self) -> FileOffset {
        FileOffset { file: self.file, offset: self.start }
    }

    /// Whether the offsets and the depth of a decoded table are possible.
    pub(super) fn is_valid(&self) -> bool {
        let has_prefix =
            self.keys.start.get(..self.prefix_bytes).is_some_and(|prefix| self.keys.end.starts_with(prefix));
        has_prefix && self.start.max(self.root.end()) <= FILE_BYTES_MAX && self.depth <= DEPTH_MAX
    }

    /// Returns the table as the tree `owner` lists it.
    pub(crate) fn listed_by(mut self, owner: TreeId) -> Self {
        if self.prefix_bytes > 0 {
            self.keys = KeyRange::new(owner.adopt_key(&self.keys.start), owner.adopt_key(&self.keys.end));
        }
        self
    }

    /// Estimates the size of the records that are orphaned in a state with this many slots. It is 0 only without any.
    pub(crate) fn orphaned_bytes(&self, kept_slots: usize) -> u64 {
        let slots = u64::from(self.slots);
        (self.bytes() * slots.saturating_sub(kept_slots as u64)).div_ceil(slots.max(1))
    }

    /// Estimates the size of the records that a split copies, including garbage.
    pub(crate) fn bookkeeping_bytes(&self) -> u64 {
        self.bookkeeping_bytes.min(self.bytes())
    }

    /// Returns a key within the bounds of the table as the blocks store it.
    fn stored_key<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        &key[self.prefix_bytes..]
    }

    /// The bytes that the blocks omit.
    fn prefix(&self) -> &[u8] {
        &self.keys.start[..self.prefix_bytes]
    }

    /// Returns a record of a data block.
    fn record(&self, block: &Block, position: usize) -> Record {
        let key = [self.prefix(), block.key(position)].concat();
        Record::new(key.into(), block.value(position).map(|value| block.share(value)))
    }

    /// Size on disk, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.root.end()
    }

    fn location(&self) -> TableLocation {
        TableLocation { id: self.id(), group: GroupId(group_of(&self.keys.start)) }
    }

    fn kind_of_level(&self, level: usize) -> BlockKind {
        // Only the tables of a state have a prefix.
        match level {
            _ if self.prefix_bytes == 0 => BlockKind::Log,
            FILTER_LEVEL.. => BlockKind::Filter,
            _ => BlockKind::Data,
        }
    }

    /// Returns a block of this level, from the cache if possible.
    fn block(&self, files: &TableFiles, handle: Handle, level: usize, access: Access) -> Result<Block, StorageError> {
        let kind = self.kind_of_level(level);
        match files.cached_block(self.location(), handle, kind, access) {
            Some(block) => Ok(block),
            None => files.read_block(self.location(), handle, kind, access),
        }
    }

    /// Looks up a key within the bounds of the table.
    pub(super) fn find(&self, files: &TableFiles, key: &[u8], access: Access) -> Result<Lookup, StorageError> {
        let key = self.stored_key(key);
        let hash = xxh3_64(key);

        // Descend through the index to the only data block that can have the key.
        let mut block = self.block(files, self.root, self.depth, access)?;
        for level in (0..self.depth).rev() {
            let position = block.seek(key);
            if position == block.len() {
                return Ok(Lookup::Absent);
            }
            let (child, filter) = self.child(files, &block, position)?;
            if !may_hold(filter, hash) {
                return Ok(Lookup::Absent);
            }
            block = self.block(files, child, level, access)?;
        }

        let position = block.seek(key);
        if position == block.len() || block.key(position) != key {
            return Ok(Lookup::Absent);
        }
        match block.value(position) {
            Some(value) => Ok(Lookup::Value(block.share(value))),
            None => Ok(Lookup::Tombstone),
        }
    }

    /// Returns the place and the filter of a child of an index block.
    fn child<'a>(
        &self,
        files: &TableFiles,
        index: &'a Block,
        position: usize,
    ) -> Result<(Handle, &'a [u8]), StorageError> {
        index
            .value(position)
            .and_then(Handle::decode)
            .ok_or_else(|| files.report_unreadable(self.location(), "an index block is malformed"))
    }

    /// Size of the blocks before the first key that reads can see.
    pub(crate) fn skipped_bytes(&self, files: &TableFiles) -> Result<u64, StorageError> {
        let mut handle = self.root;
        for level in (1..=self.depth).rev() {
            let block = self.block(files, handle, level, Access::Maintenance)?;
            let position = block.seek(self.stored_key(&self.keys.start)).min(block.len() - 1);
            (handle, _) = self.child(files, &block, position)?;
        }
        Ok(handle.offset)
    }

    /// Returns a record of the block that lies `offset` bytes into the table.
    pub(crate) fn sample(&self, files: &TableFiles, offset: u64) -> Result<Record, StorageError> {
        let mut block = self.block(files, self.root, self.depth, Access::Maintenance)?;

        // Descend into the first child that ends beyond the offset.
        for level in (0..self.depth).rev() {
            let ends_before =
                |position| self.child(files, &block, position).is_ok_and(|(child, _)| child.end() <= offset);
            let position = block.partition_point(ends_before).min(block.len() - 1);
            let (child, _) = self.child(files, &block, position)?;
            block = self.block(files, child, level, Access::Maintenance)?;
        }

        // The hash spreads the samples over the bytes of a block. Small records must not hide a large one.
        let position = block.position_at(xxh3_64(&offset.to_be_bytes()) as usize);
        Ok(self.record(&block, position))
    }

    /// Returns the start and the end of the table's keys within a range.
    fn bounds_within<'a>(&'a self, range: &'a KeyRange) -> (&'a [u8], &'a [u8]) {
        let start = std::cmp::max(&range.start, &self.keys.start);
        let end = if range.end.is_empty() { &self.keys.end } else { std::cmp::min(&range.end, &self.keys.end) };
        (&start[..], &end[..])
    }
}

/// Writes one table to the end of a file, which it owns or borrows.
pub(crate) struct TableWriter<F> {
    file: F,
    start: u64,
    compression: Compression,
    space: Space,
    kept: Option<KeptSlots>,
    first_key: Option<Bytes>,
    /// See [`Table::prefix_bytes`].
    prefix_bytes: usize,
    /// The open block of each level, data first.
    levels: Vec<BlockBuilder>,
    /// Hashes of the keys that have no filter yet.
    hashes: Vec<u64>,
    /// How many of them are below the open block of level 1. The others are in the last data block.
    indexed_keys: usize,
    bookkeeping_bytes: u64,
}

impl<F: BorrowMut<FileWriter>> TableWriter<F> {
    /// Begins a table for a tree of `space`. It leaves out the orphaned keys, which lie outside `kept`.
    pub(crate) fn new(file: F, compression: Compression, space: Space, kept: Option<KeptSlots>) -> Self {
        let start = file.borrow().length();
        let levels = vec![BlockBuilder::default()];
        Self {
            file,
            start,
            compression,
            space,
            kept,
            first_key: None,
            prefix_bytes: 0,
            levels,
            hashes: Vec::new(),
            indexed_keys: 0,
            bookkeeping_bytes: 0,
        }
    }

    /// Adds a record. Its key must be above all earlier keys.
    pub(crate) fn add(&mut self, record: RecordRef<'_>) -> io::Result<()> {
        if self.kept.as_ref().is_some_and(|kept| kept.is_orphaned(record.key)) {
            return Ok(());
        }
        if self.first_key.is_none() {
            self.begin(record.key);
        }

        let open = &self.levels[0];
        let needs_own_block = open.len() > 0 && record.bytes() >= BLOCK_BYTES;
        if open.size() >= BLOCK_BYTES || needs_own_block {
            self.close_block(0)?;
        }

        let key = &record.key[self.prefix_bytes..];
        self.note_record(key, record.value);
        self.levels[0].add(key, record.value);
        Ok(())
    }

    /// Adds a record to the next filter and to the sizes. `key` omits the prefix.
    fn note_record(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.hashes.push(xxh3_64(key));
        if self.prefix_bytes > 0 && key.first().copied().is_some_and(StateKind::is_bookkeeping) {
            self.bookkeeping_bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
        }
    }

    fn begin(&mut self, first_key: &[u8]) {
        self.first_key = Some(Bytes::copy_from_slice(first_key));
        let has_prefix = self.space == Space::State && first_key.len() >= GENERATION_END;
        self.prefix_bytes = if has_prefix { GENERATION_END } else { 0 };
    }

    /// Writes the open block of a level, unless it is empty, and adds it to the level above.
    fn close_block(&mut self, level: usize) -> io::Result<()> {
        if self.levels[level].len() == 0 {
            return Ok(());
        }
        let last_key = self.levels[level].last_key().to_vec();
        let handle = self.write_block(level)?;
        self.index_block(level, &last_key, handle)
    }

    /// Adds a written block of a level to the level above.
    fn index_block(&mut self, level: usize, last_key: &[u8], handle: Handle) -> io::Result<()> {
        let filtered_keys = if level + 1 == FILTER_LEVEL { std::mem::take(&mut self.indexed_keys) } else { 0 };
        let value = handle.encode(self.hashes.drain(..filtered_keys).as_slice());

        // The parent must exist and have room.
        let is_filter_full = self.indexed_keys >= FILTER_KEYS;
        match self.levels.get(level + 1) {
            None => self.levels.push(BlockBuilder::default()),
            Some(parent) if is_filter_full || (parent.size() >= BLOCK_BYTES && parent.len() >= CHILDREN_MIN) => {
                self.close_block(level + 1)?
            }
            Some(_) => {}
        }
        self.levels[level + 1].add(last_key, Some(&value));
        if level == 0 {
            self.indexed_keys = self.hashes.len();
        }
        Ok(())
    }

    /// Writes the open block of a level. Index blocks are never compressed.
    fn write_block(&mut self, level: usize) -> io::Result<Handle> {
        let compression = if level == 0 { self.compression } else { Compression::None };
        let in_file = self.levels[level].finish(compression, |block| self.file.borrow_mut().append(block))?;
        Ok(Handle { offset: in_file.offset - self.start, ..in_file })
    }

    /// Writes the open blocks. Returns `None` if the table has no record.
    pub(crate) fn finish(&mut self) -> io::Result<Option<Table>> {
        let Some(first_key) = self.first_key.take() else {
            return Ok(None);
        };
        // After a received block, only the index has the last key.
        let lowest_open = &self.levels[usize::from(self.levels[0].len() == 0)];
        let last_key = [&first_key[..self.prefix_bytes], lowest_open.last_key()].concat();
        let keys = KeyRange::new(first_key, successor(&last_key));

        // Closing a level can add another. The block of the top level is the root. A table with an index has filters.
        let mut depth = 0;
        while depth + 1 < self.levels.len() || depth + 1 == FILTER_LEVEL {
            self.close_block(depth)?;
            depth += 1;
        }
        let root = self.write_block(depth)?;

        Ok(Some(Table {
            file: self.file.borrow().number,
            keys,
            start: self.start,
            root,
            depth,
            prefix_bytes: self.prefix_bytes,
            slots: self.kept.map_or(SLOTS, |kept| kept.slots.len() as u16),
            bookkeeping_bytes: self.bookkeeping_bytes,
            users: self.file.borrow().users.clone(),
        }))
    }
}
