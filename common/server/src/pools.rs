//! The memory of a server for its clients: four pools, their queues, and the eviction of connections.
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
mod batches;

pub use account::{Account, Allowance, UNRESERVED_BYTES};
pub use batches::response_batches;

use foldhash::fast::RandomState;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::oneshot;

const MIB: usize = 1024 * 1024;
/// Interval between calls of [`Pools::tick`]. Times count in ticks, so a stall of the server is no client's fault.
pub const TICK: Duration = Duration::from_millis(100);
/// Ticks after which a waiting reservation causes evictions.
const STARVED_AFTER: u64 = 5;
/// So many waiting reservations also cause evictions. Each uses up a place of `router.requests_max`.
const WAITERS_MAX: usize = 12_000;
/// What a connection can hold in each pool without waiting or rejection.
const SMALL_BYTES: usize = 128 * 1024;
/// Releases of less than this leave the queues to the next tick, because a search of the queues takes linear time.
const FREED_BYTES: usize = 32 * 1024;
/// The least that the call with the overdraft may hold. The largest batch needs this much.
const OVERDRAFT_MIN: usize = 40 * MIB;
/// Number of counters that the classes share by their hashes.
const CLASSES: usize = 256;
/// The largest demand that passes because its class holds little. A put of the largest value needs 2 MiB.
const CLASS_DEMAND_MAX: usize = 3 * MIB;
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
    /// Open watches. They can stay forever, so they must not use up the memory of other calls.
    Watches,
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
    fn due(self, now: u64, bytes: usize) -> u64 {
        match self {
            Awaits::Sender => now + CLIENT_TICKS,
            Awaits::Reader => now + CLIENT_TICKS + (bytes / MIB) as u64,
            Awaits::Cluster => u64::MAX,
        }
    }
}

/// The pools of one server.
#[derive(Debug)]
pub struct Pools {
    state: Mutex<State>,
    last_id: AtomicU64,
}

/// One connection of a client.
#[derive(Debug)]
pub struct ClientConnection {
    pools: Arc<Pools>,
    id: u64,
    peer: SocketAddr,
    held: [AtomicUsize; 4],
    is_evicted: AtomicBool,
    /// The task that reads and writes the socket.
    task: AtomicWaker,
    /// Size of the connection's recent responses, per key.
    recent_bytes: AtomicUsize,
}

/// One gRPC call, or one transaction call of a pipeline.
#[derive(Debug)]
struct Call {
    connection: Arc<ClientConnection>,
    id: u64,
    held: [AtomicUsize; 4],
    /// Hash of the method and the keyspace of the latest message.
    class: AtomicUsize,
}

/// Bytes of a pool that a call holds. Dropping the charge releases them. The default holds nothing.
#[derive(Debug, Default)]
pub struct Charge(Option<Held>);

#[derive(Debug)]
struct Held {
    call: Arc<Call>,
    pool: Pool,
    class: usize,
    bytes: usize,
    due: u64,
}

/// A request for bytes of a pool.
#[derive(Clone, Copy, Debug)]
struct Demand {
    pool: Pool,
    bytes: usize,
    awaits: Awaits,
    /// Whether the call may be unable to release its other bytes of the pool before it gets these.
    may_overdraw: bool,
}

#[derive(Debug)]
struct Waiter {
    call: Arc<Call>,
    demand: Demand,
    since: u64,
    granted: oneshot::Sender<Charge>,
}

/// Charges to hand over after the lock is released. A charge that is dropped takes the lock.
type Grants = Vec<(oneshot::Sender<Charge>, Charge)>;

#[derive(Debug, Default)]
struct PoolState {
    limit: usize,
    used: usize,
    by_class: Vec<usize>,
    /// The tick at which a waiter last found room.
    moved: u64,
    /// Bytes released since the last search of the queues.
    freed: usize,
    /// The waiters of each call, by the call's id. No queue is empty.
    queues: BTreeMap<u64, VecDeque<Waiter>>,
    /// Grants alternate between the oldest demand and the newest small one. A long queue of silent clients then cannot
    /// keep a new client waiting.
    prefers_newest: bool,
    overdraft: Weak<Call>,
    /// The most that one connection held at the last tick. It is 0 while the pool is within its limit.
    largest: usize,
}

/// The bytes of all charges, by connection, pool and due time.
type Holdings = HashMap<(u64, Pool, u64), (usize, Weak<ClientConnection>), RandomState>;

#[derive(Debug)]
struct State {
    tick: u64,
    pools: [PoolState; 4],
    holdings: Holdings,
}

impl Call {
    fn held(&self, pool: Pool) -> usize {
        self.held[pool as usize].load(Relaxed)
    }

    fn class(&self) -> usize {
        self.class.load(Relaxed) % CLASSES
    }

    fn pools(&self) -> &Pools {
        &self.connection.pools
    }
}

impl ClientConnection {
    fn held(&self, pool: Pool) -> usize {
        self.held[pool as usize].load(Relaxed)
    }

    fn call(self: &Arc<Self>, class: usize) -> Arc<Call> {
        Arc::new(Call {
            connection: self.clone(),
            id: self.pools.last_id.fetch_add(1, Relaxed),
            held: Default::default(),
            class: AtomicUsize::new(class),
        })
    }

    fn is_evicted(&self) -> bool {
        self.is_evicted.load(Relaxed)
    }

    /// Returns whether the connection must close. Otherwise a later eviction wakes `task`.
    pub fn must_close(&self, task: &Waker) -> bool {
        self.task.register(task);
        self.is_evicted()
    }
}

impl PoolState {
    fn overdraft_bytes(&self) -> usize {
        self.limit.max(OVERDRAFT_MIN)
    }

    /// Above this size, the pool evicts its largest holders at once.
    fn ceiling(&self, pool: Pool) -> usize {
        match pool {
            Pool::Calls => self.limit + self.limit / 2,
            Pool::Watches => self.limit + self.limit / 6,
            Pool::Requests | Pool::Responses => self.limit + self.overdraft_bytes() + 32 * MIB,
        }
    }

    /// A demand above half of the pool counts as half, because the pool is never empty.
    fn has_room(&self, bytes: usize) -> bool {
        self.used + bytes.min(self.limit / 2) <= self.limit
    }

    fn is_capped(&self, call: &Call, pool: Pool) -> bool {
        call.held(pool) >= self.limit / 2
    }

    /// Whether a demand passes however full the pool is.
    fn is_exempt(&self, call: &Arc<Call>, demand: &Demand) -> bool {
        let pool = demand.pool;
        let is_small = call.connection.held(pool) + demand.bytes <= SMALL_BYTES;
        let is_rare = demand.bytes <= CLASS_DEMAND_MAX && self.by_class[call.class()] < self.limit / 8;
        // Exempt demands must not take the pool to its ceiling, where it evicts.
        let has_margin = self.used + 16 * MIB < self.ceiling(pool);
        let has_overdraft = demand.may_overdraw && std::ptr::eq(self.overdraft.as_ptr(), Arc::as_ptr(call));
        ((is_small || is_rare) && has_margin) || (has_overdraft && call.held(pool) < self.overdraft_bytes())
    }

    fn heads(&self) -> impl DoubleEndedIterator<Item = &Waiter> {
        self.queues.values().filter_map(VecDeque::front)
    }

    /// Removes the waiter whose turn it is, if its demand can be met.
    fn next_waiter(&mut self, pool: Pool, tick: u64) -> Option<Waiter> {
        let exempt = self.heads().find(|waiter| self.is_exempt(&waiter.call, &waiter.demand));
        let moved = if exempt.is_some() { self.moved } else { tick };
        let next = exempt.or_else(|| {
            let uncapped = self.heads().filter(|waiter| !self.is_capped(&waiter.call, pool));
            let held = |waiter: &&Waiter| waiter.call.connection.held(pool) / SMALL_BYTES;
            let least = if self.prefers_newest {
                uncapped.rev().min_by_key(|waiter| held(waiter) + waiter.demand.bytes / SMALL_BYTES)
            } else {
                uncapped.min_by_key(held)
            };
            least.filter(|waiter| self.has_room(waiter.demand.bytes))
        });
        let id = next?.call.id;
        (self.prefers_newest, self.moved) = (!self.prefers_newest, moved);
        let queue = self.queues.get_mut(&id)?;
        let waiter = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&id);
        }
        waiter
    }

    /// Passes the overdraft to the oldest call that holds bytes and waits for more, unless it is still in use.
    fn pass_overdraft(&mut self, pool: Pool) {
        if self.used > self.limit && self.overdraft.upgrade().is_some_and(|call| call.held(pool) > 0) {
            return;
        }
        let is_stuck = |waiter: &&Waiter| {
            waiter.demand.may_overdraw && (1..self.overdraft_bytes()).contains(&waiter.call.held(pool))
        };
        let next = self.heads().find(is_stuck).map(|waiter| Arc::downgrade(&waiter.call));
        self.overdraft = next.unwrap_or_default();
    }
}

impl State {
    fn charge(&mut self, call: &Arc<Call>, demand: &Demand) -> Charge {
        let held = Held {
            call: call.clone(),
            pool: demand.pool,
            class: call.class(),
            bytes: demand.bytes,
            due: demand.awaits.due(self.tick, demand.bytes),
        };
        self.add(&held);
        Charge(Some(held))
    }

    fn add(&mut self, held: &Held) {
        let (connection, at) = (&held.call.connection, held.pool as usize);
        self.pools[at].used += held.bytes;
        self.pools[at].by_class[held.class] += held.bytes;
        held.call.held[at].fetch_add(held.bytes, Relaxed);
        connection.held[at].fetch_add(held.bytes, Relaxed);
        if held.bytes > 0 {
            let holding = self.holdings.entry((connection.id, held.pool, held.due));
            holding.or_insert_with(|| (0, Arc::downgrade(connection))).0 += held.bytes;
        }
    }

    fn remove(&mut self, held: &Held) {
        let (connection, at) = (&held.call.connection, held.pool as usize);
        self.pools[at].used -= held.bytes;
        self.pools[at].by_class[held.class] -= held.bytes;
        held.call.held[at].fetch_sub(held.bytes, Relaxed);
        connection.held[at].fetch_sub(held.bytes, Relaxed);
        if let Entry::Occupied(mut holding) = self.holdings.entry((connection.id, held.pool, held.due)) {
            holding.get_mut().0 -= held.bytes;
            if holding.get().0 == 0 {
                holding.remove();
            }
        }
    }

    fn freed(&mut self, pool: Pool, bytes: usize) -> Grants {
        let state = &mut self.pools[pool as usize];
        state.freed = state.freed.saturating_add(bytes);
        if state.freed >= FREED_BYTES { self.grant(pool) } else { Vec::new() }
    }

    fn grant(&mut self, pool: Pool) -> Grants {
        self.pools[pool as usize].freed = 0;
        let mut grants = Vec::new();
        while let Some(waiter) = self.pools[pool as usize].next_waiter(pool, self.tick) {
            if !waiter.granted.is_closed() {
                grants.push((waiter.granted, self.charge(&waiter.call, &waiter.demand)));
            }
        }
        grants
    }

    /// The connections that are not evicted yet, with their bytes. The largest is first.
    fn holders(&self, pool: Pool) -> Vec<(usize, Arc<ClientConnection>)> {
        let mut by_id = BTreeMap::new();
        for ((id, of, _), (bytes, connection)) in &self.holdings {
            if *of == pool
                && let Some(connection) = connection.upgrade().filter(|connection| !connection.is_evicted())
            {
                by_id.entry(*id).or_insert((0, connection)).0 += bytes;
            }
        }
        let mut holders: Vec<_> = by_id.into_values().collect();
        holders.sort_by_key(|(bytes, _)| Reverse(*bytes));
        holders
    }

    /// Evicts the largest holders of a pool that is above its ceiling.
    fn evict_largest(&mut self, pool: Pool, evicted: &mut Vec<SocketAddr>) {
        let state = &self.pools[pool as usize];
        let ceiling = state.ceiling(pool);
        let holders = if state.used > state.limit { self.holders(pool) } else { Vec::new() };
        self.pools[pool as usize].largest = holders.first().map_or(0, |(bytes, _)| *bytes);
        evict(holders, ceiling, SMALL_BYTES, evicted);
    }

    /// The ids of the stalled connections. A call that waits with more than a whole overdraft may never finish, so it
    /// also counts.
    fn stalled(&self, pool: Pool) -> BTreeSet<u64> {
        let state = &self.pools[pool as usize];
        let is_late = |(_, of, due): &&(u64, Pool, u64)| *of != Pool::Calls && *due <= self.tick;
        let is_stuck = |waiter: &&Waiter| {
            waiter.call.held(pool) >= state.overdraft_bytes() && self.tick >= waiter.since + CLIENT_TICKS
        };
        let stuck = state.heads().filter(is_stuck).map(|waiter| waiter.call.connection.id);
        self.holdings.keys().filter(is_late).map(|key| key.0).chain(stuck).collect()
    }

    /// Evicts stalled connections, if a connection that holds far less is starved.
    fn evict_overdue(&self, pool: Pool, evicted: &mut Vec<SocketAddr>) {
        let state = &self.pools[pool as usize];
        let is_starved = |waiter: &&Waiter| {
            self.tick >= waiter.since.max(state.moved) + STARVED_AFTER && !state.is_capped(&waiter.call, pool)
        };
        let starved = state.heads().filter(is_starved);
        let least = if state.queues.values().map(VecDeque::len).sum::<usize>() >= WAITERS_MAX {
            Some(0)
        } else {
            starved.map(|waiter| waiter.call.connection.held(pool)).min()
        };
        if let Some(least) = least {
            let (stalled, mut holders) = (self.stalled(pool), self.holders(pool));
            holders.retain(|(_, connection)| stalled.contains(&connection.id));
            evict(holders, state.limit / 4, 2 * least, evicted);
        }
    }
}

/// Evicts holders of more than `spared` bytes, the largest first, until at most `tolerated` bytes remain.
fn evict(holders: Vec<(usize, Arc<ClientConnection>)>, tolerated: usize, spared: usize, out: &mut Vec<SocketAddr>) {
    let mut remaining: usize = holders.iter().map(|(bytes, _)| bytes).sum();
    for (bytes, connection) in holders {
        if remaining <= tolerated || bytes <= spared {
            return;
        }
        remaining -= bytes;
        connection.is_evicted.store(true, Relaxed);
        connection.task.wake();
        out.push(connection.peer);
    }
}

fn hand_over(grants: Grants) {
    for (waiter, charge) in grants {
        // If the waiter has just given up, the charge is dropped and released.
        let _ = waiter.send(charge);
    }
}

impl Pools {
    /// Divides `memory` bytes: 4/16 for calls, 2/16 for requests, 3/16 for responses and 6/16 for watches.
    #[must_use]
    pub fn new(memory: usize) -> Arc<Self> {
        let pool = |sixteenths: usize| PoolState {
            limit: memory / 16 * sixteenths,
            by_class: vec![0; CLASSES],
            ..PoolState::default()
        };
        let state = State { tick: 0, pools: [4, 2, 3, 6].map(pool), holdings: HashMap::default() };
        Arc::new(Self { state: Mutex::new(state), last_id: AtomicU64::new(0) })
    }

    /// Registers a new connection.
    #[must_use]
    pub fn connection(self: &Arc<Self>, peer: SocketAddr) -> Arc<ClientConnection> {
        Arc::new(ClientConnection {
            pools: self.clone(),
            id: self.last_id.fetch_add(1, Relaxed),
            peer,
            held: Default::default(),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
            recent_bytes: AtomicUsize::new(0),
        })
    }

    /// The bytes in use, in all pools.
    #[must_use]
    pub fn used(&self) -> usize {
        self.state.lock().pools.iter().map(|pool| pool.used).sum()
    }

    /// Advances the time by one tick. Returns the addresses of the connections that it has evicted.
    pub fn tick(&self) -> Vec<SocketAddr> {
        let (mut evicted, mut grants) = (Vec::new(), Vec::new());
        let mut state = self.state.lock();
        state.tick += 1;
        for pool in [Pool::Calls, Pool::Requests, Pool::Responses, Pool::Watches] {
            state.evict_largest(pool, &mut evicted);
            state.evict_overdue(pool, &mut evicted);
            state.pools[pool as usize].queues.retain(|_, queue| {
                queue.retain(|waiter| !waiter.granted.is_closed() && !waiter.call.connection.is_evicted());
                !queue.is_empty()
            });
            state.pools[pool as usize].pass_overdraft(pool);
            grants.extend(state.grant(pool));
        }
        drop(state);
        hand_over(grants);
        evicted
    }

    fn take(&self, call: &Arc<Call>, demand: &Demand) -> Charge {
        self.state.lock().charge(call, demand)
    }

    /// Meets a demand unless the pool is full and the connection is among its large holders.
    fn take_if_fair(&self, call: &Arc<Call>, demand: &Demand) -> Option<Charge> {
        let mut state = self.state.lock();
        let pool = &state.pools[demand.pool as usize];
        if demand.pool == Pool::Watches && pool.used + demand.bytes > pool.ceiling(demand.pool) {
            return None;
        }
        let is_fair = call.connection.held(demand.pool) < SMALL_BYTES.max(pool.largest / 2);
        (is_fair || pool.used < pool.limit).then(|| state.charge(call, demand))
    }

    /// Meets a demand only if a quarter of the pool stays free for the demands that wait.
    fn take_if_plenty(&self, call: &Arc<Call>, demand: &Demand) -> Option<Charge> {
        let mut state = self.state.lock();
        let pool = &state.pools[demand.pool as usize];
        let is_plenty = pool.used + demand.bytes <= pool.limit / 4 * 3 && !pool.is_capped(call, demand.pool);
        is_plenty.then(|| state.charge(call, demand))
    }

    /// Meets a demand at once, or queues it. The queue drops the sender if the connection is evicted.
    fn reserve(&self, call: &Arc<Call>, demand: &Demand) -> Result<Charge, oneshot::Receiver<Charge>> {
        let mut state = self.state.lock();
        let since = state.tick;
        let pool = &mut state.pools[demand.pool as usize];
        let is_free = pool.queues.is_empty() && pool.has_room(demand.bytes) && !pool.is_capped(call, demand.pool);
        if is_free || pool.is_exempt(call, demand) {
            return Ok(state.charge(call, demand));
        }
        let (granted, grant) = oneshot::channel();
        pool.queues.entry(call.id).or_default().push_back(Waiter {
            call: call.clone(),
            demand: *demand,
            since,
            granted,
        });
        let grants = if pool.has_room(demand.bytes) { state.grant(demand.pool) } else { Vec::new() };
        drop(state);
        hand_over(grants);
        Err(grant)
    }
}

impl Charge {
    /// The number of bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |held| held.bytes)
    }

    /// Changes the number of bytes without waiting, and sets a new due time.
    pub fn renew(&mut self, bytes: usize, awaits: Awaits) {
        let Some(held) = &mut self.0 else { return };
        let pools = held.call.connection.pools.clone();
        let mut state = pools.state.lock();
        let freed = held.bytes.saturating_sub(bytes);
        state.remove(held);
        (held.bytes, held.due) = (bytes, awaits.due(state.tick, bytes));
        state.add(held);
        let grants = state.freed(held.pool, freed);
        drop(state);
        hand_over(grants);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Some(held) = &self.0 else { return };
        let mut state = held.call.pools().state.lock();
        state.remove(held);
        let grants = state.freed(held.pool, held.bytes);
        drop(state);
        hand_over(grants);
    }
}

#[cfg(test)]
mod tests;
