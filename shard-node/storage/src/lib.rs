//! Storage of a node: one ordered store for all its groups, with deferred writes.
//!
//! **Guarantees.** A staged change is readable at once. It is durable only once the backend reports its batch as
//! durable. Batches are atomic and become durable in order. After a crash, the store holds a prefix of them, which
//! includes every batch that was reported durable with [`Durability::Synced`].
//!
//! **Protocol.** All groups of a node stage their changes in one open [`Batch`]. [`Store::close_iteration`] passes the
//! open batch to the [`Backend`] unless another batch is in flight. In that case the open batch keeps growing, so that
//! one fsync covers everything staged during the previous fsync. Reads check the open batch, then the batch in flight,
//! then the backend. When the backend reports a batch as done, [`Store::persisted`] drops the batch from memory,
//! because the backend then has its data.
//!
//! **Applied state** is [deferred](Store::deferring). It bypasses the journal, because a restart can rebuild it from the
//! log. A checkpoint writes it to the tables, together with the compactions of the log that depend on it. A leaderless
//! group has no log, so its state is part of each batch.
//!
//! **Spaces.** All groups share five ordered maps. [`GroupStore`] is one group's view of them.
//!
//! - [`Space::Meta`] - hard state and other metadata of a group.
//! - [`Space::Log`] - log entries.
//! - [`Space::Annotations`] - their effects, where the commands do not show them.
//! - [`Space::State`] - applied state, by generation.
//! - [`Space::Certificates`] - entries that a failover lost.
//!
//! **Disk space.** [`Store::clear`] frees a range with the next checkpoint. Deleted records keep their space until
//! `maintenance` merges their tables, and walks jump over long runs of them (`gaps`). `deleter` frees unused files
//! in small steps. `reserve` keeps a part of the disk free.
//!
//! **Splits.** [`Store::fork`] gives a new group the state of another without a copy. [`Store::retain_slots`] then
//! removes the keys that a group no longer owns.
//!
//! **Reads** within an attempt of a [`Fetch`] never wait for the disk.
//!
//! **Damage.** A torn tail holds only unsynced data and is truncated. The `journal` module explains how to tell it from
//! damage ([`StorageError::CorruptStore`]), which needs a [`salvage()`]. Parity repairs the tables. Damage beyond that
//! concerns one replica ([`StorageError::Unreadable`]).
//!
//! **Backends.** [`DiskBackend`] writes to disk. With the feature `simulation`, `MemoryDisk` gives the same guarantees
//! in memory, and its caller triggers crashes, stalls and corruption.
//!
//! **Out of scope.** The node's state machine defines what commands mean. The replication core decides when a write may
//! be acknowledged.

#![allow(clippy::disallowed_macros, reason = "the profile `dev` enables debug assertions in this crate")]

mod annotations;
mod applied;
mod backend;
mod backlog;
mod backpressure;
mod batch;
mod certificates;
mod changes;
mod cursor;
mod deleter;
mod directory;
mod disk;
mod disk_version;
pub mod disks;
mod engine;
mod error;
mod fetch;
mod format_check;
mod gaps;
mod group;
mod health;
mod history;
mod journal;
mod kept_slots;
mod keys;
mod layers;
mod log;
mod maintenance;
#[cfg(any(test, feature = "simulation"))]
mod memory;
mod os;
mod pace;
mod pins;
mod reader;
mod record;
mod reserve;
mod salvage;
#[cfg(any(test, feature = "simulation"))]
#[cfg_attr(not(test), allow(dead_code, reason = "only the scenarios of this crate inject most faults"))]
mod simulation;
mod snapshot;
mod space;
mod splits;
mod store;
mod tables;
#[cfg(test)]
mod tests;
mod transfer;
mod watermark;
mod writer;

pub use annotations::{annotations, put_annotation};
pub use applied::Applied;
pub use backend::{Backend, BatchDone, BatchId, Durability, Notifier};
pub use backlog::Retention;
pub use batch::Batch;
pub use certificates::{Certificate, EpochNeverLed, Opening, certificates};
pub use changes::Location;
pub use cursor::{Cursor, RecordRef};
pub use directory::DataDirectoryOwner;
pub use disk::DiskBackend;
pub use disk_version::{
    LOST_WRITES, disk_version, dropped_tail, is_node_record, put_disk_version, replace_node_records,
};
pub use engine::DiskOptions;
pub use error::StorageError;
pub use fetch::Fetch;
pub use format_check::check_format;
pub use group::{GroupStore, KeptRecords, OpenedGroup};
pub use health::{DiskLimits, Fullness, StorageCounts};
pub use history::{AnnotatedEntry, HistoryPage};
pub use kept_slots::{KeptSlots, SlotFilters};
pub use keys::{
    Generation, STATE_PREFIX, StateKind, StatePrefix, generation_range, group_range, state_key, state_prefix,
    state_range,
};
pub use layers::StoreSnapshot;
pub use log::LogBase;
#[cfg(any(test, feature = "simulation"))]
pub use memory::{MemoryBackend, MemoryDisk, VolumeUsage};
pub use os::DiskSpace;
pub use pins::{PinCosts, PinId, PinRoom};
pub use reader::{BYTES_PER_WORK, RangeIter, Reader, Record, RecordIter};
pub use salvage::{salvage, set_aside_folder};
#[cfg(feature = "simulation")]
pub use simulation::SimulatedDisk;
pub use snapshot::{SNAPSHOT_PART_BYTES, SnapshotSource};
pub use space::Space;
pub use splits::{Fork, ForkProgress, Splits};
pub use store::{SEEK_WORK, Store};
pub use transfer::{IncomingTables, StagingProgress, StoredState};

/// The entry points of the fuzz targets in `tests/fuzz`.
#[cfg(feature = "simulation")]
pub mod fuzz {
    pub use crate::journal::fuzz::*;
    pub use crate::tables::fuzz::*;
}
