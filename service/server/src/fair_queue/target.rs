//! Chooses the queueing delay that floods may cause for their own requests.
//!
//! A **flood** is a lane of the scheduler with much more work than another lane. Its window grows until its requests
//! queue for the target delay. A long queue makes large batches, which cost less, but it can delay other requests.
//!
//! At most every 80 ms, the target therefore follows the worst delay of those other requests. Above 12 ms, it halves.
//! Below 3 ms, it grows by a quarter if it has held a flood back, up to 1 s.

use super::precedence::may_have_precedence;
use crate::timers::TARGET_DELAY_MAX;
use fulcrum_types::Mono;
use fulcrum_types::window::TARGET_DELAY;
use std::time::Duration;

/// The target falls when another request queues for more than this. A queue at the lowest target of a router stays well
/// below it.
const HARMFUL: Duration = Duration::from_micros(TARGET_DELAY.as_micros() as u64 * 3 / 2);
/// The target rises while the other requests queue for less than this. The gap to [`HARMFUL`] is wider than one
/// halving, so that a fall does not lead straight to a rise.
const HARMLESS: Duration = Duration::from_micros(HARMFUL.as_micros() as u64 / 4);
/// The target does not rise for this long after a longer delay of a request that may have precedence. Such a request is
/// often fast although the queue is long. At 10 requests per second, a rise then needs ten fast ones in a row.
const RISE_AFTER: Duration = Duration::from_secs(1);
/// A write that usually takes less may queue for the difference, on top of the lowest target. A flood would otherwise
/// have so few writes in flight that its small batches cost a third of its rate.
const BATCH_TIME: Duration = Duration::from_millis(9);
/// Shortest time between two changes. A queue at the lowest target of a router turns over ten times meanwhile.
const STEP: Duration = TARGET_DELAY.saturating_mul(10);

/// The queueing delay that the windows of floods aim at.
pub(super) struct Target {
    delay: Duration,
    /// The lowest `delay`. No delay of other requests can therefore starve a flood.
    floor: Duration,
    /// The longest delay of another request since the last change.
    worst: Duration,
    next_step: Mono,
    next_rise: Mono,
    /// Whether the target has held a flood back since the last change. Otherwise it must not rise.
    is_limiting: bool,
}

impl Target {
    pub(super) fn new(floor: Duration) -> Self {
        Self { delay: floor, floor, worst: Duration::ZERO, next_step: Mono(0), next_rise: Mono(0), is_limiting: false }
    }

    pub(super) fn delay(&self) -> Duration {
        self.delay
    }

    /// The delay for writes with this usual latency.
    pub(super) fn delay_of_writes(&self, usual: Duration) -> Duration {
        self.delay.max(self.floor + BATCH_TIME.saturating_sub(usual))
    }

    /// Takes the queueing delay of a flood.
    pub(super) fn observe_flood(&mut self, delay: Duration) {
        // The queue varies around its target, so three quarters of it count as reached.
        self.is_limiting |= delay >= self.delay * 3 / 4;
    }

    /// Takes the latency of a request that belongs to no flood, and its usual latency.
    pub(super) fn observe(&mut self, now: Mono, latency: Duration, usual: Duration) {
        let delay = latency.saturating_sub(usual);
        self.worst = self.worst.max(delay);
        if delay >= HARMLESS && may_have_precedence(usual) {
            self.next_rise = now + RISE_AFTER;
        }
        if now < self.next_step {
            return;
        }
        self.next_step = now + STEP;

        let worst = std::mem::take(&mut self.worst);
        let is_limiting = std::mem::take(&mut self.is_limiting);
        if worst > HARMFUL {
            self.delay = self.floor.max(self.delay / 2);
        } else if worst < HARMLESS && is_limiting && now >= self.next_rise {
            self.delay = TARGET_DELAY_MAX.min(self.delay * 5 / 4);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target after 2 s of requests at 10 per second, whose delays in ms repeat this pattern.
    fn target_after(delays_ms: &[u64]) -> Duration {
        let mut target = Target::new(Duration::from_millis(8));
        for (request, delay_ms) in (0..20).zip(delays_ms.iter().cycle()) {
            target.observe_flood(target.delay());
            let now = Mono(0) + Duration::from_millis(100) * request;
            target.observe(now, Duration::from_millis(*delay_ms), Duration::ZERO);
        }
        target.delay()
    }

    #[test]
    fn the_target_rises_only_if_no_request_is_delayed() {
        assert!(target_after(&[1]) > Duration::from_millis(100));
        assert_eq!(target_after(&[8, 1]), Duration::from_millis(8));
    }
}
