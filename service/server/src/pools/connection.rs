//! The holders of memory: the connections of clients, and their calls.
//!
//! Both count the bytes that they hold in each pool, so that the pools can be fair between them. A call also has a
//! **class**, which it shares with the calls of the same method and keyspace.

use super::{Pool, Pools};
use futures::task::AtomicWaker;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::Waker;

/// Number of counters that the classes share by their hashes.
pub(super) const CLASSES: usize = 256;

/// The bytes that a connection or call holds in each pool. They change only while the ledger is locked.
type BytesByPool = [AtomicUsize; Pool::ALL.len()];

/// One connection of a client.
#[derive(Debug)]
pub struct ClientConnection {
    pools: Arc<Pools>,
    pub(super) id: u64,
    pub(super) peer: SocketAddr,
    held: BytesByPool,
    is_evicted: AtomicBool,
    /// The task that reads and writes the socket.
    task: AtomicWaker,
    recent_bytes_per_key: AtomicUsize,
    recent_bytes_per_row: AtomicUsize,
}

impl ClientConnection {
    pub(super) fn new(pools: Arc<Pools>, peer: SocketAddr) -> Self {
        Self {
            id: pools.new_id(),
            pools,
            peer,
            held: BytesByPool::default(),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
            recent_bytes_per_key: AtomicUsize::new(0),
            recent_bytes_per_row: AtomicUsize::new(0),
        }
    }

    pub(super) fn new_call(self: &Arc<Self>, class: usize) -> Arc<Call> {
        Arc::new(Call {
            connection: self.clone(),
            id: self.pools.new_id(),
            held: BytesByPool::default(),
            class: AtomicUsize::new(class),
        })
    }

    pub(super) fn held(&self, pool: Pool) -> usize {
        self.held[pool as usize].load(Relaxed)
    }

    /// Size of the connection's recent responses, per key.
    pub(super) fn recent_bytes_per_key(&self) -> usize {
        self.recent_bytes_per_key.load(Relaxed)
    }

    /// Records the size of a response. The estimate rises at once, and falls by at most an eighth per response.
    pub(super) fn record_response(&self, bytes_per_key: usize) {
        let decayed = self.recent_bytes_per_key() / 8 * 7;
        self.recent_bytes_per_key.store(bytes_per_key.max(decayed), Relaxed);
    }

    /// Size of the connection's recent pages, per row.
    pub(super) fn recent_bytes_per_row(&self) -> usize {
        self.recent_bytes_per_row.load(Relaxed)
    }

    /// Like [`Self::record_response`], for a page. Gets do not lower this estimate.
    pub(super) fn record_page(&self, bytes_per_row: usize) {
        let decayed = self.recent_bytes_per_row() / 8 * 7;
        self.recent_bytes_per_row.store(bytes_per_row.max(decayed), Relaxed);
    }

    /// Makes the connection's task close the socket.
    pub(super) fn evict(&self) {
        self.is_evicted.store(true, Relaxed);
        self.task.wake();
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.is_evicted.load(Relaxed)
    }

    /// Returns whether the connection must close. Otherwise a later eviction wakes `task`.
    pub fn must_close(&self, task: &Waker) -> bool {
        self.task.register(task);
        self.is_evicted()
    }
}

/// One gRPC call, or one transaction call of a pipeline.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) connection: Arc<ClientConnection>,
    /// Older calls have lower ids.
    pub(super) id: u64,
    held: BytesByPool,
    /// Hash of the method and the keyspace of the latest message.
    class: AtomicUsize,
}

impl Call {
    pub(super) fn pools(&self) -> &Arc<Pools> {
        &self.connection.pools
    }

    pub(super) fn class(&self) -> usize {
        self.class.load(Relaxed) % CLASSES
    }

    pub(super) fn set_class(&self, hash: usize) {
        self.class.store(hash, Relaxed);
    }

    pub(super) fn held(&self, pool: Pool) -> usize {
        self.held[pool as usize].load(Relaxed)
    }

    /// Counts bytes for the call and its connection.
    pub(super) fn add_held(&self, pool: Pool, bytes: usize) {
        self.held[pool as usize].fetch_add(bytes, Relaxed);
        self.connection.held[pool as usize].fetch_add(bytes, Relaxed);
    }

    pub(super) fn remove_held(&self, pool: Pool, bytes: usize) {
        self.held[pool as usize].fetch_sub(bytes, Relaxed);
        self.connection.held[pool as usize].fetch_sub(bytes, Relaxed);
    }
}
