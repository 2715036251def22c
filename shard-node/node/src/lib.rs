//! The logic of a shard-node, without a clock, threads, a network or async code.
//!
//! The program and the simulation drive the same [`Node`]. It reaches its data only through the
//! [`Store`](fulcrum_storage::Store) that they give it. Reading order:
//!
//! - [`event`] lists the events that drive a node and the outputs that it produces.
//! - `node` hosts the replicas, and passes each event to one of them. They share a `context`.
//! - `log` replicates the log of one group, without knowing keys.
//! - `kv` serves keys on such a log. Its [`state_machine`] applies the entries.
//! - `leaderless` serves keys in a group that has no log.
//! - `timers` has the timers that depend on each other.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "some tests use real files"))]

mod context;
pub mod event;
mod group_status;
mod kv;
mod leaderless;
mod log;
mod node;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod timers;

pub use kv::state_machine;
pub use node::{
    Boot, Cores, DiskUse, GroupStatus, HistoryStatus, HotKey, Node, NodeSettings, NodeStatus, ReplicaView,
    ScrubSettings, TransactionsStatus, UnfinishedTransactions,
};
