//! Frees the disk space of deleted records, on its own thread.
//!
//! Deleting a record only adds a tombstone. The engine frees the space when it next merges the tables that hold the
//! record and its tombstone. In a node with few writes, that may never happen. Removing a keyspace therefore takes
//! three steps:
//!
//! 1. **Discard.** Once the group's new, empty state is durable, the reclaimer drops all tables that hold only the
//!    group's old state. These tables hold most of a large group's data, and dropping them costs almost nothing.
//! 2. **Delete.** The node deletes the remaining records one by one. It must wait for step 1: a dropped table can hold
//!    the tombstone of a record in another table, and that record would reappear.
//! 3. **Compact.** When `compact_after` has passed since a group's last record was deleted, the reclaimer merges the
//!    tables of the state and log spaces. It skips a space that is too large for a quick merge. Until its next regular
//!    merge, such a space keeps at most two tables (64 MB each) with dead records per group.
//!
//! A table file is deleted once no snapshot and no older version of the engine's table list refers to it. The engine
//! drops older versions when it flushes a memtable. Compaction therefore ends with flushes.

use super::backend::Space;
use super::engine::Engine;
use bytes::Bytes;
use fjall::{AbstractTree, Keyspace};
use fulcrum_common::clock::{Clock, SystemClock};
use fulcrum_types::Mono;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Size limit for compacting a whole space in one merge, in bytes. Flushes wait during a merge, and writes wait for
/// flushes.
const COMPACTED_BYTES_MAX: u64 = 1024 * 1024 * 1024;
const FLUSH_POLL: Duration = Duration::from_millis(10);
const FLUSH_POLLS_MAX: u32 = 3000;

/// A completion flag that is set once the engine has dropped the tables of a discarded key range.
#[derive(Clone, Debug, Default)]
pub struct Discarded(Arc<AtomicBool>);

impl Discarded {
    /// Creates a `Discarded` that already reports completion.
    #[must_use]
    pub fn at_once() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }

    /// Whether the remaining records of the range may be deleted now.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

enum ReclaimJob {
    Discard {
        space: Space,
        start: Bytes,
        end: Bytes,
        done: Discarded,
    },
    Compact,
}

/// Handle of the thread that frees disk space. Dropping the handle stops the thread after its current step.
pub(super) struct Reclaimer {
    jobs: Option<Sender<ReclaimJob>>,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub(super) fn start(engine: Arc<Engine>, compact_after: Duration) -> std::io::Result<Self> {
        let (jobs, inbox) = channel();
        let stopping = Arc::new(AtomicBool::new(false));
        let worker = Worker {
            engine,
            stopping: stopping.clone(),
            compact_after,
        };
        let thread = std::thread::Builder::new()
            .name("storage-reclaimer".into())
            .spawn(move || worker.run(&inbox))?;
        Ok(Self {
            jobs: Some(jobs),
            stopping,
            thread: Some(thread),
        })
    }

    pub(super) fn discard(&self, space: Space, start: Bytes, end: Bytes) -> Discarded {
        let done = Discarded::default();
        let job = ReclaimJob::Discard {
            space,
            start,
            end,
            done: done.clone(),
        };
        match self.order(job) {
            true => done,
            false => Discarded::at_once(),
        }
    }

    pub(super) fn compact(&self) {
        // If the thread has ended, the space is freed by later merges.
        let _ = self.order(ReclaimJob::Compact);
    }

    fn order(&self, job: ReclaimJob) -> bool {
        self.jobs.as_ref().is_some_and(|jobs| jobs.send(job).is_ok())
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic is already logged. No other component depends on this thread.
            let _ = thread.join();
        }
    }
}

struct Worker {
    engine: Arc<Engine>,
    stopping: Arc<AtomicBool>,
    /// Delay before a compaction. The groups of a keyspace are removed one after the other, and the delay lets one
    /// compaction cover them all.
    compact_after: Duration,
}

impl Worker {
    fn run(&self, inbox: &Receiver<ReclaimJob>) {
        let mut compaction_due: Option<Mono> = None;
        loop {
            let job = match compaction_due {
                Some(due) => inbox.recv_timeout(due.since(SystemClock.now().mono)),
                None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match job {
                Ok(ReclaimJob::Discard {
                    space,
                    start,
                    end,
                    done,
                }) => {
                    if let Err(error) = self.engine.spaces[space as usize]
                        .tree
                        .drop_range::<Bytes, _>(start..end)
                    {
                        tracing::warn!(
                            %error,
                            "cannot drop the tables of a removed replica; its records are deleted one by one"
                        );
                    }
                    done.0.store(true, Ordering::Release);
                }
                Ok(ReclaimJob::Compact) => {
                    compaction_due.get_or_insert_with(|| SystemClock.now().mono + self.compact_after);
                }
                Err(RecvTimeoutError::Timeout) => {
                    compaction_due = None;
                    if let Err(error) = self.compact() {
                        tracing::warn!(
                            %error,
                            "cannot free the disk space of removed replicas now; later compactions will free it"
                        );
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn compact(&self) -> Result<(), fjall::Error> {
        let of = |space: Space| &self.engine.spaces[space as usize];
        for keyspace in [of(Space::State), of(Space::Log)] {
            self.flush(keyspace)?;
            if keyspace.disk_space() <= COMPACTED_BYTES_MAX && !self.is_stopping() {
                keyspace.major_compact()?;
            }
        }
        for keyspace in [&self.engine.marks, of(Space::Meta), of(Space::Certificates)] {
            self.flush(keyspace)?;
        }
        tracing::info!("freed the disk space of removed replicas");
        Ok(())
    }

    /// Flushes the memtable to a table. Waits up to 30 s for the flush.
    #[expect(
        clippy::disallowed_methods,
        reason = "runs on a dedicated thread, so blocking is safe"
    )]
    fn flush(&self, keyspace: &Keyspace) -> Result<(), fjall::Error> {
        if self.is_stopping() {
            return Ok(());
        }
        keyspace.rotate_memtable()?;
        for _ in 0..FLUSH_POLLS_MAX {
            if keyspace.tree.sealed_memtable_count() == 0 || self.is_stopping() {
                break;
            }
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}
