//! The identity of a data directory: its format, its owner and its tag, as text with a checksum.
//!
//! Two files hold the same text, because the node cannot start without it. A start restores a damaged or missing file
//! from the other one.

use super::{DataDirectoryOwner, Directory, FORMAT, is_full};
use crate::error::StorageError;
use crate::os::os;
use fulcrum_types::NodeId;
use std::fmt::Display;
use std::io::{self, ErrorKind};

pub(crate) const FILES: [&str; 2] = ["identity", "identity-copy"];

/// What a start finds in one of the files.
enum Content {
    /// The whole text. Its checksum is right.
    Intact(String),
    Damaged,
    Missing,
    Unreadable(io::Error),
}

impl Content {
    fn of(read: io::Result<Vec<u8>>) -> Self {
        match read.map(String::from_utf8) {
            Ok(Ok(text)) if has_valid_checksum(&text) => Self::Intact(text),
            Ok(_) => Self::Damaged,
            Err(error) if error.kind() == ErrorKind::NotFound => Self::Missing,
            Err(error) => Self::Unreadable(error),
        }
    }
}

impl Directory {
    /// Checks the owner of the directory. Returns true if the directory was empty and now belongs to this node.
    pub(super) fn load_or_create_identity(&mut self, owner: &DataDirectoryOwner) -> Result<bool, StorageError> {
        let [first, second] = FILES.map(|name| Content::of(os().read(&self.file(name))));
        match (first, second) {
            (Content::Intact(text), Content::Intact(copy)) => {
                self.tag = self.check_identity(&text, owner)?;
                if text != copy {
                    return Err(self.damaged_identity("its copy belongs to another directory"));
                }
            }
            (Content::Intact(text), _) => self.restore_identity(FILES[1], &text, owner)?,
            (_, Content::Intact(text)) => self.restore_identity(FILES[0], &text, owner)?,

            // A failed read does not prove damage, so the error must not advise giving up the directory.
            (Content::Unreadable(error), _) | (_, Content::Unreadable(error)) => return Err(self.io_error(error)),
            (Content::Missing, Content::Missing) => return self.create_identity(owner).map(|()| true),
            _ => return Err(self.damaged_identity("neither it nor its copy has a valid checksum")),
        }
        Ok(false)
    }

    /// Assigns an empty directory to `owner`.
    fn create_identity(&self, owner: &DataDirectoryOwner) -> Result<(), StorageError> {
        if os().exists(&self.tables()) {
            return Err(self.damaged_identity("the file and its copy are missing"));
        }
        if owner.cluster.lines().count() != 1 {
            return Err(self.damaged_identity("the cluster id must be a single line"));
        }

        let fields = format!("format {FORMAT}\ncluster {}\nnode {}\ntag {}\n", owner.cluster, owner.node.0, self.tag);
        let text = with_checksum(&fields);
        for name in FILES {
            self.write_file(name, text.as_bytes()).map_err(|error| self.io_error(error))?;
        }
        Ok(())
    }

    /// Checks the text of the intact file, and writes it to the file `name`.
    fn restore_identity(&mut self, name: &str, text: &str, owner: &DataDirectoryOwner) -> Result<(), StorageError> {
        self.tag = self.check_identity(text, owner)?;

        // A crash during the first start can leave one file. That is no damage.
        if os().exists(&self.tables()) {
            self.had_damaged_identity = true;
            tracing::warn!(file = %self.file(name).display(), "found damage; restoring the file from its copy");
        }

        match self.write_file(name, text.as_bytes()) {
            // A node must start on a full disk. The next start tries again.
            Err(error) if is_full(&error) => Ok(()),
            result => result.map_err(|error| self.io_error(error)),
        }
    }

    /// Checks the format in the first intact file, and returns its tag. Writes nothing.
    pub(super) fn read_tag(&self) -> Result<u64, StorageError> {
        for name in FILES {
            if let Content::Intact(text) = Content::of(os().read(&self.file(name))) {
                self.check_format_number(&text)?;
                return self.number(&text, "tag");
            }
        }
        Err(self.damaged_identity("neither it nor its copy is readable"))
    }

    /// Checks the format and the owner in an intact text, and returns its tag.
    fn check_identity(&self, text: &str, owner: &DataDirectoryOwner) -> Result<u64, StorageError> {
        self.check_format_number(text)?;

        // The directory must belong to this node of this cluster.
        let path = self.display_path();
        let cluster = self.field(text, "cluster")?;
        if cluster != owner.cluster {
            return Err(StorageError::OtherCluster { path, found: cluster.into(), expected: owner.cluster.clone() });
        }
        let node = NodeId(self.number(text, "node")?);
        if node != owner.node {
            return Err(StorageError::OtherNode { path, found: node, expected: owner.node });
        }

        self.number(text, "tag")
    }

    /// This program supports exactly one format.
    fn check_format_number(&self, text: &str) -> Result<(), StorageError> {
        let path = self.display_path();
        let found = self.number(text, "format")?;
        if found > FORMAT {
            return Err(StorageError::NewerFormat { path, found, supported: FORMAT });
        }
        if found < FORMAT {
            return Err(StorageError::OlderFormat { path, found, supported: FORMAT });
        }
        Ok(())
    }

    fn field<'a>(&self, text: &'a str, name: &str) -> Result<&'a str, StorageError> {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.ok_or_else(|| self.damaged_identity(format!("the line '{name}' is missing")))
    }

    fn number(&self, text: &str, name: &str) -> Result<u64, StorageError> {
        self.field(text, name)?.parse().map_err(|error| self.damaged_identity(error))
    }

    fn damaged_identity(&self, reason: impl Display) -> StorageError {
        StorageError::Identity { path: self.display_path(), reason: reason.to_string() }
    }
}

fn with_checksum(fields: &str) -> String {
    format!("{fields}checksum {}\n", crc32fast::hash(fields.as_bytes()))
}

/// A text without a checksum is invalid too. A truncated number would otherwise look like another format or tag.
fn has_valid_checksum(text: &str) -> bool {
    text.rsplit_once("checksum ").is_some_and(|(fields, _)| with_checksum(fields) == text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::files::temporary;
    use std::fs;
    use std::path::Path;
    use tempfile::TempDir;

    fn open(path: &Path, cluster: &str, node: u64) -> Result<Directory, StorageError> {
        let owner = DataDirectoryOwner { cluster: cluster.into(), node: NodeId(node) };
        Directory::open(path, &owner).map(|(directory, _)| directory)
    }

    fn error_of(path: &Path) -> StorageError {
        open(path, "one", 1).err().expect("the directory must not open")
    }

    /// Returns a directory that node 1 of the cluster `one` has used, and the text of its identity.
    fn used_directory() -> (TempDir, String) {
        let folder = temporary();
        fs::create_dir(open(folder.path(), "one", 1).unwrap().tables()).unwrap();
        let text = fs::read_to_string(folder.path().join(FILES[0])).unwrap();
        (folder, text)
    }

    #[test]
    fn either_file_names_the_owner() {
        for name in FILES {
            let (folder, _) = used_directory();
            let path = folder.path();
            fs::remove_file(path.join(name)).unwrap();

            assert!(matches!(open(path, "two", 1), Err(StorageError::OtherCluster { .. })));
            assert!(matches!(open(path, "one", 2), Err(StorageError::OtherNode { .. })));
            assert!(!path.join(name).exists(), "a rejected start must not write the file");
        }
    }

    #[test]
    fn another_format_is_rejected() {
        let error_with = |format: u64| {
            let (folder, _) = used_directory();
            fs::write(folder.path().join(FILES[0]), with_checksum(&format!("format {format}\n"))).unwrap();
            assert_eq!(crate::check_format(folder.path()), Err(error_of(folder.path())));
            error_of(folder.path())
        };
        assert!(matches!(error_with(FORMAT + 1), StorageError::NewerFormat { found, .. } if found == FORMAT + 1));
        let older = error_with(6).to_string();
        assert!(older.contains("format 6") && older.contains("make a backup"), "{older}");
    }

    #[test]
    fn a_start_restores_one_damaged_or_missing_file() {
        let (folder, text) = used_directory();
        let tag = open(folder.path(), "one", 1).unwrap().tag();
        let assert_restored = |file: &Path| {
            let directory = open(folder.path(), "one", 1).unwrap();
            assert!(directory.had_damaged_identity());
            assert_eq!(directory.tag(), tag);
            assert_eq!(fs::read_to_string(file).unwrap(), text);
        };

        for file in FILES.map(|name| folder.path().join(name)) {
            fs::remove_file(&file).unwrap();
            assert_restored(&file);

            for position in 0..text.len() {
                fs::write(&file, &text[..position]).unwrap();
                assert_restored(&file);

                let mut flipped = text.clone().into_bytes();
                flipped[position] ^= 1 << (position % 8);
                fs::write(&file, flipped).unwrap();
                assert_restored(&file);
            }
        }
        assert!(!open(folder.path(), "one", 1).unwrap().had_damaged_identity());
    }

    #[test]
    fn a_start_fails_without_an_intact_file() {
        let (folder, text) = used_directory();
        for name in FILES {
            fs::write(folder.path().join(name), text.replace("node 1", "node 3")).unwrap();
        }
        for name in FILES {
            assert!(matches!(error_of(folder.path()), StorageError::Identity { .. }));
            fs::remove_file(folder.path().join(name)).unwrap();
        }
        assert!(matches!(error_of(folder.path()), StorageError::Identity { .. }));
    }

    #[test]
    fn a_start_fails_if_one_file_comes_from_another_directory() {
        for name in FILES {
            let (folder, _) = used_directory();
            let (_, other_text) = used_directory();
            fs::write(folder.path().join(name), other_text).unwrap();
            assert!(matches!(error_of(folder.path()), StorageError::Identity { .. }));
        }
    }

    #[test]
    fn a_failed_read_is_not_damage() {
        let folder = temporary();
        fs::create_dir(folder.path().join(FILES[0])).unwrap();
        let error = error_of(folder.path());
        assert!(matches!(error, StorageError::Io { .. }), "{error}");
    }
}
