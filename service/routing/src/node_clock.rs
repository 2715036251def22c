//! Estimates a node's monotonic clock from probes, as NTP does.
//!
//! The estimate assumes that both directions of the link are equally fast. Use it for metrics, never for a guarantee.

use fulcrum_types::Mono;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Number of readings that a process keeps of each node.
const READINGS_KEPT: usize = 8;

/// A reading of a node's clock, with the middle of the probe that returned it.
#[derive(Clone, Copy, Debug)]
pub struct NodeClock {
    local: Instant,
    remote: Mono,
    one_way: Duration,
}

impl NodeClock {
    /// Returns what the node's clock shows at `instant`.
    #[must_use]
    pub fn at(&self, instant: Instant) -> Mono {
        self.remote + instant.saturating_duration_since(self.local) - self.local.saturating_duration_since(instant)
    }

    /// Returns what the node's clock shows when a message arrives that was sent at `instant`.
    #[must_use]
    pub fn at_arrival(&self, instant: Instant) -> Mono {
        self.at(instant) + self.one_way
    }

    /// Whether the delays of the two probes can explain the difference between their readings.
    fn agrees_with(&self, other: &Self) -> bool {
        Duration::from_nanos(self.at(other.local).0.abs_diff(other.remote.0)) <= self.one_way + other.one_way
    }
}

/// The latest readings of one node's clock, newest first.
#[derive(Debug, Default)]
pub(crate) struct ClockReadings(VecDeque<NodeClock>);

impl ClockReadings {
    /// Adds a reading, and drops those that contradict it because of drift or a reboot.
    pub(crate) fn record(&mut self, sent_at: Instant, round_trip: Duration, remote: Mono) {
        let one_way = round_trip / 2;
        let reading = NodeClock { local: sent_at + one_way, remote, one_way };
        self.0.retain(|earlier| earlier.agrees_with(&reading));
        self.0.push_front(reading);
        self.0.truncate(READINGS_KEPT);
    }

    /// Returns the reading that has spent the least time in queues.
    pub(crate) fn best(&self) -> Option<NodeClock> {
        self.0.iter().copied().min_by_key(|reading| reading.one_way)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fastest_probe_counts_until_the_node_reboots() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut readings = ClockReadings::default();
        readings.record(start, ms(10), Mono(0) + ms(9_005));
        readings.record(start + ms(1_000), ms(90), Mono(0) + ms(10_085));
        assert_eq!(readings.best().unwrap().at(start), Mono(0) + ms(9_000));

        readings.record(start + ms(2_000), ms(20), Mono(0) + ms(10));
        assert_eq!(readings.best().unwrap().at(start + ms(3_000)), Mono(0) + ms(1_000));
    }
}
