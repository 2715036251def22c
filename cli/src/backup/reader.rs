//! Reads a data file block by block.

use super::KeyValueRecord;
use super::file::{self, Block, Damage, HEAD};
use super::manifest::{FileEntry, KeyspaceEntry};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

const BUFFER: usize = 256 * 1024;

/// A data file that is being read.
pub struct DataFile {
    input: ChecksummedReader,
    block: u64,
    keys: u64,
    ended: bool,
}

/// Reads the file and computes its checksum. If the file is closed, the next read reopens it at the same position.
struct ChecksummedReader {
    path: PathBuf,
    file: Option<BufReader<File>>,
    /// Number of bytes read so far.
    read: u64,
    hasher: Xxh3,
}

impl Read for ChecksummedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let file = match &mut self.file {
            Some(file) => file,
            closed => {
                let mut file = File::open(&self.path)?;
                file.seek(SeekFrom::Start(self.read))?;
                closed.insert(BufReader::with_capacity(BUFFER, file))
            }
        };
        let read = file.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        self.read += read as u64;
        Ok(read)
    }
}

impl DataFile {
    /// Opens a data file and checks that its header names this group and file number.
    pub fn open(path: &Path, group: u64, number: u32) -> Result<Self, Damage> {
        let mut input = ChecksummedReader { path: path.to_owned(), file: None, read: 0, hasher: Xxh3::new() };
        let mut head = [0; HEAD];
        input.read_exact(&mut head)?;
        file::check_head(&head, group, number)?;
        Ok(DataFile { input, block: 0, keys: 0, ended: false })
    }

    /// Returns the records of the next block, or `None` at the end of the file.
    pub fn next_block(&mut self) -> Result<Option<Vec<KeyValueRecord>>, Damage> {
        if self.ended {
            return Ok(None);
        }
        self.block += 1;
        match file::read(&mut self.input, self.block)? {
            Block::Records(records) => {
                self.keys += records.len() as u64;
                Ok(Some(records))
            }
            Block::End(total) if total == self.keys => {
                self.ended = true;
                if self.input.read(&mut [0])? == 0 { Ok(None) } else { Err(Damage::Long) }
            }
            Block::End(_) => Err(Damage::Content(self.block)),
        }
    }

    /// Number of keys read so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Checksum of the bytes read so far. After the last block, it covers the whole file.
    #[must_use]
    pub fn checksum(&self) -> String {
        format!("{:032x}", self.input.hasher.digest128())
    }
}

/// Reads the records of one group in key order. No file stays open between two blocks, because the number of groups
/// can exceed the open file limit.
pub struct GroupRecords {
    group: u64,
    /// The remaining files, each with its number.
    files: std::vec::IntoIter<(u32, PathBuf)>,
    open: Option<DataFile>,
    block: std::vec::IntoIter<KeyValueRecord>,
}

impl GroupRecords {
    /// Returns a reader for each group of a keyspace.
    #[must_use]
    pub fn of(folder: &Path, keyspace: &KeyspaceEntry) -> Vec<Self> {
        keyspace.groups.iter().map(|group| Self::new(folder, group.id, &group.files)).collect()
    }

    pub(crate) fn new(folder: &Path, group: u64, files: &[FileEntry]) -> Self {
        let files: Vec<_> = (1..).zip(files.iter().map(|file| folder.join(&file.name))).collect();
        Self { group, files: files.into_iter(), open: None, block: Default::default() }
    }

    /// Returns the next record, or `None` after the last one. An error names the damaged file.
    pub fn next_record(&mut self) -> Result<Option<KeyValueRecord>, String> {
        let damaged = |path: &Path, damage: Damage| format!("{}: {damage}", path.display());
        loop {
            if let Some(record) = self.block.next() {
                return Ok(Some(record));
            }
            if let Some(file) = &mut self.open {
                let next = file.next_block().map_err(|damage| damaged(&file.input.path, damage))?;
                file.input.file = None;
                match next {
                    Some(records) => self.block = records.into_iter(),
                    None => self.open = None,
                }
            } else if let Some((number, path)) = self.files.next() {
                self.open = Some(DataFile::open(&path, self.group, number).map_err(|damage| damaged(&path, damage))?);
            } else {
                return Ok(None);
            }
        }
    }
}
