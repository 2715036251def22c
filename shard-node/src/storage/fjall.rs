//! Disk backend on the `fjall` engine. All spaces share one journal, so that one fsync serves every group.
//!
//! The engine has no group commit and holds its journal lock during an fsync. One thread therefore does all the
//! writing, one batch at a time. Readers never wait for the writer thread. After a failed write, every later batch
//! fails with the same error. The backend never retries.

use super::backend::{Backend, BatchId, Notifier, RangeIter, Reader, Space};
use super::batch::Batch;
use super::directory::{DataDirectoryOwner, Directory};
use super::engine::{Engine, FjallOptions, Job, JournalProgress};
use super::error::StorageError;
use super::reclaim::{Discarded, Reclaimer};
use bytes::Bytes;
use fjall::{Readable, Snapshot};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

/// An open data directory.
pub struct FjallBackend {
    engine: Arc<Engine>,
    writer: Option<Writer>,
    reclaimer: Option<Reclaimer>,
}

struct Writer {
    jobs: Sender<Job>,
    thread: JoinHandle<Result<JournalProgress, StorageError>>,
}

impl FjallBackend {
    /// Opens or creates a data directory. Returns whether it was closed cleanly.
    ///
    /// After an unclean shutdown, any unsynced data can be missing. With `fsync` other than `always`, that can include
    /// acknowledged writes.
    pub fn open(
        path: &Path,
        owner: &DataDirectoryOwner,
        options: FjallOptions,
        notifier: Notifier,
    ) -> Result<(Self, bool), StorageError> {
        let (directory, clean) = Directory::open(path, owner)?;
        let (engine, progress) = Engine::open(directory, options)?;
        let engine = Arc::new(engine);
        let (jobs, inbox) = channel();
        let own = engine.clone();
        let thread = std::thread::Builder::new()
            .name("storage-writer".into())
            .spawn(move || own.write_all(&inbox, &notifier, progress))
            .map_err(|e| engine.broken(e))?;
        let writer = Some(Writer { jobs, thread });
        let reclaimer = Some(Reclaimer::start(engine.clone(), options.compact_after).map_err(|e| engine.broken(e))?);
        let backend = FjallBackend {
            engine,
            writer,
            reclaimer,
        };
        Ok((backend, clean))
    }

    /// Waits until the writer has finished its queue and ended.
    fn stop(&mut self) -> Result<Option<JournalProgress>, StorageError> {
        self.reclaimer = None;
        let Some(Writer { jobs, thread }) = self.writer.take() else {
            return Ok(None);
        };
        drop(jobs);
        let ended = thread.join();
        ended
            .unwrap_or_else(|_| Err(self.engine.broken("the writer thread panicked")))
            .map(Some)
    }
}

impl Drop for FjallBackend {
    fn drop(&mut self) {
        // This is not a clean close. As in a crash, the batch in flight may still become durable. The writer has
        // already reported any error.
        let _ = self.stop();
    }
}

impl Backend for FjallBackend {
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool) {
        if let Some(writer) = &self.writer {
            // The queue stays bounded, because a store has at most one batch in flight. If the send fails, the writer
            // has ended and has already reported its error.
            let _ = writer.jobs.send(Job { id, batch, sync });
        }
    }

    fn snapshot(&self) -> Box<dyn Reader + Send> {
        Box::new(FjallSnapshot {
            snapshot: self.engine.database.snapshot(),
            engine: self.engine.clone(),
        })
    }

    fn discard(&self, space: Space, start: Bytes, end: Bytes) -> Discarded {
        let reclaimer = self.reclaimer.as_ref();
        reclaimer.map_or_else(Discarded::at_once, |reclaimer| reclaimer.discard(space, start, end))
    }

    fn compact(&self) {
        if let Some(reclaimer) = &self.reclaimer {
            reclaimer.compact();
        }
    }

    /// Returns a key that no group uses. The engine deletes a journal only if the tables of each space hold a record at
    /// least as new as the journal. Compaction drops tombstones, so without this marker record an idle node would keep
    /// its journals.
    fn removal_marker(&self) -> Option<Bytes> {
        Some(Bytes::from_static(&[0, 0]))
    }

    fn close(mut self: Box<Self>) -> Result<(), StorageError> {
        match self.stop()? {
            Some(progress) => self.engine.finish(progress),
            None => Ok(()),
        }
    }
}

impl Reader for FjallBackend {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.engine.spaces[space as usize]
            .get(key)
            .map_err(|e| self.engine.failure(&e))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn range<'a>(&'a self, space: Space, start: &[u8], end: &[u8]) -> RangeIter<'a> {
        let records = self.engine.spaces[space as usize].range::<&[u8], _>(bounds(start, end));
        Box::new(records.map(|guard| self.engine.record(guard)))
    }
}

struct FjallSnapshot {
    snapshot: Snapshot,
    engine: Arc<Engine>,
}

impl Reader for FjallSnapshot {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.snapshot.get(&self.engine.spaces[space as usize], key);
        Ok(found
            .map_err(|e| self.engine.failure(&e))?
            .map(|value| Bytes::copy_from_slice(&value)))
    }

    fn range<'a>(&'a self, space: Space, start: &[u8], end: &[u8]) -> RangeIter<'a> {
        let records = self
            .snapshot
            .range::<&[u8], _>(&self.engine.spaces[space as usize], bounds(start, end));
        Box::new(records.map(|guard| self.engine.record(guard)))
    }
}

fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let upper = match end {
        [] => Bound::Unbounded,
        end => Bound::Excluded(end.max(start)),
    };
    (Bound::Included(start), upper)
}
