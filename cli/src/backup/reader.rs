//! Reads a data file block by block.

use super::KeyValueRecord;
use super::file::{self, Block, Damage, HEAD};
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

    /// Closes the file until the next read. A caller can then interleave reads of many files without keeping them all
    /// open.
    pub fn rest(&mut self) {
        self.input.file = None;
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
