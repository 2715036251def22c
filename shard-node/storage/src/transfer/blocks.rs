//! Reads the tables of a large snapshot at its sender. The threads of the pool build each part.

use super::RUNS_MAX;
use super::part::{put_block, put_record};
use crate::batch::Batch;
use crate::error::StorageError;
use crate::fetch::{Fetch, Pool};
use crate::kept_slots::SlotFilters;
use crate::keys::TreeId;
use crate::layers::StoreSnapshot;
use crate::record::build_record;
use crate::tables::{BlockCursor, Table, TableFiles, TablePiece, Tables, apply_clears};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;

/// A group's state as a backend stores it.
pub struct StoredState {
    /// The changes above `tables`, newest first.
    pub(crate) layers: Vec<Arc<Batch>>,
    pub(crate) tables: Tables,
}

impl StoredState {
    /// Returns readers of the tables and of all records, unless the state has no tables or too many runs. It must have
    /// no orphaned keys.
    pub(crate) fn into_readers(self, state: TreeId) -> Option<(BlockSource, StoreSnapshot)> {
        let Self { layers, mut tables } = self;
        apply_clears(&mut tables.trees, &layers);
        let tree = tables.trees.get(&state).filter(|tree| tree.runs().len() < RUNS_MAX)?;
        let unread = tree.tables().cloned().collect();
        let reader = TableReader { files: tables.files.clone(), unread, cursor: None, result: None };
        let blocks = BlockSource { pool: tables.pool.clone(), reader: Arc::new(Mutex::new(reader)) };

        let layers = layers.into_iter().map(Arc::unwrap_or_clone).collect();
        Some((blocks, StoreSnapshot::new(layers, Box::new(tables), SlotFilters::default())))
    }
}

/// The event loop's handle of a [`TableReader`].
pub(crate) struct BlockSource {
    pool: Arc<Pool>,
    reader: Arc<Mutex<TableReader>>,
}

/// A part with its checksum, or `None` after the last table.
type ReadResult = Result<Option<Bytes>, StorageError>;

impl BlockSource {
    /// Returns the part that the pool has read, or makes it read the next one.
    pub(crate) fn poll(&self, fetch: &mut Fetch, part_bytes: usize) -> Poll<ReadResult> {
        // The pool holds the lock while it waits for the disk.
        if fetch.is_pending() {
            return Poll::Pending;
        }
        if let Some(result) = self.reader.lock().result.take() {
            return Poll::Ready(result);
        }

        let reader = self.reader.clone();
        self.pool.read_for(fetch, move || {
            let mut reader = reader.lock();
            reader.result = Some(reader.read_part(part_bytes));
        });
        Poll::Pending
    }
}

/// Reads tables in order, and releases each one at its end.
struct TableReader {
    files: Arc<TableFiles>,
    unread: VecDeque<Table>,
    cursor: Option<BlockCursor>,
    result: Option<ReadResult>,
}

impl TableReader {
    fn read_part(&mut self, part_bytes: usize) -> ReadResult {
        let Some(piece) = self.read_piece(part_bytes as u64)? else { return Ok(None) };
        let fill = |content: &mut Vec<u8>| match piece {
            TablePiece::Records(records) => records.iter().for_each(|record| put_record(content, record)),
            TablePiece::Blocks(blocks) => blocks.iter().for_each(|block| put_block(content, block)),
        };
        Ok(Some(build_record(part_bytes, fill)))
    }

    fn read_piece(&mut self, limit_bytes: u64) -> Result<Option<TablePiece>, StorageError> {
        loop {
            if let Some(cursor) = &mut self.cursor
                && let Some(piece) = cursor.read(&self.files, limit_bytes)?
            {
                return Ok(Some(piece));
            }
            let Some(table) = self.unread.front() else { return Ok(None) };
            self.cursor = Some(BlockCursor::open(table.clone(), &self.files)?);
            self.unread.pop_front();
        }
    }
}
