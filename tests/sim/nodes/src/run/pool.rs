//! Runs many seeds on several threads.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

/// Returns the number of processors.
#[must_use]
pub fn processors() -> usize {
    thread::available_parallelism().map_or(2, usize::from)
}

/// Calls `run` for each job and passes the reports to `take`, until `take` returns false.
pub fn each<J: Copy + Sync, R: Send>(
    jobs: &[J],
    threads: usize,
    run: impl Fn(J) -> R + Sync,
    mut take: impl FnMut(R) -> bool,
) {
    let next = AtomicUsize::new(0);
    let is_stopped = AtomicBool::new(false);
    let (sender, reports) = mpsc::sync_channel(threads * 2);
    let work = |sender: mpsc::SyncSender<R>| {
        while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
            if is_stopped.load(Ordering::Relaxed) || sender.send(run(*job)).is_err() {
                return;
            }
        }
    };

    thread::scope(|scope| {
        for sender in vec![sender; threads.max(1)] {
            scope.spawn(|| work(sender));
        }
        for report in reports {
            if !is_stopped.load(Ordering::Relaxed) && !take(report) {
                is_stopped.store(true, Ordering::Relaxed);
            }
        }
    });
}
