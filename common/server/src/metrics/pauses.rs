//! The longest pause: the longest time for which clients waited for an answer of a group.
//!
//! A pause is the duration of one request, or of a series of failed requests and the one that ends it. Short deadlines
//! therefore do not hide an outage.

use fulcrum_types::GroupId;
use prometheus::Gauge;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A request continues a pause if it starts within this time after the last failure. A longer gap shows nothing about
/// the group.
const GAP_MAX: Duration = Duration::from_secs(1);

/// The longest pause of one kind of request, in the current period and the one before it.
pub(super) struct LongestPause {
    gauge: Gauge,
    longest_in_period: Duration,
    /// The groups whose last request has failed.
    failing: BTreeMap<GroupId, Failures>,
}

/// A series of failed requests to one group.
struct Failures {
    pause: Duration,
    last: Instant,
}

impl LongestPause {
    pub(super) fn new(gauge: Gauge) -> Self {
        Self { gauge, longest_in_period: Duration::ZERO, failing: BTreeMap::new() }
    }

    /// Records a request to these groups that has just ended.
    pub(super) fn observe(&mut self, groups: &[GroupId], took: Duration, has_failed: bool) {
        let pause = groups.iter().map(|group| self.update_group(*group, took, has_failed)).max().unwrap_or(took);
        if pause > self.longest_in_period {
            self.longest_in_period = pause;
            self.gauge.set(self.gauge.get().max(pause.as_secs_f64()));
        }
    }

    /// Returns the pause that this request ends or extends. After a failure, remembers it for the group's next request.
    fn update_group(&mut self, group: GroupId, took: Duration, has_failed: bool) -> Duration {
        let pause = match self.failing.remove(&group) {
            Some(earlier) if earlier.last.elapsed() <= took + GAP_MAX => {
                took.max(earlier.pause + earlier.last.elapsed())
            }
            _ => took,
        };
        if has_failed {
            self.failing.insert(group, Failures { pause, last: Instant::now() });
        }
        pause
    }

    /// Begins a new period, and forgets all periods but the one that ends.
    pub(super) fn next_period(&mut self, period: Duration) {
        self.gauge.set(std::mem::take(&mut self.longest_in_period).as_secs_f64());
        self.failing.retain(|_, failures| failures.last.elapsed() < period);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_requests_add_up_to_one_pause_that_is_shown_for_two_periods() {
        let gauge = Gauge::new("pause", "The pause.").unwrap();
        let mut longest = LongestPause::new(gauge.clone());
        let (took, period) = (Duration::from_millis(250), Duration::from_secs(30));
        let shown_ms = || Duration::from_secs_f64(gauge.get()).as_millis();
        for has_failed in [true, true, true, false, false] {
            tokio::time::advance(took).await;
            longest.observe(&[GroupId(2), GroupId(1)], took, has_failed);
            longest.observe(&[GroupId(2)], Duration::ZERO, false);
        }
        assert_eq!(shown_ms(), 1000, "the answers of another group must not end the pause");
        longest.next_period(period);
        longest.observe(&[GroupId(1)], took, true);
        tokio::time::advance(10 * GAP_MAX).await;
        longest.observe(&[GroupId(1)], took, false);
        assert_eq!(shown_ms(), 1000);
        longest.next_period(period);
        assert_eq!(shown_ms(), 250, "a time without requests is no pause");
    }
}
