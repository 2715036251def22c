//! Reads metrics of shard-nodes and routers from `/metrics`, like Prometheus.

use anyhow::{Context, Result};
use fulcrum_lab::local_cluster::LocalCluster;
use std::net::SocketAddr;

/// Number and total duration of fsyncs, summed over all nodes since their start.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Fsyncs {
    pub(crate) count: f64,
    pub(crate) seconds: f64,
}

impl Fsyncs {
    /// Returns the difference from an earlier measurement.
    pub(crate) fn since(self, before: Self) -> Self {
        Self { count: self.count - before.count, seconds: self.seconds - before.seconds }
    }
}

pub(crate) async fn fsyncs(cluster: &LocalCluster) -> Result<Fsyncs> {
    let mut sum = Fsyncs::default();
    for node in cluster.nodes() {
        let address = cluster.node_metrics_address(node).context("a node has no metrics address")?;
        let text = scrape(address).await?;
        sum.count += sample(&text, "fulcrum_shard_node_fsync_seconds_count")?;
        sum.seconds += sample(&text, "fulcrum_shard_node_fsync_seconds_sum")?;
    }
    Ok(sum)
}

/// Returns the mean duration of each transaction phase since the router started, in milliseconds.
pub(crate) async fn phases(router: SocketAddr) -> Result<Vec<(&'static str, f64)>> {
    let text = scrape(router).await?;
    let mean = |phase: &'static str| {
        let of = |what| sample(&text, &format!("fulcrum_coordinator_phase_seconds_{what}{{phase=\"{phase}\"}}"));
        let (sum, count) = (of("sum")?, of("count")?);
        Ok((phase, sum / count.max(1.0) * 1e3))
    };
    ["prepare", "decide", "resolve"].into_iter().map(mean).collect()
}

/// Returns the sum of all series of a metric with labels. Fails if the metric has no series.
pub(crate) async fn total(address: SocketAddr, name: &str) -> Result<f64> {
    sum_of_series(&scrape(address).await?, name)
}

fn sum_of_series(text: &str, name: &str) -> Result<f64> {
    let series = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
    let values = series.filter_map(|series| series.rsplit_once(' ')?.1.parse::<f64>().ok());
    let sum = values.reduce(|sum, value| sum + value);
    sum.with_context(|| format!("metric {name} not found"))
}

async fn scrape(address: SocketAddr) -> Result<String> {
    Ok(tokio::task::spawn_blocking(move || fulcrum_test_support::http::metrics(address)).await??)
}

fn sample(text: &str, name: &str) -> Result<f64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value = value.with_context(|| format!("metric {name} not found"))?;
    Ok(value.trim().parse()?)
}

#[cfg(test)]
mod tests {
    use super::{sample, sum_of_series};

    #[test]
    fn samples_are_found_by_their_complete_name() {
        let text = "# HELP a_count x\na_count_more 1\na_count 17\n";
        assert_eq!(sample(text, "a_count").unwrap(), 17.0);
        assert!(sample(text, "b").is_err());
        let text = "a{peer=\"n1\"} 2\na_more{peer=\"n1\"} 1\na{peer=\"n2\"} 3\n";
        assert_eq!(sum_of_series(text, "a").unwrap(), 5.0);
        assert!(sum_of_series(text, "b").is_err());
    }
}
