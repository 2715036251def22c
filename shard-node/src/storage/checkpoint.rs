//! The file `checkpoint`: which batches the tables hold, and the versions of the trees that hold them.
//!
//! The file lets a start detect damage that the LSM trees would not notice. A tree ignores the checksum of its table
//! list, starts empty if that list is missing, and accepts an older copy of its folder.

use super::directory::Directory;
use super::error::StorageError;
use super::record::{seal, unseal};
use super::space::Space;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use xxhash_rust::xxh3::xxh3_128;

const NAME: &str = "checkpoint";

/// The last finished checkpoint.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// Number of the last batch whose changes are all in the tables.
    pub(super) through: u64,
    /// Number of each tree's table list after the checkpoint. Merges raise it later. Empty until the trees are created.
    pub(super) versions: Vec<u64>,
}

impl Checkpoint {
    /// Reads the file. A new store creates the file before its trees.
    pub(super) fn open(directory: &Directory) -> Result<Self, StorageError> {
        let path = directory.file(NAME);
        match fs::read(&path) {
            Ok(record) => unseal(&record.into()).map_err(|error| directory.corrupt(&path, error.to_string())),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(directory.io_error(error)),
            Err(_) if directory.engine().exists() => Err(directory.corrupt(&path, "the file is missing".into())),
            Err(_) => Self::default().store(directory).map(|()| Self::default()),
        }
    }

    /// Replaces the file durably.
    pub(super) fn store(&self, directory: &Directory) -> Result<(), StorageError> {
        directory.write_file(NAME, &seal(self)).map_err(|error| directory.io_error(error))
    }

    /// Checks that the table list of every tree is whole and at least as new as this checkpoint.
    pub(super) fn check_trees(&self, directory: &Directory) -> Result<(), StorageError> {
        let failed = |error| directory.io_error(error);
        if self.versions.is_empty() {
            // The creation of the trees may have been interrupted. They hold no data yet.
            return match fs::remove_dir_all(directory.engine()) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(error)),
                _ => Ok(()),
            };
        }
        for (space, required) in Space::ALL.into_iter().zip(&self.versions) {
            let tree = directory.tree(space);
            let reason = match table_list(&tree) {
                Ok(Some(version)) if version >= *required => continue,
                Ok(Some(_)) => "its tables are older than the last checkpoint",
                Ok(None) => "its list of tables is damaged",
                Err(error) if error.kind() == ErrorKind::NotFound => "its list of tables is missing",
                Err(error) => return Err(failed(error)),
            };
            return Err(directory.corrupt(&tree, reason.into()));
        }
        Ok(())
    }
}

/// Returns the number of a tree's table list, or `None` if the list is damaged. The file named `current` holds the
/// list's number and checksum.
fn table_list(tree: &Path) -> io::Result<Option<u64>> {
    // A crashed process may have replaced `current` without a sync, and the tree deletes older files when it opens.
    File::open(tree)?.sync_all()?;
    let current = fs::read(tree.join("current"))?;
    let Some((number, rest)) = current.split_first_chunk::<8>() else {
        return Ok(None);
    };
    let number = u64::from_le_bytes(*number);
    let checksum = xxh3_128(&fs::read(tree.join(format!("v{number}")))?);
    Ok(rest.starts_with(&checksum.to_le_bytes()).then_some(number))
}
