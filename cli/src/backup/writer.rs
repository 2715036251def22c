//! Writes a backup: data files of limited size, then the manifest. The directory gets its final name only after
//! everything is synced to disk.

use super::KeyValueRecord;
use super::file::{self, BLOCK_BYTES};
use super::manifest::{FileEntry, MANIFEST, MANIFEST_SUM, Manifest, checksum};
use bytes::BytesMut;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

/// Returns a closure that adds `path` to an I/O error.
fn of(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The writer closes a data file when it reaches this many bytes.
pub const FILE_BYTES: u64 = 64 * 1024 * 1024;

/// Extension of a backup directory that is not complete.
const UNFINISHED: &str = "partial";

/// Returns whether the directory's name marks an unfinished backup.
#[must_use]
pub fn is_unfinished(folder: &Path) -> bool {
    folder.extension().is_some_and(|end| end == UNFINISHED)
}

/// Returns the path of the temporary directory in which the backup `whole` is written before it gets its final name.
#[must_use]
pub fn unfinished(whole: &Path) -> Option<PathBuf> {
    whole.file_name().map(|name| partial_of(whole, name))
}

fn partial_of(whole: &Path, name: &OsStr) -> PathBuf {
    let mut partial = name.to_owned();
    partial.push(".");
    partial.push(UNFINISHED);
    whole.with_file_name(partial)
}

/// A backup directory that is being written.
#[derive(Debug)]
pub struct BackupWriter {
    partial: PathBuf,
    whole: PathBuf,
}

impl BackupWriter {
    /// Creates the temporary directory.
    ///
    /// # Errors
    /// The path has no usable name, something with this name exists already, or the directory cannot be created.
    pub fn create(whole: &Path) -> io::Result<Self> {
        let Some(name) = whole.file_name() else {
            let reason = format!("{} has no directory name: choose a new directory", whole.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        };
        // Rebuild the path from its name to drop a trailing slash.
        let whole = whole.with_file_name(name);
        if is_unfinished(&whole) {
            let reason = format!("{} has the extension of an unfinished backup: choose another name", whole.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let partial = partial_of(&whole, name);
        for taken in [&whole, &partial] {
            // Check `is_symlink` too, because `try_exists` follows symbolic links and returns false for a dangling
            // link.
            if taken.is_symlink() || taken.try_exists().map_err(of(taken))? {
                let reason = format!("{} already exists: choose another directory, or remove it", taken.display());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
            }
        }
        fs::create_dir(&partial).map_err(of(&partial))?;
        Ok(BackupWriter { partial, whole })
    }

    /// The temporary directory, which receives the data files.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.partial
    }

    /// Removes all files written so far, to restart the backup.
    pub fn clear(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.partial).map_err(of(&self.partial))? {
            let path = entry.map_err(of(&self.partial))?.path();
            fs::remove_file(&path).map_err(of(&path))?;
        }
        Ok(())
    }

    /// Writes the manifest and renames the directory to its final name. If the manifest cannot be written, removes the
    /// whole directory.
    pub fn finish(self, manifest: &Manifest) -> io::Result<()> {
        if let Err(error) = self.complete(manifest) {
            let reason = format!("{error}; {}", self.abandon());
            return Err(io::Error::new(error.kind(), reason));
        }
        fs::rename(&self.partial, &self.whole).map_err(|error| {
            let all = self.partial.display();
            let reason = format!(
                "{error}; the backup in {all} is complete, but its directory could not be renamed; \
                 before you use it, rename the directory so that its name does not end in .{UNFINISHED}"
            );
            io::Error::new(error.kind(), reason)
        })?;
        let parent = self.whole.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_folder(parent.unwrap_or(Path::new("."))).map_err(|error| {
            let all = self.whole.display();
            let reason = format!(
                "{error}; the backup in {all} is complete, but a power failure can undo its rename: run `sync`"
            );
            io::Error::new(error.kind(), reason)
        })
    }

    fn complete(&self, manifest: &Manifest) -> io::Result<()> {
        for (_, _, entry) in manifest.files() {
            let path = self.partial.join(&entry.name);
            if fs::symlink_metadata(&path).map_err(of(&path))?.len() != entry.size {
                let reason = format!("{}: another process changed the file during the backup", path.display());
                return Err(io::Error::other(reason));
            }
        }
        let text = serde_json::to_vec_pretty(manifest).map_err(io::Error::other)?;
        write_whole(&self.partial.join(MANIFEST), &text)?;
        let sum = format!("{}\n", checksum(&text));
        write_whole(&self.partial.join(MANIFEST_SUM), sum.as_bytes())?;
        sync_folder(&self.partial)
    }

    /// Removes the temporary directory. Returns a message that says what happened to it.
    #[must_use]
    pub fn abandon(self) -> String {
        match fs::remove_dir_all(&self.partial) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                // The directory stays. Its `.partial` extension shows that it is not a backup.
                let left = self.partial.display();
                format!("the unfinished backup in {left} could not be removed ({error}): remove it")
            }
            _ => "the unfinished backup was removed".to_owned(),
        }
    }
}

fn write_whole(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create_new(path).map_err(of(path))?;
    file.write_all(content).map_err(of(path))?;
    file.sync_all().map_err(of(path))
}

fn sync_folder(path: &Path) -> io::Result<()> {
    let folder = File::open(path).map_err(of(path))?;
    folder.sync_all().map_err(of(path))
}

/// Writes the data files of one shard group.
pub struct GroupWriter {
    folder: PathBuf,
    group: u64,
    /// The writer closes a file when it reaches this many bytes.
    file_bytes: u64,
    /// The writer closes a block when its uncompressed records reach this many bytes.
    block_bytes: usize,
    open: Option<DataFileWriter>,
    done: Vec<FileEntry>,
    /// Number of keys written so far.
    pub keys: u64,
    /// Total size of keys and values written so far, in bytes.
    pub bytes: u64,
}

struct DataFileWriter {
    name: String,
    path: PathBuf,
    file: File,
    size: u64,
    keys: u64,
    hasher: Xxh3,
    content: BytesMut,
    records: u32,
}

impl DataFileWriter {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes).map_err(of(&self.path))?;
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        Ok(())
    }

    fn end_block(&mut self) -> io::Result<()> {
        if self.records == 0 {
            return Ok(());
        }
        let block = file::records(&self.content, self.records)?;
        self.append(&block)?;
        self.content.clear();
        self.records = 0;
        Ok(())
    }
}

impl GroupWriter {
    /// Creates a writer for a group's files in this directory.
    #[must_use]
    pub fn new(folder: &Path, group: u64) -> Self {
        Self::with_blocks(folder, group, FILE_BYTES, BLOCK_BYTES)
    }

    pub(super) fn with_blocks(folder: &Path, group: u64, file_bytes: u64, block_bytes: usize) -> Self {
        GroupWriter {
            folder: folder.to_owned(),
            group,
            file_bytes,
            block_bytes,
            open: None,
            done: Vec::new(),
            keys: 0,
            bytes: 0,
        }
    }

    /// Appends a record. Records must arrive in key order.
    pub fn add(&mut self, record: &KeyValueRecord) -> io::Result<()> {
        let open = match &mut self.open {
            Some(open) => open,
            closed => closed.insert(open(&self.folder, self.group, self.done.len())?),
        };
        file::put_record(&mut open.content, record);
        open.records += 1;
        open.keys += 1;
        self.keys += 1;
        self.bytes += record.bytes();
        if open.content.len() >= self.block_bytes {
            open.end_block()?;
        }
        if open.size >= self.file_bytes {
            self.close()?;
        }
        Ok(())
    }

    fn close(&mut self) -> io::Result<()> {
        let Some(mut open) = self.open.take() else {
            return Ok(());
        };
        open.end_block()?;
        open.append(&file::end(open.keys))?;
        open.file.sync_all().map_err(of(&open.path))?;
        self.done.push(FileEntry {
            name: open.name,
            size: open.size,
            keys: open.keys,
            checksum: format!("{:032x}", open.hasher.digest128()),
        });
        Ok(())
    }

    /// Closes the last file and returns the manifest entries of all files.
    pub fn finish(mut self) -> io::Result<Vec<FileEntry>> {
        self.close()?;
        Ok(self.done)
    }
}

fn open(folder: &Path, group: u64, before: usize) -> io::Result<DataFileWriter> {
    let number = u32::try_from(before + 1).map_err(io::Error::other)?;
    let name = file::name(group, number);
    let path = folder.join(&name);
    let mut open = DataFileWriter {
        file: File::create_new(&path).map_err(of(&path))?,
        name,
        path,
        size: 0,
        keys: 0,
        hasher: Xxh3::new(),
        content: BytesMut::with_capacity(BLOCK_BYTES + BLOCK_BYTES / 4),
        records: 0,
    };
    open.append(&file::head(group, number))?;
    Ok(open)
}
