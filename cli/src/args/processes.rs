//! Arguments of the commands `demo`, `dev` and `bench`.

use super::{ReadArgs, positive};
use clap::{Args, value_parser};
use fulcrum_lab::ycsb::{KeyDistribution, Mix};
use fulcrum_types::Mode;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Arguments of `fulcrum demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// How long the checked load runs. A node and the coordinator crash during this time
    #[arg(long, default_value = "10s", value_parser = positive, value_name = "TIME")]
    pub duration: Duration,
    /// Number of shard-nodes
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u64).range(3..=9))]
    pub nodes: u64,
    /// Number of clients for each keyspace and zone. Each sends 5 requests per second
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u64).range(1..=64))]
    pub clients: u64,
    /// Keep the cluster running afterwards, and print how to connect
    #[arg(long)]
    pub keep: bool,
    /// Print one JSON document to standard output and the narration to standard error
    #[arg(long)]
    pub json: bool,
    /// Random seed of the load [default: a new one each time]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
}

/// Arguments of `fulcrum dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Number of shard-nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u64).range(1..=16))]
    pub nodes: u64,
    /// Address on which the router listens. Port 0 selects a free port
    #[arg(long, default_value = "127.0.0.1:7400", value_name = "ADDR")]
    pub listen: SocketAddr,
    /// Directory that keeps the data [default: a temporary directory, deleted when the process ends]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address of the router's metrics endpoint. Node N uses this port plus N
    #[arg(long, value_name = "ADDR")]
    pub metrics_listen: Option<SocketAddr>,
    /// Address of the web console [default: 127.0.0.1:7480, or a free port if that one is in use]
    #[arg(long, value_name = "ADDR")]
    pub console_listen: Option<SocketAddr>,
    /// Allow addresses that other machines can reach, without encryption
    #[arg(long)]
    pub insecure_listen: bool,
    /// Encrypt all connections with the files that `fulcrum cert dev` created in this directory
    #[arg(long, value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// Read the commands `kill NODE` and `restart NODE` from standard input
    #[arg(long)]
    pub interactive: bool,
}

/// Arguments of `fulcrum bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Name of the keyspace, created if missing
    #[arg(default_value = "bench")]
    pub keyspace: String,
    /// YCSB workload. A: update heavy, B: read mostly, C: read only, D: read latest, E: short ranges, F:
    /// read-modify-write
    #[arg(long, default_value = "A")]
    pub workload: Mix,
    /// Distribution of the keys: zipfian, latest or uniform [default: the workload's]
    #[arg(long)]
    pub distribution: Option<KeyDistribution>,
    /// Number of clients. Each waits for a response before it sends the next request
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u64).range(1..=4096))]
    pub clients: u64,
    /// How long to measure
    #[arg(long, default_value = "10s", value_parser = positive, value_name = "TIME")]
    pub duration: Duration,
    /// Consistency of the reads
    #[command(flatten)]
    pub read: ReadArgs,
    /// Size of a value in bytes
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 100,
        value_parser = value_parser!(u64).range(0..=1_048_576)
    )]
    pub value_size: u64,
    /// Number of records to load before the measurement
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = value_parser!(u64).range(1..=100_000_000)
    )]
    pub records: u64,
    /// Send the operations of each client on one stream, with this many in flight
    #[arg(long, value_name = "DEPTH", value_parser = value_parser!(u64).range(1..=4096))]
    pub pipeline: Option<u64>,
    /// Do not load records, because they exist already
    #[arg(long)]
    pub skip_load: bool,
    /// Replication mode of a new keyspace. An existing one must not be weaker [default: sync, for a new one]
    #[arg(long)]
    pub mode: Option<Mode>,
    /// Random seed of the load
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}
