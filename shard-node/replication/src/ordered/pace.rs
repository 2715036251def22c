//! Slow disks. A member that delays commits leaves the in-sync set and is on probation.
//!
//! The primary measures how long each replica, including itself, takes to persist an entry. A replica's delay is how
//! much longer it takes than the fastest quorum. If all replicas are equally slow, the cause is load, and none of them
//! has a delay.
//!
//! A far replica is not a slow one. Each backup therefore also measures its own disk, and reports the result. The
//! primary counts the smaller of the two times, which excludes the network.
//!
//! | state | condition, in terms of [`SlowLimits`] |
//! | --- | --- |
//! | delaying | the delay exceeds `remove_above` |
//! | slow | the replica has been delaying for `remove_after` |

use crate::contract::SlowLimits;
use fulcrum_types::{Index, Mono};
use std::time::Duration;

/// Measurements that are further apart than this are not averaged. In a quiet group, one slow write would otherwise
/// make a replica count as slow for several more writes.
const AVERAGED_WITHIN: Duration = Duration::from_millis(500);

/// How fast one replica persists entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace {
    /// The measurement in progress.
    sample: Option<Sample>,
    average: Option<Average>,
    /// Since when the replica has delayed commits without interruption.
    slow_since: Option<Mono>,
}

/// An entry on its way to the replica's disk.
#[derive(Clone, Copy, Debug)]
struct Sample {
    index: Index,
    sent: Mono,
}

/// The average time until an entry is durable.
#[derive(Clone, Copy, Debug)]
struct Average {
    time: Duration,
    updated: Mono,
}

impl Pace {
    /// Begins to measure an entry, unless a measurement is in progress.
    pub(super) fn start_sample(&mut self, index: Index, now: Mono) {
        self.sample.get_or_insert(Sample { index, sent: now });
    }

    /// Ends the measurement if its entry is durable. `reported` is the time that a backup has measured itself.
    pub(super) fn finish_sample(&mut self, through: Index, now: Mono, reported: Option<Duration>) {
        let Some(sample) = self.sample.take_if(|sample| sample.index <= through) else { return };
        let measured = now.since(sample.sent).min(reported.unwrap_or(Duration::MAX));

        // The newest measurement has half of the weight.
        let time = match self.average {
            Some(average) if now.since(average.updated) <= AVERAGED_WITHIN => (average.time + measured) / 2,
            _ => measured,
        };
        self.average = Some(Average { time, updated: now });
    }

    /// Cancels the current measurement, which would include time without a connection.
    pub(super) fn cancel_sample(&mut self) {
        self.sample = None;
    }

    /// The average time until an entry is durable, however old it is. Zero before the first measurement.
    pub(super) fn last_average(&self) -> Duration {
        self.average.map_or(Duration::ZERO, |average| average.time)
    }

    /// Returns the average time that the replica takes to persist an entry. None if the last measurement is older than
    /// `remove_after`.
    pub(super) fn recent_average(&self, now: Mono, limits: &SlowLimits) -> Option<Duration> {
        let average = self.average?;
        if now.since(average.updated) < limits.remove_after { Some(average.time) } else { None }
    }

    /// Compares the replica with the `usual` time of its group, and returns its delay.
    pub(super) fn judge(&mut self, now: Mono, usual: Duration, limits: &SlowLimits) -> Duration {
        let delay = self.recent_average(now, limits).unwrap_or_default().saturating_sub(usual);
        if delay > limits.remove_above {
            self.slow_since.get_or_insert(now);
        } else {
            self.slow_since = None;
        }
        delay
    }

    pub(super) fn reset_slow_timer(&mut self) {
        self.slow_since = None;
    }

    /// Whether the replica has delayed commits for longer than `remove_after`.
    pub(super) fn is_slow(&self, now: Mono, limits: &SlowLimits) -> bool {
        self.is_slow_for(now, limits.remove_after)
    }

    /// Whether the replica delayed commits at the last tick. Only a later tick can clear this state.
    pub(super) fn is_delaying(&self) -> bool {
        self.slow_since.is_some()
    }

    pub(super) fn is_slow_for(&self, now: Mono, time: Duration) -> bool {
        self.slow_since.is_some_and(|since| now.since(since) >= time)
    }
}
