//! Compares the replicated times of the two groups.
//!
//! Replicated time never goes back, so two groups can differ by hours after wrong clocks were corrected. The move does
//! not wait for the difference to shrink. It shifts the expiry times of the values instead.

use fulcrum_types::{Mono, ReplicatedTime};
use std::time::Duration;

/// Two times count as equal up to this difference. Sealed slots wait that long for the destination's time.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);
/// Without a jump, replicated time runs faster than the driver's clock by less than this fraction.
const SLEW: i64 = 10;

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

impl Reading {
    /// The least and the most by which this time is ahead of the time of an `earlier` reading, in milliseconds.
    fn lead_over(self, earlier: Self) -> (i64, i64) {
        let difference = self.time.0.wrapping_sub(earlier.time.0).cast_signed();
        let lead = |passed| difference.saturating_sub(millis(passed));
        (lead(self.received.since(earlier.sent)), lead(self.sent.since(earlier.received)))
    }

    /// Whether the group's time has jumped forward since an `earlier` reading.
    pub(crate) fn has_jumped_since(self, earlier: Self) -> bool {
        self.lead_over(earlier).0 > millis(TOLERANCE) + millis(self.received.since(earlier.sent)) / SLEW
    }

    /// The shift for a page that the source has read at this time. An error of measurement makes no value expire early.
    pub(crate) fn shift_to(self, destination: Self) -> i64 {
        let (least, most) = self.lead_over(destination);
        let differs = least > millis(TOLERANCE) || most < -millis(TOLERANCE);
        if differs { least.saturating_neg() } else { 0 }
    }
}
