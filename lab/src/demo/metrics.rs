//! Reads the durations of failover and commit phases from the Prometheus metrics of the services.

use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const SCRAPE_WITHIN: Duration = Duration::from_secs(2);

/// Returns the metrics of several services as one text. Skips a service that does not answer in time.
pub(super) async fn scrape(addresses: &[Option<SocketAddr>]) -> String {
    let mut text = String::new();
    for address in addresses.iter().flatten() {
        if let Ok(Ok(metrics)) = tokio::time::timeout(SCRAPE_WITHIN, get(*address)).await {
            text += &metrics;
        }
    }
    text
}

async fn get(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Returns the mean of the seconds that a histogram has observed between two scrapes, over all series with these
/// labels. Returns `None` if it has observed nothing.
pub(super) fn mean(histogram: &str, labels: &[(&str, &str)], [before, after]: &[String; 2]) -> Option<Duration> {
    let total = |text: &str, suffix: &str| -> f64 {
        let name = format!("{histogram}_{suffix}{{");
        let series = text.lines().filter_map(|line| line.strip_prefix(&name)?.rsplit_once("} "));
        let series =
            series.filter(|(all, _)| labels.iter().all(|(name, value)| all.contains(&format!("{name}={value:?}"))));
        series.filter_map(|(_, value)| value.trim().parse::<f64>().ok()).sum()
    };
    let [sum, count] = ["sum", "count"].map(|suffix| total(after, suffix) - total(before, suffix));
    Duration::try_from_secs_f64(sum / count).ok().filter(|_| count >= 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_covers_all_services_and_only_new_observations() {
        let service = |sum: f64, count: u32| {
            let labels = r#"{keyspace="a",phase="fence"}"#;
            format!("# HELP x\nnonsense{{ 1\nh_sum{labels} {sum}\nh_count{labels} {count}\n")
        };
        let scrapes = [service(3.0, 1), service(3.5, 2) + &service(0.5, 1)];
        assert_eq!(mean("h", &[("phase", "fence"), ("keyspace", "a")], &scrapes), Some(Duration::from_millis(500)));
        assert_eq!(mean("h", &[("keyspace", "b")], &scrapes), None);
        assert_eq!(mean("h", &[], &[service(3.0, 1), service(3.0, 1)]), None);
    }
}
