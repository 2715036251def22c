//! Storage errors. Each message tells the operator what to do.

use super::keys::index_of;
use super::space::Space;
use fulcrum_types::{GroupId, Index, NodeId, UnsupportedVersion};
use std::ops::RangeInclusive;

/// Why a storage operation failed.
///
/// [`StorageError::Unreadable`], [`StorageError::Corrupt`], [`StorageError::Undecodable`],
/// [`StorageError::Unsupported`] and [`StorageError::BadSnapshot`] concern one replica. The other failures concern the
/// whole node, which must stop serving. Never retry a failed write without reopening the store, because the kernel may
/// drop unwritten pages after a failed fsync.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// Another process, or another node in this process, uses the directory.
    #[error("data directory {path} is in use; stop the process that uses it, or choose another directory")]
    Locked {
        /// The directory.
        path: String,
    },
    /// A newer release wrote the directory.
    #[error(
        "data directory {path} has format {found}, and this release reads up to {supported}; use the release that \
         wrote it, or a newer one"
    )]
    NewerFormat {
        /// The directory.
        path: String,
        /// The format of the stored data.
        found: u64,
        /// The newest format that this program reads.
        supported: u64,
    },
    /// A build from before the first release wrote the directory.
    #[error(
        "data directory {path} has the format of a build before release 0.1.0 (format {found}, not {supported}); it \
         is not damaged, and nothing was changed; run that build again, make a backup with its `fulcrum backup \
         create`, and restore the backup into a new cluster; see docs/guides/upgrades.md"
    )]
    OlderFormat {
        /// The directory.
        path: String,
        /// The format of the stored data.
        found: u64,
        /// The format that this program reads.
        supported: u64,
    },
    /// The journal or the manifest has valid checksums, but cannot be decoded. A salvage would discard intact data.
    #[error(
        "{file} has a format that this release cannot decode; its checksums are valid, so it is not damaged, and \
         nothing was changed; run the release that wrote it; see docs/runbooks/data-damaged.md"
    )]
    UndecodableStore {
        /// The file.
        file: String,
    },
    /// The log or the state of a group needs a newer release.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedVersion),
    /// The directory belongs to another cluster.
    #[error(
        "data directory {path} belongs to cluster '{found}', not '{expected}'; correct the cluster id, or choose \
         another directory"
    )]
    OtherCluster {
        /// The directory.
        path: String,
        /// The cluster that the directory belongs to.
        found: String,
        /// The cluster of this node.
        expected: String,
    },
    /// The directory belongs to another node.
    #[error(
        "data directory {path} belongs to node {found}, not {expected}; correct the node id, or choose another \
         directory"
    )]
    OtherNode {
        /// The directory.
        path: String,
        /// The node that the directory belongs to.
        found: NodeId,
        /// This node.
        expected: NodeId,
    },
    /// The file that names the owner of the directory cannot be read.
    #[error(
        "the identity file of data directory {path} is damaged ({reason}); keep the directory, because it may hold \
         the last copy of a group, and follow docs/runbooks/data-damaged.md"
    )]
    Identity {
        /// The directory.
        path: String,
        /// What is wrong with the file.
        reason: String,
    },
    /// An unreadable table has only log entries or annotations. Reads report it as [`StorageError::Unreadable`].
    #[error("{message}")]
    UnreadableEntries {
        /// The group.
        group: GroupId,
        /// The indexes that the table can have.
        entries: RangeInclusive<Index>,
        /// Names the file.
        message: String,
    },
    /// A read within an attempt of a [`Fetch`](super::Fetch) needs the disk. The attempt discards its result.
    #[error("the data is not in memory")]
    NotInMemory,
    /// A checkpoint or a merge has stopped for a fork. The engine repeats the work, and never returns this error.
    #[error("a fork has interrupted the work on the tables; nothing was changed, and the work is repeated")]
    Interrupted,
    /// A part of a table is damaged beyond what its parity restores. The other records of the replica are intact.
    #[error(
        "{file} is damaged ({reason}); the node repairs its replica of group {group} if a peer has an intact \
         copy; see docs/runbooks/data-damaged.md"
    )]
    Unreadable {
        /// The group that owns the table.
        group: GroupId,
        /// The damaged file.
        file: String,
        /// What is wrong.
        reason: String,
    },
    /// The log or hard state of one group is incomplete, or cannot be decoded. The replica must be rebuilt from its
    /// peers with a new data id. Other groups are not affected.
    #[error(
        "cannot read the log of group {group} (index {index}: {reason}); the replica stops and keeps its files; see \
         docs/runbooks/data-damaged.md"
    )]
    Corrupt {
        /// The group.
        group: GroupId,
        /// Index of the damaged log entry, or zero for other records.
        index: Index,
        /// What is wrong.
        reason: String,
    },
    /// The parts of a received snapshot are inconsistent. The snapshot must be sent again.
    #[error("the snapshot received for group {group} is invalid ({reason}); it must be sent again")]
    BadSnapshot {
        /// The group.
        group: GroupId,
        /// What is wrong.
        reason: String,
    },
    /// A record has a valid checksum, but cannot be decoded. The peers of the replica may have the same record.
    #[error(
        "cannot decode a record of the {space} ({reason}); the disk is not at fault; the replica stops and keeps its \
         files; see docs/runbooks/data-damaged.md"
    )]
    Undecodable {
        /// The space of the record.
        space: Space,
        /// What is wrong.
        reason: String,
    },
    /// No space is left on the device.
    #[error("no space left for data directory {path}; free disk space or enlarge the volume, then restart the node")]
    Full {
        /// The directory.
        path: String,
    },
    /// The store of the whole node cannot be trusted, because acknowledged data is missing or unreadable. It opens
    /// again after a [`salvage()`](crate::salvage()).
    #[error(
        "{file} is damaged ({reason}); keep data directory {directory}, because it may hold the last copy of a \
         group, and follow docs/runbooks/data-damaged.md"
    )]
    CorruptStore {
        /// The damaged file or directory.
        file: String,
        /// What is wrong.
        reason: String,
        /// The data directory.
        directory: String,
    },
    /// A write or fsync failed. What is on disk is unknown until the node restarts and reads it.
    #[error("cannot write to data directory {path} ({reason}); check the disk, then restart the node")]
    WriteFailed {
        /// The directory.
        path: String,
        /// Error message of the operating system or the engine.
        reason: String,
    },
    /// Opening or reading failed.
    #[error("cannot access {path} ({reason}); check the disk and the permissions, then restart the node")]
    Io {
        /// The directory.
        path: String,
        /// Error message of the operating system.
        reason: String,
    },
}

impl StorageError {
    /// Adds the entries to the report of an unreadable table, if its keys from `first` to `last` are log indexes.
    pub(super) fn within(self, space: Space, first: &[u8], last: &[u8]) -> Self {
        match (&self, index_of(first), index_of(last)) {
            (Self::Unreadable { group, .. }, Some(first), Some(last)) if space.is_sequential() => {
                Self::UnreadableEntries { group: *group, entries: first..=last, message: self.to_string() }
            }
            _ => self,
        }
    }
}
