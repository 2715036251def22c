//! The data directory: its owner, its lock, and whether it was closed cleanly. It contains:
//!
//! - `identity`, `identity-copy`: the [identity], with the format, the cluster, the node and a random tag.
//! - `lock`: locked while the directory is in use.
//! - `clean`: exists only after a clean shutdown. Without it, acknowledged writes may be missing if `fsync` is not
//!   `always`.
//! - `journal-0`, `journal-1`: the [journal](super::journal).
//! - `synced`: the [watermark](super::watermark).
//! - `checkpoint`, `manifest-*`: the [manifest](super::tables::Manifest) of the tables.
//! - `tables`: the files of the [tables](super::tables).
//! - `ballast`, `spare-inodes`: a part of the [reserve](super::reserve).
//! - `damaged`: the files that a [salvage](super::salvage()) has set aside.
//! - `cluster-version`, `cluster-version-copy`: the newest cluster version that the node has used.
//! - `crashes`: the times of the node's recent starts after an unclean shutdown.

pub(super) mod identity;

use super::error::StorageError;
use super::os::{File, OpenMode, os};
use fulcrum_types::NodeId;
use rustix::io::Errno;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Format version of the data directory. This program reads and writes no other version.
pub(super) const FORMAT: u64 = 15;

/// The unit in which a read fails.
const PAGE_BYTES: usize = 4096;
/// Stands for the content of a bad sector. It matches no checksum and no end marker.
const UNREADABLE_BYTE: u8 = 0xa5;
const REREAD_AFTER: Duration = Duration::from_secs(1);

/// The owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDirectoryOwner {
    /// The cluster.
    pub cluster: String,
    /// The node.
    pub node: NodeId,
}

/// The result of [`Directory::read_despite_bad_sectors`].
pub(super) struct FileContent {
    pub(super) bytes: Vec<u8>,
    pub(super) has_bad_sectors: bool,
}

/// A data directory in use.
pub(super) struct Directory {
    path: PathBuf,
    tag: u64,
    had_damaged_identity: bool,
    /// Dropping the file releases the lock. `None` after [`Directory::inspect`].
    lock: Option<File>,
}

impl Directory {
    /// Locks a directory and checks its owner. Creates the directory if it is missing. Returns whether it was closed
    /// cleanly.
    pub(super) fn open(path: &Path, owner: &DataDirectoryOwner) -> Result<(Self, bool), StorageError> {
        let failed = |error: io::Error| io_error(path, error);
        create_durably(path).map_err(failed)?;

        let lock = os().open(&path.join("lock"), OpenMode::Create).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StorageError::Locked { path: display_path(path) }),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }

        let tag = os().random_u64();
        let mut directory = Directory { path: path.to_owned(), tag, had_damaged_identity: false, lock: Some(lock) };
        let is_new = directory.load_or_create_identity(owner)?;
        let clean = if is_new { true } else { directory.take_clean_mark().map_err(failed)? };
        Ok((directory, clean))
    }

    /// Opens a directory of any owner for reading, without its lock. Fails if its identity names another format.
    pub(super) fn inspect(path: &Path) -> Result<Self, StorageError> {
        let mut directory = Directory { path: path.to_owned(), tag: 0, had_damaged_identity: false, lock: None };
        directory.tag = directory.read_tag()?;
        Ok(directory)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the folder of the table files.
    pub(super) fn tables(&self) -> PathBuf {
        self.path.join("tables")
    }

    /// Returns the path of a file in the data directory.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// A random number that identifies this store. Checksums include it, so records of another store are rejected.
    pub(super) fn tag(&self) -> u64 {
        self.tag
    }

    /// Whether this start has found one file of the identity damaged or missing.
    pub(super) fn had_damaged_identity(&self) -> bool {
        self.had_damaged_identity
    }

    /// Whether the disk still returns a small file.
    pub(super) fn is_readable(&self) -> bool {
        identity::FILES.iter().any(|name| os().read(&self.file(name)).is_ok())
    }

    /// Returns the content of a file, with wrong bytes in place of bad sectors. The checksums then decide what is lost.
    ///
    /// # Errors
    /// The whole disk has failed, or the error is not one of the medium.
    pub(super) fn read_despite_bad_sectors(&self, file: &File) -> io::Result<FileContent> {
        let is_bad_sector = |error: &io::Error| Errno::from_io_error(error) == Some(Errno::IO);
        match file.read_all() {
            Err(error) if is_bad_sector(&error) => {}
            result => return result.map(|bytes| FileContent { bytes, has_bad_sectors: false }),
        }

        // A short outage of a network disk must not count as damage, so the second read comes later.
        os().sleep(REREAD_AFTER);
        let mut bytes = vec![0; file.length()? as usize];
        let mut has_bad_sectors = false;
        for (offset, page) in (0..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
            match file.read_exact_at(page, offset) {
                Err(error) if is_bad_sector(&error) => {
                    // A read of another file could come from the page cache, so only a sync shows that the disk works.
                    let Some(lock) = &self.lock else { return Err(error) };
                    lock.set_len(0)?;
                    lock.sync_all()?;
                    page.fill(UNREADABLE_BYTE);
                    has_bad_sectors = true;
                }
                result => result?,
            }
        }
        Ok(FileContent { bytes, has_bad_sectors })
    }

    pub(super) fn display_path(&self) -> String {
        display_path(&self.path)
    }

    /// Creates the error for a store that cannot be trusted because `file` is damaged.
    pub(super) fn corrupt(&self, file: &Path, reason: String) -> StorageError {
        StorageError::CorruptStore { file: display_path(file), reason, directory: self.display_path() }
    }

    /// Creates the error for a file that has valid checksums, but cannot be decoded.
    pub(super) fn undecodable(&self, name: &str) -> StorageError {
        StorageError::UndecodableStore { file: display_path(&self.file(name)) }
    }

    pub(super) fn io_error(&self, error: io::Error) -> StorageError {
        io_error(&self.path, error)
    }

    /// Creates the error for a write after which the content of the disk is unknown.
    pub(super) fn write_failed(&self, reason: impl ToString) -> StorageError {
        StorageError::WriteFailed { path: self.display_path(), reason: reason.to_string() }
    }

    /// Marks the directory as closed cleanly.
    pub(super) fn mark_clean(&self) -> Result<(), StorageError> {
        self.write_file("clean", &[]).map_err(|error| self.io_error(error))
    }

    /// Durably removes the mark of a clean shutdown. Returns whether it existed.
    fn take_clean_mark(&self) -> io::Result<bool> {
        match os().remove(&self.path.join("clean")) {
            Ok(()) => self.sync().map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes a file atomically.
    pub(super) fn write_file(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.write_draft(name, content)?;
        self.publish_draft(name)
    }

    /// Writes and syncs the next content of a file. Readers still see the old content.
    pub(super) fn write_draft(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let draft = os().open(&self.draft(name), OpenMode::Create)?;
        draft.write_all_at(content, 0)?;
        // A crash may have left a longer draft.
        draft.set_len(content.len() as u64)?;
        draft.sync_all()
    }

    /// Replaces a file with its draft. After an error, the file may have the old or the new content.
    pub(super) fn publish_draft(&self, name: &str) -> io::Result<()> {
        os().rename(&self.draft(name), &self.file(name))?;
        self.sync()
    }

    fn draft(&self, name: &str) -> PathBuf {
        self.file(&format!("{name}.new"))
    }

    /// Makes the names of new files durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        os().sync_folder(&self.path)
    }

    /// Makes the names of new table files durable.
    pub(super) fn sync_tables(&self) -> io::Result<()> {
        os().sync_folder(&self.tables())
    }
}

/// Creates a directory and its missing parents, and syncs the directories that name them.
fn create_durably(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|folder| !os().exists(folder)).count();
    os().create_folder(&path)?;

    for parent in path.ancestors().skip(1).take(missing) {
        os().sync_folder(parent)?;
    }
    Ok(())
}

/// Whether the device is full or a quota is exceeded.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn display_path(path: &Path) -> String {
    path.display().to_string()
}

fn io_error(path: &Path, error: io::Error) -> StorageError {
    let path = display_path(path);
    if is_full(&error) {
        return StorageError::Full { path };
    }
    StorageError::Io { path, reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(cluster: &str, node: u64) -> DataDirectoryOwner {
        DataDirectoryOwner { cluster: cluster.into(), node: NodeId(node) }
    }

    #[test]
    fn a_data_directory_opens_only_once() {
        let temporary = tempfile::tempdir().unwrap();
        let open = || Directory::open(temporary.path(), &owner("one", 1));
        let (_held, clean) = open().unwrap();
        assert!(clean, "a new directory must count as clean");
        assert!(matches!(open(), Err(StorageError::Locked { .. })));
    }

    #[test]
    fn a_directory_is_clean_only_after_a_clean_shutdown() {
        let temporary = tempfile::tempdir().unwrap();
        let open = || Directory::open(temporary.path(), &owner("one", 1)).unwrap();
        drop(open());
        let (directory, clean) = open();
        assert!(!clean);
        directory.mark_clean().unwrap();
        drop(directory);
        assert!(open().1);
        assert!(!open().1, "the second open follows an unclean shutdown");
    }

    /// A file of three pages of ones. Syncs, and reads that touch the second page, fail with this error.
    struct BadSector(Errno);

    impl crate::os::OpenFile for BadSector {
        fn length(&self) -> io::Result<u64> {
            Ok(3 * PAGE_BYTES as u64)
        }
        fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
            if (offset as usize..offset as usize + bytes.len()).contains(&PAGE_BYTES) {
                return Err(self.0.into());
            }
            bytes.fill(1);
            Ok(())
        }
        fn has_name(&self) -> io::Result<bool> {
            unreachable!()
        }
        fn try_lock(&self) -> Result<(), TryLockError> {
            unreachable!()
        }
        fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            unreachable!()
        }
        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }
        fn sync_data(&self) -> io::Result<()> {
            unreachable!()
        }
        fn sync_all(&self) -> io::Result<()> {
            Err(self.0.into())
        }
        fn plain_fsync(&self) -> io::Result<()> {
            unreachable!()
        }
    }

    #[test]
    fn a_bad_sector_reads_as_wrong_bytes_unless_the_whole_disk_has_failed() {
        let temporary = tempfile::tempdir().unwrap();
        let (mut directory, _) = Directory::open(temporary.path(), &owner("one", 1)).unwrap();
        let read = |error| directory.read_despite_bad_sectors(&(Box::new(BadSector(error)) as File));

        let expected = [1, UNREADABLE_BYTE, 1].map(|byte| [byte; PAGE_BYTES]).concat();
        let content = read(Errno::IO).unwrap();
        assert_eq!((content.bytes, content.has_bad_sectors), (expected, true));
        assert!(read(Errno::NOMEM).is_err());

        directory.lock = Some(Box::new(BadSector(Errno::IO)));
        assert!(directory.read_despite_bad_sectors(directory.lock.as_ref().unwrap()).is_err());
    }
}
