//! The layout of a cluster: keys, slots, keyspaces, the cluster map and placement. The crate is pure.
//!
//! - [`limits`] and [`key`]: the limits of keys and values. [`partitioning`]: the slot of a key.
//! - [`ring`] proposes a group for each slot. [`placement`] proposes the nodes of each group.
//! - [`space`]: whether a replica fits on a disk.
//! - [`keyspace`] and [`map`]: the keyspaces and the cluster map.
//! - [`locks`]: the keys and values that store locks and their queues.
//! - [`rights`]: what a token may do in a keyspace.

pub mod key;
pub mod keyspace;
pub mod limits;
pub mod locks;
pub mod map;
pub mod partitioning;
pub mod placement;
pub mod restore_progress;
pub mod rights;
pub mod ring;
mod slot_table;
pub mod space;

pub use keyspace::{Keyspace, KeyspaceOptions, KeyspaceSpec, OptionsError, Timing};
pub use map::{ClusterId, ClusterMap, MapError, NodeInfo, ShardGroup};
pub use partitioning::{Partitioning, slot_of};
pub use slot_table::SlotTable;

/// The searches spend a fifth of their time in the allocator of the system.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
