//! The latencies of recent client writes on a node. Slot moves slow down when they rise.

use fulcrum_types::Mono;
use std::collections::VecDeque;
use std::time::Duration;

const SAMPLES_MAX: usize = 1_024;
/// A report covers this time.
const WINDOW: Duration = Duration::from_millis(250);
/// If [`WINDOW`] has fewer samples than this, a report includes older ones.
const SAMPLES_MIN: usize = 20;
/// Older samples never count.
const AGE_MAX: Duration = Duration::from_secs(2);

/// The time and latency of the newest writes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct WriteLatencies(VecDeque<(Mono, Duration)>);

impl WriteLatencies {
    pub(crate) fn record(&mut self, now: Mono, latency: Duration) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, latency));
    }

    /// The 90th percentile of the recent writes. `None` if there were none.
    pub(crate) fn p90(&self, now: Mono) -> Option<Duration> {
        let newest_first = self.0.iter().rev().enumerate();
        let recent = newest_first
            .take_while(|(count, (at, _))| now.since(*at) <= if *count < SAMPLES_MIN { AGE_MAX } else { WINDOW });
        let mut latencies: Vec<Duration> = recent.map(|(_, (_, latency))| *latency).collect();
        let rank = latencies.len().checked_sub(1)? * 9 / 10;
        Some(*latencies.select_nth_unstable(rank).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_covers_only_recent_writes() {
        let (mut latencies, ms) = (WriteLatencies::default(), Duration::from_millis);
        let at = |time| Mono::default() + ms(time);
        assert_eq!(latencies.p90(at(0)), None);
        (0..100).for_each(|_| latencies.record(at(0), ms(900)));
        (1..=101).for_each(|latency| latencies.record(at(1_000), ms(latency)));
        assert_eq!(latencies.p90(at(1_100)), Some(ms(91)));
        assert_eq!(latencies.p90(at(2_500)), Some(ms(99)), "the newest 20 writes count for longer");
        assert_eq!(latencies.p90(at(3_100)), None);
    }
}
