//! Returns the requests that have waited in the fair queue to their own threads.
//!
//! Each thread has its own streams to the nodes. The writes of one pipeline message stay in order only if they use the
//! same stream, and if a write that has not waited follows those that have.

use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The requests of one thread that have left the fair queue and are not sent yet.
pub(super) struct ReleasedRequests {
    runtime: Handle,
    sends: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

impl ReleasedRequests {
    /// Creates the list of the current thread.
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { runtime: Handle::current(), sends: Mutex::default() })
    }

    /// Makes the list's thread call `send`. The caller must still hold the lock of the fair queue.
    pub(super) fn push(self: &Arc<Self>, send: impl FnOnce() + Send + 'static) {
        let mut sends = self.sends.lock();
        sends.push(Box::new(send));
        if sends.len() == 1 {
            let released = self.clone();
            self.runtime.spawn(async move { released.send_all() }.boxed());
        }
    }

    /// Sends the requests. Only the list's thread may call this.
    pub(super) fn send_all(&self) {
        let sends = std::mem::take(&mut *self.sends.lock());
        sends.into_iter().for_each(|send| send());
    }
}
