//! Limits the rate of a long scan while another keyspace is in use.
//!
//! No request can overtake a page in an event loop or on a stream. A limited scan therefore also has small pages.

use std::time::Duration;
use tokio::time::Instant;

/// A scan is long once it has returned this many bytes.
const LONG_BYTES: usize = 256 * 1024;
/// Size of a limited page if the shard-nodes are near.
pub(super) const SMALL_BYTES: usize = 24 * 1024;
/// The work for a row, in addition to its size, in bytes.
const ROW_BYTES: usize = 128;
/// A scan may save up its rate for this long, because timers fire late.
const BURST: Duration = Duration::from_millis(1);

/// The progress of one scan.
pub(super) struct Pace {
    /// In bytes per second.
    rate: f64,
    returned: usize,
    shortest_round: Option<Duration>,
    /// When the rate allows the next page.
    due: Instant,
}

impl Pace {
    pub(super) fn new(rate: u64, now: Instant) -> Self {
        Self { rate: rate as f64, returned: 0, shortest_round: None, due: now }
    }

    /// Records the duration of a round of reads.
    pub(super) fn note_round(&mut self, took: Duration) {
        self.shortest_round = Some(self.shortest_round.unwrap_or(took).min(took));
    }

    /// Records a page that was begun at this time.
    pub(super) fn note_page(&mut self, begun: Instant, rows: usize, bytes: usize) {
        let bytes = bytes + rows * ROW_BYTES;
        self.returned = self.returned.saturating_add(bytes);
        let lateness = begun.saturating_duration_since(self.due).min(BURST);
        self.due = begun - lateness + Duration::from_secs_f64(bytes as f64 / self.rate);
    }

    /// Returns the time and the size of the next page, if the scan is long. Pages grow with the round-trip time, so that
    /// a scan across zones still reaches half of its rate.
    pub(super) fn limit(&self) -> Option<(Instant, usize)> {
        let bytes = self.rate * self.shortest_round?.as_secs_f64() / 2.0;
        (self.returned >= LONG_BYTES).then_some((self.due, SMALL_BYTES.max(bytes as usize)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_scan_keeps_its_rate_with_pages_that_suit_the_distance() {
        for (round_us, page_bytes, seconds) in [(500, SMALL_BYTES, 10), (62_500, 512 << 10, 20)] {
            let (start, round) = (Instant::now(), Duration::from_micros(round_us));
            let (mut pace, mut now) = (Pace::new(16 << 20, start), start);
            pace.note_round(round);
            pace.note_page(now, 100, 100_000);
            assert_eq!(pace.limit(), None, "a short scan has no limit");
            pace.note_page(now, 0, LONG_BYTES);
            while pace.returned < 165 << 20 {
                let (due, bytes) = pace.limit().unwrap();
                assert_eq!(bytes, page_bytes);
                now = due.max(now + round);
                pace.note_page(now, 0, bytes);
            }
            assert_eq!((now - start).as_secs(), seconds);
        }
    }
}
