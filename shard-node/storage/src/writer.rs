//! Starts and stops the storage threads, and implements the one that appends batches to the journal.
//!
//! ```text
//! event loop --Job--> journal writer --checkpoints--> maintenance --unused files--> deleter
//! ```
//!
//! The journal is the write-ahead log. A *checkpoint* moves its changes into the sorted tables, so that its files can
//! be reused. Checkpoints pass through the journal writer, which orders them among the batches. Checkpoints and merges
//! run slowly, to leave the CPU to requests, unless a thread raises their *urgency*.
//!
//! After a failure of any storage thread, every later batch fails with the same error. Only a write that has found no
//! space is retried.

use super::backend::{BatchDone, BatchId, Notifier};
use super::backpressure::Backpressure;
use super::batch::Batch;
use super::deleter::UnusedFile;
use super::disk_version::note_dropped_tail;
use super::engine::{Engine, ForkJob};
use super::error::StorageError;
use super::journal::{Journal, Recovery};
use super::maintenance::{Checkpoint, Maintenance};
use super::os::{JoinHandle, Receiver, channel, os, scaled};
use super::reserve::Claim;
use super::tables::ManifestWriter;
use crate::{deleter, maintenance};
use fulcrum_types::Mono;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, Sender};

/// The thread measures the free space after this many bytes.
const MEASURE_EVERY_BYTES: u64 = 256 * 1024;
/// The thread syncs after this many bytes, even if no batch requires it. A small write would otherwise wait until the
/// disk has taken megabytes of a snapshot.
const UNSYNCED_BYTES_MAX: u64 = 1024 * 1024;
/// An oversized journal shrinks by this many steps within `idle_after`: 2.5 MiB per second by default.
const SHRINKS_PER_IDLE_PERIOD: u32 = 100;

/// Work for the journal's thread. The queue stays short, because a store has at most one batch in flight.
pub(super) enum Job {
    /// Appends a batch, and reports the result to the notifier.
    Write { id: BatchId, batch: Arc<Batch>, sync: bool },
    /// Writes all changes since the previous checkpoint to the tables. See [`Checkpoint::new`].
    Checkpoint { deferred: Arc<Batch>, journaled: Vec<Arc<Batch>> },
    /// Passes a fork to the maintenance thread, after the batches before it.
    Fork(ForkJob),
}

/// The recovered changes that are not in the tables. There are none unless their checkpoint had to wait.
#[derive(Default)]
pub(super) struct Resumed {
    /// The changes of the checkpoint that the threads begin with, if there is one.
    pub(super) checkpointing: Option<Arc<Batch>>,
    /// The changes that belong to the next checkpoint.
    pub(super) recent: Batch,
}

/// Handle of the storage threads. Dropping it stops them without a clean close, as in a crash. The batch in flight may
/// still become durable.
pub(super) struct StorageThreads {
    engine: Arc<Engine>,
    /// `None` after the threads have stopped.
    threads: Option<ThreadHandles>,
}

struct ThreadHandles {
    jobs: Sender<Job>,
    maintenance_jobs: Sender<maintenance::Job>,
    journal: JoinHandle<Journal>,
    maintenance: JoinHandle<()>,
    deleter: JoinHandle<()>,
}

impl StorageThreads {
    /// Recovers the store of a directory and starts its threads. Fails if synced data is missing.
    pub(super) fn start(engine: Arc<Engine>, notifier: Notifier) -> Result<(Self, Resumed), StorageError> {
        // The deleter starts first, because the recovery may need the space of the files that it replaces.
        let (unused, unused_inbox) = channel();
        let deleter_engine = engine.clone();
        let deleter = spawn(&engine, "storage-deleter", move || deleter::run(&deleter_engine, &unused_inbox))?;

        let (maintenance_jobs, maintenance_inbox) = channel();
        let (maintenance, journal, resumed) = match recover(&engine, unused, &maintenance_jobs) {
            Ok(recovered) => recovered,
            Err(error) => {
                // The thread keeps the directory locked until it ends. Its result must not hide the error.
                let _ = deleter.join();
                return Err(error);
            }
        };

        // The journal writer and the maintenance thread continue from the recovered state.
        let (jobs, inbox) = channel();
        let writer = JournalWriter {
            engine: engine.clone(),
            journal,
            backpressure: Backpressure::new(os().now(), resumed.recent.footprint()),
            maintenance_jobs: maintenance_jobs.clone(),
            checkpoints_begun: u64::from(resumed.checkpointing.is_some()),
            next_shrink: Mono(0),
        };
        let threads = ThreadHandles {
            maintenance: spawn(&engine, "storage-tables", move || maintenance.run(&maintenance_inbox))?,
            journal: spawn(&engine, "storage-writer", move || writer.run(&inbox, &notifier))?,
            jobs,
            maintenance_jobs,
            deleter,
        };
        Ok((Self { engine, threads: Some(threads) }, resumed))
    }

    /// Queues a job for the journal writer.
    pub(super) fn send(&self, job: Job) {
        if let Some(threads) = &self.threads {
            // The send fails only if the journal thread has panicked. `DiskWatch` then reports the batch as overdue.
            let _ = threads.jobs.send(job);
        }
    }

    /// See [`maintenance::Job::Free`]. The job bypasses the journal writer, which may be waiting for disk space.
    pub(super) fn free(&self, unused: impl Send + 'static) {
        if let Some(threads) = &self.threads {
            // The receiver lives until `stop`.
            let _ = threads.maintenance_jobs.send(maintenance::Job::Free(Box::new(unused)));
        }
    }

    /// Finishes all jobs, syncs the journal and marks the directory as clean.
    pub(super) fn close(&mut self) -> Result<(), StorageError> {
        let journal = self.stop();
        let directory = self.engine.directory();
        let journal = journal.ok_or_else(|| directory.write_failed("the writer thread panicked"))?;
        self.engine.health()?;
        journal.close().map_err(|error| directory.io_error(error))?;
        directory.mark_clean()
    }

    /// Ends the threads in order. Each one ends when the one before it drops its channel. Returns the journal, unless
    /// its thread has panicked or was stopped before.
    fn stop(&mut self) -> Option<Journal> {
        let threads = self.threads.take()?;
        self.engine.is_stopping.store(true, Ordering::Relaxed);
        drop((threads.jobs, threads.maintenance_jobs));
        let journal = threads.journal.join().ok();

        // Finish the remaining work at full speed.
        self.engine.checkpoint_urgency.raise();
        self.engine.merge_urgency.raise();
        // Ignore the join result. If the thread panicked, `Engine::guard` has already recorded the panic.
        let _ = threads.maintenance.join();
        let _ = threads.deleter.join();
        self.engine.pool.drain();
        journal
    }
}

impl Drop for StorageThreads {
    fn drop(&mut self) {
        self.stop();
    }
}

fn spawn<T: Send + 'static>(
    engine: &Engine,
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, StorageError> {
    crate::os::spawn(name, run).map_err(|error| engine.directory().write_failed(error))
}

/// Moves the batches of the journal into the tables, and empties the journal. A crash at any point is harmless, because
/// the next start writes the same batches again.
///
/// A start waits neither for disk space nor for merges. It then resumes the journal where the last process has left it.
fn recover(
    engine: &Arc<Engine>,
    deleter: Sender<UnusedFile>,
    jobs: &Sender<maintenance::Job>,
) -> Result<(Maintenance, Journal, Resumed), StorageError> {
    let directory = engine.directory();
    let manifest = ManifestWriter::open(directory)?;
    let Recovery { mut changes, earlier, has_dropped_tail, mut journal } =
        Journal::recover(directory, manifest.stored().through)?;
    engine.reserve.set_largest_journal(journal.largest_file_bytes());
    let mut tail_record = None;
    if has_dropped_tail {
        tracing::warn!(
            "dropped an unreadable write at the end of the journal, which is normal after a power loss; \
             the replicas compare their logs with those of their peers before they take part in an election"
        );
        // The checkpoint stores this record before the journal is emptied, so no later crash can hide the loss.
        let id = os().random_u64();
        note_dropped_tail(&mut changes, id);
        note_dropped_tail(tail_record.insert(Batch::default()), id);
    }

    let failed = |error| directory.io_error(error);
    let mut maintenance = Maintenance::open(engine.clone(), manifest, deleter).map_err(failed)?;
    // Sync the journal first. After a process crash, it can contain batches that have not reached the device yet.
    journal.sync_all().map_err(failed)?;
    if engine.is_temporary && cfg!(target_vendor = "apple") {
        journal.use_plain_fsync();
    }

    // Try to write all recovered changes to the tables at once.
    let changes = Arc::new(changes);
    let earlier = earlier.map(|(batch, through)| (Arc::new(batch), through));
    let all = Vec::from_iter([&changes].into_iter().chain(earlier.iter().map(|(batch, _)| batch)).cloned());
    engine.checkpoint_urgency.raise();
    if engine.guard(|| maintenance.checkpoint_unless_it_waits(&all, journal.last()))? {
        journal.clear().map_err(failed)?;
        return Ok((maintenance, journal, Resumed::default()));
    }
    drop(all);

    // That has to wait. Continue the journal, and repeat the interrupted checkpoint in the background.
    journal.resume(tail_record, earlier.is_some()).map_err(failed)?;
    let checkpointing = earlier.map(|(batch, through)| {
        // The caller holds the receiver.
        let _ = jobs.send(maintenance::Job::Checkpoint(Checkpoint::new(Arc::default(), vec![batch.clone()], through)));
        let _ = jobs.send(maintenance::Job::Clear(changes.only_clears()));
        batch
    });
    Ok((maintenance, journal, Resumed { checkpointing, recent: Arc::unwrap_or_clone(changes) }))
}

/// The state of the thread that appends to the journal.
struct JournalWriter {
    engine: Arc<Engine>,
    journal: Journal,
    backpressure: Backpressure,
    maintenance_jobs: Sender<maintenance::Job>,
    /// Number of checkpoints that this thread has begun.
    checkpoints_begun: u64,
    next_shrink: Mono,
}

impl JournalWriter {
    /// Runs jobs until the channel closes. Returns the journal, so that the caller can close it cleanly.
    fn run(mut self, inbox: &Receiver<Job>, notifier: &Notifier) -> Journal {
        while let Some(job) = self.next_job(inbox) {
            match job {
                Job::Write { id, batch, sync } => {
                    let done = self.write(id, &batch, sync);
                    // Drop this reference to the batch before notifying the event loop, so that the event loop can take
                    // the batch's changes without a copy.
                    drop(batch);
                    notifier(done);
                }
                Job::Checkpoint { deferred, journaled } => self.begin_checkpoint(deferred, journaled),
                Job::Fork(fork) => self.queue_fork(fork),
            }
        }
        self.journal
    }

    /// Waits for a job, and shrinks the journal meanwhile. The steps have no pauses while disk space is short.
    fn next_job(&mut self, inbox: &Receiver<Job>) -> Option<Job> {
        let Self { engine, journal, next_shrink, .. } = self;
        while journal.is_oversized() {
            let pause = next_shrink.since(os().now());
            if !pause.is_zero() && engine.reserve.is_ample() {
                match inbox.recv_timeout(pause) {
                    Err(RecvTimeoutError::Timeout) => {}
                    received => return received.ok(),
                }
            }

            // The next batch reports an error.
            if engine.guard(|| journal.shrink().map_err(|error| engine.directory().io_error(error))).is_err() {
                break;
            }
            engine.reserve.set_largest_journal(journal.largest_file_bytes());
            *next_shrink = os().now() + engine.idle_after / SHRINKS_PER_IDLE_PERIOD;
        }
        inbox.recv().ok()
    }

    /// Appends a batch, and syncs the journal if `sync` is set or too many bytes are unsynced.
    fn write(&mut self, id: BatchId, batch: &Batch, sync: bool) -> BatchDone {
        let start = os().now();
        let bytes_before = self.backpressure.bytes();
        self.apply_backpressure(batch);

        // The running checkpoint may need the space that the batch frees. Only a durable clear may be applied early.
        let has_early_clears = self.is_checkpoint_running() && batch.clears_state();
        let claim = if batch.clears_state() { Claim::Freeing } else { Claim::Batch };

        // Append the batch. On a full disk, the append is repeated when there is room.
        let Self { engine, journal, .. } = self;
        let failed = |error| engine.directory().io_error(error);
        let append = || journal.append(batch).map_err(failed);
        let mut result = engine.guard(|| engine.retry_while_full(claim, batch.footprint(), append));
        let written = os().now();

        let must_sync = sync || has_early_clears || journal.unsynced_bytes() >= UNSYNCED_BYTES_MAX;
        let mut sync_time = None;
        if must_sync && result.is_ok() {
            result = engine.guard(|| journal.sync().map_err(failed));
            sync_time = Some(os().now().since(written));
        }

        // Measure the free space whenever the written bytes pass a multiple of `MEASURE_EVERY_BYTES`.
        let is_measurement_due =
            bytes_before / scaled(MEASURE_EVERY_BYTES) != self.backpressure.bytes() / scaled(MEASURE_EVERY_BYTES);
        if is_measurement_due {
            engine.reserve.set_largest_journal(journal.largest_file_bytes());
            engine.reserve.measure();
        }
        if has_early_clears && result.is_ok() {
            self.send_to_maintenance(maintenance::Job::Clear(batch.only_clears()));
        }
        BatchDone { id, result, write: written.since(start), sync: sync_time }
    }

    fn is_checkpoint_running(&self) -> bool {
        self.engine.checkpoints_finished.load(Ordering::Acquire) < self.checkpoints_begun
    }

    /// Counts a batch towards the size limit of the journal, and delays it if the running checkpoint falls behind.
    ///
    /// No batch waits for a blocked checkpoint, because votes and drops must pass. The node rejects writes meanwhile.
    fn apply_backpressure(&mut self, batch: &Batch) {
        let checkpoint_bytes = self.engine.reserve.checkpoint_bytes();
        let due_at = self.backpressure.admit(os().now(), batch.footprint(), checkpoint_bytes);
        let must_wait =
            || self.is_checkpoint_running() && os().now() < due_at && !self.engine.reserve.is_checkpoint_blocked();
        if must_wait() {
            self.engine.files.counters.write_stalls.fetch_add(1, Ordering::Relaxed);
            self.engine.hurry_checkpoints_while(must_wait);
        }
    }

    /// Switches to the other journal file, and passes the changes of the old one to the maintenance thread.
    fn begin_checkpoint(&mut self, deferred: Arc<Batch>, journaled: Vec<Arc<Batch>>) {
        // The other journal file is free only after the previous checkpoint.
        self.engine.hurry_checkpoints_while(|| self.is_checkpoint_running());
        let Self { engine, journal, .. } = self;

        // If the switch fails, skip the checkpoint. The next batch reports the error.
        let switched = engine.guard(|| journal.switch().map_err(|error| engine.directory().io_error(error)));
        if switched.is_err() {
            return;
        }

        self.backpressure = Backpressure::new(os().now(), 0);
        self.checkpoints_begun += 1;
        engine.reserve.set_largest_journal(journal.largest_file_bytes());
        engine.checkpoint_urgency.clear();
        let checkpoint = Checkpoint::new(deferred, journaled, self.journal.last());
        self.send_to_maintenance(maintenance::Job::Checkpoint(checkpoint));
    }

    fn queue_fork(&self, fork: ForkJob) {
        // After a failure, the batch with the child's other records may be missing.
        if self.engine.health().is_ok() {
            self.engine.forks.push(fork);
            self.send_to_maintenance(maintenance::Job::Forks);
        }
    }

    fn send_to_maintenance(&self, job: maintenance::Job) {
        // Ignore the result: the thread that receives the job outlives this thread.
        let _ = self.maintenance_jobs.send(job);
    }
}
