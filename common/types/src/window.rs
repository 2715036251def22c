//! A congestion window that keeps the queue at the bottleneck short, but never empty.
//!
//! The window compares the latency of its own work with the latency without load. The difference is the queueing delay.
//! The window grows while that delay is below a target, and shrinks above it (LEDBAT, RFC 6817). Some work therefore
//! always waits at the slowest core, disk or link, whatever their speed and distance are.
//!
//! A full window reopens in bursts, as TCP avoids the silly window syndrome (RFC 813). Requests that start one by one
//! would share no messages and no fsyncs. If the round trip is long, [`Window::pace`] spreads the bursts over it.
//!
//! The **cost** of work has no unit. One key of a get costs 1, one write 5, and each KiB of written data 2.
//!
//! [`Window::admit`] starts a piece of work, and [`Window::release`] ends it. If the work has succeeded,
//! [`Window::adapt`] learns from its latency. For example, with a usual latency of 2 ms and a target of 8 ms, a
//! response after 15 ms shrinks the window. A response after 5 ms grows it, if the window was full in the meantime.

use crate::Mono;
use std::time::Duration;

/// The shortest queueing delay that keeps the bottleneck busy with batches of a useful size.
pub const TARGET_DELAY: Duration = Duration::from_millis(8);
/// A window that was full collects room for this long.
const BURST_WAIT: Duration = Duration::from_millis(8);
/// The wait for a burst ends early when the work in flight is at most the window's size divided by this.
const DRAINED_DIVISOR: u64 = 5;
/// Pacing spreads a window over this part of the round trip, so that it does not limit the rate.
const PACED_PART: f64 = 0.8;
/// Pacing averages the usual latencies of about this many responses.
const PACED_RESPONSES: u32 = 8;
/// Written data costs 1 for this many bytes.
const BYTES_PER_COST: usize = 512;
/// The smallest window. It equals 24 single puts, 100 puts in a batch, or 256 KiB.
pub const WINDOW_MIN: u64 = 512;
/// A new window admits 48 single puts, or 512 KiB. More would delay other requests before the first response.
const WINDOW_INITIAL: u64 = 2 * WINDOW_MIN;
/// A full window doubles after this time without a response, in addition to twice the last latency. Requests to
/// one unavailable group would otherwise block those to all other groups.
const STALL: Duration = Duration::from_millis(100);
/// A baseline remembers the lowest latency of the current and the previous period.
const PERIOD: Duration = Duration::from_secs(2);
/// Without unloaded work, a baseline averages this many responses, even if they have queued.
const FIRST_RESPONSES: u32 = 8;
/// A new latency changes a baseline by its difference, divided by this number.
const AVERAGED_RESPONSES: u32 = 4;

/// The cost to store a page of this many bytes.
#[must_use]
pub fn page_cost(bytes: usize) -> u64 {
    (bytes / BYTES_PER_COST) as u64
}

/// Adds a sample to an average that covers about this many samples.
fn moving_average(average: Duration, sample: Duration, samples: u32) -> Duration {
    ((samples - 1) * average + sample) / samples
}

/// The latency of one kind of work when it does not queue.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    /// `None` before the first response.
    usual: Option<Duration>,
    /// Whether any work has run without a backlog.
    has_seen_unloaded: bool,
    responses: u32,
    /// The lowest latency of the current period.
    lowest: Duration,
    /// The lowest latency of the previous period.
    previous_lowest: Duration,
    next_period: Mono,
}

impl Baseline {
    /// Records a latency, and returns the usual one. `is_unloaded` says that no backlog can have delayed the work.
    ///
    /// The usual latency is an average of the unloaded work, so that the jitter of a link or a disk does not count as
    /// queueing. Other work must not raise it, because the queue of a window would then grow without end. If a link
    /// becomes slower, the window shrinks until its work is unloaded, and the usual latency follows.
    ///
    /// A flood may never be unloaded, so its first responses serve as an estimate.
    pub fn observe(&mut self, now: Mono, latency: Duration, is_unloaded: bool) -> Duration {
        if now >= self.next_period {
            self.next_period = now + PERIOD;
            self.previous_lowest = if self.usual.is_some() { self.lowest } else { latency };
            self.lowest = latency;
        }
        self.lowest = self.lowest.min(latency);
        self.has_seen_unloaded |= is_unloaded;
        self.responses = self.responses.saturating_add(1);

        let mut usual = self.usual.unwrap_or(latency);
        let is_first_estimate = !self.has_seen_unloaded && self.responses <= FIRST_RESPONSES;
        if is_unloaded || is_first_estimate {
            let weight = self.responses.min(AVERAGED_RESPONSES);
            usual = moving_average(usual, latency.min(self.ceiling()), weight);
        }
        *self.usual.insert(usual.min(self.ceiling()))
    }

    /// The usual latency. It is zero before the first response.
    #[must_use]
    pub fn usual(&self) -> Duration {
        self.usual.unwrap_or_default()
    }

    /// Limits the usual latency, so that it does not absorb the backlog of another process. The limit is tighter while
    /// only loaded work has contributed.
    fn ceiling(&self) -> Duration {
        let lowest = self.lowest.min(self.previous_lowest);
        if self.has_seen_unloaded { 2 * lowest } else { lowest * 9 / 8 }
    }
}

/// Work that a [`Window`] has admitted.
#[derive(Clone, Copy, Debug)]
pub struct WindowPermit {
    admitted_at: Mono,
    cost: u64,
    /// The work that was in flight before.
    ahead: u64,
}

/// Speeds the growth of a window up while some work of each round trip finds a short queue. Brief stalls of the
/// bottleneck would otherwise keep the window small if round trips are long.
#[derive(Clone, Debug, Default)]
struct GrowthBoost {
    round_began: Mono,
    /// Whether some work of this round trip has found a short queue.
    was_short: bool,
    /// The gain is 1, halved this many times.
    halvings: u32,
}

impl GrowthBoost {
    const HALVINGS_MAX: u32 = 6;

    /// Records a response. A round trip ends with the first response to work that started in it. The gain then doubles
    /// if some work found a short queue, and otherwise drops to its minimum.
    fn observe(&mut self, now: Mono, started: Mono, is_short: bool) {
        self.was_short |= is_short;
        if started >= self.round_began {
            let halvings = if self.was_short { self.halvings.saturating_sub(1) } else { Self::HALVINGS_MAX };
            *self = Self { round_began: now, was_short: false, halvings };
        }
    }

    /// The part by which the window may grow in one round trip.
    fn gain(&self) -> f64 {
        1.0 / f64::from(1 << self.halvings)
    }
}

/// Spreads the work of a window over a long round trip. All of it could otherwise reach the bottleneck at once.
#[derive(Clone, Debug, Default)]
struct Pacing {
    /// Moving average of the usual latencies.
    round_trip: Duration,
    /// When the admitted work would all have started, at an even rate.
    spread_until: Mono,
    /// When the next burst may start.
    resumes_at: Mono,
}

impl Pacing {
    fn observe(&mut self, usual: Duration) {
        self.round_trip = moving_average(self.round_trip, usual, PACED_RESPONSES);
    }

    /// Counts work that is this part of the window. Returns whether the work ends a burst.
    fn admit(&mut self, now: Mono, share: f64) -> bool {
        // Work can start although the window is closed. It must not delay later work by more than one round trip.
        let spread = self.round_trip.mul_f64(PACED_PART * share);
        self.spread_until = (self.spread_until.max(now) + spread).min(now + self.round_trip);

        let ends_burst = self.spread_until > now + BURST_WAIT;
        if ends_burst {
            self.resumes_at = self.spread_until;
        }
        ends_burst
    }
}

/// Limits the cost of the work in flight.
///
/// An open window admits work until it is full, and then closes. The first work that ends starts the wait for the next
/// burst, and the window is open again after that wait.
#[derive(Clone, Debug)]
pub struct Window {
    size: u64,
    in_flight: u64,
    last_latency: Duration,
    /// When work last started or ended.
    advanced_at: Mono,
    /// When work last started behind a backlog. A backlog fills at least the smallest window.
    backlog_at: Option<Mono>,
    /// When the window was last full, or pacing last held work back. An unused window must not grow.
    full_at: Option<Mono>,
    /// Whether no work has ended since the window was last full.
    is_closed: bool,
    /// When the next burst may start. `None` if it need not wait.
    burst_at: Option<Mono>,
    boost: GrowthBoost,
    pacing: Pacing,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: WINDOW_INITIAL,
            in_flight: 0,
            last_latency: Duration::ZERO,
            advanced_at: Mono(0),
            backlog_at: None,
            full_at: None,
            is_closed: false,
            burst_at: None,
            boost: GrowthBoost::default(),
            pacing: Pacing::default(),
        }
    }
}

impl Window {
    /// Whether the work in flight is below the limit. Unlike [`Self::opens_at`], this does not wait for the next burst.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.in_flight < self.size
    }

    /// When more work may start, unless other work ends earlier.
    #[must_use]
    pub fn opens_at(&self) -> Mono {
        if self.has_room() {
            self.burst_at.unwrap_or_default().max(self.pacing.resumes_at)
        } else {
            self.advanced_at + STALL + 2 * self.last_latency
        }
    }

    /// Counts work as in flight, even if the window is full.
    pub fn admit(&mut self, now: Mono, cost: u64) -> WindowPermit {
        let ahead = self.in_flight;
        let is_stalled = ahead >= self.size && now >= self.opens_at();
        if is_stalled {
            self.size = 2 * ahead;
        }

        self.in_flight += cost;
        self.advanced_at = now;
        if ahead >= WINDOW_MIN && cost > 0 {
            self.backlog_at = Some(now);
        }
        if self.in_flight >= self.size {
            self.full_at = Some(now);
            self.is_closed = true;
        }
        WindowPermit { admitted_at: now, cost, ahead }
    }

    /// Counts admitted work towards the current burst. If the burst is complete, [`Self::opens_at`] names the next one.
    pub fn pace(&mut self, work: WindowPermit) {
        let ends_burst = self.pacing.admit(work.admitted_at, work.cost as f64 / self.size as f64);
        if ends_burst {
            self.full_at = Some(work.admitted_at);
        }
    }

    /// Ends work, whatever its outcome was.
    pub fn release(&mut self, now: Mono, work: WindowPermit) {
        self.in_flight -= work.cost;
        self.advanced_at = now;

        if self.is_closed {
            self.is_closed = false;
            self.burst_at = Some(now + BURST_WAIT);
        }
        if self.in_flight <= self.size / DRAINED_DIVISOR {
            self.burst_at = None;
        }
    }

    /// Learns from work that has just succeeded, and returns its queueing delay. In one round trip, the window at most
    /// doubles or halves.
    pub fn adapt(&mut self, now: Mono, work: WindowPermit, baseline: &mut Baseline, target: Duration) -> Duration {
        let latency = now.since(work.admitted_at);
        self.last_latency = latency;

        // Later work counts too. The first request of a burst shares its messages and fsyncs with the whole burst.
        let is_unloaded = self.backlog_at.is_none_or(|backlog_at| backlog_at < work.admitted_at);
        let usual = baseline.observe(now, latency, is_unloaded);
        self.pacing.observe(usual);

        let allowed = usual + target;
        let delay = latency.saturating_sub(usual);
        let is_queue_short = delay < target * 2 / 3;
        self.boost.observe(now, work.admitted_at, is_queue_short);

        // By Little's law, the excess part of the latency equals the excess part of the window. The window corrects half
        // of it, because the effect shows only one round trip later.
        let correction = latency.abs_diff(allowed).div_duration_f64(latency.max(allowed)) / 2.0;
        if latency > allowed {
            self.shrink(work, correction);
        } else if self.was_full_since(work.admitted_at) {
            let unused_target = 1.0 - delay.div_duration_f64(target);
            self.grow(work, correction, unused_target);
        }
        delay
    }

    /// Applies the share of `work` in a correction, or in the boost if that is larger. `unused_target` is the part of the
    /// target delay that the work did not wait, from 0 to 1.
    fn grow(&mut self, work: WindowPermit, correction: f64, unused_target: f64) {
        let growth = correction.max(self.boost.gain() * unused_target);
        self.size += (work.cost as f64 * growth).ceil() as u64;
    }

    /// Applies the share of `work` in a correction, so that one window of responses applies the whole correction.
    fn shrink(&mut self, work: WindowPermit, correction: f64) {
        let share = work.cost as f64 / self.size.max(work.ahead + work.cost) as f64;
        let decrease = self.size as f64 * share * correction;
        self.size = WINDOW_MIN.max(self.size - decrease.ceil() as u64);
    }

    fn was_full_since(&self, time: Mono) -> bool {
        self.full_at.is_some_and(|full_at| full_at >= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    const COST: u64 = 100;
    const SERVICE: Duration = Duration::from_micros(100);

    /// A window in front of a server that answers all requests of a burst together, as a journal does.
    #[derive(Default)]
    struct BatchingServer {
        window: Window,
        baseline: Baseline,
        now: Mono,
    }

    impl BatchingServer {
        /// Sends full bursts for a minute. Returns the time that the server has spent on the last one.
        fn settle(&mut self, round_trip: Duration) -> Duration {
            let until = self.now + Duration::from_secs(60);
            loop {
                let mut burst = Vec::new();
                while self.window.has_room() {
                    burst.push(self.window.admit(self.now, COST));
                }
                // The small steps of transactions bypass the window.
                let bypass = self.window.admit(self.now, 0);

                let service = SERVICE * burst.len() as u32;
                self.now = self.now + round_trip + service;
                self.window.release(self.now, bypass);
                for work in burst {
                    self.window.release(self.now, work);
                    self.window.adapt(self.now, work, &mut self.baseline, TARGET_DELAY);
                }
                if self.now >= until {
                    return service;
                }
            }
        }
    }

    fn assert_near_target(queue: Duration) {
        assert!((TARGET_DELAY / 2..TARGET_DELAY * 3 / 2).contains(&queue), "the queue takes {queue:?}");
    }

    #[test]
    fn the_queue_of_a_window_does_not_become_its_usual_latency() {
        assert_near_target(BatchingServer::default().settle(Duration::from_millis(1)));
    }

    /// Sends pages as fast as a window allows, for a minute. Returns the part of the last 30 s in which the link was busy.
    /// The link keeps the order of the pages, and needs 2 ms for each.
    fn link_share(mut round_trip: impl FnMut(Mono) -> Duration) -> f64 {
        let mut window = Window::default();
        let mut baseline = Baseline::default();
        let mut in_flight = VecDeque::new();
        let mut link_free = Mono(0);
        let mut pages = 0;
        for millis in 0..60_000 {
            let now = Mono(0) + Duration::from_millis(millis);
            while let Some((_, work)) = in_flight.pop_front_if(|(done, _)| *done <= now) {
                window.release(now, work);
                window.adapt(now, work, &mut baseline, TARGET_DELAY);
                pages += u32::from(millis >= 30_000);
            }
            while window.opens_at() <= now {
                link_free = link_free.max(now) + Duration::from_millis(2);
                in_flight.push_back((link_free + round_trip(now), window.admit(now, WINDOW_MIN + 16)));
            }
        }
        f64::from(pages) / 15_000.0
    }

    #[test]
    fn a_window_fills_a_link_whose_round_trip_has_grown_beyond_a_stall() {
        for millis in [120, 300] {
            let share = link_share(|now| Duration::from_millis(if now < Mono(0) + PERIOD { 2 } else { millis }));
            assert!(share > 0.9, "{millis} ms: {share}");
        }
    }

    #[test]
    fn a_window_fills_a_distant_link_with_jitter() {
        let mut jitter = (0..).map(|page| page * 13 % 21);
        let share = link_share(|_| Duration::from_millis(150 + jitter.next().unwrap()));
        assert!(share > 0.9, "{share}");
    }

    #[test]
    fn an_empty_window_refills_in_small_bursts_within_a_long_round_trip() {
        let mut server = BatchingServer::default();
        server.settle(Duration::from_millis(150));
        let BatchingServer { mut window, now, .. } = server;

        let mut bursts = Vec::new();
        for millis in 150..300 {
            let now = now + Duration::from_millis(millis);
            let before = window.in_flight;
            while window.opens_at() <= now {
                let work = window.admit(now, COST);
                window.pace(work);
            }
            bursts.push(window.in_flight - before);
        }
        assert!(!window.has_room());
        assert!(bursts.iter().all(|burst| *burst < window.size / 10), "{bursts:?}");
    }

    #[test]
    fn a_window_recovers_its_size_after_the_round_trip_has_grown() {
        let mut server = BatchingServer::default();
        for round_trip in [1, 60, 150].map(Duration::from_millis) {
            assert_near_target(server.settle(round_trip));
        }
    }
}
