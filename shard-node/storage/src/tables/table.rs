//! A table: records in key order, in blocks under a tree of index blocks.
//!
//! An index block has one record per child, with the child's last key and its [`Handle`]. The record of a data block
//! also has a Bloom filter. All blocks pass through the cache, so a table needs no memory in proportion to its size.

use super::block::{Block, BlockBuilder, Handle, may_hold};
use super::file::FileWriter;
use super::files::{Access, TableFiles};
use crate::changes::group_of;
use crate::error::StorageError;
use crate::reader::Record;
use bytes::Bytes;
use fulcrum_types::range::successor;
use fulcrum_types::{Direction, GroupId, KeyRange};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// A block ends at this size. A value of this size has a block of its own.
const BLOCK_BYTES: usize = 4096;

/// A table in a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(crate) file: u64,
    /// The keys that count. Clears and merges narrow the range, and the other records stay in the file.
    pub(crate) keys: KeyRange,
    /// Offset of the first block. The root is the last one.
    start: u64,
    root: Handle,
    /// Number of index blocks between the root and a record, including the root.
    depth: usize,
    /// See [`FileSummary::users`](super::file::FileSummary::users).
    #[serde(skip)]
    pub(super) users: Arc<()>,
}

impl Table {
    /// The file and the offset of the table.
    pub(crate) fn id(&self) -> (u64, u64) {
        (self.file, self.start)
    }

    /// Size on disk, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.root.end() - self.start
    }

    pub(super) fn group(&self) -> GroupId {
        GroupId(group_of(&self.keys.start))
    }

    /// Returns the record of a key with this hash, if the table has one. The inner `None` is a tombstone.
    pub(super) fn find(
        &self,
        files: &TableFiles,
        (key, hash): (&[u8], u64),
        access: Access,
    ) -> Result<Option<Option<Bytes>>, StorageError> {
        let (mut handle, mut depth) = (self.root, self.depth);
        loop {
            let block = files.block(self, handle, access)?;
            let at = block.seek(key);
            if at == block.len() {
                return Ok(None);
            }
            if depth == 0 {
                return Ok((block.key(at) == key).then(|| block.value(at).map(|value| block.share(value))));
            }
            let (child, filter) = self.child(files, &block, at)?;
            if !may_hold(filter, hash) {
                return Ok(None);
            }
            (handle, depth) = (child, depth - 1);
        }
    }

    fn child<'a>(&self, files: &TableFiles, index: &'a Block, at: usize) -> Result<(Handle, &'a [u8]), StorageError> {
        index.value(at).and_then(Handle::decode).ok_or_else(|| files.unreadable(self, "an index block is malformed"))
    }

    /// Returns a record of the block that lies `offset` bytes into the table.
    pub(crate) fn sample(&self, files: &TableFiles, offset: u64) -> Result<Record, StorageError> {
        let mut block = files.block(self, self.root, Access::Maintenance)?;
        for _ in 0..self.depth {
            let ends_before =
                |at| self.child(files, &block, at).is_ok_and(|(child, _)| child.end() <= self.start + offset);
            let at = block.partition_point(ends_before).min(block.len() - 1);
            block = files.block(self, self.child(files, &block, at)?.0, Access::Maintenance)?;
        }
        Ok(record(&block, xxh3_64(&offset.to_be_bytes()) as usize % block.len()))
    }

    /// Returns the records of a range, including tombstones.
    pub(crate) fn walk<'a>(
        &'a self,
        files: &'a TableFiles,
        range: KeyRange,
        direction: Direction,
        access: Access,
    ) -> impl Iterator<Item = Result<Record, StorageError>> + use<'a> {
        let range = range.intersect(self.keys.clone());
        let mut child = (!range.is_empty()).then_some(self.root);
        // The blocks from the root down, each with the positions that are left.
        let mut path: Vec<(Block, Range<usize>)> = Vec::new();
        let mut next = move || loop {
            if let Some(handle) = child.take() {
                let block = files.block(self, handle, access)?;
                // The first child that ends beyond the range can still begin within it.
                let end = block.seek(&range.end) + usize::from(path.len() < self.depth);
                let positions = block.seek(&range.start)..end.min(block.len());
                path.push((block, positions));
            }
            let is_data = path.len() > self.depth;
            let Some((block, positions)) = path.last_mut() else {
                return Ok(None);
            };
            let position = direction.order(positions).next();
            match position {
                Some(at) if is_data => return Ok(Some(record(block, at))),
                Some(at) => child = Some(self.child(files, block, at)?.0),
                None => drop(path.pop()),
            }
        };
        std::iter::from_fn(move || next().transpose())
    }
}

fn record(block: &Block, at: usize) -> Record {
    Record::new(block.share(block.key(at)), block.value(at).map(|value| block.share(value)))
}

/// Writes one table to the end of a file.
pub(crate) struct TableWriter<'a> {
    file: &'a mut FileWriter,
    start: u64,
    compress: bool,
    first_key: Option<Bytes>,
    /// The open block of each level, data first.
    levels: Vec<BlockBuilder>,
    /// Hashes of the keys in the open data block.
    hashes: Vec<u64>,
}

impl<'a> TableWriter<'a> {
    pub(crate) fn new(file: &'a mut FileWriter, compress: bool) -> Self {
        let (start, levels) = (file.length(), vec![BlockBuilder::default()]);
        Self { file, start, compress, first_key: None, levels, hashes: Vec::new() }
    }

    /// Adds a record. Its key must be above all earlier keys.
    pub(crate) fn add(&mut self, record: &Record) -> io::Result<()> {
        self.first_key.get_or_insert_with(|| Bytes::copy_from_slice(&record.key));
        let open = &self.levels[0];
        if open.size() >= BLOCK_BYTES || (open.len() > 0 && record.bytes() >= BLOCK_BYTES) {
            self.close(0)?;
        }
        self.hashes.push(xxh3_64(&record.key));
        self.levels[0].add(&record.key, record.value.as_deref());
        Ok(())
    }

    /// Writes the open block of a level, and adds it to the level above.
    fn close(&mut self, level: usize) -> io::Result<()> {
        let last_key = self.levels[level].last_key().to_vec();
        let handle = self.levels[level].finish(self.compress && level == 0, |block| self.file.append(block))?;
        let value = handle.encode(&self.hashes);
        self.hashes.clear();
        match self.levels.get(level + 1) {
            None => self.levels.push(BlockBuilder::default()),
            // With long keys, an index block still needs several children.
            Some(parent) if parent.size() >= BLOCK_BYTES && parent.len() >= 8 => self.close(level + 1)?,
            Some(_) => {}
        }
        self.levels[level + 1].add(&last_key, Some(&value));
        Ok(())
    }

    /// Writes the open blocks. Returns `None` if the table has no record.
    pub(crate) fn finish(mut self) -> io::Result<Option<Table>> {
        let Some(first_key) = self.first_key.take() else {
            return Ok(None);
        };
        let keys = KeyRange::new(first_key, successor(self.levels[0].last_key()));
        let mut depth = 0;
        while depth + 1 < self.levels.len() {
            self.close(depth)?;
            depth += 1;
        }
        let root = self.levels[depth].finish(self.compress && depth == 0, |block| self.file.append(block))?;
        Ok(Some(Table { file: self.file.number, keys, start: self.start, root, depth, users: self.file.users.clone() }))
    }
}
