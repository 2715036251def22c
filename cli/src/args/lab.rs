//! Arguments of `fulcrum lab` and `fulcrum tradeoff`. None of them can name an existing cluster or data directory.

use super::LabCommand;
use clap::Args;
use fulcrum_api::config::duration;
use std::net::SocketAddr;
use std::time::Duration;

/// Arguments of `fulcrum lab`.
#[derive(Debug, Args)]
pub struct LabArgs {
    /// Number of shard-nodes
    #[arg(long, global = true, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u64).range(3..=9))]
    pub nodes: u64,
    /// Loopback address of the router [default: 127.0.0.1:7400, or a free port if that one is in use]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Loopback address of the page [default: 127.0.0.1:7480, or a free port if that one is in use]
    #[arg(long, value_name = "ADDR")]
    pub console_listen: Option<SocketAddr>,
    /// Lists or plays scenarios without the page.
    #[command(subcommand)]
    pub command: Option<LabCommand>,
}

/// Arguments of `fulcrum tradeoff`.
#[derive(Debug, Args)]
pub struct TradeoffArgs {
    /// Time for each of the four conditions, from 3s to 60s
    #[arg(long, default_value = "6s", value_parser = condition_duration, value_name = "TIME")]
    pub duration: Duration,
}

/// A shorter time would not contain a whole failover. The lab does not keep the requests of a longer time.
fn condition_duration(text: &str) -> Result<Duration, String> {
    let time = duration::parse(text)?;
    if (Duration::from_secs(3)..=Duration::from_secs(60)).contains(&time) {
        Ok(time)
    } else {
        Err("must be between 3s and 60s".to_owned())
    }
}
