//! The memory of a server for its clients: four pools, their queues, and the eviction of connections.
//!
//! A call asks its [`Account`] for bytes of a [`Pool`], and gets a [`Charge`]. Dropping the charge returns the bytes.
//!
//! **Waiting.** A reservation waits while its pool is full, or while its call holds half of the pool. The connection
//! that holds least goes first. A connection that holds less than 128 KiB does not wait. Neither does a call whose
//! **class** (method and keyspace) holds little, so that a slow keyspace cannot block the others.
//!
//! **Overdraft.** Calls that gather several responses can fill a pool and then wait for each other. One such call at a
//! time may therefore exceed the pool.
//!
//! **Eviction.** A connection is **stalled** if its client is late in sending or reading. If the queue of a pool has
//! not moved for 0.5 s, the server closes the stalled connections that hold most. It also closes the largest holders if
//! a pool is far above its limit. Only closing a connection frees the buffers of the HTTP/2 library.

mod account;
mod allowance;
mod batches;
mod charge;
mod connection;
mod ledger;
mod pool_state;

pub use account::Account;
pub use allowance::{Allowance, UNRESERVED_BYTES};
pub use batches::response_batches;
pub use charge::Charge;
pub use connection::ClientConnection;

use charge::Reservation;
use connection::Call;
use ledger::{Grant, Ledger};
use parking_lot::{Mutex, MutexGuard};
use pool_state::Urgency;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

const MIB: usize = 1024 * 1024;
/// Interval between calls of [`Pools::tick`]. Times count in ticks, so a stall of the server is no client's fault.
pub const TICK: Duration = Duration::from_millis(100);
/// What a connection can hold in each pool without waiting or rejection.
const SMALL_BYTES: usize = 128 * 1024;
/// Ticks that a client has to send a part of a message, or to read a response.
const CLIENT_TICKS: u64 = 30;

/// A part of the memory. A request holds memory while it waits for its response, so one pool for both could deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Pool {
    /// Open calls, and the HTTP/2 windows of the streams that the server does not read at the moment.
    Calls,
    /// Requests, encoded and decoded, until they are complete.
    Requests,
    /// Responses, from before a shard-node sends them until the socket has taken them.
    Responses,
    /// Open watches, and waits for locks. They can stay forever, so they must not use up the memory of other calls.
    Watches,
}

impl Pool {
    /// All pools, in the order of their discriminants.
    const ALL: [Pool; 4] = [Pool::Calls, Pool::Requests, Pool::Responses, Pool::Watches];
}

/// What must happen before a [`Charge`] is released. It determines when the bytes are overdue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaits {
    /// The client must send the next part of a message. It has 3 s.
    Sender,
    /// The client must read the bytes. It has 3 s, and 100 ms more for each MiB.
    Reader,
    /// The cluster must answer. That is no fault of the client, so only the request's deadline limits it.
    Cluster,
}

impl Awaits {
    fn due_tick(self, now: u64, bytes: usize) -> u64 {
        match self {
            Awaits::Sender => now + CLIENT_TICKS,
            Awaits::Reader => now + CLIENT_TICKS + (bytes / MIB) as u64,
            Awaits::Cluster => u64::MAX,
        }
    }
}

/// A request for bytes of a pool.
#[derive(Clone, Copy, Debug)]
struct Demand {
    pool: Pool,
    bytes: usize,
    awaits: Awaits,
    /// Whether the demand may use the overdraft. Set if the call keeps its other bytes of the pool until it gets these.
    may_overdraw: bool,
}

impl Demand {
    fn new(pool: Pool, bytes: usize, awaits: Awaits) -> Self {
        Self { pool, bytes, awaits, may_overdraw: false }
    }
}

/// The result of a demand that can wait.
enum Admission {
    Granted(Charge),
    /// The charge arrives later. The sender is dropped if the connection is evicted.
    Queued(oneshot::Receiver<Charge>),
}

/// The pools of one server. Calls draw on them through their [`Account`].
#[derive(Debug)]
pub struct Pools {
    ledger: Mutex<Ledger>,
    /// The next id of a connection or a call.
    next_id: AtomicU64,
}

impl Pools {
    /// Divides `memory` bytes: 4/16 for calls, 2/16 for requests, 3/16 for responses and 6/16 for watches.
    #[must_use]
    pub fn new(memory: usize) -> Arc<Self> {
        Arc::new(Self { ledger: Mutex::new(Ledger::new(memory)), next_id: AtomicU64::new(0) })
    }

    /// Registers a new connection.
    #[must_use]
    pub fn connection(self: &Arc<Self>, peer: SocketAddr) -> Arc<ClientConnection> {
        Arc::new(ClientConnection::new(self.clone(), peer))
    }

    /// The bytes in use, in all pools.
    #[must_use]
    pub fn used(&self) -> usize {
        self.ledger.lock().used()
    }

    /// Advances the time by one tick. Returns the addresses of the connections that it has evicted.
    pub fn tick(&self) -> Vec<SocketAddr> {
        let mut evicted = Vec::new();
        let mut ledger = self.ledger.lock();
        let grants = ledger.advance(&mut evicted);
        unlock_and_deliver(ledger, grants);
        evicted
    }

    fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Meets a demand, even above the limit.
    fn take(&self, call: &Arc<Call>, demand: &Demand) -> Charge {
        self.ledger.lock().charge(call, demand)
    }

    /// Meets a demand at once, or not at all.
    fn try_take(&self, call: &Arc<Call>, demand: &Demand, urgency: Urgency) -> Option<Charge> {
        let mut ledger = self.ledger.lock();
        ledger.find_largest_holding(demand.pool);
        if !ledger.pool(demand.pool).admits(call, demand, urgency) {
            return None;
        }
        Some(ledger.charge(call, demand))
    }

    /// Meets a demand at once, or queues it.
    fn reserve(&self, call: &Arc<Call>, demand: &Demand) -> Admission {
        let mut ledger = self.ledger.lock();
        if ledger.pool(demand.pool).admits(call, demand, Urgency::CanWait) {
            return Admission::Granted(ledger.charge(call, demand));
        }

        let (sender, receiver) = oneshot::channel();
        let grants = ledger.enqueue(call, demand, sender);
        unlock_and_deliver(ledger, grants);
        Admission::Queued(receiver)
    }

    fn resize(&self, reservation: &mut Reservation, bytes: usize, awaits: Awaits) {
        let mut ledger = self.ledger.lock();
        let grants = ledger.resize(reservation, bytes, awaits);
        unlock_and_deliver(ledger, grants);
    }

    fn release(&self, reservation: &Reservation) {
        let mut ledger = self.ledger.lock();
        let grants = ledger.release(reservation);
        unlock_and_deliver(ledger, grants);
    }
}

/// Passes charges to their waiters. Unlocks first: if a waiter has given up, the failed send drops its charge, and that
/// locks the ledger again.
fn unlock_and_deliver(ledger: MutexGuard<'_, Ledger>, grants: Vec<Grant>) {
    drop(ledger);
    for grant in grants {
        let _ = grant.waiter.send(grant.charge);
    }
}

#[cfg(test)]
mod tests;
