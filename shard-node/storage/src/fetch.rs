//! Reads that do not wait for the disk.
//!
//! The event loop runs a read as an *attempt* of a [`Fetch`]. If the attempt needs a block that is not in memory, it
//! fails, and a [`Pool`] of threads loads the block. The caller parks its request, and tries again when the fetch is no
//! longer pending. An attempt must therefore change nothing.
//!
//! An attempt waits for a block that 4 earlier attempts of the same fetch have missed. Each fetch thus ends, even if the
//! block is damaged or too large for the cache.
//!
//! The running attempt is a property of the thread, so that it covers the store and all snapshots.
//!
//! ```text
//! event loop:  attempt, misses a block --> serves other requests --> attempt, finds the block
//!                        |                                            ^
//! pool:                  +--> loads the block into the cache --wake---+
//! ```

use super::tables::FileOffset;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum number of reads that one attempt starts. It bounds the queue of the pool by the number of parked requests.
const READS_PER_ATTEMPT: usize = 64;
/// An attempt waits for a block after this many misses. Other reads can push a block out of the cache before the retry.
const MISSES_MAX: u32 = 4;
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
    /// The bytes that this thread has read from the disk.
    static READ_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The attempts of one read.
#[derive(Debug, Default)]
pub struct Fetch {
    /// `None` until the first miss, so that a read from memory allocates nothing.
    misses: Option<Box<Misses>>,
}

#[derive(Debug, Default)]
struct Misses {
    /// How often earlier attempts have missed each block.
    earlier: BTreeMap<FileOffset, u32>,
    /// The blocks that the running attempt has missed.
    latest: Vec<FileOffset>,
    /// Number of reads that have not ended.
    pending_reads: Arc<AtomicUsize>,
}

impl Fetch {
    /// Whether the pool still reads for the last attempt.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.misses.as_ref().is_some_and(|misses| misses.pending_reads.load(Ordering::Acquire) > 0)
    }

    /// Runs `read`. Returns `None` if it has missed a block, whatever its result.
    pub fn attempt<T>(&mut self, read: impl FnOnce() -> T) -> Option<T> {
        self.begin();
        let result = read();
        let is_complete = self.end();
        is_complete.then_some(result)
    }

    /// Forgets the misses of earlier attempts, after a read has advanced beyond them.
    pub fn forget_earlier(&mut self) {
        if let Some(misses) = &mut self.misses {
            misses.earlier.clear();
        }
    }

    /// Begins an attempt on this thread. The state of the fetch moves to the thread until [`Fetch::end`]. Attempts
    /// cannot nest. [`Fetch::attempt`] pairs both calls.
    pub fn begin(&mut self) {
        RUNNING.set(Some(std::mem::take(self)));
    }

    /// Ends the attempt. Returns whether it has found everything.
    pub fn end(&mut self) -> bool {
        let Some(Fetch { misses: Some(mut misses) }) = RUNNING.take() else {
            return true;
        };
        if misses.latest.is_empty() {
            return true;
        }

        // Count only the blocks for which a read has started, and each of them once.
        misses.latest.truncate(READS_PER_ATTEMPT);
        misses.latest.sort_unstable();
        misses.latest.dedup();
        for block in misses.latest.drain(..) {
            *misses.earlier.entry(block).or_default() += 1;
        }
        self.misses = Some(misses);
        false
    }
}

/// Records that a block is not in memory. Returns whether the caller must wait for it all the same.
pub(super) fn must_wait(block: FileOffset) -> bool {
    RUNNING.with_borrow_mut(|running| {
        let Some(fetch) = running else {
            return true;
        };

        let misses = fetch.misses.get_or_insert_default();
        let is_repeated = misses.earlier.get(&block).is_some_and(|count| *count >= MISSES_MAX);
        if !is_repeated {
            misses.latest.push(block);
        }
        is_repeated
    })
}

/// Records that this thread has read a block from the disk.
pub(super) fn note_read(bytes: usize) {
    READ_BYTES.set(READ_BYTES.get().saturating_add(bytes));
}

/// A read for a fetch. The fetch is pending until all such values are dropped.
pub(super) struct PendingRead(std::sync::Weak<AtomicUsize>);

impl PendingRead {
    /// Starts a read for the last miss of the running attempt, unless the attempt has started too many.
    pub(super) fn start() -> Option<Self> {
        RUNNING.with_borrow(|running| {
            let misses = running.as_ref()?.misses.as_ref()?;
            if misses.latest.len() > READS_PER_ATTEMPT {
                return None;
            }
            misses.pending_reads.fetch_add(1, Ordering::Relaxed);
            Some(Self(Arc::downgrade(&misses.pending_reads)))
        })
    }

    /// Whether the request has dropped its fetch.
    fn is_cancelled(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl Drop for PendingRead {
    fn drop(&mut self) {
        if let Some(pending_reads) = self.0.upgrade() {
            pending_reads.fetch_sub(1, Ordering::Release);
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
        let pending_reads = &fetch.misses.get_or_insert_default().pending_reads;
        pending_reads.fetch_add(1, Ordering::Relaxed);
        self.submit(Job { pending: PendingRead(Arc::downgrade(pending_reads)), read: Box::new(read) });
    }

    fn submit(self: &Arc<Self>, job: Job) {
        // The scheduler of a simulation cannot see a wait for the queue, so each read gets a thread of its own.
        #[cfg(any(test, feature = "simulation"))]
        if crate::simulation::is_active() {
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
        drop(job.pending);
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
}
