//! A shard-node: stores, replicates and serves the replicas of many shard groups.
//!
//! [`fulcrum_node`] makes the decisions, and [`fulcrum_storage`] keeps the data. This crate connects them to the
//! network, the clock and the metadata store. Reading order:
//!
//! - [`server`] starts and stops a node with a [`config`].
//! - `service` receives requests, and `transport` exchanges messages with other nodes. Both produce events.
//! - `runtime` has the event loop, which passes the events to the node and runs its outputs.
//! - `metadata` registers the node, follows the cluster map, runs placement, and stores the ends of splits.
//! - `telemetry` has the metrics and traces.
//! - [`timers`] has the timers that depend on each other.

pub mod config;
mod metadata;
mod runtime;
pub mod server;
mod service;
mod stop_signals;
mod telemetry;
pub mod timers;
mod transport;

pub use config::ShardNodeConfig;
pub use config::memory::default_memory;
pub use runtime::startup::{StartFacts, check_data_directory};
pub use server::{RunningShardNode, ShardNode};
pub use telemetry::tap::Tap;
pub use transport::Network;
