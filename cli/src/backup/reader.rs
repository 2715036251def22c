//! Reads the data files of a backup.
//!
//! [`FileReader`] fetches the bytes of a file, [`DataFile`] decodes its blocks, and [`GroupRecords`] returns
//! the records of all files of a group. [`MergedRecords`] merges several groups.

use super::KeyValueRecord;
use super::file::{self, Block, Damage, HEADER_BYTES};
use super::manifest::{FileEntry, GroupEntry, KeyspaceEntry};
use super::storage::Directory;
use anyhow::anyhow;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, Read};
use xxhash_rust::xxh3::Xxh3;

/// Maximum size of the chunks that the readers of all groups of a keyspace hold together.
const KEYSPACE_BYTES: u64 = 64 * 1024 * 1024;

/// Reads a file in chunks, and computes its checksum. It holds no descriptor or connection between two chunks.
pub struct FileReader {
    directory: Directory,
    name: String,
    size: u64,
    chunk_bytes: u64,
    /// The unread rest of the last chunk.
    chunk: Bytes,
    /// Offset of the next chunk in the file.
    next_offset: u64,
    /// The checksum of all chunks so far.
    hasher: Xxh3,
}

impl FileReader {
    /// Creates a reader for the first `size` bytes of a file.
    #[must_use]
    pub fn new(directory: &Directory, name: &str, size: u64) -> Self {
        Self {
            directory: directory.clone(),
            name: name.to_owned(),
            size,
            chunk_bytes: directory.chunk_bytes(),
            chunk: Bytes::new(),
            next_offset: 0,
            hasher: Xxh3::new(),
        }
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() && self.next_offset < self.size {
            let end = self.size.min(self.next_offset + self.chunk_bytes);
            self.chunk = self.directory.read(&self.name, self.next_offset..end)?;
            self.hasher.update(&self.chunk);
            self.next_offset += self.chunk.len() as u64;
        }

        let read = self.chunk.split_to(buffer.len().min(self.chunk.len()));
        buffer[..read.len()].copy_from_slice(&read);
        Ok(read.len())
    }
}

/// A data file that is being read.
pub struct DataFile {
    input: FileReader,
    /// Number of the last block that was read, starting at 1.
    block_number: u64,
    /// Number of keys in the blocks so far. The end block must state the same number.
    keys: u64,
    ended: bool,
}

impl DataFile {
    /// Opens a data file and checks that its header names this group and file number.
    pub fn open(mut input: FileReader, group: u64, number: u32) -> Result<Self, Damage> {
        let mut head = [0; HEADER_BYTES];
        input.read_exact(&mut head)?;
        file::check_header(&head, group, number)?;
        Ok(DataFile { input, block_number: 0, keys: 0, ended: false })
    }

    /// Returns the records of the next block, or `None` at the end of the file.
    pub fn next_block(&mut self) -> Result<Option<Vec<KeyValueRecord>>, Damage> {
        if self.ended {
            return Ok(None);
        }

        self.block_number += 1;
        match file::read_block(&mut self.input, self.block_number)? {
            Block::Records(records) => {
                self.keys += records.len() as u64;
                Ok(Some(records))
            }
            Block::End(total) if total == self.keys => {
                self.ended = true;
                let trailing_bytes = self.input.read(&mut [0])?;
                if trailing_bytes == 0 { Ok(None) } else { Err(Damage::TrailingData) }
            }
            Block::End(_) => Err(Damage::Content(self.block_number)),
        }
    }

    /// Number of keys read so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Checksum of the file. It is valid after the last block.
    #[must_use]
    pub fn checksum(&self) -> String {
        format!("{:032x}", self.input.hasher.digest128())
    }
}

/// Reads the records of one group in key order.
pub struct GroupRecords {
    directory: Directory,
    group: u64,
    chunk_bytes: u64,
    /// The remaining files, each with its number.
    files: std::vec::IntoIter<(u32, FileEntry)>,
    open_file: Option<DataFile>,
    /// The unread records of the open file's current block.
    block: std::vec::IntoIter<KeyValueRecord>,
}

impl GroupRecords {
    /// Returns a reader for each group of a keyspace.
    #[must_use]
    pub fn of_keyspace(directory: &Directory, keyspace: &KeyspaceEntry) -> Vec<Self> {
        Self::of_groups(directory, &keyspace.groups)
    }

    /// Returns a reader for each group. The readers divide [`KEYSPACE_BYTES`] among them.
    pub(super) fn of_groups(directory: &Directory, groups: &[GroupEntry]) -> Vec<Self> {
        let chunk_bytes = (KEYSPACE_BYTES / groups.len().max(1) as u64).clamp(1, directory.chunk_bytes());
        groups.iter().map(|group| Self { chunk_bytes, ..Self::new(directory, group.id, &group.files) }).collect()
    }

    pub(crate) fn new(directory: &Directory, group: u64, files: &[FileEntry]) -> Self {
        let files = Vec::from_iter((1..).zip(files.iter().cloned())).into_iter();
        Self {
            directory: directory.clone(),
            group,
            chunk_bytes: directory.chunk_bytes(),
            files,
            open_file: None,
            block: Default::default(),
        }
    }

    /// Skips the first records of the group. It reads only the file in which they end.
    pub(super) fn skip_first(&mut self, mut records: u64) -> anyhow::Result<()> {
        // Skip whole files by their key counts in the manifest.
        while let Some((_, file)) = self.files.as_slice().first()
            && file.keys <= records
        {
            records -= file.keys;
            self.files.next();
        }

        for _ in 0..records {
            self.next_record()?;
        }
        Ok(())
    }

    /// Returns the next record, or `None` after the last one. An error names the damaged file.
    pub fn next_record(&mut self) -> anyhow::Result<Option<KeyValueRecord>> {
        let damaged = |name: &str, damage: Damage| anyhow!("{}/{name}: {damage}", self.directory);
        loop {
            // Try the current block, then the next block of the open file, and then the next file.
            if let Some(record) = self.block.next() {
                return Ok(Some(record));
            }

            if let Some(file) = &mut self.open_file {
                match file.next_block().map_err(|damage| damaged(&file.input.name, damage))? {
                    Some(records) => self.block = records.into_iter(),
                    None => self.open_file = None,
                }
                continue;
            }

            let Some((number, entry)) = self.files.next() else { return Ok(None) };
            let mut input = FileReader::new(&self.directory, &entry.name, entry.size);
            input.chunk_bytes = self.chunk_bytes;
            let file = DataFile::open(input, self.group, number).map_err(|damage| damaged(&entry.name, damage))?;
            self.open_file = Some(file);
        }
    }
}

/// Merges records in key order. Those with the same key follow the order of their sources.
pub struct MergedRecords {
    sources: Vec<GroupRecords>,
    /// The next record of each source, by its key and the number of that source.
    heads: BTreeMap<(Bytes, usize), KeyValueRecord>,
}

impl MergedRecords {
    /// Reads the first block of each source.
    pub fn open(sources: Vec<GroupRecords>) -> anyhow::Result<Self> {
        let mut merged = Self { sources, heads: BTreeMap::new() };
        for number in 0..merged.sources.len() {
            merged.advance(number)?;
        }
        Ok(merged)
    }

    /// Returns the next record, and the number of its source.
    pub fn next_record(&mut self) -> anyhow::Result<Option<(usize, KeyValueRecord)>> {
        let Some(((_, number), record)) = self.heads.pop_first() else { return Ok(None) };
        self.advance(number)?;
        Ok(Some((number, record)))
    }

    fn advance(&mut self, number: usize) -> anyhow::Result<()> {
        if let Some(head) = self.sources[number].next_record()? {
            self.heads.insert((head.key.clone(), number), head);
        }
        Ok(())
    }
}
