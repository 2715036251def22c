//! Makes a data directory usable again after [`StorageError::CorruptStore`]. It deletes no data.
//!
//! | damage | the store then holds | set aside |
//! | --- | --- | --- |
//! | the journal lacks a synced batch | the batches before it, as after an earlier crash | the rest of the journal |
//! | the manifest is unreadable | nothing | all its files |
//!
//! In both cases the replicas lack writes that they have acknowledged, and take new data ids. The first case tells them
//! so by the disk version [`LOST_WRITES`](crate::LOST_WRITES).
//!
//! The store stays corrupt until the last step, so the next start repeats a salvage that a crash has interrupted. Each
//! salvage has its own folder below `damaged`.

use super::batch::Batch;
use super::directory::{DataDirectoryOwner, Directory};
use super::disk_version::note_lost_writes;
use super::error::StorageError;
use super::journal::{self, Journal};
use super::os::os;
use super::reserve::{BALLAST_FILE, SPARE_INODES_FOLDER};
use super::tables::{Manifest, ManifestWriter};
use super::watermark;
use std::io;
use std::path::{Path, PathBuf};

/// Returns the folder with the files that were set aside. It exists only after a salvage, and no store reads it.
#[must_use]
pub fn set_aside_folder(data_directory: &Path) -> PathBuf {
    data_directory.join("damaged")
}

/// Sets aside what keeps a corrupt store from opening. Call it only after [`StorageError::CorruptStore`], because the
/// replicas lose their data ids.
///
/// # Errors
/// The directory is in use, or the disk has failed or is full. No data is lost then.
pub fn salvage(path: &Path, owner: &DataDirectoryOwner) -> Result<(), StorageError> {
    let (directory, _clean) = Directory::open(path, owner)?;
    let failed = |error| directory.io_error(error);

    // On a full disk, the copy of the journal needs the space and the inodes of the reserve. The next start restores it.
    let ballast = directory.file(BALLAST_FILE);
    if os().exists(&ballast) {
        os().remove(&ballast).map_err(failed)?;
    }
    let spares = directory.file(SPARE_INODES_FOLDER);
    if os().exists(&spares) {
        os().list_folder(&spares).map_err(failed)?.iter().try_for_each(|spare| os().remove(spare)).map_err(failed)?;
    }

    // Create the folder of this salvage durably, before any file moves into it.
    let folder = set_aside_folder(path).join(format!("{:016x}", os().random_u64()));
    os().create_folder(&folder).map_err(failed)?;
    os().sync_folder(&set_aside_folder(path)).map_err(failed)?;
    directory.sync().map_err(failed)?;

    // Without a manifest, nothing of the store is usable.
    let manifest = match ManifestWriter::open(&directory) {
        Err(StorageError::CorruptStore { .. }) => return set_aside_store(&directory, &folder).map_err(failed),
        writer => writer?.stored().clone(),
    };

    // Otherwise the journal is damaged. Cut it at the damage, and record that writes are lost.
    set_aside_unlisted_tables(&directory, &manifest, &folder).map_err(failed)?;
    let mut record = Batch::default();
    note_lost_writes(&mut record);
    Journal::cut_at_damage(&directory, manifest.through, &record, &folder)
}

/// Moves all files of the store. The manifest and the tables go last, because they show that the store is corrupt.
fn set_aside_store(directory: &Directory, folder: &Path) -> io::Result<()> {
    let journal = journal::FILES.into_iter().chain([watermark::NAME]).map(|name| directory.file(name));
    for path in journal.chain(Manifest::log_paths(directory)).chain([directory.tables(), Manifest::path(directory)]) {
        if os().exists(&path) {
            move_into(folder, &path)?;
            directory.sync()?;
        }
    }
    Ok(())
}

/// Moves the table files that a start would delete. They hold data if the manifest is an old copy.
fn set_aside_unlisted_tables(directory: &Directory, manifest: &Manifest, folder: &Path) -> io::Result<()> {
    if !os().exists(&directory.tables()) {
        return Ok(());
    }

    for path in os().list_folder(&directory.tables())? {
        let number = path.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok());
        if number.is_some_and(|number| !manifest.files.contains_key(&number)) {
            move_into(folder, &path)?;
        }
    }
    directory.sync_tables()
}

fn move_into(folder: &Path, path: &Path) -> io::Result<()> {
    os().rename(path, &folder.join(path.file_name().unwrap_or_default()))?;
    os().sync_folder(folder)
}
