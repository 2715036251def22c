//! The layout of a cluster: keys, slots, keyspaces and the cluster map. The crate is pure.
//!
//! - [`limits`] and [`key`]: the limits of keys and values. [`partitioning`]: the slot of a key.
//! - [`keyspace`] and [`map`]: the keyspaces and the cluster map.
//! - [`locks`]: the keys and values that store locks and their queues.
//! - [`rights`]: what a token may do in a keyspace.

pub mod key;
pub mod keyspace;
pub mod limits;
pub mod locks;
pub mod map;
pub mod partitioning;
pub mod restore_progress;
pub mod rights;
mod slot_table;

pub use keyspace::{Keyspace, KeyspaceOptions, KeyspaceSpec, OptionsError, Timing};
pub use map::{ClusterId, ClusterMap, MapError, NodeInfo, ShardGroup};
pub use partitioning::{Partitioning, slot_of};
pub use slot_table::SlotTable;
