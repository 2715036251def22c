//! The records of the retry table.
//!
//! The table remembers the outcomes of writes, so that a retry is not applied twice. A periodic *sweep* visits each
//! client, deletes its old outcomes, and finally its record.

use super::recent::RecentOutcomes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The [`Client::due_ms`] of a client without a scheduled visit.
pub(super) const NO_VISIT: u64 = 0;
/// Approximate size of the record of a client without its recent outcomes, and of its scheduled visit.
const CLIENT_BYTES: u64 = 96;

/// What a group knows about a client. All times are on the table's clock, in milliseconds.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Client {
    /// The low-water mark. The group rejects lower sequence numbers.
    pub(super) low_water: u64,
    /// The sequence numbers of all outcomes with records of their own are in this range. Others need no lookup.
    pub(super) stored: Range<u64>,
    /// Number of outcomes stored since the last attempt to delete those below the mark.
    pub(super) since_trim: u64,
    /// The sweep raises the mark to this number at `due_ms`. `None` if the client has no outcomes.
    pub(super) next_low_water: Option<u64>,
    /// When the sweep next visits the client, or [`NO_VISIT`].
    pub(super) due_ms: u64,
    /// When the sweep may delete this record.
    pub(super) forget_ms: u64,
    /// The outcomes without records of their own.
    pub(super) recent: RecentOutcomes,
}

impl Client {
    /// Approximate size of this record. It is 0 before the first write of the client.
    pub(super) fn bytes(&self) -> u64 {
        if self.forget_ms == 0 { 0 } else { CLIENT_BYTES + self.recent.bytes() }
    }

    pub(super) fn has_scheduled_visit(&self) -> bool {
        self.due_ms != NO_VISIT
    }

    /// Returns a sequence number above those of all outcomes. `None` if the client has no outcomes.
    pub(super) fn outcomes_end(&self) -> Option<u64> {
        let last_recent = self.recent.sequences().next_back();
        let last_stored = self.stored.clone().next_back();
        last_recent.max(last_stored).map(|last| last.saturating_add(1))
    }

    /// Raises the mark to `low_water`, unless it is higher already.
    pub(super) fn raise_mark(&mut self, low_water: u64) {
        if low_water > self.low_water {
            self.low_water = low_water;
            self.recent.remove_below(low_water);
        }
    }

    /// Keeps this record at least until `at_ms`.
    pub(super) fn keep_until(&mut self, at_ms: u64) {
        self.forget_ms = self.forget_ms.max(at_ms);
    }

    /// Extends [`Client::stored`] to a sequence number.
    pub(super) fn note_stored(&mut self, sequence: u64) {
        let end = sequence.saturating_add(1);
        if self.stored.is_empty() {
            self.stored = sequence..end;
        } else {
            self.stored.start = self.stored.start.min(sequence);
            self.stored.end = self.stored.end.max(end);
        }
    }
}
