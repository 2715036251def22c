//! Keeps the requests of a broken stream in the order of their submission, although each retries in its own task.
//!
//! Each request has a position. A request that must be resent reserves a [`Turn`], waits until it has the lowest
//! reserved position, enqueues itself and drops the turn. New requests also wait while any turn is reserved.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The requests of a pipeline that later ones must not overtake. There are none while the stream works.
#[derive(Default)]
pub(super) struct SendOrder {
    submitted: AtomicU64,
    waiting: Mutex<BTreeMap<u64, Arc<Notify>>>,
}

impl SendOrder {
    /// Returns the position of a new request.
    pub(super) fn next_position(&self) -> u64 {
        self.submitted.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Holds back the requests after `position` until the returned turn is dropped.
    pub(super) fn reserve(self: &Arc<Self>, position: u64) -> Turn {
        let became_first = Arc::new(Notify::new());
        self.waiting.lock().insert(position, became_first.clone());
        Turn { order: self.clone(), position, became_first }
    }
}

/// The place of one request in a [`SendOrder`].
pub(super) struct Turn {
    order: Arc<SendOrder>,
    position: u64,
    became_first: Arc<Notify>,
}

impl Turn {
    /// Waits until all earlier turns are dropped, or until the deadline. The driver does not send a late request.
    pub(super) async fn wait(&self, until: Instant) {
        while !self.is_first() {
            if timeout_at(until, self.became_first.notified()).await.is_err() {
                return;
            }
        }
    }

    fn is_first(&self) -> bool {
        self.order.waiting.lock().keys().next() == Some(&self.position)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut waiting = self.order.waiting.lock();
        waiting.remove(&self.position);
        if let Some(first) = waiting.values().next() {
            first.notify_one();
        }
    }
}
