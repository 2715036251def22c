//! The disk backend: a journal, its changes in memory, and sorted tables.
//!
//! **Write path.** A batch costs one write to the [`journal`](super::journal) and at most one fsync. Its changes then
//! stay in memory. When the journal reaches its size limit, a **checkpoint** writes the accumulated changes to the
//! tables, in key order and on another thread. A value that is replaced before the checkpoint never reaches a table.
//!
//! **Read path.** A read checks, in this order: the last submitted batch, the changes since the last checkpoint began,
//! the changes of a running checkpoint, and the tables. The event loop owns the in-memory changes, so reading them
//! needs no lock.

use super::backend::{Backend, BatchId, Discarded, Notifier};
use super::batch::{Batch, get_through, records_through};
use super::directory::{DataDirectoryOwner, Directory};
use super::engine::{DiskOptions, Engine, PinnedTables};
use super::error::StorageError;
use super::reader::{Reader, RecordIter};
use super::space::Space;
use super::writer::{Job, Writer};
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId};
use std::path::Path;
use std::sync::Arc;

/// An open data directory.
pub struct DiskBackend {
    engine: Arc<Engine>,
    writer: Writer,
    checkpoint_bytes: u64,
    /// The last submitted batch. It is merged into `recent` only after the writer thread has dropped its reference, so
    /// that the merge needs no copy.
    last: Option<Arc<Batch>>,
    /// The changes since the last checkpoint began.
    recent: Batch,
    /// [`Batch::footprint`] of the batches since the last checkpoint began.
    submitted_bytes: u64,
    /// The changes that the running checkpoint writes.
    checkpointing: Option<Arc<Batch>>,
    /// Number of checkpoints begun since the backend was opened.
    checkpoints: u64,
    /// Whether a compaction should follow the next checkpoint, because many records were deleted since the last
    /// checkpoint began.
    reclaim: bool,
}

impl DiskBackend {
    /// Opens or creates a data directory. Returns whether it was closed cleanly.
    ///
    /// After an unclean shutdown, any unsynced data can be missing. With `fsync` other than `always`, that can include
    /// acknowledged writes.
    pub fn open(
        path: &Path,
        owner: &DataDirectoryOwner,
        options: DiskOptions,
        notifier: Notifier,
    ) -> Result<(Self, bool), StorageError> {
        let (directory, clean) = Directory::open(path, owner)?;
        let (engine, writer) = Writer::start(directory, options, notifier)?;
        let backend = DiskBackend {
            engine,
            writer,
            checkpoint_bytes: options.checkpoint_bytes,
            last: None,
            recent: Batch::default(),
            submitted_bytes: 0,
            checkpointing: None,
            checkpoints: 0,
            reclaim: false,
        };
        Ok((backend, clean))
    }

    fn absorb_last(&mut self) {
        if let Some(last) = self.last.take() {
            self.recent.absorb(Arc::unwrap_or_clone(last));
        }
    }

    /// The changes in memory, newest first.
    fn layers(&self) -> impl DoubleEndedIterator<Item = &Batch> {
        let layers = [self.last.as_deref(), Some(&self.recent), self.checkpointing.as_deref()];
        layers.into_iter().flatten()
    }
}

impl Backend for DiskBackend {
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool) {
        self.absorb_last();
        self.submitted_bytes += batch.footprint();
        self.last = Some(batch.clone());
        self.writer.send(Job::Write { id, batch, sync });
    }

    fn maintain(&mut self) {
        let finished = self.writer.finished_checkpoints() == self.checkpoints;
        if let Some(written) = self.checkpointing.take_if(|_| finished) {
            self.writer.send(Job::Free(written));
        }
        if !finished || (self.submitted_bytes < self.checkpoint_bytes && !self.reclaim) {
            return;
        }
        self.absorb_last();
        let changes = Arc::new(std::mem::take(&mut self.recent));
        self.checkpointing = Some(changes.clone());
        self.checkpoints += 1;
        self.submitted_bytes = 0;
        let reclaim = std::mem::take(&mut self.reclaim);
        self.writer.send(Job::Checkpoint { changes, reclaim });
    }

    fn snapshot(&self, group: Option<GroupId>) -> Box<dyn Reader + Send> {
        let copy = |layer: &Batch| group.map_or_else(|| layer.clone(), |group| layer.of(group));
        Box::new(DiskSnapshot { layers: self.layers().map(copy).collect(), tables: self.engine.pin() })
    }

    fn discard(&self, space: Space, start: Bytes, end: Bytes) -> Discarded {
        self.writer.reclaimer().discard(space, start, end)
    }

    fn compact(&mut self) {
        self.reclaim = true;
    }

    fn close(mut self: Box<Self>) -> Result<(), StorageError> {
        self.writer.close(&self.engine)
    }
}

impl Reader for DiskBackend {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get_through(self.layers(), &*self.engine, space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        records_through(self.layers(), &*self.engine, space, start, end, direction)
    }
}

/// A snapshot of the disk backend. The pinned tables may already contain some changes of a running checkpoint. Reads
/// are still consistent, because `layers` contains all changes of that checkpoint and takes precedence over the tables.
struct DiskSnapshot {
    layers: Vec<Batch>,
    tables: PinnedTables,
}

impl Reader for DiskSnapshot {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get_through(self.layers.iter(), &self.tables, space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        records_through(self.layers.iter(), &self.tables, space, start, end, direction)
    }
}
