//! A shard-node: stores, replicates and serves the replicas of many shard groups.
//!
//! Reading order:
//!
//! - [`storage`] keeps the node's data.
//! - `kv` is the key-value service of a group. Its [`state_machine`] applies the log.
//! - `leaderless` serves a group that has no log.
//! - [`event`] lists the events that drive a node and the outputs that it produces.
//! - [`node`] turns events into outputs.
//! - The services and the transport put events into the `inbox`. The `event_loop` passes them to the node, and
//!   `effects` runs the outputs.
//! - [`server`] starts and stops everything.
//! - `placement` assigns replicas for the whole cluster. It is active on one node at a time.

#![allow(clippy::disallowed_macros, reason = "the profile `dev` enables debug assertions in this crate")]

pub mod event;
pub mod node;
pub mod storage;

mod inbox;
mod kv;
mod leaderless;

mod cluster;
mod context;
mod disk;
mod effects;
mod event_loop;
mod failover_history;
mod failpoints;
mod group_status;
mod inquiry;
mod listen;
mod log;
mod memory;
mod metrics;
mod placement;
mod runtime;
mod service;
mod slot_moves;
mod tap;
mod traces;
mod transport;
mod version_file;

pub mod config;
pub mod server;

pub use config::ShardNodeConfig;
pub use kv::state_machine;
pub use memory::default_memory;
pub use server::{RunningShardNode, ShardNode};
pub use tap::Tap;
pub use transport::Network;
