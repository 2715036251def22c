//! File of the embedded store. Every change replaces the whole file and needs two fsyncs.
//!
//! This design suits single-process clusters. Their metadata has a few KB. It changes only if a node starts or stops, a
//! group fails over or changes its members, or an operator changes something. In addition, each node that receives
//! writes records a disk version every 500 ms. Lease renewals do not change the file.
//!
//! Content: a line with the format number and the cluster's id, then a [`MetadataSnapshot`].

use super::snapshot::MetadataSnapshot;
use super::state::MetadataState;
use super::{MetadataError, checked_file};
use crate::error::StartError;
use fulcrum_cluster::map::ClusterId;
use fulcrum_os::{durable_file, private_directory};
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Name of the file in the store's directory.
pub(super) const NAME: &str = "metadata-store";
const LOCK_NAME: &str = "metadata.lock";
const FORMAT: u32 = 1;

/// The file of an open store.
pub(super) struct StoreFile {
    directory: PathBuf,
    cluster_id: ClusterId,
    /// Locked while the store is open. No other process can open the directory in the meantime.
    _lock: File,
}

impl StoreFile {
    /// Opens the file in a directory, or creates it for a new cluster. Returns the stored state.
    pub(super) fn open(directory: &Path, expected: Option<&ClusterId>) -> Result<(Self, MetadataSnapshot), StartError> {
        private_directory::create(directory).map_err(|error| StartError::file("create", directory, error))?;
        let lock = lock(directory)?;

        let path = directory.join(NAME);
        let content = checked_file::read(directory, NAME).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => corrupt(&path, error),
            _ => StartError::file("read", &path, error),
        })?;
        let (cluster_id, snapshot) = match content {
            Some(content) => decode(&path, &content)?,
            None => create(directory, expected)?,
        };

        if let Some(expected) = expected.filter(|expected| **expected != cluster_id) {
            return Err(StartError::OtherCluster {
                path,
                found: cluster_id.to_string(),
                expected: expected.to_string(),
            });
        }
        private_directory::close(directory);
        let file = Self { directory: directory.to_owned(), cluster_id, _lock: lock };
        Ok((file, snapshot))
    }

    pub(super) fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// Replaces the stored state. The new state is durable when this function returns.
    pub(super) fn write(&self, snapshot: &MetadataSnapshot) -> Result<(), MetadataError> {
        let content = encode(&self.cluster_id, snapshot);
        let reason = |error: io::Error| format!("cannot write {}: {error}", self.directory.join(NAME).display());
        checked_file::write_draft(&self.directory, NAME, &content)
            .map_err(|error| MetadataError::Unavailable(reason(error)))?;
        durable_file::publish_draft(&self.directory, NAME).map_err(|error| MetadataError::Unknown(reason(error)))
    }
}

fn lock(directory: &Path) -> Result<File, StartError> {
    let path = directory.join(LOCK_NAME);
    let opened = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = opened.map_err(|error| StartError::file("open", &path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StartError::DirectoryLocked { path: directory.to_owned() }),
        Err(TryLockError::Error(error)) => Err(StartError::file("lock", &path, error)),
    }
}

fn create(directory: &Path, expected: Option<&ClusterId>) -> Result<(ClusterId, MetadataSnapshot), StartError> {
    let cluster_id = expected.cloned().unwrap_or_else(|| ClusterId::of_number(fulcrum_os::entropy::random_u64()));
    let snapshot = MetadataState::new().snapshot();
    checked_file::replace(directory, NAME, &encode(&cluster_id, &snapshot))
        .map_err(|error| StartError::file("create", &directory.join(NAME), error))?;
    Ok((cluster_id, snapshot))
}

fn encode(cluster_id: &ClusterId, snapshot: &MetadataSnapshot) -> Vec<u8> {
    let mut content = format!("{FORMAT} {cluster_id}\n").into_bytes();
    content.extend(snapshot.encode());
    content
}

fn decode(path: &Path, content: &[u8]) -> Result<(ClusterId, MetadataSnapshot), StartError> {
    let invalid = || corrupt(path, "this release cannot decode it");
    let end = content.iter().position(|byte| *byte == b'\n').ok_or_else(invalid)?;
    let header = str::from_utf8(&content[..end]).map_err(|_| invalid())?;
    let (format, cluster_id) = header.split_once(' ').ok_or_else(invalid)?;
    let format: u32 = format.parse().map_err(|_| invalid())?;
    if format > FORMAT {
        return Err(StartError::NewerFormat { path: path.to_owned(), found: format, supported: FORMAT });
    }

    let cluster_id = ClusterId::new(cluster_id).map_err(|error| corrupt(path, error))?;
    let snapshot = MetadataSnapshot::decode(&content[end + 1..]).ok_or_else(invalid)?;
    Ok((cluster_id, snapshot))
}

fn corrupt(path: &Path, detail: impl ToString) -> StartError {
    StartError::Corrupt { path: path.to_owned(), detail: detail.to_string() }
}
