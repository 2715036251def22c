//! Compares the replicated times of the two groups.
//!
//! Replicated time never goes back, so two groups can differ by hours after wrong clocks were corrected. The move does
//! not wait for the difference to shrink. It shifts the expiry times of the values instead.

use fulcrum_types::{Mono, ReplicatedTime};
use std::time::Duration;

/// Two times count as equal up to this difference. Sealed slots wait that long for the destination's time.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);
/// Without a jump, replicated time gains less on the driver's clock than the elapsed time divided by this number.
const SLEW_DIVISOR: i64 = 10;

/// A group's replicated time, at some moment between `sent` and `received`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) time: ReplicatedTime,
    pub(crate) sent: Mono,
    pub(crate) received: Mono,
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// By how much one time is ahead of another. The moments of the readings are uncertain, so this is a range.
struct Lead {
    min_ms: i64,
    max_ms: i64,
}

impl Reading {
    /// Compares this time with that of an `earlier` reading, apart from the time that has passed between them.
    fn lead_over(self, earlier: Self) -> Lead {
        let difference = self.time.0.wrapping_sub(earlier.time.0).cast_signed();
        let longest_gap = millis(self.received.since(earlier.sent));
        let shortest_gap = millis(self.sent.since(earlier.received));
        Lead { min_ms: difference.saturating_sub(longest_gap), max_ms: difference.saturating_sub(shortest_gap) }
    }

    /// Whether the group's time has jumped forward since an `earlier` reading.
    pub(crate) fn has_jumped_since(self, earlier: Self) -> bool {
        let slew_ms = millis(self.received.since(earlier.sent)) / SLEW_DIVISOR;
        self.lead_over(earlier).min_ms > millis(TOLERANCE) + slew_ms
    }

    /// The milliseconds to add to the expiry times in a page that the source has read at this time. An error of
    /// measurement makes no value expire early.
    pub(crate) fn shift_to(self, destination: Self) -> i64 {
        let lead = self.lead_over(destination);
        let differs = lead.min_ms > millis(TOLERANCE) || lead.max_ms < -millis(TOLERANCE);
        if differs { lead.min_ms.saturating_neg() } else { 0 }
    }
}
