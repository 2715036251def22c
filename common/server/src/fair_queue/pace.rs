//! Chooses the rate of flooding keyspaces from the latency of the others.
//!
//! The rate falls after a response that took more than 1.8 times its keyspace's usual time, and rises after a faster
//! one. It settles where about 70 % of the responses are fast enough. The rate therefore follows the machine, and a
//! flood that harms no other keyspace soon runs at full speed.

use fulcrum_types::Mono;
use std::collections::VecDeque;
use std::time::Duration;

/// The lowest rate, in work per second. It equals about 3,000 pipelined puts, or 7 values of 1 MiB.
const RATE_MIN: f64 = 15_000.0;
const RATE_MAX: f64 = 1e9;
const INCREASE: f64 = 1.1;
const DECREASE: f64 = 0.8;
/// Shortest time between two changes of the rate, and between two samples of a baseline.
const STEP: Duration = Duration::from_millis(10);
/// A response is slow if it takes this many times the baseline.
const SLOWDOWN_MAX: f64 = 1.8;
/// A keyspace is slow for its own reasons if the lowest rate has not helped it for this long.
const ADAPT_AFTER: Duration = Duration::from_secs(2);
const SAMPLES_MIN: usize = 3;
const SAMPLES_MAX: usize = 15;

/// The recent latencies of a keyspace without a flood, or while floods had the lowest rate.
#[derive(Default)]
pub(super) struct Baseline {
    samples: VecDeque<Duration>,
    next_sample: Mono,
}

impl Baseline {
    fn add(&mut self, now: Mono, latency: Duration) {
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + STEP;
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_front(latency);
    }

    fn median(&self) -> Option<Duration> {
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_unstable();
        (sorted.len() >= SAMPLES_MIN).then(|| sorted[sorted.len() / 2])
    }
}

pub(super) struct Pace {
    rate: f64,
    next_step: Mono,
    /// The last time without a flood, or with a rate above the lowest.
    unthrottled_at: Mono,
    /// Whether the rate has delayed a request since its last change. Otherwise it must not rise.
    pub(super) is_limiting: bool,
}

impl Default for Pace {
    fn default() -> Self {
        Self { rate: RATE_MIN, next_step: Mono(0), unthrottled_at: Mono(0), is_limiting: false }
    }
}

impl Pace {
    /// The time that `cost` takes at the current rate.
    pub(super) fn interval(&self, cost: u64) -> Duration {
        Duration::from_nanos((cost as f64 * 1e9 / self.rate) as u64)
    }

    /// Takes the latency of a keyspace that does not flood.
    pub(super) fn observe(&mut self, now: Mono, baseline: &mut Baseline, latency: Duration, has_flood: bool) {
        if !has_flood || self.rate > RATE_MIN {
            self.unthrottled_at = now;
        }
        // A baseline that followed at once would absorb the harm of the flood, and the rate would rise again.
        let must_adapt = baseline.samples.len() < SAMPLES_MIN || now.since(self.unthrottled_at) >= ADAPT_AFTER;
        if !has_flood || (self.rate <= RATE_MIN && must_adapt) {
            baseline.add(now, latency);
        }
        if !has_flood || now < self.next_step {
            return;
        }
        // The first samples can include the wait behind a backlog that began before the pacing.
        if baseline.median().is_some_and(|usual| latency < usual * 2 / 3) {
            baseline.add(now, latency);
        }
        self.next_step = now + STEP;
        let is_limiting = std::mem::take(&mut self.is_limiting);
        let factor = match baseline.median() {
            None => 0.0,
            Some(usual) if latency > usual.mul_f64(SLOWDOWN_MAX) => DECREASE,
            Some(_) if is_limiting => INCREASE,
            Some(_) => 1.0,
        };
        self.rate = (self.rate * factor).clamp(RATE_MIN, RATE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_rises_beside_a_slow_keyspace_only_after_the_lowest_rate_has_not_helped() {
        let (mut pace, mut baseline) = (Pace::default(), Baseline::default());
        let mut rate_after = |steps: std::ops::Range<u32>, latency_ms, has_flood| {
            for step in steps {
                pace.is_limiting = has_flood;
                let latency = Duration::from_millis(latency_ms);
                pace.observe(Mono(0) + STEP * step, &mut baseline, latency, has_flood);
            }
            pace.rate
        };
        rate_after(0..100, 1, false);
        assert!(rate_after(100..290, 4, true) <= RATE_MIN);
        assert!(rate_after(290..350, 4, true) > 10.0 * RATE_MIN);
    }
}
