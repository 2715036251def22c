//! The threads that write to a data directory. One appends batches to the journal, and another writes checkpoints.
//!
//! After a failure of any storage thread, every later batch fails with the same error. Nothing is retried.

use super::backend::{BatchDone, BatchId, Notifier};
use super::batch::Batch;
use super::checkpoint::Checkpoint;
use super::directory::Directory;
use super::disk_version::note_dropped_tail;
use super::engine::{DiskOptions, Engine};
use super::error::StorageError;
use super::journal::{Journal, Recovered};
use super::reclaim::{Reclaimer, ReclaimerHandle};
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_api::entropy;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Interval at which a thread checks whether a slower thread has caught up.
const POLL: Duration = Duration::from_millis(2);
/// A checkpoint runs at full speed once later batches fill the journal to its limit divided by this number.
const URGENT_SHARE: u64 = 8;

/// Work for the journal's thread. The queue stays short, because a store has at most one batch and one checkpoint in
/// flight.
pub(super) enum Job {
    Write {
        id: BatchId,
        batch: Arc<Batch>,
        sync: bool,
    },
    /// Writes the changes of all batches since the previous checkpoint to the tables. The previous checkpoint must be
    /// finished. With `reclaim`, a compaction follows.
    Checkpoint {
        changes: Arc<Batch>,
        reclaim: bool,
    },
    /// Frees the memory of a finished checkpoint's changes on a storage thread. Freeing it in the event loop would
    /// block the loop for tens of milliseconds.
    Free(Arc<Batch>),
}

enum CheckpointJob {
    Write {
        changes: Arc<Batch>,
        /// Number of the last batch in `changes`.
        through: u64,
        reclaim: bool,
    },
    Free(Arc<Batch>),
}

/// Handle of the storage threads. Dropping it stops them without a clean close, as in a crash. The batch in flight may
/// still become durable.
pub(super) struct Writer {
    threads: Option<Threads>,
    finished: Arc<AtomicU64>,
    reclaimer: Reclaimer,
}

struct Threads {
    jobs: Sender<Job>,
    journal: JoinHandle<Journal>,
    checkpoints: JoinHandle<()>,
}

impl Writer {
    /// Recovers the store of a directory and starts its threads. Fails if synced data is missing.
    pub(super) fn start(
        directory: Directory,
        options: DiskOptions,
        notifier: Notifier,
    ) -> Result<(Arc<Engine>, Self), StorageError> {
        let (engine, journal) = recover(directory, options)?;
        let failed = |error| engine.broken(error);
        let reclaimer = Reclaimer::start(engine.clone(), options.compact_after).map_err(failed)?;
        let finished = Arc::new(AtomicU64::new(0));
        let (jobs, inbox) = channel();
        let (checkpoint_jobs, checkpoint_inbox) = channel();
        let checkpoints = CheckpointWriter {
            engine: engine.clone(),
            finished: finished.clone(),
            reclaimer: reclaimer.handle().clone(),
        };
        let appender = JournalWriter {
            engine: engine.clone(),
            journal,
            bytes: 0,
            bytes_max: 2 * options.checkpoint_bytes,
            checkpoint_jobs,
            begun: 0,
            finished: finished.clone(),
        };
        let named = |name: &str| std::thread::Builder::new().name(name.into());
        let checkpoints = named("storage-checkpoint").spawn(move || checkpoints.run(&checkpoint_inbox));
        let journal = named("storage-writer").spawn(move || appender.run(&inbox, &notifier));
        let threads =
            Some(Threads { jobs, journal: journal.map_err(failed)?, checkpoints: checkpoints.map_err(failed)? });
        let writer = Writer { threads, finished, reclaimer };
        Ok((engine, writer))
    }

    pub(super) fn send(&self, job: Job) {
        if let Some(threads) = &self.threads {
            // The send fails only if the journal thread has panicked. `DiskWatch` then reports the batch as overdue.
            let _ = threads.jobs.send(job);
        }
    }

    /// Number of checkpoints that were finished since the start.
    pub(super) fn finished_checkpoints(&self) -> u64 {
        self.finished.load(Ordering::Acquire)
    }

    pub(super) fn reclaimer(&self) -> &ReclaimerHandle {
        self.reclaimer.handle()
    }

    /// Finishes all jobs, syncs the journal and marks the directory as clean.
    pub(super) fn close(&mut self, engine: &Engine) -> Result<(), StorageError> {
        let journal = self.stop().ok_or_else(|| engine.broken("the writer thread panicked"))?;
        engine.health()?;
        journal.close().map_err(|error| engine.directory.io_error(error))?;
        engine.directory.mark_clean()
    }

    fn stop(&mut self) -> Option<Journal> {
        let threads = self.threads.take()?;
        drop(threads.jobs);
        let journal = threads.journal.join().ok();
        // Ignore the join result. If the checkpoint thread panicked, `Engine::guard` has already recorded the panic.
        let _ = threads.checkpoints.join();
        journal
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Opens the tables, moves the batches of the journal into them, and empties the journal. A crash at any point is
/// harmless, because the next start writes the same batches again.
fn recover(directory: Directory, options: DiskOptions) -> Result<(Arc<Engine>, Journal), StorageError> {
    let checkpoint = Checkpoint::open(&directory)?;
    let Recovered { mut changes, has_dropped_tail, mut journal } = Journal::recover(&directory, checkpoint.through)?;
    if has_dropped_tail {
        tracing::warn!(
            "dropped an unreadable write at the end of the journal, which is normal after a power loss; \
             the replicas compare their logs with those of their peers before they take part in an election"
        );
        // The checkpoint stores this record before the journal is emptied, so no later crash can hide the loss.
        note_dropped_tail(&mut changes, entropy::random_u64());
    }
    checkpoint.check_trees(&directory)?;
    let engine = Arc::new(Engine::open(directory, options)?);
    let failed = |error| engine.directory.io_error(error);
    // Sync the journal first. After a process crash, it can contain batches that have not reached the device yet.
    journal.sync_all().map_err(failed)?;
    engine.guard(|| {
        // Every failed start can add a run of tables, and a tree cannot store more than 255 runs.
        while engine.merges_lag() && engine.merge()? {}
        engine.checkpoint(&changes, journal.last())
    })?;
    journal.clear().map_err(failed)?;
    Ok((engine, journal))
}

struct JournalWriter {
    engine: Arc<Engine>,
    journal: Journal,
    /// [`Batch::footprint`] of the batches since the last checkpoint began.
    bytes: u64,
    /// When `bytes` reaches this limit, further batches wait until the running checkpoint finishes.
    bytes_max: u64,
    checkpoint_jobs: Sender<CheckpointJob>,
    /// Number of checkpoints that this thread has sent to the checkpoint thread.
    begun: u64,
    finished: Arc<AtomicU64>,
}

impl JournalWriter {
    fn run(mut self, inbox: &Receiver<Job>, notifier: &Notifier) -> Journal {
        for job in inbox {
            match job {
                Job::Write { id, batch, sync } => {
                    let done = self.write(id, &batch, sync);
                    // Drop this reference to the batch before notifying the event loop, so that the event loop can take
                    // the batch's changes without a copy.
                    drop(batch);
                    notifier(done);
                }
                Job::Checkpoint { changes, reclaim } => self.begin_checkpoint(changes, reclaim),
                Job::Free(changes) => self.send(CheckpointJob::Free(changes)),
            }
        }
        // The node is stopping, and waits for the running checkpoint.
        self.engine.checkpoint_urgency.raise();
        self.journal
    }

    fn write(&mut self, id: BatchId, batch: &Batch, sync: bool) -> BatchDone {
        let start = SystemClock.now().mono;
        wait_while(&self.engine, || self.bytes >= self.bytes_max && self.finished.load(Ordering::Acquire) < self.begun);
        self.bytes += batch.footprint();
        if self.bytes >= self.bytes_max / URGENT_SHARE {
            self.engine.checkpoint_urgency.raise();
        }
        let mut result = self.attempt(|journal| journal.append(batch));
        let written = SystemClock.now().mono;
        let sync = (sync && result.is_ok()).then(|| {
            result = self.attempt(Journal::sync);
            SystemClock.now().mono.since(written)
        });
        let write = written.since(start);
        BatchDone { id, result, write, sync }
    }

    fn begin_checkpoint(&mut self, changes: Arc<Batch>, reclaim: bool) {
        // If the switch to the other journal file fails, skip the checkpoint. The next batch reports the error.
        if self.attempt(Journal::switch).is_ok() {
            self.bytes = 0;
            self.engine.checkpoint_urgency.clear();
            self.begun += 1;
            let through = self.journal.last();
            self.send(CheckpointJob::Write { changes, through, reclaim });
        }
    }

    /// Runs an operation on the journal, unless the storage has failed before.
    fn attempt(&mut self, operation: impl FnOnce(&mut Journal) -> std::io::Result<()>) -> Result<(), StorageError> {
        let Self { engine, journal, .. } = self;
        engine.guard(|| operation(journal).map_err(|error| engine.directory.io_error(error)))
    }

    fn send(&self, job: CheckpointJob) {
        // Ignore the result: the checkpoint thread, which receives the job, outlives this thread.
        let _ = self.checkpoint_jobs.send(job);
    }
}

struct CheckpointWriter {
    engine: Arc<Engine>,
    finished: Arc<AtomicU64>,
    reclaimer: ReclaimerHandle,
}

impl CheckpointWriter {
    fn run(self, inbox: &Receiver<CheckpointJob>) {
        for job in inbox {
            match job {
                CheckpointJob::Write { changes, through, reclaim } => {
                    // If the checkpoint fails, its changes stay in memory, and the next batch reports the error.
                    if self.write(&changes, through).is_ok() {
                        drop(changes);
                        self.finished.fetch_add(1, Ordering::Release);
                        self.reclaimer.tables_added(reclaim);
                    }
                }
                CheckpointJob::Free(changes) => drop(changes),
            }
        }
    }

    fn write(&self, changes: &Batch, through: u64) -> Result<(), StorageError> {
        let engine = &self.engine;
        wait_while(engine, || engine.merges_lag());
        engine.guard(|| engine.checkpoint(changes, through))
    }
}

/// Waits while a condition holds and the storage has not failed.
#[expect(clippy::disallowed_methods, reason = "runs on a dedicated thread, so blocking is safe")]
fn wait_while(engine: &Engine, condition: impl Fn() -> bool) {
    while condition() && engine.health().is_ok() {
        std::thread::sleep(POLL);
    }
}
