//! Orders the clients that wait for each lock at this router, and limits their number.

use bytes::Bytes;
use fulcrum_os::entropy::random_u64;
use fulcrum_types::KeyspaceId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum number of waiting clients of one keyspace, and of one connection. It is far below the calls that a
/// connection may have, so that the waiting clients of a process cannot block its renewals. A rejected client polls,
/// which costs far more CPU time than a wait.
const WAITERS_MAX: usize = 8_192;

/// Identifies the queue of one lock.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct QueueId {
    pub(super) keyspace: KeyspaceId,
    /// The key of the lock. The keys of the queue's entries begin with it.
    pub(super) key: Bytes,
}

/// What has a limit of waiting clients. A connection is known by the address of its peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum LimitScope {
    Keyspace(KeyspaceId),
    Connection(SocketAddr),
}

fn scopes_of(id: &QueueId, peer: Option<SocketAddr>) -> impl Iterator<Item = LimitScope> + use<> {
    std::iter::once(LimitScope::Keyspace(id.keyspace)).chain(peer.map(LimitScope::Connection))
}

/// The clients that wait at this router, by lock.
pub(super) struct LockQueues {
    /// Ends the keys of this router's entries.
    pub(super) router_id: u64,
    queues: Mutex<HashMap<QueueId, LocalQueue>>,
    /// The number of waiting clients in each scope that has any.
    waiters: Mutex<HashMap<LimitScope, usize>>,
}

#[derive(Default)]
struct LocalQueue {
    /// The first client holds this mutex, which is fair.
    head: Arc<tokio::sync::Mutex<()>>,
    waiters: usize,
}

impl LockQueues {
    pub(super) fn new() -> Self {
        Self { router_id: random_u64(), queues: Mutex::default(), waiters: Mutex::default() }
    }

    /// Adds a client. Returns the mutex of the queue's head.
    pub(super) fn join(&self, id: &QueueId, peer: Option<SocketAddr>) -> Arc<tokio::sync::Mutex<()>> {
        for scope in scopes_of(id, peer) {
            *self.waiters.lock().entry(scope).or_default() += 1;
        }

        let mut queues = self.queues.lock();
        let queue = queues.entry(id.clone()).or_default();
        queue.waiters += 1;
        queue.head.clone()
    }

    pub(super) fn has_one_waiter(&self, id: &QueueId) -> bool {
        self.queues.lock().get(id).is_some_and(|queue| queue.waiters == 1)
    }

    /// Whether the keyspace or the connection of a client that has joined exceeds its limit.
    pub(super) fn is_overfull(&self, id: &QueueId, peer: Option<SocketAddr>) -> bool {
        let waiters = self.waiters.lock();
        scopes_of(id, peer).any(|scope| waiters.get(&scope).is_some_and(|count| *count > WAITERS_MAX))
    }

    /// Removes a client that has joined.
    pub(super) fn leave(&self, id: &QueueId, peer: Option<SocketAddr>) {
        for scope in scopes_of(id, peer) {
            let mut waiters = self.waiters.lock();
            let count = waiters.remove(&scope).unwrap_or(0);
            if count > 1 {
                waiters.insert(scope, count - 1);
            }
        }

        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(id) else { return };
        queue.waiters -= 1;
        if queue.waiters == 0 {
            queues.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_clients_exhaust_only_their_own_keyspace_and_connection() {
        let queues = LockQueues::new();
        let client = |keyspace, port| {
            (
                QueueId { keyspace: KeyspaceId(keyspace), key: Bytes::new() },
                Some(SocketAddr::from(([127, 0, 0, 1], port))),
            )
        };
        let is_rejected = |(id, peer): (QueueId, Option<SocketAddr>)| {
            queues.join(&id, peer);
            let is_overfull = queues.is_overfull(&id, peer);
            queues.leave(&id, peer);
            is_overfull
        };
        let (crowded, peer) = client(1, 1);
        for _ in 0..WAITERS_MAX {
            queues.join(&crowded, peer);
        }
        assert_eq!([client(1, 2), client(2, 1), client(2, 2)].map(is_rejected), [true, true, false]);
        queues.leave(&crowded, peer);
        assert!(!is_rejected(client(1, 1)));
        (1..WAITERS_MAX).for_each(|_| queues.leave(&crowded, peer));
        assert!(queues.waiters.lock().is_empty() && queues.queues.lock().is_empty());
    }
}
