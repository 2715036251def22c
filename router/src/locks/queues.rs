//! The clients that wait at this router.

use bytes::Bytes;
use fulcrum_api::entropy::random_u64;
use fulcrum_types::KeyspaceId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// A lock's keyspace, and the prefix of its queue.
pub(super) type QueueId = (KeyspaceId, Bytes);

/// The clients that wait at this router, by lock.
pub(crate) struct LockQueues {
    /// Ends the keys of this router's entries.
    pub(super) router_id: u64,
    queues: Mutex<HashMap<QueueId, LocalQueue>>,
}

#[derive(Default)]
struct LocalQueue {
    /// The first client holds this mutex, which is fair.
    head: Arc<tokio::sync::Mutex<()>>,
    waiters: usize,
}

impl LockQueues {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { router_id: random_u64(), queues: Mutex::default() })
    }

    /// Adds a client. Returns the mutex of the queue's head.
    pub(super) fn join(&self, id: &QueueId) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(id.clone()).or_default();
        queue.waiters += 1;
        queue.head.clone()
    }

    pub(super) fn has_one_waiter(&self, id: &QueueId) -> bool {
        self.queues.lock().get(id).is_some_and(|queue| queue.waiters == 1)
    }

    pub(super) fn leave(&self, id: &QueueId) {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(id) else { return };
        queue.waiters -= 1;
        if queue.waiters == 0 {
            queues.remove(id);
        }
    }
}
