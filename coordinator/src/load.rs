//! Adds up the work in flight of all event loops, for the metrics and for the limit that they share.

use fulcrum_server::threads::PerThread;
use fulcrum_two_phase::Status;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The work in flight, as of the last tick of each event loop.
#[derive(Default)]
pub(crate) struct Load {
    loops: PerThread<Mutex<Work>>,
    /// The open transactions and reads of all loops. It is atomic because every request reads it.
    open: AtomicUsize,
}

/// The work in flight of one or more event loops.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) status: Status,
    /// Number of calls to groups.
    pub(crate) calls: usize,
}

impl Work {
    /// Number of open transactions and reads.
    fn open(&self) -> usize {
        self.status.preparing + self.status.deciding + self.status.resolving + self.status.reading
    }

    fn add(&mut self, other: &Self) {
        self.status.preparing += other.status.preparing;
        self.status.deciding += other.status.deciding;
        self.status.resolving += other.status.resolving;
        self.status.reading += other.status.reading;
        self.status.oldest_undecided = self.status.oldest_undecided.max(other.status.oldest_undecided);
        self.calls += other.calls;
    }
}

impl Load {
    /// Records the work of this thread's event loop, and returns that of all loops.
    pub(crate) fn update(&self, work: Work) -> Work {
        *self.loops.local(Mutex::default).lock() = work;

        let mut total = Work::default();
        for event_loop in self.loops.all() {
            total.add(&event_loop.lock());
        }
        self.open.store(total.open(), Ordering::Relaxed);
        total
    }

    /// Whether the loops together have reached `limit`. Returns `false` if all that work belongs to this thread, whose
    /// core enforces the limit with a current count.
    pub(crate) fn is_full(&self, limit: usize) -> bool {
        let open = self.open.load(Ordering::Relaxed);
        open >= limit && open > self.loops.local(Mutex::default).lock().open()
    }
}
