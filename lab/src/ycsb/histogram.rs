//! A histogram of durations, for the latencies of a measured load. Its size does not grow with the number of calls.

use std::time::Duration;

/// Longer durations are recorded as this one, which bounds the memory.
const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);
const SIGNIFICANT_DIGITS: u8 = 3;

/// Counts durations in microseconds, with three significant digits.
pub struct Histogram(hdrhistogram::Histogram<u64>);

impl Default for Histogram {
    fn default() -> Self {
        Self(hdrhistogram::Histogram::new(SIGNIFICANT_DIGITS).expect("the library supports up to 5 digits"))
    }
}

impl Histogram {
    /// Adds a duration.
    pub fn record(&mut self, time: Duration) {
        // `saturating_record` would not grow the histogram, and would clamp all durations to 2 us.
        let micros = time.min(LONGEST).as_micros() as u64;
        self.0.record(micros).expect("the histogram grows as needed");
    }

    /// Adds all durations of another histogram.
    pub fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("the histogram grows as needed");
    }

    /// The duration at a quantile between 0 and 1.
    #[must_use]
    pub fn at(&self, quantile: f64) -> Duration {
        Duration::from_micros(self.0.value_at_quantile(quantile))
    }

    /// The longest duration.
    #[must_use]
    pub fn max(&self) -> Duration {
        Duration::from_micros(self.0.max())
    }

    /// The number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_from_microseconds_to_hours_are_recorded() {
        let ms = Duration::from_millis;
        let (mut one, mut other) = (Histogram::default(), Histogram::default());
        (0..98).for_each(|_| one.record(ms(3)));
        one.record(Duration::from_micros(40));
        other.record(Duration::MAX);
        one.merge(&other);
        let about = |found: Duration, expected: Duration| found.abs_diff(expected) <= expected / 500;
        assert_eq!(one.count(), 100);
        assert!(about(one.at(0.001), Duration::from_micros(40)), "{:?}", one.at(0.001));
        assert!(about(one.at(0.5), ms(3)), "{:?}", one.at(0.5));
        assert!(about(one.max(), LONGEST), "{:?}", one.max());
    }
}
