//! Backups on a disk. A backup is written to `NAME.partial`, and renamed after everything is synced.

use super::storage::{Directory, Entry, Listing, Storage, already_exists, is_clutter};
use crate::render::visible_path;
use bytes::Bytes;
use std::ffi::OsString;
use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// End of the name of a directory that holds an unfinished backup.
pub const PARTIAL: &str = ".partial";
/// A file is synced after this many bytes. The fsyncs of a node on the same disk would otherwise wait for a whole file.
const SYNC_BYTES: usize = 1024 * 1024;

// A backup has all data without encryption, so only its owner can read it.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// A directory on a disk.
#[derive(Debug)]
pub struct LocalDirectory {
    path: PathBuf,
}

/// Returns a closure that adds `path` to an I/O error.
fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", visible_path(path)))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(with_path(path))
}

impl LocalDirectory {
    /// Returns the directory at this path.
    #[must_use]
    pub fn at(path: &Path) -> Directory {
        // Rebuilding the path drops a trailing slash.
        Arc::new(Self { path: path.components().collect() })
    }

    fn partial_path(&self) -> PathBuf {
        let mut partial = self.path.clone().into_os_string();
        partial.push(PARTIAL);
        partial.into()
    }

    /// The error for a missing backup. It mentions an unfinished one of the same name.
    fn missing_error(&self) -> io::Error {
        let partial = self.partial_path();
        let mut reason = "no such directory".to_owned();
        if partial.exists() {
            reason += &format!(", but {} exists: the backup was never finished", visible_path(&partial));
        }
        io::Error::new(ErrorKind::NotFound, reason)
    }
}

impl fmt::Display for LocalDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&visible_path(&self.path))
    }
}

impl Storage for LocalDirectory {
    fn location(&self) -> OsString {
        self.path.clone().into()
    }

    fn child(&self, name: &str) -> Directory {
        Self::at(&self.path.join(name))
    }

    fn list(&self) -> io::Result<Listing> {
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(self.missing_error()),
            entries => entries.map_err(with_path(&self.path))?,
        };

        let mut listing = Listing::new();
        for entry in entries {
            let entry = entry.map_err(with_path(&self.path))?;
            let kind = match entry.metadata() {
                Ok(metadata) if metadata.is_file() => Entry::File(metadata.len()),
                Ok(metadata) if metadata.is_dir() => Entry::Directory,
                Ok(metadata) if metadata.is_symlink() => Entry::Link,
                Ok(_) => Entry::Special,
                // The entry was removed during the listing.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(with_path(&entry.path())(error)),
            };
            listing.insert(entry.file_name().to_string_lossy().into_owned(), kind);
        }
        listing.retain(|name, _| !is_clutter(name));
        Ok(listing)
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Bytes> {
        let path = self.path.join(name);
        let mut file = File::open(&path).map_err(with_path(&path))?;
        file.seek(SeekFrom::Start(range.start)).map_err(with_path(&path))?;

        let length = range.end - range.start;
        let mut content = Vec::with_capacity(length as usize);
        file.take(length).read_to_end(&mut content).map_err(with_path(&path))?;
        Ok(content.into())
    }

    /// A larger buffer would leave the cache of the processor, and need new pages from the kernel each time.
    fn chunk_bytes(&self) -> u64 {
        128 * 1024
    }

    fn write(&self, name: &str, content: Bytes) -> io::Result<()> {
        let path = self.path.join(name);
        let mut file =
            File::options().write(true).create_new(true).mode(FILE_MODE).open(&path).map_err(with_path(&path))?;
        let (parts, rest) = content.as_chunks::<SYNC_BYTES>();
        for part in parts {
            file.write_all(part).and_then(|()| file.sync_data()).map_err(with_path(&path))?;
        }
        file.write_all(rest).and_then(|()| file.sync_all()).map_err(with_path(&path))
    }

    fn write_atomically(&self, name: &str, content: Bytes) -> io::Result<()> {
        let partial = format!("{name}{PARTIAL}");
        self.write(&partial, content)?;
        sync_directory(&self.path)?;

        let path = self.path.join(name);
        fs::rename(self.path.join(partial), &path).map_err(with_path(&path))?;
        sync_directory(&self.path)
    }

    fn create(&self) -> io::Result<()> {
        match DirBuilder::new().mode(DIRECTORY_MODE).create(&self.path) {
            Ok(()) => sync_directory(&self.path.join("..")),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(with_path(&self.path)(error)),
        }
    }

    fn remove(&self, names: Vec<String>) -> io::Result<()> {
        for name in names {
            let path = self.path.join(name);
            ignore_missing(fs::remove_file(&path)).map_err(with_path(&path))?;
        }
        Ok(())
    }

    fn remove_all(&self) -> io::Result<()> {
        ignore_missing(fs::remove_dir_all(&self.path)).map_err(with_path(&self.path))
    }

    fn reserve(&self) -> io::Result<Directory> {
        let unusable = |why: &str| io::Error::new(ErrorKind::InvalidInput, format!("{self} {why}"));
        if self.path.file_name().is_none() {
            return Err(unusable("has no directory name: choose a new directory"));
        }
        if self.to_string().ends_with(PARTIAL) {
            return Err(unusable("has the extension of an unfinished backup: choose another name"));
        }

        let partial = self.partial_path();
        for path in [&self.path, &partial] {
            // `try_exists` follows symbolic links, and returns false for a dangling link.
            if path.is_symlink() || path.try_exists().map_err(with_path(path))? {
                return Err(already_exists(path.display()));
            }
        }

        // Of two concurrent commands, only one can create the directory.
        DirBuilder::new().mode(DIRECTORY_MODE).create(&partial).map_err(with_path(&partial))?;
        Ok(Self::at(&partial))
    }

    fn publish(&self) -> io::Result<()> {
        let partial = self.partial_path();
        sync_directory(&partial).and_then(|()| fs::rename(&partial, &self.path)).map_err(|error| {
            let reason = format!(
                "{error}; the backup in {} is complete, but its directory could not be renamed; \
                 before you use it, rename the directory so that its name does not end in {PARTIAL}",
                partial.display()
            );
            io::Error::new(error.kind(), reason)
        })?;

        // The rename is durable only after a sync of the parent directory.
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_directory(parent.unwrap_or(Path::new("."))).map_err(|error| {
            let reason = format!(
                "{error}; the backup in {self} is complete, but a power failure can undo its rename: run `sync`"
            );
            io::Error::new(error.kind(), reason)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn only_the_owner_can_read_a_backup() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("monday");
        let backup = LocalDirectory::at(&path);
        backup.reserve().unwrap().write("file", Bytes::new()).unwrap();
        backup.publish().unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(path.join("file").metadata().unwrap().mode() & 0o777, 0o600);
        backup.child("increments").create().unwrap();
        assert_eq!(path.join("increments").metadata().unwrap().mode() & 0o777, 0o700);
    }
}
