//! Arguments of `fulcrum lab` and `fulcrum tradeoff`. None of them can name an existing cluster or data directory.

use super::LabCommand;
use anyhow::{anyhow, bail};
use clap::Args;
use fulcrum_api::config::duration;
use fulcrum_lab::Topology;
use std::net::SocketAddr;
use std::time::Duration;

/// Arguments of `fulcrum lab`.
#[derive(Debug, Args)]
pub struct LabArgs {
    /// Number of shard-nodes
    #[arg(long, global = true, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u64).range(3..=9))]
    pub nodes: u64,
    /// Delays between the three zones: one-room (none), three-zones (3 to 8 ms), two-regions (3 and 80 ms) or
    /// three-regions (30 to 80 ms)
    #[arg(long, global = true, value_name = "NAME", default_value_t = Topology::ThreeZones, value_parser = topology)]
    pub topology: Topology,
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
    /// Time for which latencies are measured, from 3s to 60s
    #[arg(long, default_value = "8s", value_parser = measuring_time, value_name = "TIME")]
    pub duration: Duration,
}

fn topology(text: &str) -> anyhow::Result<Topology> {
    text.parse().map_err(|_| anyhow!("must be one-room, three-zones, two-regions or three-regions"))
}

/// A shorter time has too few requests for a median.
fn measuring_time(text: &str) -> anyhow::Result<Duration> {
    let time = duration::parse(text)?;
    if !(Duration::from_secs(3)..=Duration::from_secs(60)).contains(&time) {
        bail!("must be between 3s and 60s");
    }
    Ok(time)
}
