//! A congestion window that keeps the queue at the bottleneck short, but never empty.
//!
//! The window compares the latency of its own work with the latency without load. The difference is the queueing delay.
//! The window grows while that delay is below a target, and shrinks above it (LEDBAT, RFC 6817). Some work therefore
//! always waits at the slowest core, disk or link, whatever their speed and distance are.
//!
//! A full window reopens in bursts, as TCP avoids the silly window syndrome (RFC 813). Requests that start one by one
//! would share no messages and no fsyncs.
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
/// Written data costs 1 for this many bytes.
const BYTES_PER_COST: usize = 512;
/// The smallest window. It equals 24 single puts, 100 puts in a batch, or 256 KiB.
pub const WINDOW_MIN: u64 = 512;
/// A new window admits 48 single puts, or 512 KiB. More would delay other requests before the first response.
const WINDOW_INITIAL: u64 = 2 * WINDOW_MIN;
/// A full window doubles after this time without a response, in addition to two usual latencies. Requests to one
/// unavailable group would otherwise block those to all other groups.
const STALL: Duration = Duration::from_millis(100);
/// A baseline remembers the lowest latency of the current and the previous period.
const PERIOD: Duration = Duration::from_secs(2);

/// The cost to store a page of this many bytes.
#[must_use]
pub fn page_cost(bytes: usize) -> u64 {
    (bytes / BYTES_PER_COST) as u64
}

/// The latency of one kind of work when it does not queue.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    /// `None` before the first response.
    usual: Option<Duration>,
    /// The lowest latency of the current period.
    lowest: Duration,
    /// The lowest latency of the previous period.
    previous_lowest: Duration,
    next_period: Mono,
}

impl Baseline {
    /// Records a latency, and returns the usual one. `is_unloaded` says that no backlog can have delayed the work.
    ///
    /// The usual latency is an average, so that the jitter of a link or a disk does not count as queueing. It is at most
    /// twice the lowest latency, so that it does not absorb the backlog of another process.
    pub fn observe(&mut self, now: Mono, latency: Duration, is_unloaded: bool) -> Duration {
        if now >= self.next_period {
            self.next_period = now + PERIOD;
            self.previous_lowest = if self.usual.is_some() { self.lowest } else { latency };
            self.lowest = latency;
        }
        self.lowest = self.lowest.min(latency);
        let ceiling = 2 * self.lowest.min(self.previous_lowest);

        // Each new latency has a weight of a quarter.
        let mut usual = self.usual.unwrap_or(latency);
        if is_unloaded {
            usual = (3 * usual + latency.min(ceiling)) / 4;
        }
        *self.usual.insert(usual.min(ceiling))
    }

    /// Whether the usual latency is higher than this one.
    #[must_use]
    pub fn exceeds(&self, latency: Duration) -> bool {
        self.usual.is_some_and(|usual| usual > latency)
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

/// Limits the cost of the work in flight.
///
/// An open window admits work until it is full, and then closes. The first work that ends starts the wait for the next
/// burst, and the window is open again after that wait.
#[derive(Clone, Debug)]
pub struct Window {
    size: u64,
    in_flight: u64,
    /// The usual latency of the last response.
    usual: Duration,
    /// When work last started or ended.
    advanced_at: Mono,
    /// When the window was last full. An unused window must not grow.
    full_at: Option<Mono>,
    /// Whether no work has ended since then.
    is_closed: bool,
    /// When the next burst may start. `None` if it need not wait.
    burst_at: Option<Mono>,
    boost: GrowthBoost,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: WINDOW_INITIAL,
            in_flight: 0,
            usual: Duration::ZERO,
            advanced_at: Mono(0),
            full_at: None,
            is_closed: false,
            burst_at: None,
            boost: GrowthBoost::default(),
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
        if self.has_room() { self.burst_at.unwrap_or_default() } else { self.advanced_at + STALL + 2 * self.usual }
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
        if self.in_flight >= self.size {
            self.full_at = Some(now);
            self.is_closed = true;
        }
        WindowPermit { admitted_at: now, cost, ahead }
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
        let is_unloaded = work.ahead < WINDOW_MIN;
        self.usual = baseline.observe(now, latency, is_unloaded);
        let allowed = self.usual + target;
        let delay = latency.saturating_sub(self.usual);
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

    /// Makes the window as large as the work in flight, so that a new limit starts from the current rate.
    pub fn cover_in_flight(&mut self) {
        self.size = self.size.max(self.in_flight);
    }
}
