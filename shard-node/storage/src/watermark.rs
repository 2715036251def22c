//! The watermark: a file next to the journal with the number of the last synced batch.
//!
//! The writer overwrites the file in place after each sync, but does not sync the file. The stored number can therefore
//! be too low, but never too high. [`journal`](super::journal) explains its use.

use super::directory::Directory;
use super::error::StorageError;
use super::os::{File, OpenMode, os};
use super::record::checksum;
use std::io::{self, ErrorKind};

pub(super) const NAME: &str = "synced";
/// The file holds the batch number, and then its checksum.
const NUMBER_BYTES: usize = size_of::<u64>();
const RECORD_BYTES: usize = NUMBER_BYTES + size_of::<u32>();

pub(super) struct Watermark {
    file: File,
    /// See [`Directory::tag`].
    tag: u64,
    through: u64,
}

impl Watermark {
    /// Opens or creates the file. A new file has the number 0.
    pub(super) fn open(directory: &Directory) -> Result<Self, StorageError> {
        let path = directory.file(NAME);
        let tag = directory.tag();
        let failed = |error| directory.io_error(error);

        let open = || os().open(&path, OpenMode::Write);
        let file = match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                directory.write_file(NAME, &encode(tag, 0)).map_err(failed)?;
                open().map_err(failed)?
            }
            other => other.map_err(failed)?,
        };

        // A write into a bad sector would have to read it first, so such a file needs a replacement.
        let content = directory.read_despite_bad_sectors(&file).map_err(failed)?;
        if content.has_bad_sectors {
            directory.write_file(NAME, &encode(tag, 0)).map_err(failed)?;
            return Ok(Watermark { file: open().map_err(failed)?, tag, through: 0 });
        }

        // Damage counts like a write of the file that a power loss has undone.
        let through = decode(tag, &content.bytes).unwrap_or(0);
        Ok(Watermark { file, tag, through })
    }

    /// The stored batch number.
    pub(super) fn through(&self) -> u64 {
        self.through
    }

    /// Stores `number`, unless the stored number is higher.
    pub(super) fn raise(&mut self, number: u64) -> io::Result<()> {
        if number > self.through {
            self.file.write_all_at(&encode(self.tag, number), 0)?;
            self.through = number;
        }
        Ok(())
    }

    /// Like [`Watermark::raise`], but syncs the file.
    pub(super) fn raise_durably(&mut self, number: u64) -> io::Result<()> {
        self.raise(number)?;
        self.file.sync_data()
    }
}

fn encode(tag: u64, through: u64) -> [u8; RECORD_BYTES] {
    let number = through.to_be_bytes();
    let mut record = [0; RECORD_BYTES];
    record[..NUMBER_BYTES].copy_from_slice(&number);
    record[NUMBER_BYTES..].copy_from_slice(&checksum(tag, &number).to_be_bytes());
    record
}

fn decode(tag: u64, record: &[u8]) -> Option<u64> {
    let (number, stored) = record.get(..RECORD_BYTES)?.split_first_chunk::<NUMBER_BYTES>()?;
    if checksum(tag, number).to_be_bytes() != stored {
        return None;
    }
    Some(u64::from_be_bytes(*number))
}
