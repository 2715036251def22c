//! Arithmetic on histograms. An empty histogram has no observations, and combines with any other.

use crate::console::model::Buckets;
use prometheus::proto::Histogram;

impl Buckets {
    pub(super) fn of(histogram: &Histogram) -> Self {
        let finite = histogram.get_bucket().iter().map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
        Self(finite.chain([(f64::INFINITY, histogram.get_sample_count())]).collect())
    }

    /// Adds the observations of a histogram with the same bounds.
    pub(crate) fn add(&mut self, other: &Self) {
        if self.0.is_empty() {
            return self.clone_from(other);
        }
        for ((_, sum), (_, more)) in self.0.iter_mut().zip(&other.0) {
            *sum += more;
        }
    }

    /// The observations since an earlier state of this histogram.
    pub(super) fn since(&self, earlier: &Self) -> Self {
        let mut new = self.clone();
        for ((_, count), (_, old)) in new.0.iter_mut().zip(&earlier.0) {
            *count = count.saturating_sub(*old);
        }
        new
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.last().map_or(0, |(_, count)| *count)
    }

    /// A quantile in milliseconds, interpolated within its bucket as Prometheus does. `None` without observations.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let rank = quantile * self.count() as f64;
        if rank <= 0.0 {
            return None;
        }

        let mut lower = 0.0;
        let mut count_below = 0.0;
        for &(upper, count) in &self.0 {
            let count = count as f64;
            if count >= rank {
                let width = if upper.is_finite() { upper - lower } else { 0.0 };
                let seconds = lower + width * (rank - count_below) / (count - count_below);
                return Some((seconds * 1e6).round() / 1e3);
            }
            lower = upper;
            count_below = count;
        }
        None
    }

    /// The bound of the highest bucket with an observation, in seconds.
    pub(super) fn highest(&self) -> Option<f64> {
        let all = self.count();
        let highest = self.0.iter().find(|(_, count)| all > 0 && *count >= all);
        highest.map(|(bound, _)| *bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets([first, second, all]: [u64; 3]) -> Buckets {
        Buckets(vec![(0.001, first), (0.005, second), (f64::INFINITY, all)])
    }

    #[test]
    fn quantiles_are_interpolated_and_end_at_the_last_finite_bound() {
        assert_eq!(buckets([0, 100, 100]).quantile_ms(0.5), Some(3.0));
        assert_eq!(buckets([80, 100, 100]).quantile_ms(0.4), Some(0.5));
        assert_eq!(buckets([1, 1, 100]).quantile_ms(0.99), Some(5.0));
        assert_eq!(buckets([0, 0, 0]).quantile_ms(0.5), None);
        assert_eq!(Buckets::default().quantile_ms(0.5), None);
    }

    #[test]
    fn a_difference_has_only_the_new_observations() {
        let new = buckets([10, 12, 13]).since(&buckets([4, 5, 6]));
        assert_eq!((new.count(), new.highest()), (7, Some(0.005)));
        assert_eq!(new.since(&new).highest(), None);
    }
}
