//! The forks that wait for the maintenance thread.

use crate::batch::Batch;
use crate::keys::TreeId;
use crate::splits::ForkProgress;
use crate::tables::Trees;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// How a fork has ended.
pub(crate) type ForkResult = OnceLock<ForkProgress>;

/// The state of a parent at the moment of its fork.
pub(crate) struct ForkJob {
    pub(crate) parent: TreeId,
    pub(crate) child: TreeId,
    /// The changes above `trees`, newest first.
    pub(crate) layers: Vec<Arc<Batch>>,
    pub(crate) trees: Trees,
    pub(crate) result: Weak<ForkResult>,
}

impl ForkJob {
    pub(crate) fn is_cancelled(&self) -> bool {
        self.result.strong_count() == 0
    }

    pub(crate) fn end(&self, progress: ForkProgress) {
        if let Some(result) = self.result.upgrade() {
            result.get_or_init(|| progress);
        }
    }
}

/// The forks that wait for the maintenance thread.
#[derive(Default)]
pub(crate) struct ForkQueue {
    jobs: Mutex<Vec<ForkJob>>,
    /// Number of forks that wait or are being written.
    unfinished: AtomicUsize,
}

impl ForkQueue {
    pub(crate) fn push(&self, fork: ForkJob) {
        let mut jobs = self.jobs.lock();
        jobs.push(fork);
        self.unfinished.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes the waiting forks. They stay unfinished until [`Self::note_finished`].
    pub(crate) fn take(&self) -> Vec<ForkJob> {
        std::mem::take(&mut *self.jobs.lock())
    }

    pub(crate) fn note_finished(&self, forks: usize) {
        self.unfinished.fetch_sub(forks, Ordering::Relaxed);
    }

    pub(crate) fn has_unfinished(&self) -> bool {
        self.unfinished.load(Ordering::Relaxed) > 0
    }
}
