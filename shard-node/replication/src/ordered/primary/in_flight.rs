//! Flow control for the entries that the primary has sent to one peer.
//!
//! Entries from memory are limited only by their size. Evicted entries are background traffic, so they also pass an
//! adaptive window, which leaves room for clients.

use crate::ordered::window::TransferWindow;
use fulcrum_types::{Index, Mono};
use std::collections::VecDeque;

/// The messages with entries that a peer has not acknowledged.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlight {
    batches: VecDeque<Batch>,
    /// Total size of `batches`.
    bytes: usize,
    /// The messages with evicted entries among those in flight.
    evicted: TransferWindow,
    /// The fewest entries by which such a message has lagged behind the log, since the last probe.
    least_lag: Option<u64>,
}

/// The entries of one message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Batch {
    pub(super) last: Index,
    pub(super) bytes: usize,
}

impl InFlight {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_room_for_evicted(&self) -> bool {
        self.evicted.has_room()
    }

    pub(super) fn add(&mut self, batch: Batch) {
        self.batches.push_back(batch);
        self.bytes += batch.bytes;
    }

    /// Adds evicted entries that are `lag` entries behind the end of the log.
    pub(super) fn add_evicted(&mut self, now: Mono, batch: Batch, lag: u64, writes_wait: bool) {
        // A peer that loses ground to the writes would never catch up.
        let least_lag = self.least_lag.unwrap_or(lag);
        self.evicted.set_urgent(writes_wait || lag > least_lag);
        self.least_lag = Some(least_lag.min(lag));

        self.evicted.add(now, batch.last.0, batch.bytes);
        self.add(batch);
    }

    /// Records that the peer has all entries through an index.
    pub(super) fn confirm(&mut self, now: Mono, through: Index) {
        self.evicted.confirm(now, through.next().0);
        while let Some(batch) = self.batches.pop_front_if(|batch| batch.last <= through) {
            self.bytes -= batch.bytes;
        }
    }

    /// Forgets all messages, because the peer may never acknowledge them.
    pub(super) fn clear(&mut self) {
        self.batches.clear();
        self.bytes = 0;
        self.evicted = TransferWindow::default();
        self.least_lag = None;
    }
}
