//! Reads the blocks of table files, through one cache and one set of open files for all trees.
//!
//! A read checks the block cache first. The event loop then tries the page cache of the operating system, because it
//! should not wait for the disk (see [`Access`]).
//!
//! Reads also record [`Damage`]. A block with a wrong checksum is restored from the parity of its file, and maintenance
//! later rewrites the file. If parity cannot restore the block, its table is *unreadable*, and the replica needs
//! the data of a peer.

use super::block::{Block, Handle};
use super::cache::{BlockCache, BlockKind};
use super::descriptors::Descriptors;
use super::file::repair;
use crate::directory::Directory;
use crate::error::StorageError;
use crate::fetch::{self, FileOffset};
use crate::health::Counters;
use crate::os::{File, OpenMode, os};
use bytes::Bytes;
use fulcrum_types::GroupId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Where a table begins, and the group that lists it.
#[derive(Clone, Copy)]
pub(super) struct TableLocation {
    pub(super) id: FileOffset,
    pub(super) group: GroupId,
}

impl TableLocation {
    /// Turns an offset within the table into one within its file.
    fn locate(self, block: Handle) -> Handle {
        Handle { offset: block.offset.saturating_add(self.id.offset), ..block }
    }

    /// Returns the name of a block in the cache.
    fn id_of(self, block: Handle) -> FileOffset {
        FileOffset { file: self.id.file, offset: self.locate(block).offset }
    }
}

/// Adjacent blocks of a table, as they are stored.
#[derive(Default)]
pub(super) struct Extent {
    /// Where the bytes begin in the table.
    offset: u64,
    bytes: Bytes,
}

impl Extent {
    /// Returns a block if the extent has all of it, and it is intact.
    pub(super) fn block(&self, handle: Handle) -> Option<Bytes> {
        let start = handle.offset.checked_sub(self.offset)? as usize;
        let stored = self.bytes.get(start..)?.get(..handle.length as usize)?;
        handle.matches(stored).then(|| self.bytes.slice_ref(stored))
    }
}

/// On whose behalf a block is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// The event loop reads. Within an attempt of a [`Fetch`](crate::Fetch), it does not wait for the disk.
    Request,
    /// The pool reads for the event loop.
    Fetch,
    /// Maintenance reads. It leaves the cache to requests.
    Maintenance,
}

/// The damage that reads and scrubs have found.
#[derive(Default)]
pub(crate) struct Damage {
    /// The files that maintenance must rewrite.
    pub(crate) files: BTreeSet<u64>,
    /// The tables that parity cannot restore, by [`TableLocation::id`].
    pub(crate) tables: BTreeSet<FileOffset>,
    /// Those of them that the node has not been told about.
    pub(crate) unreported: BTreeMap<FileOffset, DamageReport>,
}

/// An unreadable table.
pub(crate) struct DamageReport {
    pub(crate) file: String,
    pub(crate) reason: String,
}

impl Damage {
    pub(crate) fn has_unreadable_table(&self, file: u64) -> bool {
        let mut from_file = self.tables.range(FileOffset { file, offset: 0 }..);
        from_file.next().is_some_and(|table| table.file == file)
    }
}

/// The table files of a data directory. The directory stays locked while this value exists.
pub(crate) struct TableFiles {
    blocks: BlockCache,
    open: Descriptors,
    pub(crate) damage: Mutex<Damage>,
    pub(crate) counters: Counters,
    pub(crate) directory: Directory,
}

impl TableFiles {
    pub(crate) fn new(directory: Directory, cache_bytes: u64) -> Self {
        Self {
            blocks: BlockCache::new(cache_bytes),
            open: Descriptors::new(),
            damage: Mutex::default(),
            counters: Counters::default(),
            directory,
        }
    }

    pub(crate) fn path(&self, file: u64) -> PathBuf {
        self.directory.tables().join(file.to_string())
    }

    /// Keeps a new file open, so that the event loop can read it from the page cache.
    pub(crate) fn keep_open(&self, number: u64, file: File) {
        self.open.insert(number, file);
    }

    pub(crate) fn open(&self, number: u64) -> io::Result<Arc<File>> {
        self.open.get_or_open(number, || os().open(&self.path(number), OpenMode::Read))
    }

    /// Deletes a file that no table uses. After a failure, the next start deletes it.
    pub(crate) fn delete(&self, number: u64) {
        self.open.close(number);
        self.blocks.forget_file(number);
        if let Err(error) = os().remove(&self.path(number))
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(file = %self.path(number).display(), %error, "cannot delete an unused table file");
        }
    }

    /// Returns a block if the cache has it.
    pub(super) fn cached_block(
        &self,
        table: TableLocation,
        handle: Handle,
        kind: BlockKind,
        access: Access,
    ) -> Option<Block> {
        let id = table.id_of(handle);
        let cached = self.blocks.get(kind, id);
        if access == Access::Request {
            let counter = if cached.is_some() { &self.counters.cache_hits } else { &self.counters.cache_misses };
            counter.fetch_add(1, Ordering::Relaxed);
        }
        if access == Access::Fetch {
            fetch::note_loaded(id);
        }
        cached
    }

    /// Reads a block that is not cached.
    pub(super) fn read_block(
        &self,
        table: TableLocation,
        handle: Handle,
        kind: BlockKind,
        access: Access,
    ) -> Result<Block, StorageError> {
        let stored = match access {
            Access::Request => self.read_for_request(table, handle)?,
            Access::Fetch | Access::Maintenance => self.read(table, table.locate(handle))?.into(),
        };
        let block = self.decode(table, stored)?;
        if access != Access::Maintenance {
            self.blocks.insert(kind, table.id_of(handle), block.clone());
        }
        Ok(block)
    }

    /// Decodes a block that [`Extent::block`] has returned. A long walk evicts nothing for data that it has just found in
    /// the page cache. The pool cannot rely on that cache, because some systems do not let the event loop read it.
    pub(super) fn block_of_extent(
        &self,
        table: TableLocation,
        handle: Handle,
        stored: Bytes,
        kind: BlockKind,
        access: Access,
        is_long_walk: bool,
    ) -> Result<Block, StorageError> {
        let may_skip_cache = access == Access::Request && is_long_walk && kind == BlockKind::Data;
        if access == Access::Maintenance || (may_skip_cache && self.blocks.is_full()) {
            return self.decode(table, stored);
        }

        // A cached block must not keep its whole extent in memory.
        let block = self.decode(table, Bytes::copy_from_slice(&stored))?;
        self.blocks.insert(kind, table.id_of(handle), block.clone());
        Ok(block)
    }

    fn decode(&self, table: TableLocation, stored: Bytes) -> Result<Block, StorageError> {
        Block::decode(stored).ok_or_else(|| self.report_unreadable(table, "a block is malformed"))
    }

    /// Reads a part of a table. The event loop gets it only from the page cache. After a failure, the extent is empty, and
    /// the reads of the single blocks repair or report the cause.
    pub(super) fn read_extent(&self, table: TableLocation, place: Range<u64>, access: Access) -> Extent {
        let mut bytes = vec![0; place.end.saturating_sub(place.start) as usize];
        let in_file = place.start.saturating_add(table.id.offset);
        let is_read = if access == Access::Request {
            self.open.get(table.id.file).is_some_and(|file| file.read_cached_at(&mut bytes, in_file))
        } else {
            fetch::note_read(bytes.len());
            self.open(table.id.file).and_then(|file| file.read_exact_at(&mut bytes, in_file)).is_ok()
        };
        if is_read { Extent { offset: place.start, bytes: bytes.into() } } else { Extent::default() }
    }

    /// Reads a block on the event loop. It waits for the disk only if no attempt can be repeated instead.
    fn read_for_request(&self, table: TableLocation, handle: Handle) -> Result<Bytes, StorageError> {
        if let Some(stored) = self.read_extent(table, handle.offset..handle.end(), Access::Request).block(handle) {
            return Ok(stored);
        }
        if !fetch::must_wait(table.id_of(handle)) {
            return Err(StorageError::NotInMemory);
        }

        self.counters.blocking_reads.fetch_add(1, Ordering::Relaxed);
        self.read(table, table.locate(handle)).map(Bytes::from)
    }

    /// Returns consecutive data blocks as they are stored. Intact blocks need only one read together.
    pub(super) fn read_adjacent(&self, table: TableLocation, blocks: &[Handle]) -> Result<Vec<Bytes>, StorageError> {
        let (Some(&first), Some(last)) = (blocks.first(), blocks.last()) else { return Ok(Vec::new()) };
        let extent = self.read_extent(table, first.offset..last.end(), Access::Maintenance);
        let read_alone = |block: Handle| self.read(table, table.locate(block)).map(Bytes::from);
        blocks.iter().map(|block| extent.block(*block).map_or_else(|| read_alone(*block), Ok)).collect()
    }

    /// Reads a block from the disk. If it is damaged, restores it from the parity.
    fn read(&self, table: TableLocation, handle: Handle) -> Result<Vec<u8>, StorageError> {
        let file = self.open(table.id.file).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.report_unreadable(table, "the file is missing"),
            _ => self.directory.io_error(error),
        })?;

        let mut stored = vec![0; handle.length as usize];
        fetch::note_read(stored.len());
        let reason = match file.read_exact_at(&mut stored, handle.offset) {
            Ok(()) if handle.matches(&stored) => return Ok(stored),
            Ok(()) => "wrong checksum".to_owned(),
            // If no other file is readable either, the disk has failed and the table may be intact.
            Err(error) if !self.directory.is_readable() => {
                return Err(self.directory.io_error(error));
            }
            Err(error) => error.to_string(),
        };

        // The block is damaged. Restore it for this read, and let maintenance rewrite the whole file.
        let reason = format!("block at byte {}: {reason}", handle.offset);
        self.mark_for_rewrite(table.id.file, &reason);
        repair(&file, handle).ok_or_else(|| self.report_unreadable(table, &reason))
    }

    /// Makes maintenance rewrite a file.
    pub(crate) fn mark_for_rewrite(&self, file: u64, reason: &str) {
        if self.damage.lock().files.insert(file) {
            self.counters.damaged_files.fetch_add(1, Ordering::Relaxed);
            let file = self.path(file);
            tracing::warn!(file = %file.display(), reason, "found damage; restoring the file from its parity");
        }
    }

    /// Records that a table cannot be read, and returns the error.
    pub(super) fn report_unreadable(&self, table: TableLocation, reason: &str) -> StorageError {
        let file = self.path(table.id.file).display().to_string();
        let error = StorageError::Unreadable { group: table.group, file: file.clone(), reason: reason.to_owned() };

        let mut damage = self.damage.lock();
        if damage.tables.insert(table.id) {
            damage.unreported.insert(table.id, DamageReport { file, reason: reason.to_owned() });
        }
        error
    }
}
