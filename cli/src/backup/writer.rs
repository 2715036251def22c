//! Writes a backup: data files of limited size, then the manifest, and its checksum last.
//!
//! 1. [`BackupWriter::create`] reserves the directory.
//! 2. One [`GroupWriter`] per group collects records into blocks, and blocks into data files.
//! 3. [`BackupWriter::complete`] writes the manifest. After an error up to here, [`BackupWriter::abandon`] cleans up.
//! 4. [`BackupWriter::publish`] gives the directory its final name.

use super::KeyValueRecord;
use super::file::{self, BLOCK_BYTES};
use super::manifest::{FileEntry, MANIFEST, MANIFEST_SUM, Manifest, checksum};
use super::storage::{CLAIM, Directory, Entry, INCREMENTS};
use bytes::{Bytes, BytesMut};
use fulcrum_types::GroupId;
use std::io;

/// The writer closes a data file when it reaches this many bytes. It holds the file in memory until then.
pub const FILE_BYTES: usize = 8 * 1024 * 1024;

/// Removes a backup. The checksum of the manifest goes first, so an interrupted removal leaves an unfinished backup.
pub fn remove(directory: &Directory) -> io::Result<()> {
    directory.remove(vec![MANIFEST_SUM.to_owned()])?;
    // With its manifest and increments, it would count as damaged. The last step reports any error.
    drop(directory.remove(vec![MANIFEST.to_owned()]));

    directory.child(INCREMENTS).remove_all()?;
    directory.remove_all()
}

/// Removes the data files of these groups from an unfinished backup.
pub fn remove_groups(directory: &Directory, groups: &[GroupId]) -> io::Result<()> {
    let listing = directory.list()?;
    let mut written = Vec::new();
    for group in groups {
        let names = (1..).map(|number| file::name(group.0, number));
        written.extend(names.take_while(|name| listing.contains_key(name)));
    }
    directory.remove(written)
}

/// A backup that is being written.
#[derive(Clone, Debug)]
pub struct BackupWriter {
    /// Receives the files. In object storage, it is the destination itself.
    partial: Directory,
    destination: Directory,
}

impl BackupWriter {
    /// Reserves a directory for a backup.
    ///
    /// # Errors
    /// The name is unusable, something with this name exists already, or the storage fails.
    pub fn create(destination: &Directory) -> io::Result<Self> {
        Ok(BackupWriter { partial: destination.reserve()?, destination: destination.clone() })
    }

    /// The directory that receives the data files.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.partial
    }

    /// Removes all data files, to restart the backup.
    pub fn clear(&self) -> io::Result<()> {
        let names = self.partial.list()?.into_keys();
        // A claim reserves the directory in object storage, so it must stay.
        self.partial.remove(names.filter(|name| !name.starts_with(CLAIM)).collect())
    }

    /// Writes the manifest, which completes the backup. If that fails, the caller abandons the backup.
    pub fn complete(&self, manifest: &Manifest) -> io::Result<()> {
        // The manifest must not list a file that is missing or has another size.
        let listing = self.partial.list()?;
        for file in manifest.files() {
            if listing.get(&file.name) != Some(&Entry::File(file.size)) {
                let path = format!("{}/{}", self.partial, file.name);
                return Err(io::Error::other(format!("{path}: the file was changed or removed during the backup")));
            }
        }

        let text = serde_json::to_vec_pretty(manifest).map_err(io::Error::other)?;
        let sum = format!("{}\n", checksum(&text));
        self.partial.write(MANIFEST, text.into())?;
        self.partial.write(MANIFEST_SUM, sum.into())
    }

    /// Gives the complete backup its final name.
    pub fn publish(&self) -> io::Result<()> {
        self.destination.publish()
    }

    /// Removes the unfinished backup.
    pub fn abandon(&self) -> io::Result<()> {
        remove(&self.partial)
    }
}

/// Writes the data files of one shard group.
pub struct GroupWriter {
    directory: Directory,
    group: u64,
    /// The writer closes a file when it reaches this many bytes.
    file_bytes: usize,
    /// The writer closes a block when its uncompressed records reach this many bytes.
    block_bytes: usize,
    /// The open file without its open block, and the number of keys in both.
    file: Vec<u8>,
    file_keys: u64,
    /// The uncompressed records of the open block, and their number.
    block: BytesMut,
    block_keys: u32,
    closed_files: Vec<FileEntry>,
    /// The totals of the whole group.
    keys: u64,
    bytes: u64,
}

impl GroupWriter {
    /// Creates a writer for a group's files in this directory.
    #[must_use]
    pub fn new(directory: &Directory, group: u64) -> Self {
        Self::with_blocks(directory, group, FILE_BYTES, BLOCK_BYTES)
    }

    pub(super) fn with_blocks(directory: &Directory, group: u64, file_bytes: usize, block_bytes: usize) -> Self {
        GroupWriter {
            directory: directory.clone(),
            group,
            file_bytes,
            block_bytes,
            file: Vec::new(),
            file_keys: 0,
            block: BytesMut::new(),
            block_keys: 0,
            closed_files: Vec::new(),
            keys: 0,
            bytes: 0,
        }
    }

    /// Number of keys written so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Total size of keys and values written so far, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a record. Records must arrive in key order.
    pub fn add(&mut self, record: &KeyValueRecord) -> io::Result<()> {
        // The first record of a file opens it.
        if self.file.is_empty() {
            self.file.reserve(self.file_bytes + 2 * self.block_bytes);
            self.file.extend_from_slice(&file::encode_header(self.group, self.file_number()?));
        }

        file::put_record(&mut self.block, record);
        self.block_keys += 1;
        self.file_keys += 1;
        self.keys += 1;
        self.bytes += record.bytes();

        if self.block.len() >= self.block_bytes {
            self.close_block();
        }
        if self.file.len() >= self.file_bytes {
            self.close_file()?;
        }
        Ok(())
    }

    /// Closes the last file and returns the manifest entries of all files.
    pub fn finish(mut self) -> io::Result<Vec<FileEntry>> {
        if self.file_keys > 0 {
            self.close_file()?;
        }
        Ok(self.closed_files)
    }

    /// The number of the open file. The first file has the number 1.
    fn file_number(&self) -> io::Result<u32> {
        u32::try_from(self.closed_files.len() + 1).map_err(io::Error::other)
    }

    /// Encodes the open block and appends it to the open file.
    fn close_block(&mut self) {
        if self.block_keys > 0 {
            file::put_records(&mut self.file, &self.block, self.block_keys);
            self.block.clear();
            self.block_keys = 0;
        }
    }

    /// Appends the end block, writes the file to the storage, and records its manifest entry.
    fn close_file(&mut self) -> io::Result<()> {
        self.close_block();
        let keys = std::mem::take(&mut self.file_keys);
        self.file.extend_from_slice(&file::encode_end(keys));
        let content = Bytes::from(std::mem::take(&mut self.file));

        let name = file::name(self.group, self.file_number()?);
        let entry = FileEntry { name, size: content.len() as u64, keys, checksum: checksum(&content) };
        self.directory.write(&entry.name, content.clone())?;
        self.closed_files.push(entry);

        // The next file reuses the memory.
        self.file = content.into();
        self.file.clear();
        Ok(())
    }
}
