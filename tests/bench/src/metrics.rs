//! Reads metrics of shard-nodes and routers from `/metrics`, like Prometheus.

use anyhow::{Context, Result};
use std::net::SocketAddr;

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

#[cfg(test)]
mod tests {
    use super::sum_of_series;

    #[test]
    fn series_are_found_by_their_complete_name() {
        let text = "a{peer=\"n1\"} 2\na_more{peer=\"n1\"} 1\na{peer=\"n2\"} 3\n";
        assert_eq!(sum_of_series(text, "a").unwrap(), 5.0);
        assert!(sum_of_series(text, "b").is_err());
    }
}
