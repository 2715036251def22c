//! Refuses a data directory of another format, before a start writes to it.

use super::directory::Directory;
use super::error::StorageError;
use super::journal::Journal;
use super::os::os;
use super::tables::ManifestWriter;
use std::path::Path;

/// Checks that this release can read a data directory. Writes nothing, and needs no lock. A directory that is missing,
/// unreadable or damaged passes, because the start handles it.
///
/// # Errors
/// [`StorageError::NewerFormat`], [`StorageError::OlderFormat`] or [`StorageError::UndecodableStore`].
pub fn check_format(path: &Path) -> Result<(), StorageError> {
    use StorageError::{NewerFormat, OlderFormat, UndecodableStore};
    match inspect(path) {
        Err(error @ (NewerFormat { .. } | OlderFormat { .. } | UndecodableStore { .. })) => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn inspect(path: &Path) -> Result<(), StorageError> {
    let directory = Directory::inspect(path)?;
    // Such a directory has no data, and opening its manifest would create one.
    if !os().exists(&directory.tables()) {
        return Ok(());
    }
    let manifest = ManifestWriter::open(&directory)?;
    Journal::inspect(&directory, manifest.stored().through)
}
