//! The scheduler: shares a router or a shard-node between keyspaces, scans and background work. The caller supplies the
//! time.
//!
//! **Turns.** Each keyspace has three **lanes**: for scans, for its other requests, and for the pages of backups.
//! The lanes take turns, and each turn covers the same estimated work (deficit round robin). The requests of one lane
//! keep their order.
//!
//! **Windows.** Turns cannot help a request that waits behind a backlog in a stream, a journal or the operating system.
//! A [window](fulcrum_types::window) keeps the backlog out of those places. It applies to background work, and to a
//! lane that **floods**: its unanswered requests are much more work than those of another lane in use.
//!
//! **Other routers.** A light keyspace may send its requests through another router. The nodes therefore report their
//! light keyspaces, and a router treats those as its own.
//!
//! **Precedence.** The windows stay closed while a request of a light lane is in flight, within a budget of time.
//!
//! **Bulk writes.** A replica applies everything that one acknowledgement commits in one step. The queue therefore
//! limits the large writes of a keyspace that have started and are unanswered, also for a lone keyspace.
//!
//! The queue delays a request by at most half of its deadline, unless earlier requests of its lane have later ones.
//!
//! # Life of a request
//! 1. [`FairQueue::arrive`] counts its work and returns a [`Ticket`].
//! 2. [`FairQueue::start`] starts it at once. If that fails, [`FairQueue::push`] queues it until [`FairQueue::pop`]
//!    returns it.
//! 3. [`FairQueue::complete`] releases its work, and adapts the window to its latency.

mod cost;
mod lane;
mod precedence;
mod target;
#[cfg(test)]
mod tests;

pub use cost::answer_cost;

use crate::timers::{LOAD_PERIOD, NODE_TARGET_DELAY};
use cost::{Class, Work};
use foldhash::fast::FixedState;
use fulcrum_types::window::{TARGET_DELAY, WindowPermit};
use fulcrum_types::{KeyspaceId, Mono, NodeId, Operation};
use lane::Lane;
use precedence::Precedence;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;
use target::Target;

/// A keyspace with at most this much unanswered work (about 5 single puts) may use the reserve of a nearly full
/// process. See [`FairQueue::is_full`].
const LITTLE_WORK: u64 = 100;
/// A keyspace may also use that reserve if it has at most 1/32 of all unanswered work.
const LITTLE_SHARE: u64 = 32;
/// Interval between searches for the lane with the lowest load.
const CLASSIFY_EVERY: Duration = Duration::from_millis(10);
/// Longest delay of a request.
const DELAY_MAX: Duration = Duration::from_secs(5);

type LaneId = (KeyspaceId, Class);

/// The loads of keyspaces. Each is the sum over the nodes that have reported the keyspace.
pub type KeyspaceLoads = BTreeMap<KeyspaceId, u64>;

/// An unanswered request. Pass it to [`FairQueue::complete`] exactly once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ticket {
    keyspace: KeyspaceId,
    work: Work,
    arrived: Mono,
    /// `None` until the request starts.
    permit: Option<WindowPermit>,
}

impl Ticket {
    /// The estimated work of the request. One key of a get counts 1, and one write 5.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.work.cost
    }

    fn lane_id(&self) -> LaneId {
        (self.keyspace, self.work.class)
    }
}

/// What the queue learns from a successful request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Response {
    /// The work that the response adds to its request. See [`answer_cost`].
    pub cost: u64,
    /// The node that has answered. `None` if it was this process.
    pub node: Option<NodeId>,
}

/// The requests that wait for their turn, and the load of each keyspace.
pub struct FairQueue<T> {
    lanes: HashMap<LaneId, Lane<T>, FixedState>,
    /// The lanes that have queued requests. It is the turn of the first one.
    turns: VecDeque<LaneId>,
    queued: usize,
    /// The work of all unanswered requests.
    unanswered_work: u64,
    /// The load of the lightest lane in use, and that lane.
    lightest: Option<(u64, LaneId)>,
    /// See [`FairQueue::set_light_at_nodes`].
    light_at_nodes: KeyspaceLoads,
    /// The queueing delay that the windows of floods aim at. `None` while no window applies.
    target: Option<Target>,
    /// The lowest delay that `target` may choose.
    target_floor: Duration,
    precedence: Precedence,
    next_classification: Mono,
    next_period: Mono,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            lanes: HashMap::default(),
            turns: VecDeque::new(),
            queued: 0,
            unanswered_work: 0,
            lightest: None,
            light_at_nodes: KeyspaceLoads::new(),
            target: None,
            target_floor: TARGET_DELAY,
            precedence: Precedence::default(),
            next_classification: Mono(0),
            next_period: Mono(0),
        }
    }
}

impl<T> FairQueue<T> {
    /// Creates the queue of a shard-node. The default is that of a router.
    #[must_use]
    pub fn for_node() -> Self {
        Self { target_floor: NODE_TARGET_DELAY, ..Self::default() }
    }

    /// Whether a request of `keyspace` must be rejected while the process holds `held` of at most `limit` requests. The
    /// last eighth of the limit is reserved for keyspaces with little load.
    #[must_use]
    pub fn is_full(&self, keyspace: KeyspaceId, held: usize, limit: usize) -> bool {
        if held < limit - limit / 8 {
            return false;
        }
        let work = |class| self.lanes.get(&(keyspace, class)).map_or(0, Lane::unanswered_work);
        let has_little_load =
            work(Class::Requests) + work(Class::Scans) <= LITTLE_WORK.max(self.unanswered_work / LITTLE_SHARE);
        held >= limit || !has_little_load
    }

    /// Counts a request as unanswered. Then call [`FairQueue::push`], unless [`FairQueue::start`] returns true.
    pub fn arrive(&mut self, now: Mono, keyspace: KeyspaceId, operation: &Operation) -> Ticket {
        self.reclassify_lanes(now);
        let Some(work) = Work::of(operation) else {
            // A control request counts as no work. The default ticket has `Class::Control`.
            return Ticket::default();
        };

        let mut ticket = Ticket { keyspace, work, arrived: now, permit: None };
        let lightest = other_load(self.lightest, ticket.lane_id());
        let lane = self.lane_or_create(&ticket);
        lane.arrive(&mut ticket);
        lane.classify(lightest);
        if let Some(usual) = lane.usual_if_light()
            && self.target.is_some()
        {
            self.precedence.offer(&ticket, usual);
        }
        self.unanswered_work += ticket.cost();
        ticket
    }

    /// Starts a request without queueing it, if nothing of its lane waits. Returns whether it did.
    pub fn start(&mut self, ticket: &mut Ticket) -> bool {
        let precedence_ends_at = self.precedence.ends_at();
        let lane = self.lane_or_create(ticket);
        let may_start = lane.queued() == 0 && lane.allows_at(ticket, precedence_ends_at) <= ticket.arrived;
        if may_start {
            lane.start(ticket.arrived, ticket);
        }
        may_start
    }

    /// Queues a request. `deadline` counts from its arrival.
    pub fn push(&mut self, ticket: &Ticket, deadline: Duration, item: T) {
        let lane = self.lane_or_create(ticket);
        lane.push(*ticket, ticket.arrived + DELAY_MAX.min(deadline / 2), item);
        if lane.queued() == 1 {
            self.turns.push_back(ticket.lane_id());
        }
        self.queued += 1;
    }

    /// Takes the next request that may start at `now`. The returned ticket replaces the request's earlier one.
    pub fn pop(&mut self, now: Mono) -> Option<(Ticket, T)> {
        self.reclassify_lanes(now);

        // Stop after a whole round in which the limits of every lane held it back.
        let mut blocked = 0;
        while blocked < self.turns.len() {
            let lane = self.lanes.get_mut(&self.turns[0])?;
            if lane.starts_at(self.precedence.ends_at())? > now {
                blocked += 1;
            } else if let Some(started) = lane.pop(now) {
                if lane.queued() == 0 {
                    self.turns.pop_front();
                }
                self.queued -= 1;
                return Some(started);
            } else {
                // The lane has only used up its turn, so it can continue in a later round.
                blocked = 0;
            }
            self.turns.rotate_left(1);
        }
        None
    }

    /// How long the caller may wait before the next [`FairQueue::pop`], unless a request completes earlier. `None` if
    /// nothing is queued.
    #[must_use]
    pub fn idle_for(&self, now: Mono) -> Option<Duration> {
        let first =
            self.turns.iter().filter_map(|id| self.lanes.get(id)?.starts_at(self.precedence.ends_at())).min()?;
        Some(first.since(now).min(CLASSIFY_EVERY))
    }

    /// Ends a request. `response` is `None` if the request has failed or was cancelled.
    pub fn complete(&mut self, now: Mono, ticket: &Ticket, response: Option<Response>) {
        if ticket.work.class == Class::Control {
            return;
        }
        self.precedence.complete(now, ticket);

        let Some(lane) = self.lanes.get_mut(&ticket.lane_id()) else { return };
        lane.release(now, ticket);
        self.unanswered_work -= ticket.cost();
        if let Some(response) = response {
            lane.learn(now, ticket, response, self.target.as_mut());
        }
    }

    /// Removes the queued requests for which `keep` returns false. The caller must complete their tickets.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.queued = 0;
        self.turns.retain(|id| {
            let Some(lane) = self.lanes.get_mut(id) else {
                return false;
            };
            lane.retain(&mut keep);
            self.queued += lane.queued();
            lane.queued() > 0
        });
    }

    /// Number of queued requests.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// The keyspace in use with the lightest requests, and their load. `None` unless they are light.
    #[must_use]
    pub fn light_keyspace(&self, now: Mono) -> Option<(KeyspaceId, u64)> {
        let light = self.lanes.iter().filter(|((_, class), lane)| *class == Class::Requests && lane.is_light());
        let loads = light.filter_map(|((keyspace, _), lane)| Some((*keyspace, lane.client_load(now)?)));
        loads.min_by_key(|(keyspace, load)| (*load, *keyspace))
    }

    /// Replaces the [light keyspaces](FairQueue::light_keyspace) that the nodes have reported.
    pub fn set_light_at_nodes(&mut self, loads: KeyspaceLoads) {
        self.light_at_nodes = loads;
    }

    /// The load of the lightest lane in use, and that lane.
    fn find_lightest(&self, now: Mono) -> Option<(u64, LaneId)> {
        let load_here = |id: &LaneId| self.lanes.get(id)?.client_load(now);
        let here = self.lanes.iter().filter_map(|(id, lane)| Some((lane.client_load(now)?, *id)));

        // The load here is the better measure, because the nodes see only what has passed the window.
        let reported = self.light_at_nodes.iter().map(|(keyspace, load)| (*load, (*keyspace, Class::Requests)));
        let elsewhere = reported.filter(|(_, id)| load_here(id).is_none());
        here.chain(elsewhere).min()
    }

    fn lane_or_create(&mut self, ticket: &Ticket) -> &mut Lane<T> {
        self.lanes.entry(ticket.lane_id()).or_insert_with(|| Lane::new(ticket.work.class))
    }

    /// Decides again which lanes flood, and forgets idle lanes. Runs at most once per [`CLASSIFY_EVERY`].
    fn reclassify_lanes(&mut self, now: Mono) {
        if now < self.next_classification {
            return;
        }
        self.next_classification = now + CLASSIFY_EVERY;

        if now >= self.next_period {
            let has_skipped_period = now >= self.next_period + LOAD_PERIOD;
            self.next_period = now + LOAD_PERIOD;
            self.lanes.retain(|_, lane| lane.begin_period(now, has_skipped_period));
        }

        self.lightest = self.find_lightest(now);
        for (id, lane) in &mut self.lanes {
            lane.classify(other_load(self.lightest, *id));
        }

        if self.lanes.values().any(Lane::is_limited) {
            self.target.get_or_insert(Target::new(self.target_floor));
        } else {
            self.target = None;
        }
    }
}

/// The load of the lightest lane, unless that is the lane `own`.
fn other_load(lightest: Option<(u64, LaneId)>, own: LaneId) -> Option<u64> {
    lightest.filter(|(_, id)| *id != own).map(|(load, _)| load)
}
