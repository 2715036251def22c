//! The closed loop of all measured loads: a caller waits for each response before it sends its next request.
//!
//! The loop knows neither the system nor the work, so Fulcrum and its peers are measured in the same way. The user runs
//! [`drive`] in one task for each [`Caller`], and merges the results.

use super::Histogram;
use anyhow::Result;
use fastrand::Rng;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// One client of a system. The driver keeps separate latencies for each `Outcome` of its calls.
pub trait Caller<Outcome = ()> {
    /// Sends one request or a group of them, and waits for the responses. An error ends this caller's loop.
    fn call(&mut self, rng: &mut Rng) -> impl Future<Output = Result<Outcome>>;
}

/// How long the callers run, and which of their calls count.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The end of the warm-up. Calls that complete earlier do not count.
    pub measured_from: Instant,
    /// No call starts after this time.
    pub ends_at: Instant,
    /// Whether the calls that are in flight at the end count too.
    counts_last_calls: bool,
}

impl Schedule {
    /// Starts now, and counts every call.
    #[must_use]
    pub fn all_calls(length: Duration) -> Self {
        let now = Instant::now();
        Self { measured_from: now, ends_at: now + length, counts_last_calls: true }
    }

    /// Starts now with a warm-up. Counts only the calls that complete within the following `length`.
    #[must_use]
    pub fn steady_state(warm_up: Duration, length: Duration) -> Self {
        let measured_from = Instant::now() + warm_up;
        Self { measured_from, ends_at: measured_from + length, counts_last_calls: false }
    }

    fn counts(&self, completed: Instant) -> bool {
        completed >= self.measured_from && (completed < self.ends_at || self.counts_last_calls)
    }
}

/// Repeats calls until the schedule ends. Returns the latencies of each outcome.
///
/// # Errors
/// A call has returned an error.
pub async fn drive<Outcome: Ord>(
    caller: &mut impl Caller<Outcome>,
    mut rng: Rng,
    schedule: Schedule,
) -> Result<BTreeMap<Outcome, Histogram>> {
    let mut latencies: BTreeMap<Outcome, Histogram> = BTreeMap::new();
    loop {
        let sent = Instant::now();
        if sent >= schedule.ends_at {
            return Ok(latencies);
        }

        let outcome = caller.call(&mut rng).await?;
        let completed = Instant::now();
        if schedule.counts(completed) {
            latencies.entry(outcome).or_default().record(completed - sent);
        }
    }
}
