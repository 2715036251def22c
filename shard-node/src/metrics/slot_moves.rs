//! Prometheus metrics of the slot moves that this node drives.

use fulcrum_replication::slot_move::Progress;
use fulcrum_server::metrics::{LATENCY_BUCKETS, MetricError, Metrics};
use prometheus::{Histogram, IntCounter, IntGauge};
use std::time::Duration;

const NO_LABELS: &[&str] = &[];

pub(crate) struct MoveMetrics {
    active: IntGauge,
    waiting: IntGauge,
    rate_limit: IntGauge,
    keys: IntCounter,
    bytes: IntCounter,
    slots: IntCounter,
    pause: Histogram,
}

impl MoveMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricError> {
        let gauge = |name, help| Ok::<_, MetricError>(metrics.gauge(name, help, &[])?.with_label_values(NO_LABELS));
        let counter = |name, help| Ok::<_, MetricError>(metrics.counter(name, help, &[])?.with_label_values(NO_LABELS));
        let pause = metrics.histogram(
            "fulcrum_move_pause_seconds",
            "How long a batch of moving slots was unavailable, from its seal to its adoption.",
            &[],
            LATENCY_BUCKETS,
        )?;
        Ok(Self {
            active: gauge("fulcrum_move_active", "Slot moves that this node drives.")?,
            waiting: gauge(
                "fulcrum_move_waiting",
                "Slot moves that make no progress. `fulcrum move list` gives the reason.",
            )?,
            rate_limit: gauge(
                "fulcrum_move_rate_limit_bytes",
                "Bytes per second to which slot moves are throttled to protect clients. 0 if there is no limit.",
            )?,
            keys: counter("fulcrum_move_keys_total", "Keys that slot moves have copied.")?,
            bytes: counter("fulcrum_move_bytes_total", "Bytes that slot moves have copied.")?,
            slots: counter("fulcrum_move_slots_total", "Slots that have moved to another group.")?,
            pause: pause.with_label_values(NO_LABELS),
        })
    }

    /// Sets the gauges from the progress of all drivers on this node.
    pub(crate) fn show_drivers<'a>(&self, drivers: impl Iterator<Item = &'a Progress>) {
        let (mut active, mut waiting, mut rate_limit) = (0, 0, 0_u64);
        for progress in drivers {
            active += 1;
            waiting += i64::from(progress.waiting.is_some());
            rate_limit = rate_limit.saturating_add(progress.rate_limit.unwrap_or(0));
        }
        self.active.set(active);
        self.waiting.set(waiting);
        self.rate_limit.set(i64::try_from(rate_limit).unwrap_or(i64::MAX));
    }

    pub(crate) fn count(&self, keys: u64, bytes: u64, pauses: &[Duration]) {
        self.keys.inc_by(keys);
        self.bytes.inc_by(bytes);
        pauses.iter().for_each(|pause| self.pause.observe(pause.as_secs_f64()));
    }

    pub(crate) fn moved(&self, slots: usize) {
        self.slots.inc_by(slots as u64);
    }
}
