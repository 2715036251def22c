//! A histogram that takes many equal observations at once.
//!
//! A coalesced request answers up to 64 calls. The histogram of the `prometheus` crate would search its buckets for each.

use parking_lot::Mutex;
use prometheus::core::{Metric, MetricVec, MetricVecBuilder};
use prometheus::proto::{self, MetricType};
use prometheus::{HistogramOpts, HistogramVec};
use std::sync::Arc;

/// The series of a [`WeightedHistogram`], by their labels.
pub type WeightedHistogramVec = MetricVec<SeriesBuilder>;

/// One series. Clones share its counts.
#[derive(Clone, Debug)]
pub struct WeightedHistogram(Arc<Mutex<Counts>>);

#[derive(Debug)]
struct Counts {
    /// The labels and the bounds of the buckets.
    empty: proto::Metric,
    /// Not cumulative. The last bucket has no upper bound.
    by_bucket: Vec<u64>,
    sum: f64,
}

impl WeightedHistogram {
    /// Observes `value` as often as `times` says.
    pub fn observe(&self, value: f64, times: u64) {
        let mut counts = self.0.lock();
        let index = counts.empty.get_histogram().get_bucket().partition_point(|bucket| bucket.upper_bound() < value);
        counts.by_bucket[index] += times;
        counts.sum += value * times as f64;
    }
}

impl Metric for WeightedHistogram {
    fn metric(&self) -> proto::Metric {
        let counts = self.0.lock();
        let mut buckets = counts.empty.get_histogram().get_bucket().to_vec();
        let mut cumulative = 0;
        for (bucket, count) in buckets.iter_mut().zip(&counts.by_bucket) {
            cumulative += count;
            bucket.set_cumulative_count(cumulative);
        }

        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets);
        histogram.set_sample_count(counts.by_bucket.iter().sum());
        histogram.set_sample_sum(counts.sum);

        let mut metric = proto::Metric::from_label(counts.empty.get_label().to_vec());
        metric.set_histogram(histogram);
        metric
    }
}

/// Creates the series of a [`WeightedHistogramVec`].
#[derive(Clone, Debug)]
pub struct SeriesBuilder;

impl MetricVecBuilder for SeriesBuilder {
    type M = WeightedHistogram;
    type P = HistogramOpts;

    fn build<V: AsRef<str>>(&self, options: &HistogramOpts, values: &[V]) -> prometheus::Result<WeightedHistogram> {
        // The crate's own histogram checks the buckets and orders the labels.
        let labels: Vec<_> = options.common_opts.variable_labels.iter().map(String::as_str).collect();
        let values: Vec<_> = values.iter().map(V::as_ref).collect();
        let empty = HistogramVec::new(options.clone(), &labels)?.get_metric_with_label_values(&values)?.metric();
        let by_bucket = vec![0; empty.get_histogram().get_bucket().len() + 1];
        Ok(WeightedHistogram(Arc::new(Mutex::new(Counts { empty, by_bucket, sum: 0.0 }))))
    }
}

impl super::Metric for WeightedHistogramVec {
    fn register(metrics: &super::Metrics, options: HistogramOpts, labels: &[&str]) -> Self {
        let options = options.variable_labels(labels.iter().map(ToString::to_string).collect());
        metrics.register_series(Self::create(MetricType::HISTOGRAM, SeriesBuilder, options))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metric;
    use crate::metrics::Metrics;

    #[test]
    fn weighted_observations_equal_repeated_ones() {
        let weighted: WeightedHistogramVec =
            Metrics::new().add(metric!("fulcrum_wait_seconds", HistogramVec[zone, level], "Waits."));
        let plain: HistogramVec =
            Metrics::new().add(metric!("fulcrum_wait_seconds", HistogramVec[zone, level], "Waits."));
        let weighted = weighted.with_label_values(&["a", "write"]);
        let plain = plain.with_label_values(&["a", "write"]);

        for (value, times) in [(0.0, 2), (0.25, 64), (0.375, 1), (10.0, 3), (11.0, 5)] {
            weighted.observe(value, times);
            (0..times).for_each(|_| plain.observe(value));
        }
        assert_eq!(weighted.metric(), plain.metric());
    }
}
