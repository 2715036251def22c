//! The queue, the load and the window for one class of work of one keyspace.
//!
//! - **Work** is an estimate of CPU time. One key of a get counts 1.
//! - The **load** is the highest unanswered work in the current and the previous period.
//! - A lane is **light** if its load fits into the smallest window.
//! - A lane **floods** if its load is at least 4 times that of the lightest other lane in use.
//! - A flooding or background lane is **limited** unless it is light. Its requests then wait for room in its
//!   [`Window`].
//! - A [`Baseline`] is the latency of a request that does not queue. Latency above it counts as queueing delay, and too
//!   much delay shrinks the window.
//!
//! Lanes take turns by deficit round robin: a turn adds [`QUANTUM`] to the deficit, and each request subtracts its
//! work.

use super::cost::{Class, Path, REQUEST};
use super::target::Target;
use super::{Response, Ticket};
use foldhash::fast::FixedState;
use fulcrum_types::window::{Baseline, TARGET_DELAY, WINDOW_MIN, Window};
use fulcrum_types::{Mono, NodeId};
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// The work of one turn.
const QUANTUM: i64 = 256;
/// A lane floods if it has this many times the load of the lightest lane in use.
const FLOOD_RATIO: u64 = 4;
/// A lane is in use for this long after a request, if the previous request was at most this much earlier.
const IN_USE_FOR: Duration = Duration::from_secs(1);
/// The queue forgets a lane after this time without requests.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Bulk writes wait while a lane has started this much bulk work. It equals 20,000 writes, or 50 MiB.
const BULK_MAX: u64 = 100_000;

/// A start time that has always passed.
const AT_ONCE: Mono = Mono(0);
/// The start time of a request that must wait until another one ends.
const BLOCKED: Mono = Mono(u64::MAX);

struct QueuedRequest<T> {
    item: T,
    ticket: Ticket,
    /// The request starts at this time at the latest.
    due: Mono,
}

/// Requests with equal keys take about equally long when they do not queue.
#[derive(PartialEq, Eq, Hash)]
struct BaselineKey {
    path: Path,
    node: Option<NodeId>,
    /// The order of magnitude of the work.
    size: u32,
}

pub(super) struct Lane<T> {
    class: Class,
    queue: VecDeque<QueuedRequest<T>>,
    /// The work that is left of the current turn.
    deficit: i64,
    /// The work of the unanswered requests, including the queued ones.
    unanswered_work: u64,
    /// The work of the large writes in flight. See [`BULK_MAX`].
    bulk: u64,
    /// The highest `unanswered_work` in the current period.
    peak: u64,
    previous_peak: u64,
    last_arrival: Option<Mono>,
    in_use_until: Mono,
    /// Moving average of the work that the response adds to a read.
    response_cost: u64,
    /// The usual latency of the last response without a window.
    usual: Duration,
    /// Whether the window applies.
    is_limited: bool,
    window: Window,
    baselines: HashMap<BaselineKey, Baseline, FixedState>,
}

impl<T> Lane<T> {
    pub(super) fn new(class: Class) -> Self {
        Self {
            class,
            queue: VecDeque::new(),
            deficit: 0,
            unanswered_work: 0,
            bulk: 0,
            peak: 0,
            previous_peak: 0,
            last_arrival: None,
            in_use_until: Mono(0),
            response_cost: 0,
            usual: Duration::ZERO,
            is_limited: false,
            window: Window::default(),
            baselines: HashMap::default(),
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn unanswered_work(&self) -> u64 {
        self.unanswered_work
    }

    pub(super) fn is_limited(&self) -> bool {
        self.is_limited
    }

    fn load(&self) -> u64 {
        self.peak.max(self.previous_peak).max(REQUEST)
    }

    pub(super) fn is_light(&self) -> bool {
        self.load() <= WINDOW_MIN
    }

    /// The usual latency of a light lane of clients. `None` for other lanes.
    pub(super) fn usual_if_light(&self) -> Option<Duration> {
        (self.is_light() && self.class != Class::Background).then_some(self.usual)
    }

    /// The load of the lane, if clients use it.
    pub(super) fn client_load(&self, now: Mono) -> Option<u64> {
        let is_of_clients = matches!(self.class, Class::Requests | Class::Scans);
        (is_of_clients && now < self.in_use_until).then(|| self.load())
    }

    /// Decides whether the window applies. `lightest` is the lowest load of the other lanes in use.
    ///
    /// A window that begins to apply keeps its last size, even if more work is in flight. The backlog then drains at
    /// once, and the baselines see the latency without it.
    pub(super) fn classify(&mut self, lightest: Option<u64>) {
        let floods = lightest.is_some_and(|other| self.load() >= FLOOD_RATIO * other);
        self.is_limited = !self.is_light() && (floods || self.class == Class::Background);
    }

    /// Begins the next period of the load. Returns whether the queue still needs the lane.
    pub(super) fn begin_period(&mut self, now: Mono, has_skipped_period: bool) -> bool {
        self.previous_peak = if has_skipped_period { 0 } else { self.peak };
        self.peak = self.unanswered_work;

        let is_recent = self.last_arrival.is_some_and(|last| now.since(last) < FORGET_AFTER);
        is_recent || self.unanswered_work > 0 || !self.queue.is_empty()
    }

    /// Counts a request as unanswered. Adds the expected work of its response to the ticket.
    pub(super) fn arrive(&mut self, ticket: &mut Ticket) {
        let now = ticket.arrived;
        if ticket.work.path != Path::Write {
            ticket.work.cost += self.response_cost;
        }

        self.unanswered_work += ticket.cost();
        self.peak = self.peak.max(self.unanswered_work);

        let previous_arrival = self.last_arrival.replace(now);
        if previous_arrival.is_some_and(|last| now.since(last) <= IN_USE_FOR) {
            self.in_use_until = now + IN_USE_FOR;
        }
    }

    /// When the limits of the lane allow this request, unless another one ends earlier.
    pub(super) fn allows_at(&self, ticket: &Ticket, precedence_ends_at: Mono) -> Mono {
        if ticket.work.bulk() > 0 && self.bulk >= BULK_MAX {
            return BLOCKED;
        }
        if self.is_limited && ticket.work.needs_window {
            self.window.opens_at().max(precedence_ends_at)
        } else {
            AT_ONCE
        }
    }

    /// When the first queued request may start.
    pub(super) fn starts_at(&self, precedence_ends_at: Mono) -> Option<Mono> {
        self.queue.front().map(|first| first.due.min(self.allows_at(&first.ticket, precedence_ends_at)))
    }

    /// Counts a request as in flight, and stores its permit of the window in the ticket.
    pub(super) fn start(&mut self, now: Mono, ticket: &mut Ticket) {
        let cost = if ticket.work.needs_window { ticket.cost() } else { 0 };
        self.bulk += ticket.work.bulk();
        let permit = self.window.admit(now, cost);
        if self.is_limited {
            self.window.pace(permit);
        }
        ticket.permit = Some(permit);
    }

    pub(super) fn push(&mut self, ticket: Ticket, due: Mono, item: T) {
        if self.queue.is_empty() {
            self.deficit = QUANTUM;
        }
        self.queue.push_back(QueuedRequest { item, ticket, due });
    }

    /// Starts the first queued request. If the turn of the lane is over, credits the next turn and returns `None`.
    pub(super) fn pop(&mut self, now: Mono) -> Option<(Ticket, T)> {
        if self.deficit <= 0 {
            self.deficit += QUANTUM;
            return None;
        }
        let QueuedRequest { item, mut ticket, .. } = self.queue.pop_front()?;
        self.deficit -= ticket.cost().max(REQUEST) as i64;
        self.start(now, &mut ticket);
        Some((ticket, item))
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.queue.retain(|queued| keep(&queued.item));
    }

    /// Reverses [`Self::arrive`] and, if the request has started, [`Self::start`].
    pub(super) fn release(&mut self, now: Mono, ticket: &Ticket) {
        self.unanswered_work -= ticket.cost();
        if let Some(permit) = ticket.permit {
            self.bulk -= ticket.work.bulk();
            self.window.release(now, permit);
        }
    }

    /// Updates the estimates from a response. A limited lane adapts its window. Any other lane tells `target` how much
    /// the floods delay it. `target` is `None` while no lane is limited.
    pub(super) fn learn(&mut self, now: Mono, ticket: &Ticket, response: Response, target: Option<&mut Target>) {
        if ticket.work.path != Path::Write {
            self.response_cost = (3 * self.response_cost + response.cost) / 4;
        }

        let is_light = self.is_light();
        let size = (1 + ticket.cost() / WINDOW_MIN).ilog2();
        let key = BaselineKey { path: ticket.work.path, node: response.node, size };
        let baseline = self.baselines.entry(key).or_default();

        if self.is_limited {
            if ticket.work.needs_window
                && let Some(permit) = ticket.permit
                && let Some(target) = target
            {
                let wanted = match (self.class, ticket.work.path) {
                    (Class::Background, _) => TARGET_DELAY,
                    (_, Path::Write) => target.delay_of_writes(baseline.usual()),
                    _ => target.delay(),
                };
                let delay = self.window.adapt(now, permit, baseline, wanted);
                target.observe_flood(delay);
            }
            return;
        }

        // While another lane floods, the baseline may only fall. Otherwise the delay that the flood causes would come
        // to count as the usual latency.
        let latency = now.since(ticket.arrived);
        let is_unloaded = is_light && target.is_none();
        self.usual = baseline.observe(now, latency, is_unloaded);
        if let Some(target) = target
            && self.client_load(now).is_some()
        {
            target.observe(now, latency, self.usual);
        }
    }
}
