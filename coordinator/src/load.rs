//! Adds up the work in flight of all event loops, for the metrics and for the limit that they share.

use fulcrum_server::threads::PerThread;
use fulcrum_two_phase::Status;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The work in flight, as of the last tick of each event loop.
#[derive(Default)]
pub(crate) struct Load {
    /// The status of each core, and its number of calls to groups.
    loops: PerThread<Mutex<(Status, usize)>>,
    open: AtomicUsize,
}

fn open_in(status: &Status) -> usize {
    status.preparing + status.deciding + status.resolving + status.reading
}

impl Load {
    /// Records the work of this thread's event loop, and returns that of all loops.
    pub(crate) fn update(&self, status: Status, calls: usize) -> (Status, usize) {
        *self.loops.local(Mutex::default).lock() = (status, calls);
        let mut total = Status::default();
        let mut total_calls = 0;
        for event_loop in self.loops.all() {
            let (status, calls) = &*event_loop.lock();
            total.preparing += status.preparing;
            total.deciding += status.deciding;
            total.resolving += status.resolving;
            total.reading += status.reading;
            total.oldest_undecided = total.oldest_undecided.max(status.oldest_undecided);
            total_calls += calls;
        }
        self.open.store(open_in(&total), Ordering::Relaxed);
        (total, total_calls)
    }

    /// Whether the loops together have reached `limit`. If this thread has all the work, its core enforces the limit.
    pub(crate) fn is_full(&self, limit: usize) -> bool {
        let open = self.open.load(Ordering::Relaxed);
        open >= limit && open > open_in(&self.loops.local(Mutex::default).lock().0)
    }
}
