//! The state behind the lock of [`Pools`](super::Pools). It counts all charges, serves waiters and evicts connections.
//!
//! Each charge has a **due tick**, by which the client must have sent or read its bytes. A connection with an overdue
//! charge is **stalled**. A waiter is **starved** if its pool's queues have not moved for 0.5 s. On each tick, the
//! ledger evicts the largest holders of a pool far above its limit, and stalled connections that starve others.
//!
//! Methods that can free memory return [`Grant`]s for the waiters that now fit. Dropping a charge locks the ledger, so
//! `Pools` delivers the grants only after it has unlocked.

use super::charge::Reservation;
use super::connection::{Call, ClientConnection};
use super::pool_state::{PoolState, Waiter};
use super::{Awaits, Charge, Demand, Pool, SMALL_BYTES};
use foldhash::fast::FixedState;
use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// The ledger serves waiters between ticks only after this much was freed, because a search of the queues takes linear
/// time.
const FREED_BYTES: usize = 32 * 1024;

/// A charge for a waiter. It must not be delivered or dropped while the ledger is locked.
pub(super) struct Grant {
    pub(super) waiter: oneshot::Sender<Charge>,
    pub(super) charge: Charge,
}

/// All pools, and what each connection holds in them.
#[derive(Debug)]
pub(super) struct Ledger {
    /// The current time, in ticks of 100 ms.
    tick: u64,
    pools: [PoolState; Pool::ALL.len()],
    /// The bytes that each pool has got back since the last search of its queues.
    freed: [usize; Pool::ALL.len()],
    holdings: HashMap<HoldingKey, Holding, FixedState>,
}

/// Groups the charges of one connection in one pool that are due at the same tick.
#[derive(Debug, PartialEq, Eq, Hash)]
struct HoldingKey {
    connection_id: u64,
    pool: Pool,
    due_tick: u64,
}

impl HoldingKey {
    fn of(reservation: &Reservation) -> Self {
        Self { connection_id: reservation.call.connection.id, pool: reservation.pool, due_tick: reservation.due_tick }
    }
}

/// The sum of all charges with the same [`HoldingKey`]. It is never 0.
#[derive(Debug)]
struct Holding {
    bytes: usize,
    connection: Weak<ClientConnection>,
}

/// A connection, with all its bytes of one pool.
struct Holder {
    bytes: usize,
    connection: Arc<ClientConnection>,
}

/// Charges.
impl Ledger {
    pub(super) fn new(memory: usize) -> Self {
        let pools = Pool::ALL.map(|pool| PoolState::new(pool, memory));
        Self { tick: 0, pools, freed: Default::default(), holdings: HashMap::default() }
    }

    pub(super) fn pool(&self, pool: Pool) -> &PoolState {
        &self.pools[pool as usize]
    }

    fn pool_mut(&mut self, pool: Pool) -> &mut PoolState {
        &mut self.pools[pool as usize]
    }

    pub(super) fn used(&self) -> usize {
        self.pools.iter().map(PoolState::used).sum()
    }

    /// Finds the largest holding of a pool that has filled since the last tick. Without it, the pool would also reject
    /// its small holders until the next tick.
    pub(super) fn find_largest_holding(&mut self, pool: Pool) {
        if self.pool(pool).lacks_largest_holding() {
            let largest = self.holders(pool).first().map_or(0, |holder| holder.bytes);
            self.pool_mut(pool).set_largest_holding(largest);
        }
    }

    /// Meets a demand without a check.
    pub(super) fn charge(&mut self, call: &Arc<Call>, demand: &Demand) -> Charge {
        let reservation = Reservation {
            call: call.clone(),
            pool: demand.pool,
            class: call.class(),
            bytes: demand.bytes,
            due_tick: demand.awaits.due_tick(self.tick, demand.bytes),
        };
        self.add(&reservation);
        Charge::new(reservation)
    }

    /// Queues a demand. If the pool has room, it serves the waiters at once.
    pub(super) fn enqueue(&mut self, call: &Arc<Call>, demand: &Demand, sender: oneshot::Sender<Charge>) -> Vec<Grant> {
        let waiter = Waiter { call: call.clone(), demand: *demand, since_tick: self.tick, sender };
        let state = self.pool_mut(demand.pool);
        state.enqueue(waiter);
        if state.has_room(demand.bytes) { self.serve_waiters(demand.pool) } else { Vec::new() }
    }

    /// Changes the size of a charge without a check, and gives it a new due tick.
    pub(super) fn resize(&mut self, reservation: &mut Reservation, bytes: usize, awaits: Awaits) -> Vec<Grant> {
        let freed = reservation.bytes.saturating_sub(bytes);
        self.remove(reservation);
        reservation.bytes = bytes;
        reservation.due_tick = awaits.due_tick(self.tick, bytes);
        self.add(reservation);
        self.after_release(reservation.pool, freed)
    }

    pub(super) fn release(&mut self, reservation: &Reservation) -> Vec<Grant> {
        self.remove(reservation);
        self.after_release(reservation.pool, reservation.bytes)
    }

    /// Counts a charge in its pool, its call and its connection. [`Self::remove`] is the inverse.
    fn add(&mut self, reservation: &Reservation) {
        let Reservation { ref call, pool, class, bytes, .. } = *reservation;
        self.pool_mut(pool).add(class, bytes);
        call.add_held(pool, bytes);

        if bytes > 0 {
            let holding = self
                .holdings
                .entry(HoldingKey::of(reservation))
                .or_insert_with(|| Holding { bytes: 0, connection: Arc::downgrade(&call.connection) });
            holding.bytes += bytes;
        }
    }

    fn remove(&mut self, reservation: &Reservation) {
        let Reservation { ref call, pool, class, bytes, .. } = *reservation;
        self.pool_mut(pool).remove(class, bytes);
        call.remove_held(pool, bytes);

        if let Entry::Occupied(mut holding) = self.holdings.entry(HoldingKey::of(reservation)) {
            holding.get_mut().bytes -= bytes;
            if holding.get().bytes == 0 {
                holding.remove();
            }
        }
    }

    /// Serves the waiters of a pool once it has got back [`FREED_BYTES`].
    fn after_release(&mut self, pool: Pool, bytes: usize) -> Vec<Grant> {
        let freed = &mut self.freed[pool as usize];
        *freed = freed.saturating_add(bytes);
        if *freed >= FREED_BYTES { self.serve_waiters(pool) } else { Vec::new() }
    }

    /// Meets the demands of the waiters in their order, as long as they fit. Skips waiters that have given up.
    fn serve_waiters(&mut self, pool: Pool) -> Vec<Grant> {
        self.freed[pool as usize] = 0;

        let tick = self.tick;
        let mut grants = Vec::new();
        while let Some(waiter) = self.pool_mut(pool).pop_waiter(tick) {
            if !waiter.sender.is_closed() {
                grants.push(Grant { waiter: waiter.sender, charge: self.charge(&waiter.call, &waiter.demand) });
            }
        }
        grants
    }
}

/// Time and evictions.
impl Ledger {
    /// Advances the time by one tick. Appends the addresses of the connections that it evicts to `evicted`.
    pub(super) fn advance(&mut self, evicted: &mut Vec<SocketAddr>) -> Vec<Grant> {
        self.tick += 1;

        let mut grants = Vec::new();
        for pool in Pool::ALL {
            self.evict_largest(pool, evicted);
            self.evict_stalled(pool, evicted);
            self.pool_mut(pool).remove_dead_waiters();
            self.pool_mut(pool).pass_overdraft();
            grants.extend(self.serve_waiters(pool));
        }
        grants
    }

    /// Evicts the largest holders of a pool that is above its ceiling.
    fn evict_largest(&mut self, pool: Pool, evicted: &mut Vec<SocketAddr>) {
        // Listing the holders is expensive, so only a pool above its limit does it.
        let state = self.pool(pool);
        let holders = if state.used() > state.limit() { self.holders(pool) } else { Vec::new() };
        evict(&holders, state.ceiling(), SMALL_BYTES, evicted);

        let largest = holders.first().map_or(0, |holder| holder.bytes);
        self.pool_mut(pool).set_largest_holding(largest);
    }

    /// Evicts stalled connections, if a connection that holds less than half as much is starved.
    fn evict_stalled(&self, pool: Pool, evicted: &mut Vec<SocketAddr>) {
        let state = self.pool(pool);
        let Some(starved_bytes) = state.least_starved_holding(self.tick) else { return };

        let stalled = self.stalled_connections(pool);
        let mut holders = self.holders(pool);
        holders.retain(|holder| stalled.contains(&holder.connection.id));

        // Stalled connections may keep a quarter of the pool.
        let tolerated = state.limit() / 4;
        let spared = 2 * starved_bytes;
        evict(&holders, tolerated, spared, evicted);
    }

    /// The ids of the connections whose client is late in sending or reading, or that are stuck in `pool`.
    fn stalled_connections(&self, pool: Pool) -> BTreeSet<u64> {
        self.holdings
            .keys()
            .filter(|key| key.pool != Pool::Calls && key.due_tick <= self.tick)
            .map(|key| key.connection_id)
            .chain(self.pool(pool).stuck_connections(self.tick))
            .collect()
    }

    /// The holders of a pool that are not evicted yet. The largest is first.
    fn holders(&self, pool: Pool) -> Vec<Holder> {
        let mut by_id = BTreeMap::new();
        for (key, holding) in &self.holdings {
            if key.pool == pool
                && let Some(connection) = holding.connection.upgrade()
                && !connection.is_evicted()
            {
                let holder = by_id.entry(key.connection_id).or_insert(Holder { bytes: 0, connection });
                holder.bytes += holding.bytes;
            }
        }

        let mut holders: Vec<_> = by_id.into_values().collect();
        holders.sort_by_key(|holder| Reverse(holder.bytes));
        holders
    }
}

/// Evicts holders of more than `spared` bytes, the largest first, until at most `tolerated` bytes remain.
fn evict(holders: &[Holder], tolerated: usize, spared: usize, evicted: &mut Vec<SocketAddr>) {
    let mut remaining: usize = holders.iter().map(|holder| holder.bytes).sum();
    for holder in holders {
        if remaining <= tolerated || holder.bytes <= spared {
            return;
        }
        remaining -= holder.bytes;
        holder.connection.evict();
        evicted.push(holder.connection.peer);
    }
}
