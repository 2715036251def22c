//! The data directory: its owner, its lock, and whether it was closed cleanly. It contains:
//!
//! - `identity`: format, cluster, node, a random tag and a checksum, as text.
//! - `lock`: locked while the directory is in use.
//! - `clean`: exists only after a clean shutdown. Without it, acknowledged writes may be missing if `fsync` is not
//!   `always`.
//! - `journal-0`, `journal-1`: the [journal](super::journal).
//! - `synced`: the [watermark](super::watermark).
//! - `checkpoint`: the [manifest](super::tables::Manifest) of the tables.
//! - `tables`: the files of the [tables](super::tables).
//! - `ballast`: a part of the [reserve](super::reserve).
//! - `damaged`: the files that a [salvage](super::salvage()) has set aside.
//! - `cluster-version`: the newest cluster version that the node has used (module `version_file`).

use super::error::StorageError;
use super::os::{File, OpenMode, os};
use fulcrum_types::NodeId;
use std::fmt::Display;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};

/// Format version of the data directory. This program reads and writes no other version.
pub(super) const FORMAT: u64 = 11;

/// The owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDirectoryOwner {
    /// The cluster.
    pub cluster: String,
    /// The node.
    pub node: NodeId,
}

/// A data directory in use.
pub(super) struct Directory {
    path: PathBuf,
    tag: u64,
    /// Dropping the file releases the lock.
    _lock: File,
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

        let mut directory = Directory { path: path.to_owned(), tag: os().random_u64(), _lock: lock };
        let is_new = directory.load_or_create_identity(owner)?;
        let clean = if is_new { true } else { directory.take_clean_mark().map_err(failed)? };
        Ok((directory, clean))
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

    /// Whether the disk still returns a small file.
    pub(super) fn is_readable(&self) -> bool {
        os().read(&self.file("identity")).is_ok()
    }

    pub(super) fn display_path(&self) -> String {
        display_path(&self.path)
    }

    /// Creates the error for a store that cannot be trusted because `file` is damaged.
    pub(super) fn corrupt(&self, file: &Path, reason: String) -> StorageError {
        StorageError::CorruptStore { file: display_path(file), reason, directory: self.display_path() }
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

    /// Checks the owner of the directory. Returns true if the directory was empty and now belongs to this node.
    fn load_or_create_identity(&mut self, owner: &DataDirectoryOwner) -> Result<bool, StorageError> {
        match os().read(&self.file("identity")) {
            Ok(bytes) => {
                let text = String::from_utf8(bytes).map_err(|error| self.damaged_identity(error))?;
                self.tag = self.check_identity_text(&text, owner)?;
                Ok(false)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create_identity(owner)?;
                Ok(true)
            }
            // A failed read does not prove damage, so the error must not advise giving up the directory.
            Err(error) => Err(self.io_error(error)),
        }
    }

    /// Assigns an empty directory to `owner`.
    fn create_identity(&self, owner: &DataDirectoryOwner) -> Result<(), StorageError> {
        if os().exists(&self.tables()) {
            return Err(self.damaged_identity("the file is missing"));
        }
        if owner.cluster.lines().count() != 1 {
            return Err(self.damaged_identity("the cluster id must be a single line"));
        }

        let fields = format!("format {FORMAT}\ncluster {}\nnode {}\ntag {}\n", owner.cluster, owner.node.0, self.tag);
        let text = format!("{fields}checksum {}\n", crc32fast::hash(fields.as_bytes()));
        self.write_file("identity", text.as_bytes()).map_err(|error| self.io_error(error))
    }

    /// Checks the text of the identity file, and returns its tag.
    fn check_identity_text(&self, text: &str, owner: &DataDirectoryOwner) -> Result<u64, StorageError> {
        let path = self.display_path();
        let field = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.ok_or_else(|| self.damaged_identity(format!("the line '{name}' is missing")))
        };

        // Compare the checksum first. A damaged number would otherwise look like another format, cluster or node.
        if let Some((fields, checksum)) = text.rsplit_once("checksum ")
            && checksum.trim().parse() != Ok(crc32fast::hash(fields.as_bytes()))
        {
            return Err(self.damaged_identity("wrong checksum"));
        }

        // This program supports exactly one format.
        let found: u64 = field("format")?.parse().map_err(|error| self.damaged_identity(error))?;
        if found > FORMAT {
            return Err(StorageError::NewerFormat { path, found, supported: FORMAT });
        }
        if found < FORMAT {
            return Err(StorageError::OlderFormat { path, found, supported: FORMAT });
        }

        // The directory must belong to this node of this cluster.
        let cluster = field("cluster")?;
        if cluster != owner.cluster {
            return Err(StorageError::OtherCluster { path, found: cluster.into(), expected: owner.cluster.clone() });
        }
        let node = NodeId(field("node")?.parse().map_err(|error| self.damaged_identity(error))?);
        if node != owner.node {
            return Err(StorageError::OtherNode { path, found: node, expected: owner.node });
        }

        field("tag")?.parse().map_err(|error| self.damaged_identity(error))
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

    fn damaged_identity(&self, reason: impl Display) -> StorageError {
        StorageError::Identity { path: self.display_path(), reason: reason.to_string() }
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
    use std::fs;

    fn owner(cluster: &str, node: u64) -> DataDirectoryOwner {
        DataDirectoryOwner { cluster: cluster.into(), node: NodeId(node) }
    }

    fn error_of(path: &Path, owner: &DataDirectoryOwner) -> StorageError {
        Directory::open(path, owner).err().expect("the directory must not open")
    }

    #[test]
    fn a_data_directory_opens_only_for_its_owner_and_only_once() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        let (held, clean) = Directory::open(path, &owner("one", 1)).unwrap();
        assert!(clean, "a new directory must count as clean");
        assert!(matches!(error_of(path, &owner("one", 1)), StorageError::Locked { .. }));
        drop(held);
        assert!(matches!(error_of(path, &owner("two", 1)), StorageError::OtherCluster { .. }));
        assert!(matches!(error_of(path, &owner("one", 2)), StorageError::OtherNode { .. }));
        let text = fs::read_to_string(path.join("identity")).unwrap();
        fs::write(path.join("identity"), text.replace("node 1", "node 3")).unwrap();
        assert!(matches!(error_of(path, &owner("one", 1)), StorageError::Identity { .. }));
        let newer = FORMAT + 1;
        fs::write(path.join("identity"), format!("format {newer}\ncluster one\nnode 1\n")).unwrap();
        assert!(matches!(
            error_of(path, &owner("one", 1)),
            StorageError::NewerFormat { found, .. } if found == newer
        ));
        fs::write(path.join("identity"), "format 1\ncluster one\nnode 1\n").unwrap();
        assert!(matches!(error_of(path, &owner("one", 1)), StorageError::OlderFormat { found: 1, .. }));
        // Format 6 stored retry outcomes without their slots.
        fs::write(path.join("identity"), "format 6\ncluster one\nnode 1\n").unwrap();
        let refusal = error_of(path, &owner("one", 1)).to_string();
        assert!(refusal.contains("format 6") && refusal.contains("export the data"), "{refusal}");
        fs::write(path.join("identity"), "nonsense").unwrap();
        assert!(matches!(error_of(path, &owner("one", 1)), StorageError::Identity { .. }));
    }

    #[test]
    fn a_failed_read_of_the_identity_is_not_damage() {
        let temporary = tempfile::tempdir().unwrap();
        fs::create_dir(temporary.path().join("identity")).unwrap();
        let error = error_of(temporary.path(), &owner("one", 1));
        assert!(matches!(error, StorageError::Io { .. }), "{error}");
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
}
