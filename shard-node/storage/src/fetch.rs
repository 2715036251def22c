//! Reads that do not wait for the disk.
//!
//! The event loop runs a read as an *attempt* of a [`Fetch`]. If the attempt needs a block that is not in memory, it
//! fails, and a [`Pool`] of threads loads the block. The caller parks its request, and tries again when the fetch is no
//! longer pending. An attempt must therefore change nothing.
//!
//! **Each fetch ends, with any cache.** It remembers which blocks the pool has read for it. An attempt that misses none
//! of them has advanced. Any other attempt is a *setback*: the cache has evicted a block, or the block is damaged.
//!
//! | setbacks | the next attempt itself reads |
//! | --- | --- |
//! | 3 | the blocks that the pool has read. The operating system most likely still has them in memory |
//! | 20 | all blocks, so it is the last attempt |
//!
//! The running attempt is a property of the thread, so that it covers the store and all snapshots.
//!
//! ```text
//! event loop:  attempt, misses a block --> serves other requests --> attempt, finds the block
//!                        |                                            ^
//! pool:                  +--> loads the block into the cache --wake---+
//! ```

use crate::cursor::RecordRef;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum number of reads that one attempt starts. It bounds the queue of the pool by the number of parked requests.
const READS_PER_ATTEMPT: usize = 64;
/// After this many setbacks, an attempt itself reads the blocks that the pool has read before.
const SETBACKS_UNTIL_REREAD: u32 = 3;
/// After this many, it reads all blocks. Each attempt repeats the earlier reads, so their total grows quadratically.
const SETBACKS_MAX: u32 = 20;
/// Limits for the number of reads that the pool runs at once.
const THREADS_MIN: usize = 8;
const THREADS_MAX: usize = 32;
/// The pool has one thread for this many bytes of the block cache.
const CACHE_PER_THREAD: u64 = 512 * 1024;
/// A new thread replaces one that has read this many bytes. The allocator keeps freed memory for each thread.
const THREAD_READ_BYTES_MAX: usize = 1024 * 1024;
/// A thread of the pool ends after this time without work.
const THREAD_IDLE_MAX: Duration = Duration::from_secs(5);

thread_local! {
    /// The fetch whose attempt runs on this thread.
    static RUNNING: RefCell<Option<Fetch>> = const { RefCell::new(None) };
    /// The blocks that the running job of the pool has used.
    static LOADED: RefCell<Vec<FileOffset>> = const { RefCell::new(Vec::new()) };
    /// The bytes that this thread has read from the disk.
    static READ_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The attempts of one read. Concurrent reads cannot share it, because a complete attempt resets it.
#[derive(Debug, Default)]
pub struct Fetch {
    /// `None` until the first miss, so that a read from memory allocates nothing.
    misses: Option<Box<Misses>>,
    /// See [`Fetch::announce`].
    announced: WalkSize,
}

/// How much a walk reads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WalkSize {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

impl WalkSize {
    pub(super) fn add(&mut self, record: &RecordRef<'_>) {
        self.records += 1;
        self.bytes += record.read_bytes();
    }

    /// Whether one of the two figures has reached that of `limit`.
    pub(super) fn reaches(self, limit: Self) -> bool {
        self.records >= limit.records || self.bytes >= limit.bytes
    }
}

#[derive(Debug, Default)]
struct Misses {
    /// Number of earlier attempts that were setbacks.
    setbacks: u32,
    /// Whether the running attempt is one.
    is_setback: bool,
    /// The blocks that the running attempt has missed.
    latest: Vec<FileOffset>,
    reads: Arc<PoolReads>,
}

/// The part of a fetch that the threads of the pool update.
#[derive(Debug, Default)]
struct PoolReads {
    /// Number of reads that have not ended.
    pending: AtomicUsize,
    /// The blocks that the pool has read or has tried to read, including those ahead of a miss.
    blocks: Mutex<BTreeSet<FileOffset>>,
}

impl Fetch {
    /// Whether the pool still reads for the last attempt.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.misses.as_ref().is_some_and(|misses| misses.reads.pending.load(Ordering::Acquire) > 0)
    }

    /// Runs `read`. Returns `None` if it has missed a block, whatever its result.
    pub fn attempt<T>(&mut self, read: impl FnOnce() -> T) -> Option<T> {
        self.begin();
        let result = read();
        let is_complete = self.end();
        is_complete.then_some(result)
    }

    /// Announces that each later walk of the running attempt ends after so many records or bytes. The pool then loads
    /// all of them after the first miss. Does nothing outside an attempt.
    pub fn announce(records: usize, bytes: usize) {
        RUNNING.with_borrow_mut(|running| {
            if let Some(fetch) = running {
                fetch.announced = WalkSize { records, bytes };
            }
        });
    }

    /// Forgets the misses of earlier attempts, after a read has advanced beyond them.
    pub fn forget_earlier(&mut self) {
        if let Some(misses) = &mut self.misses {
            misses.setbacks = 0;
            misses.reads.blocks.lock().clear();
        }
    }

    /// Begins an attempt on this thread. The state of the fetch moves to the thread until [`Fetch::end`]. Attempts
    /// cannot nest. [`Fetch::attempt`] pairs both calls.
    pub fn begin(&mut self) {
        RUNNING.set(Some(std::mem::take(self)));
    }

    /// Ends the attempt. Returns whether it has found everything.
    pub fn end(&mut self) -> bool {
        let Some(Fetch { misses: Some(mut misses), .. }) = RUNNING.take() else {
            return true;
        };
        if misses.latest.is_empty() {
            return true;
        }

        // Remember only the blocks for which a read has started.
        misses.reads.blocks.lock().extend(misses.latest.drain(..).take(READS_PER_ATTEMPT));
        misses.setbacks += u32::from(std::mem::take(&mut misses.is_setback));
        self.misses = Some(misses);
        false
    }
}

/// Returns what the running attempt has announced, or else zeros.
pub(super) fn announced() -> WalkSize {
    RUNNING.with_borrow(|running| running.as_ref().map(|fetch| fetch.announced).unwrap_or_default())
}

/// Records that a block is not in memory. Returns whether the caller must wait for it all the same.
pub(super) fn must_wait(block: FileOffset) -> bool {
    RUNNING.with_borrow_mut(|running| {
        let Some(fetch) = running else {
            return true;
        };

        let misses = fetch.misses.get_or_insert_default();
        let was_read = misses.reads.blocks.lock().contains(&block);
        misses.is_setback |= was_read;
        let limit = if was_read { SETBACKS_UNTIL_REREAD } else { SETBACKS_MAX };
        if misses.setbacks >= limit {
            return true;
        }
        misses.latest.push(block);
        false
    })
}

/// Records that the pool's job on this thread needs a block.
pub(super) fn note_loaded(block: FileOffset) {
    LOADED.with_borrow_mut(|loaded| loaded.push(block));
}

/// Records that this thread has read a block from the disk.
pub(super) fn note_read(bytes: usize) {
    READ_BYTES.set(READ_BYTES.get().saturating_add(bytes));
}

/// A read for a fetch. The fetch is pending until all such values are dropped.
pub(super) struct PendingRead(std::sync::Weak<PoolReads>);

impl PendingRead {
    /// Starts a read for the last miss of the running attempt, unless the attempt has started too many.
    pub(super) fn start() -> Option<Self> {
        RUNNING.with_borrow(|running| {
            let misses = running.as_ref()?.misses.as_ref()?;
            if misses.latest.len() > READS_PER_ATTEMPT {
                return None;
            }
            misses.reads.pending.fetch_add(1, Ordering::Relaxed);
            Some(Self(Arc::downgrade(&misses.reads)))
        })
    }

    /// Ends the read, and tells the fetch which blocks it has used.
    fn finish(self, blocks: Vec<FileOffset>) {
        if let Some(reads) = self.0.upgrade() {
            reads.blocks.lock().extend(blocks);
        }
    }

    /// Whether the request has dropped its fetch.
    fn is_cancelled(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl Drop for PendingRead {
    fn drop(&mut self) {
        if let Some(reads) = self.0.upgrade() {
            reads.pending.fetch_sub(1, Ordering::Release);
        }
    }
}

struct Job {
    pending: PendingRead,
    read: Box<dyn FnOnce() + Send>,
}

/// The threads that load blocks for the event loop. They start on demand.
pub(super) struct Pool {
    queue: Mutex<Queue>,
    has_jobs: Condvar,
    threads_max: usize,
    /// Wakes the event loop.
    wake: Arc<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    /// Number of threads that run a job.
    busy: usize,
}

impl Pool {
    pub(super) fn new(cache_bytes: u64, wake: Arc<dyn Fn() + Send + Sync>) -> Arc<Self> {
        let threads_max = ((cache_bytes / CACHE_PER_THREAD) as usize).clamp(THREADS_MIN, THREADS_MAX);
        Arc::new(Self { queue: Mutex::default(), has_jobs: Condvar::new(), threads_max, wake })
    }

    pub(super) fn wake_event_loop(&self) {
        (self.wake)();
    }

    /// Runs `read` for the last miss of the running attempt.
    pub(super) fn fetch(self: &Arc<Self>, read: impl FnOnce() + Send + 'static) {
        let Some(pending) = PendingRead::start() else { return };
        self.submit(Job { pending, read: Box::new(read) });
    }

    /// Runs `read` outside an attempt. `fetch` is pending until it ends. The read is dropped if no thread can start.
    pub(super) fn read_for(self: &Arc<Self>, fetch: &mut Fetch, read: impl FnOnce() + Send + 'static) {
        let reads = &fetch.misses.get_or_insert_default().reads;
        reads.pending.fetch_add(1, Ordering::Relaxed);
        self.submit(Job { pending: PendingRead(Arc::downgrade(reads)), read: Box::new(read) });
    }

    fn submit(self: &Arc<Self>, job: Job) {
        // The scheduler of a simulation cannot see a wait for the queue, so each read gets a thread of its own.
        #[cfg(any(test, feature = "simulation"))]
        if crate::os::simulated::is_active() {
            let pool = self.clone();
            return drop(crate::os::spawn("storage-reader", move || pool.execute(job)));
        }

        let mut queue = self.queue.lock();
        queue.jobs.push_back(job);
        self.has_jobs.notify_one();

        // Start another thread if the jobs outnumber the threads, up to the limit.
        let threads_needed = self.threads_max.min(queue.busy + queue.jobs.len());
        if queue.threads >= threads_needed {
            return;
        }
        match self.spawn() {
            Ok(()) => queue.threads += 1,
            // A later attempt reads the block itself.
            Err(_) => drop(queue.jobs.pop_back()),
        }
    }

    fn spawn(self: &Arc<Self>) -> std::io::Result<()> {
        let pool = self.clone();
        std::thread::Builder::new().name("storage-reader".into()).spawn(move || pool.run()).map(drop)
    }

    /// The body of one thread.
    fn run(self: Arc<Self>) {
        let mut queue = self.queue.lock();
        while let Some(job) = self.await_job(&mut queue) {
            queue.busy += 1;
            MutexGuard::unlocked(&mut queue, || self.execute(job));
            queue.busy -= 1;

            if READ_BYTES.get() >= THREAD_READ_BYTES_MAX {
                let is_replaced = self.spawn().is_ok();
                if is_replaced {
                    return;
                }
            }
        }
        queue.threads -= 1;
    }

    /// Returns the next job, or `None` if none arrives within [`THREAD_IDLE_MAX`].
    fn await_job(&self, queue: &mut MutexGuard<'_, Queue>) -> Option<Job> {
        while queue.jobs.is_empty() {
            let wait = self.has_jobs.wait_for(queue, THREAD_IDLE_MAX);
            if wait.timed_out() {
                break;
            }
        }
        queue.jobs.pop_front()
    }

    fn execute(&self, job: Job) {
        if !job.pending.is_cancelled() {
            (job.read)();
        }
        // The event loop must find the read ended when it wakes.
        job.pending.finish(LOADED.take());
        (self.wake)();
    }

    /// Drops the queued reads, and waits until the running ones have ended. They keep the data directory locked.
    pub(super) fn drain(&self) {
        let mut queue = self.queue.lock();
        queue.jobs.clear();
        while queue.busy > 0 {
            self.has_jobs.wait_for(&mut queue, Duration::from_millis(1));
        }
    }
}

/// A place in the table files. It identifies the block or the table that begins there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct FileOffset {
    /// The number of the file.
    pub(crate) file: u64,
    pub(crate) offset: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_waits_only_for_a_block_that_many_attempts_have_missed() {
        let mut fetch = Fetch::default();
        let waits = (0..20).position(|_| {
            fetch
                .attempt(|| must_wait(FileOffset { file: 1, offset: 0 }) | must_wait(FileOffset { file: 1, offset: 0 }))
                == Some(true)
        });
        assert_eq!(waits, Some(4));
    }

    #[test]
    fn a_read_of_many_blocks_ends_soon_without_any_cache() {
        let mut fetch = Fetch::default();
        let read = || (0..1_000).all(|offset| must_wait(FileOffset { file: 1, offset }));
        assert_eq!((0..100).position(|_| fetch.attempt(read).is_some()), Some(1 + SETBACKS_MAX as usize));
    }
}
