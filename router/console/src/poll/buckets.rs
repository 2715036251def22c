//! Arithmetic on histograms. An empty histogram has no observations, and combines with any other.

use crate::model::Buckets;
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
    use fulcrum_server::metrics;
    use prometheus::core::Metric;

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

    /// Asserts that a histogram of latencies estimates a quantile of the ascending `times_ms` within 15 %.
    fn assert_estimates(quantile: f64, times_ms: &[f64]) {
        let options = prometheus::HistogramOpts::new("latency_seconds", "Latency.");
        let histogram = prometheus::Histogram::with_opts(options.buckets(metrics::LATENCY_BUCKETS.to_vec())).unwrap();
        times_ms.iter().for_each(|ms| histogram.observe(ms / 1e3));

        let estimate = Buckets::of(histogram.metric().get_histogram()).quantile_ms(quantile).unwrap();
        let exact = times_ms[(quantile * times_ms.len() as f64) as usize];
        assert!((estimate / exact - 1.0).abs() <= 0.15, "quantile {quantile} is {exact} ms, but shows as {estimate}");
    }

    /// Times above 50 µs and below `end_ms`, in steps of 1 %.
    fn times_below(end_ms: f64) -> impl Iterator<Item = f64> {
        (1..).map(|step| 0.05 * 1.01_f64.powi(step)).take_while(move |ms| *ms < end_ms)
    }

    #[test]
    fn the_median_of_equal_latencies_is_within_15_percent() {
        times_below(10_000.0).for_each(|ms| assert_estimates(0.5, &[ms]));
    }

    #[test]
    fn quantiles_of_latencies_with_a_tail_are_within_15_percent() {
        for fastest_ms in times_below(4_000.0) {
            // An exponentially distributed wait adds a quarter on average.
            let time_ms = |rank| fastest_ms * (1.0 - (1.0 - f64::from(rank) / 400.0).ln() / 4.0);
            let times_ms: Vec<_> = (0..400).map(time_ms).collect();
            for quantile in [0.5, 0.95, 0.99] {
                assert_estimates(quantile, &times_ms);
            }
        }
    }

    #[test]
    fn a_difference_has_only_the_new_observations() {
        let new = buckets([10, 12, 13]).since(&buckets([4, 5, 6]));
        assert_eq!((new.count(), new.highest()), (7, Some(0.005)));
        assert_eq!(new.since(&new).highest(), None);
    }
}
