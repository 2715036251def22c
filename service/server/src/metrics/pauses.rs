//! The longest pause: the longest time for which calls of one kind got no answer, from one group or from any.
//!
//! A pause is the wait of one call, or a series of failed calls without an answer between them. Neither short deadlines
//! nor light traffic hide an outage.

use fulcrum_types::GroupId;
use prometheus::Gauge;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A failed call continues a pause if it began within this time after the last failure. During a longer gap, another
/// router has probably answered.
const FAILURE_GAP_MAX: Duration = Duration::from_secs(15);
/// The same limit for an answered call. It is short, because the group may have recovered at any time in the gap.
const ANSWER_GAP_MAX: Duration = Duration::from_secs(1);
/// No call that ends later continues a pause.
const FORGET_AFTER: Duration = FAILURE_GAP_MAX.saturating_add(fulcrum_api::wire::timeout::LONGEST_DEADLINE);

/// The role of a request in its call. Each role has its own pauses, because reads can succeed while all commits fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallStep {
    /// The request whose answer determines the latency.
    Main,
    /// A read within a transaction, or a later page.
    Part,
}

/// The longest pause of one kind of call, in the current period and the one before it.
pub(super) struct LongestPause {
    gauge: Gauge,
    longest_in_period: Duration,
    /// The groups whose last call has failed. `None` stands for all groups together, because light traffic rarely
    /// asks one of many groups twice.
    failing: BTreeMap<(CallStep, Option<GroupId>), Failures>,
}

/// A series of failed calls.
struct Failures {
    pause: Duration,
    last: Instant,
}

impl LongestPause {
    pub(super) fn new(gauge: Gauge) -> Self {
        Self { gauge, longest_in_period: Duration::ZERO, failing: BTreeMap::new() }
    }

    /// Records a wait for these groups that has just ended.
    pub(super) fn observe(&mut self, step: CallStep, groups: &[GroupId], took: Duration, has_failed: bool) {
        let mut pause = took;
        if has_failed || !self.failing.is_empty() {
            for group in groups.iter().copied().map(Some).chain([None]) {
                pause = pause.max(self.update_group((step, group), took, has_failed));
            }
        }

        if pause > self.longest_in_period {
            self.longest_in_period = pause;
            self.gauge.set(self.gauge.get().max(pause.as_secs_f64()));
        }
    }

    /// Returns the pause that this call ends or extends. After a failure, remembers it for the group's next call.
    fn update_group(&mut self, key: (CallStep, Option<GroupId>), took: Duration, has_failed: bool) -> Duration {
        let gap_max = if has_failed { FAILURE_GAP_MAX } else { ANSWER_GAP_MAX };
        let pause = match self.failing.remove(&key) {
            Some(earlier) if earlier.last.elapsed() <= took + gap_max => {
                took.max(earlier.pause + earlier.last.elapsed())
            }
            _ => took,
        };
        if has_failed {
            self.failing.insert(key, Failures { pause, last: Instant::now() });
        }
        pause
    }

    /// Begins a new period, and forgets all periods but the one that ends.
    pub(super) fn next_period(&mut self) {
        self.gauge.set(std::mem::take(&mut self.longest_in_period).as_secs_f64());
        self.failing.retain(|_, failures| failures.last.elapsed() < FORGET_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_requests_add_up_to_one_pause_that_is_shown_for_two_periods() {
        let gauge = Gauge::new("pause", "The pause.").unwrap();
        let mut longest = LongestPause::new(gauge.clone());
        let took = Duration::from_millis(250);
        let shown_ms = || Duration::from_secs_f64(gauge.get()).as_millis();
        for has_failed in [true, true, true, false, false] {
            tokio::time::advance(took).await;
            longest.observe(CallStep::Main, &[GroupId(2), GroupId(1)], took, has_failed);
            longest.observe(CallStep::Main, &[GroupId(2)], Duration::ZERO, false);
        }
        assert_eq!(shown_ms(), 1000, "the answers of another group must not end the pause");
        longest.next_period();
        longest.observe(CallStep::Main, &[GroupId(1)], took, true);
        tokio::time::advance(10 * ANSWER_GAP_MAX).await;
        longest.observe(CallStep::Main, &[GroupId(1)], took, false);
        assert_eq!(shown_ms(), 1000);
        longest.next_period();
        assert_eq!(shown_ms(), 250, "a time without requests is no pause");
    }

    #[tokio::test(start_paused = true)]
    async fn rare_calls_to_many_groups_show_a_whole_outage_although_their_reads_succeed() {
        let gauge = Gauge::new("pause", "The pause.").unwrap();
        let mut longest = LongestPause::new(gauge.clone());
        for group in 0..=16 {
            longest.observe(CallStep::Part, &[GroupId(group)], Duration::ZERO, false);
            longest.observe(CallStep::Main, &[GroupId(group)], Duration::ZERO, true);
            tokio::time::advance(Duration::from_secs(4)).await;
        }
        assert_eq!(gauge.get(), 64.0);

        tokio::time::advance(FAILURE_GAP_MAX).await;
        longest.observe(CallStep::Main, &[GroupId(16)], Duration::ZERO, true);
        assert_eq!(gauge.get(), 64.0, "a much later failure begins a new pause");
    }
}
