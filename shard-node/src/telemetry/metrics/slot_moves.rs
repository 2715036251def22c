//! Prometheus metrics of the slot moves that this node drives.

use fulcrum_replication::slot_move::Progress;
use std::time::Duration;

fulcrum_server::declare_metrics! {
    pub(crate) struct MoveMetrics("fulcrum_move_") {
        pause_seconds: Histogram = "How long a batch of moving slots was unavailable, from its seal to its adoption.",
        active: IntGauge = "Slot moves that this node drives.",
        waiting: IntGauge = "Slot moves that make no progress. `fulcrum move list` gives the reason.",
        keys_total: IntCounter = "Keys that slot moves have copied.",
        bytes_total: IntCounter = "Bytes that slot moves have copied.",
        slots_total: IntCounter = "Slots that have moved to another group.",
    }
}

impl MoveMetrics {
    /// Sets the gauges from the progress of all drivers on this node.
    pub(crate) fn set_driver_gauges<'a>(&self, drivers: impl Iterator<Item = &'a Progress>) {
        let mut active = 0;
        let mut waiting = 0;
        for progress in drivers {
            active += 1;
            if progress.waiting.is_some() {
                waiting += 1;
            }
        }
        self.active.set(active);
        self.waiting.set(waiting);
    }

    pub(crate) fn count_progress(&self, keys: u64, bytes: u64, pauses: &[Duration]) {
        self.keys_total.inc_by(keys);
        self.bytes_total.inc_by(bytes);
        for pause in pauses {
            self.pause_seconds.observe(pause.as_secs_f64());
        }
    }

    pub(crate) fn count_slots(&self, slots: usize) {
        self.slots_total.inc_by(slots as u64);
    }
}
