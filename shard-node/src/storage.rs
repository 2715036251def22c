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
//! **Applied state** is written lazily, because a restart can rebuild it from the log. Values that are replaced or
//! deleted before that write never reach the disk. Examples are old values of hot keys and the outcomes of finished
//! requests. The store writes the state when the state exceeds a size limit, or together with a change that depends on
//! it, such as a log compaction. Only the applied index is written at once, because the log does not show which entries
//! are committed. A leaderless group has no log, so it has its state written with each batch ([`Store::anchor`]).
//!
//! **Spaces.** All groups share four ordered maps, so the number of maps does not depend on the number of groups.
//! [`GroupStore`] is one group's view of them.
//!
//! - [`Space::Meta`] - hard state and other metadata of a group, and annotations of its log entries.
//! - [`Space::Log`] - log entries.
//! - [`Space::State`] - applied state, by generation.
//! - [`Space::Certificates`] - entries that a failover lost.
//!
//! **Disk space.** Deleted records keep their disk space until the engine merges its tables. `reclaim` frees the space
//! of removed groups. Until then, walks over the state jump over long runs of deleted records (`gaps`).
//!
//! **Damage.** A torn tail holds only unsynced data and is truncated. Any other missing or unreadable data is an error
//! that names the damaged part. The `journal` module explains how to tell the two cases apart, and which damage goes
//! unnoticed. Damage to one group's log stops only that replica ([`StorageError::Corrupt`]). Damage to shared files
//! stops the node ([`StorageError::CorruptStore`]).
//!
//! **Backends.** [`DiskBackend`] writes to disk. [`MemoryDisk`] gives the same guarantees in tests and simulation,
//! where the caller triggers crashes, stalls and corruption.
//!
//! **Out of scope.** `state_machine` defines what commands mean. The replication core decides when a write may be
//! acknowledged.

mod annotations;
mod applied;
mod backend;
mod batch;
mod certificates;
mod changes;
mod checkpoint;
mod directory;
mod disk;
mod disk_version;
mod engine;
mod error;
mod gaps;
mod group;
mod history;
mod journal;
mod keys;
mod log;
mod memory;
mod pace;
mod reader;
mod reclaim;
mod record;
mod snapshot;
mod space;
mod store;
#[cfg(test)]
mod tests;
mod watch_backlog;
mod watermark;
mod writer;

pub use annotations::{annotations, put_annotation};
pub use applied::Applied;
pub use backend::{Backend, BatchDone, BatchId, Discarded, Durability, Notifier};
pub use batch::Batch;
pub use certificates::{Certificate, EpochNeverLed, Opening, certificates};
pub use directory::DataDirectoryOwner;
pub use disk::DiskBackend;
pub use disk_version::{disk_version, dropped_tail, put_disk_version};
pub use engine::DiskOptions;
pub use error::StorageError;
pub use group::{GroupStore, Kept, OpenedGroup, RemovalCursor};
pub use history::Noted;
pub(crate) use keys::STATE_PREFIX;
pub use keys::{Generation, StateKind, state_key, state_range};
pub use log::LogBase;
pub use memory::{MemoryBackend, MemoryDisk};
pub use reader::{BYTES_PER_WORK, RangeIter, Reader, Record, RecordIter};
pub use snapshot::{SNAPSHOT_PART_BYTES, SnapshotSource};
pub use space::Space;
pub use store::{SEEK_WORK, Store, StoreSnapshot};
