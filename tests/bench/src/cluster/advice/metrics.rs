//! Reads the metrics of routers as a dashboard does: from `/metrics`, with sums and interpolated medians.

use super::Site;
use crate::cluster::zones::Zone;
use anyhow::Result;
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::http;

/// The concatenated `/metrics` of some routers.
pub(super) struct Metrics(String);

impl Metrics {
    pub(super) async fn scrape(site: &Site, zones: &[Zone]) -> Result<Self> {
        let mut text = String::new();
        for zone in zones {
            let address = site.processes.cluster.config(Member::Router(*zone)).metrics().to_owned();
            text += &tokio::task::spawn_blocking(move || http::metrics(address)).await??;
        }
        Ok(Self(text))
    }

    /// Returns the sum of all series that have these labels. `name` omits the prefix of the router.
    pub(super) fn sum(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        self.series(name, labels).iter().map(|(_, value)| value).sum()
    }

    /// Returns the median of a histogram of seconds. The labels must select one histogram of one router.
    pub(super) fn median_ms(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let buckets = self.series(&format!("{name}_bucket"), labels);
        let rank = buckets.last()?.1 / 2.0;
        let mut lower = 0.0;
        let mut count_below = 0.0;
        for (series, count) in buckets {
            let upper: f64 = label(series, "le")?.parse().ok()?;
            if count >= rank {
                return Some(1e3 * (lower + (upper - lower) * (rank - count_below) / (count - count_below)));
            }
            lower = upper;
            count_below = count;
        }
        None
    }

    /// Returns the labels and the value of each matching series.
    fn series(&self, name: &str, labels: &[(&str, &str)]) -> Vec<(&str, f64)> {
        let prefix = format!("fulcrum_router_{name}{{");
        let all = self.0.lines().filter_map(|line| line.strip_prefix(&prefix)?.split_once("} "));
        let matching = all.filter(|(series, _)| labels.iter().all(|(key, value)| label(series, key) == Some(value)));
        matching.filter_map(|(series, value)| Some((series, value.parse().ok()?))).collect()
    }
}

fn label<'a>(series: &'a str, key: &str) -> Option<&'a str> {
    series.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix("=\"")?.strip_suffix('"'))
}
