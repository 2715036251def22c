//! Measures the round-trip time to the backups. The length of their promises follows it.
//!
//! A sample is the time from a heartbeat to its acknowledgement, so it includes the wait for the backup's disk. The
//! estimate is the smallest recent sample. One stall therefore does not lengthen the promises, but distance does.

use crate::contract::Options;
use crate::ordered::timers::WINDOW_HEARTBEATS;
use fulcrum_types::Mono;
use std::time::Duration;

/// The smallest samples of one peer in the current and the previous window.
#[derive(Clone, Debug, Default)]
pub(super) struct RoundTrip {
    previous: Duration,
    current: Duration,
    window_end: Mono,
}

impl RoundTrip {
    /// Records that the peer has acknowledged the heartbeat that was `sent` at that time.
    pub(super) fn record(&mut self, now: Mono, sent: Mono, options: &Options) {
        let sample = now.since(sent).min(options.grace);
        if now >= self.window_end {
            let window_end = now + options.heartbeat * WINDOW_HEARTBEATS;
            *self = Self { previous: self.current, current: sample, window_end };
        }
        self.current = self.current.min(sample);
    }

    /// Zero during the first window.
    pub(super) fn estimate(&self) -> Duration {
        self.previous.min(self.current)
    }
}
