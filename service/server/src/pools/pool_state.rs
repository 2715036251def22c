//! One pool: its counters, its queues, and the rules that decide which demand it meets next.
//!
//! A **demand** is a call's request for bytes. Its fate depends on the bytes in use:
//!
//! ```text
//! 0 .................... limit ............................ ceiling ....................
//!   demands pass                 only exempt demands pass           the largest holders
//!                                without waiting                    are evicted
//! ```
//!
//! A demand is **exempt** if its connection holds little, if its **class** (method and keyspace) holds little, or if
//! its call has the **overdraft**. The overdraft lets one call at a time exceed the limit, so that calls which hold
//! bytes and need more cannot deadlock. A waiter is **starved** if the queues have not moved for 5 ticks of 100 ms.

use super::connection::{CLASSES, Call};
use super::{CLIENT_TICKS, Charge, Demand, MIB, Pool, SMALL_BYTES};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Ticks after which a waiting reservation causes evictions.
const STARVED_AFTER: u64 = 5;
/// So many waiting reservations also cause evictions. Each uses up a place of `router.requests_max`.
const WAITERS_MAX: usize = 12_000;
/// The least that the call with the overdraft may hold. The largest batch needs this much.
const OVERDRAFT_MIN: usize = 40 * MIB;
/// The largest demand that passes because its class holds little. A put of the largest value needs 2 MiB.
const CLASS_DEMAND_MAX: usize = 3 * MIB;
/// The pools of requests and responses have their ceiling this far above their limit and their overdraft.
const CEILING_HEADROOM: usize = 32 * MIB;
/// Exempt demands stop this far below the ceiling, so that they cause no eviction.
const EXEMPT_MARGIN: usize = 16 * MIB;

/// How urgently a call needs its bytes. Each variant has one rule of admission.
#[derive(Clone, Copy, Debug)]
pub(super) enum Urgency {
    /// The call fails without the bytes. A full pool rejects only its large holders.
    Immediate,
    /// The demand can join a queue. It overtakes the waiters only if it is exempt.
    CanWait,
    /// The call can continue without the bytes. It gets them only from a pool with plenty of room.
    Optional,
}

/// A demand in a queue.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) call: Arc<Call>,
    pub(super) demand: Demand,
    /// The tick at which the demand joined the queue.
    pub(super) since_tick: u64,
    /// Delivers the granted bytes to the call.
    pub(super) sender: oneshot::Sender<Charge>,
}

/// The counters and queues of one pool.
#[derive(Debug)]
pub(super) struct PoolState {
    pool: Pool,
    /// With `used`, in bytes. The module comment shows what happens above the limit.
    limit: usize,
    used: usize,
    used_by_class: Vec<usize>,
    /// The most that one connection held at the last tick, or when the pool filled. A tick with room resets it to 0.
    largest_holding: usize,
    /// The waiters of each call, by the call's id. No queue is empty.
    queues: BTreeMap<u64, VecDeque<Waiter>>,
    /// The tick at which a waiter last found room.
    progress_tick: u64,
    /// Grants alternate between the oldest demand and the newest small one. A long queue of silent clients then cannot
    /// keep a new client waiting.
    prefers_newest: bool,
    /// The call that may exceed the limit.
    overdraft: Weak<Call>,
}

/// The limits and the counters.
impl PoolState {
    /// Creates a pool with its share of `memory`.
    pub(super) fn new(pool: Pool, memory: usize) -> Self {
        let sixteenths = match pool {
            Pool::Calls => 4,
            Pool::Requests => 2,
            Pool::Responses => 3,
            Pool::Watches => 6,
        };

        Self {
            pool,
            limit: memory / 16 * sixteenths,
            used: 0,
            used_by_class: vec![0; CLASSES],
            largest_holding: 0,
            queues: BTreeMap::new(),
            progress_tick: 0,
            prefers_newest: false,
            overdraft: Weak::new(),
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Above this size, the pool evicts its largest holders at once.
    pub(super) fn ceiling(&self) -> usize {
        match self.pool {
            Pool::Calls => self.limit + self.limit / 2,
            Pool::Watches => self.limit + self.limit / 6,
            Pool::Requests | Pool::Responses => self.limit + self.overdraft_bytes() + CEILING_HEADROOM,
        }
    }

    /// A call that holds this much must wait, so that half of the pool remains for the others.
    fn call_share(&self) -> usize {
        self.limit / 2
    }

    /// A class that holds less than this is exempt, so that busy classes cannot block it.
    fn class_share(&self) -> usize {
        self.limit / 8
    }

    /// Optional demands stop here, so that a quarter of the pool remains for the demands that wait.
    fn optional_limit(&self) -> usize {
        self.limit / 4 * 3
    }

    /// The most that the call with the overdraft may hold.
    fn overdraft_bytes(&self) -> usize {
        self.limit.max(OVERDRAFT_MIN)
    }

    pub(super) fn add(&mut self, class: usize, bytes: usize) {
        self.used += bytes;
        self.used_by_class[class] += bytes;
    }

    pub(super) fn remove(&mut self, class: usize, bytes: usize) {
        self.used -= bytes;
        self.used_by_class[class] -= bytes;
    }

    pub(super) fn lacks_largest_holding(&self) -> bool {
        self.used >= self.limit && self.largest_holding == 0
    }

    pub(super) fn set_largest_holding(&mut self, bytes: usize) {
        self.largest_holding = bytes;
    }
}

/// Admission.
impl PoolState {
    /// Whether `bytes` fit below the limit. A demand counts as at most half of the pool. A larger one could otherwise
    /// wait forever, because a busy pool never becomes empty.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.used + bytes.min(self.call_share()) <= self.limit
    }

    /// Whether the pool meets a demand at once.
    pub(super) fn admits(&self, call: &Call, demand: &Demand, urgency: Urgency) -> bool {
        let used_after = self.used + demand.bytes;
        match urgency {
            // A watch never pushes its pool above the ceiling, where it would cause evictions.
            Urgency::Immediate if self.pool == Pool::Watches && used_after > self.ceiling() => false,
            Urgency::Immediate => self.is_small_holder(call) || self.used < self.limit,
            Urgency::CanWait => {
                let is_next = self.queues.is_empty() && self.has_room(demand.bytes) && !self.has_full_share(call);
                is_next || self.is_exempt(call, demand)
            }
            Urgency::Optional => used_after <= self.optional_limit() && !self.has_full_share(call),
        }
    }

    /// Whether the call's connection holds few bytes, or less than half as many as the largest holder.
    fn is_small_holder(&self, call: &Call) -> bool {
        call.connection.held(self.pool) < SMALL_BYTES.max(self.largest_holding / 2)
    }

    fn has_full_share(&self, call: &Call) -> bool {
        call.held(self.pool) >= self.call_share()
    }

    /// Whether a demand passes however full the pool is.
    fn is_exempt(&self, call: &Call, demand: &Demand) -> bool {
        let is_small = call.connection.held(self.pool) + demand.bytes <= SMALL_BYTES;
        let is_of_light_class =
            demand.bytes <= CLASS_DEMAND_MAX && self.used_by_class[call.class()] < self.class_share();
        let has_margin = self.used + EXEMPT_MARGIN < self.ceiling();
        if (is_small || is_of_light_class) && has_margin {
            return true;
        }

        // Otherwise only the overdraft helps.
        let has_overdraft = demand.may_overdraw && std::ptr::eq(self.overdraft.as_ptr(), call);
        has_overdraft && call.held(self.pool) < self.overdraft_bytes()
    }
}

/// Queues.
impl PoolState {
    pub(super) fn enqueue(&mut self, waiter: Waiter) {
        self.queues.entry(waiter.call.id).or_default().push_back(waiter);
    }

    /// The first waiter of each call, beginning with the oldest call.
    fn first_waiters(&self) -> impl DoubleEndedIterator<Item = &Waiter> {
        self.queues.values().filter_map(VecDeque::front)
    }

    /// Removes the waiter whose turn it is, if its demand can be met.
    pub(super) fn pop_waiter(&mut self, tick: u64) -> Option<Waiter> {
        // Serving an exempt waiter leaves `progress_tick` unchanged, because the others may still be starved.
        let exempt = self.first_waiters().find(|waiter| self.is_exempt(&waiter.call, &waiter.demand));
        if let Some(waiter) = exempt {
            return self.dequeue(waiter.call.id);
        }

        let waiter = self.least_holder()?;
        if !self.has_room(waiter.demand.bytes) {
            return None;
        }
        let call_id = waiter.call.id;
        self.progress_tick = tick;
        self.dequeue(call_id)
    }

    /// The waiter whose connection holds least, in steps of [`SMALL_BYTES`].
    fn least_holder(&self) -> Option<&Waiter> {
        let uncapped = self.first_waiters().filter(|waiter| !self.has_full_share(&waiter.call));
        let held_steps = |waiter: &&Waiter| waiter.call.connection.held(self.pool) / SMALL_BYTES;
        if self.prefers_newest {
            uncapped.rev().min_by_key(|waiter| held_steps(waiter) + waiter.demand.bytes / SMALL_BYTES)
        } else {
            uncapped.min_by_key(held_steps)
        }
    }

    /// Removes the first waiter of a call, and switches between oldest and newest for the next grant.
    fn dequeue(&mut self, call_id: u64) -> Option<Waiter> {
        self.prefers_newest = !self.prefers_newest;

        let queue = self.queues.get_mut(&call_id)?;
        let waiter = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&call_id);
        }
        waiter
    }

    /// Removes the waiters that have given up, and those of evicted connections.
    pub(super) fn remove_dead_waiters(&mut self) {
        for queue in self.queues.values_mut() {
            queue.retain(|waiter| !waiter.sender.is_closed() && !waiter.call.connection.is_evicted());
        }
        self.queues.retain(|_, queue| !queue.is_empty());
    }

    /// Passes the overdraft to the oldest call that holds bytes and waits for more, unless it is still in use.
    pub(super) fn pass_overdraft(&mut self) {
        let is_in_use = self.used > self.limit && self.overdraft.upgrade().is_some_and(|call| call.held(self.pool) > 0);
        if is_in_use {
            return;
        }

        let next = self.first_waiters().find(|waiter| {
            let held = waiter.call.held(self.pool);
            waiter.demand.may_overdraw && held > 0 && held < self.overdraft_bytes()
        });
        self.overdraft = next.map(|waiter| Arc::downgrade(&waiter.call)).unwrap_or_default();
    }

    /// The ids of the connections with a call that may never finish, because it waits with more than a whole overdraft.
    pub(super) fn stuck_connections(&self, tick: u64) -> impl Iterator<Item = u64> {
        self.first_waiters()
            .filter(|waiter| waiter.call.held(self.pool) >= self.overdraft_bytes())
            .filter(move |waiter| tick >= waiter.since_tick + CLIENT_TICKS)
            .map(|waiter| waiter.call.connection.id)
    }

    /// The least that the connection of a starved waiter holds. `None` if no waiter is starved.
    pub(super) fn least_starved_holding(&self, tick: u64) -> Option<usize> {
        let waiters: usize = self.queues.values().map(VecDeque::len).sum();
        if waiters >= WAITERS_MAX {
            return Some(0);
        }

        self.first_waiters()
            .filter(|waiter| tick >= waiter.since_tick.max(self.progress_tick) + STARVED_AFTER)
            .filter(|waiter| !self.has_full_share(&waiter.call))
            .map(|waiter| waiter.call.connection.held(self.pool))
            .min()
    }
}
