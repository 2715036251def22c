//! Shares a router or a shard-node between keyspaces. The caller supplies the time.
//!
//! **Order.** Each keyspace has its own queue. The queues take turns, and each turn covers the same estimated work
//! (deficit round robin). The requests of one keyspace keep their order.
//!
//! **Pacing.** Turns cannot help a request that waits behind a flood in a stream, a journal or the operating system's
//! scheduler. The queue therefore keeps the backlog of a flood out of those places. A keyspace **floods** if its
//! unanswered requests are much more work than those of another keyspace in use. Each flooding keyspace gets the same
//! rate, and `pace` chooses that rate from the latency of the other keyspaces. A lone keyspace is never paced.
//!
//! **Bulk writes.** A replica applies everything that one acknowledgement commits in one step. The queue therefore
//! limits the large writes of a keyspace that have started and are unanswered, also for a lone keyspace.
//!
//! The queue delays a request by at most half of its deadline, unless earlier requests of its keyspace have later ones.

mod cost;
mod pace;
#[cfg(test)]
mod tests;

pub use cost::{answer_cost, reply_cost};

use foldhash::fast::RandomState;
use fulcrum_types::{KeyspaceId, Mono, Operation};
use pace::{Baseline, Pace};
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// The work of one turn.
const QUANTUM: i64 = 256;
/// A keyspace with at most this much unanswered work does not flood. It equals about 5 single puts.
const FLOOD_ABOVE: u64 = 100;
/// A keyspace floods if it has this many times the load of the keyspace with the lowest load.
const FLOOD_RATIO: u64 = 4;
/// A keyspace is in use for this long after a request, if the previous request was at most this much earlier.
const IN_USE_FOR: Duration = Duration::from_secs(1);
/// The load of a keyspace is its highest unanswered work in the current and the previous period.
const LOAD_PERIOD: Duration = Duration::from_millis(500);
/// Interval between searches for the keyspace with the lowest load.
const SURVEY_EVERY: Duration = Duration::from_millis(10);
/// The queue forgets a keyspace after this time without requests.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// A paced keyspace may save up its rate for this long, because timers fire late.
const BURST: Duration = Duration::from_millis(2);
/// The work of a write above this amount is bulk work.
const BULK_ABOVE: u64 = 32;
/// Bulk writes wait while a keyspace has started this much bulk work. It equals 20,000 writes, or 50 MiB.
const BULK_MAX: u64 = 100_000;
/// Longest delay of a request.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// An unanswered request. Pass it to [`FairQueue::complete`] exactly once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ticket {
    /// `None` for a request that must not be paced.
    keyspace: Option<KeyspaceId>,
    cost: u64,
    is_write: bool,
    arrived: Mono,
}

impl Ticket {
    /// The estimated work of the request. One key of a get counts 1, and one write 5.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.cost
    }

    fn bulk(&self) -> u64 {
        u64::from(self.is_write) * self.cost.saturating_sub(BULK_ABOVE)
    }
}

struct Queued<T> {
    item: T,
    cost: u64,
    bulk: u64,
    /// The request starts at this time at the latest.
    due: Mono,
}

/// The state of one keyspace.
struct Lane<T> {
    queue: VecDeque<Queued<T>>,
    /// The work that is left of the current turn.
    deficit: i64,
    /// The work of the unanswered requests, including the queued ones.
    unanswered: u64,
    /// The bulk work of the unanswered requests, and of those among them that are queued.
    bulk: u64,
    queued_bulk: u64,
    /// The highest `unanswered` in the current and in the previous period.
    peaks: [u64; 2],
    last_arrival: Option<Mono>,
    in_use_until: Mono,
    /// When pacing allows the next request.
    ready_at: Mono,
    /// Moving average of the work that the response adds to a read.
    response_cost: u64,
    /// Of reads and of writes.
    baselines: [Baseline; 2],
}

impl<T> Default for Lane<T> {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            deficit: 0,
            unanswered: 0,
            bulk: 0,
            queued_bulk: 0,
            peaks: [0; 2],
            last_arrival: None,
            in_use_until: Mono(0),
            ready_at: Mono(0),
            response_cost: 0,
            baselines: Default::default(),
        }
    }
}

impl<T> Lane<T> {
    fn load(&self) -> u64 {
        self.peaks[0].max(self.peaks[1])
    }

    fn floods(&self, keyspace: Option<KeyspaceId>, lightest: Option<(KeyspaceId, u64)>) -> bool {
        let exceeds = |(other, load)| Some(other) != keyspace && self.load() >= FLOOD_RATIO * load;
        self.load() > FLOOD_ABOVE && lightest.is_some_and(exceeds)
    }

    /// When the first queued request may start.
    fn starts_at(&self, keyspace: Option<KeyspaceId>, lightest: Option<(KeyspaceId, u64)>) -> Mono {
        let due = match self.queue.front() {
            Some(first) if first.bulk > 0 && self.bulk - self.queued_bulk >= BULK_MAX => return first.due,
            Some(first) => first.due,
            None => self.ready_at,
        };
        if self.unanswered > FLOOD_ABOVE && self.floods(keyspace, lightest) { due.min(self.ready_at) } else { Mono(0) }
    }

    /// Delays the next request by `interval`. A request that starts ahead of its time leaves no debt.
    fn charge(&mut self, now: Mono, interval: Duration) {
        let earliest = Mono(now.0.saturating_sub(BURST.as_nanos() as u64));
        self.ready_at = self.ready_at.clamp(earliest, now) + interval;
    }
}

/// The requests that wait for their turn, and the load of each keyspace.
pub struct FairQueue<T> {
    lanes: HashMap<Option<KeyspaceId>, Lane<T>, RandomState>,
    /// The keyspaces that have queued requests. It is the turn of the first one.
    turns: VecDeque<Option<KeyspaceId>>,
    queued: usize,
    unanswered: u64,
    /// The keyspace in use that has the lowest load, and that load.
    lightest: Option<(KeyspaceId, u64)>,
    has_flood: bool,
    next_survey: Mono,
    next_period: Mono,
    pace: Pace,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            lanes: HashMap::default(),
            turns: VecDeque::new(),
            queued: 0,
            unanswered: 0,
            lightest: None,
            has_flood: false,
            next_survey: Mono(0),
            next_period: Mono(0),
            pace: Pace::default(),
        }
    }
}

impl<T> FairQueue<T> {
    /// Whether a request of `keyspace` must be rejected while `held` of `limit` places are taken. The last eighth of
    /// the places is reserved for keyspaces with little load.
    #[must_use]
    pub fn is_full(&self, keyspace: KeyspaceId, held: usize, limit: usize) -> bool {
        let crowds = |lane: &Lane<T>| lane.unanswered > FLOOD_ABOVE.max(self.unanswered / 32);
        held >= limit || (held >= limit - limit / 8 && self.lanes.get(&Some(keyspace)).is_some_and(crowds))
    }

    /// Counts a request as unanswered. Then call [`FairQueue::push`], unless [`FairQueue::start`] returns true.
    pub fn arrive(&mut self, now: Mono, keyspace: KeyspaceId, operation: &Operation) -> Ticket {
        self.survey(now);
        let Some((cost, is_write)) = cost::request_cost(operation) else {
            return Ticket::default();
        };
        let lane = self.lanes.entry(Some(keyspace)).or_default();
        let cost = cost + if is_write { 0 } else { lane.response_cost };
        lane.unanswered += cost;
        lane.peaks[0] = lane.peaks[0].max(lane.unanswered);
        if lane.last_arrival.replace(now).is_some_and(|last| now.since(last) <= IN_USE_FOR) {
            lane.in_use_until = now + IN_USE_FOR;
        }
        self.unanswered += cost;
        let ticket = Ticket { keyspace: Some(keyspace), cost, is_write, arrived: now };
        lane.bulk += ticket.bulk();
        ticket
    }

    /// Starts a request without queueing it, if nothing of its keyspace waits. Returns whether it did.
    pub fn start(&mut self, ticket: &Ticket) -> bool {
        let lane = self.lanes.entry(ticket.keyspace).or_default();
        let is_held = ticket.bulk() > 0 && lane.bulk - ticket.bulk() >= BULK_MAX;
        let may_start =
            lane.queue.is_empty() && !is_held && lane.starts_at(ticket.keyspace, self.lightest) <= ticket.arrived;
        if may_start {
            lane.charge(ticket.arrived, self.pace.interval(ticket.cost));
        }
        may_start
    }

    /// Queues a request. `deadline` counts from its arrival.
    pub fn push(&mut self, ticket: &Ticket, deadline: Duration, item: T) {
        let lane = self.lanes.entry(ticket.keyspace).or_default();
        if lane.queue.is_empty() {
            lane.deficit = QUANTUM;
            self.turns.push_back(ticket.keyspace);
        }
        let (cost, due) = (ticket.cost.max(cost::REQUEST), ticket.arrived + DELAY_MAX.min(deadline / 2));
        let bulk = ticket.bulk();
        lane.queued_bulk += bulk;
        lane.queue.push_back(Queued { item, cost, bulk, due });
        self.queued += 1;
    }

    /// Takes the next request that may start at `now`.
    pub fn pop(&mut self, now: Mono) -> Option<T> {
        self.survey(now);
        let mut paced = 0;
        while paced < self.turns.len() {
            let keyspace = self.turns[0];
            let lane = self.lanes.get_mut(&keyspace)?;
            if lane.starts_at(keyspace, self.lightest) > now {
                self.pace.is_limiting = true;
                paced += 1;
            } else if lane.deficit <= 0 {
                lane.deficit += QUANTUM;
                paced = 0;
            } else {
                let Queued { item, cost, bulk, .. } = lane.queue.pop_front()?;
                lane.queued_bulk -= bulk;
                lane.deficit -= cost as i64;
                lane.charge(now, self.pace.interval(cost));
                if lane.queue.is_empty() {
                    self.turns.pop_front();
                }
                self.queued -= 1;
                return Some(item);
            }
            self.turns.rotate_left(1);
        }
        None
    }

    /// How long the caller may wait before the next [`FairQueue::pop`]. `None` if nothing is queued.
    #[must_use]
    pub fn idle_for(&self, now: Mono) -> Option<Duration> {
        let starts_at = |keyspace| Some(self.lanes.get(keyspace)?.starts_at(*keyspace, self.lightest));
        let first = self.turns.iter().filter_map(starts_at).min()?;
        Some(first.since(now).min(SURVEY_EVERY))
    }

    /// Ends a request. `response_cost` is `None` if the request has failed or was cancelled.
    pub fn complete(&mut self, now: Mono, ticket: &Ticket, response_cost: Option<u64>) {
        let Some(lane) = self.lanes.get_mut(&ticket.keyspace).filter(|_| ticket.keyspace.is_some()) else {
            return;
        };
        lane.unanswered -= ticket.cost;
        lane.bulk -= ticket.bulk();
        self.unanswered -= ticket.cost;
        let Some(response_cost) = response_cost else { return };
        if !ticket.is_write {
            lane.response_cost = (3 * lane.response_cost + response_cost) / 4;
        }
        if now < lane.in_use_until && !lane.floods(ticket.keyspace, self.lightest) {
            let baseline = &mut lane.baselines[usize::from(ticket.is_write)];
            self.pace.observe(now, baseline, now.since(ticket.arrived), self.has_flood);
        }
    }

    /// Removes the queued requests for which `keep` returns false. The caller must complete their tickets.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.queued = 0;
        self.turns.retain(|keyspace| {
            let Some(lane) = self.lanes.get_mut(keyspace) else {
                return false;
            };
            lane.queue.retain(|queued| keep(&queued.item));
            lane.queued_bulk = lane.queue.iter().map(|queued| queued.bulk).sum();
            self.queued += lane.queue.len();
            !lane.queue.is_empty()
        });
    }

    /// Whether any other keyspace is in use.
    #[must_use]
    pub fn is_shared(&self, now: Mono, keyspace: KeyspaceId) -> bool {
        self.lanes.iter().any(|(other, lane)| *other != Some(keyspace) && now < lane.in_use_until)
    }

    /// Number of queued requests.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.queued
    }

    fn survey(&mut self, now: Mono) {
        if now < self.next_survey {
            return;
        }
        self.next_survey = now + SURVEY_EVERY;
        if now >= self.next_period {
            let has_skipped_period = now >= self.next_period + LOAD_PERIOD;
            self.next_period = now + LOAD_PERIOD;
            self.lanes.retain(|_, lane| {
                lane.peaks = [lane.unanswered, if has_skipped_period { 0 } else { lane.peaks[0] }];
                let is_recent = lane.last_arrival.is_some_and(|last| now.since(last) < FORGET_AFTER);
                is_recent || lane.unanswered > 0 || !lane.queue.is_empty()
            });
        }
        let in_use = self.lanes.iter().filter(|(_, lane)| now < lane.in_use_until);
        let loads = in_use.filter_map(|(keyspace, lane)| Some((lane.load().max(cost::REQUEST), (*keyspace)?)));
        self.lightest = loads.min().map(|(load, keyspace)| (keyspace, load));
        self.has_flood = self.lanes.iter().any(|(id, lane)| lane.floods(*id, self.lightest));
    }
}
