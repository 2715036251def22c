//! The layout of a table file: blocks, then parity.
//!
//! The blocks are divided into stripes of 64 pages, and the parity has one page per stripe: the XOR of its pages. It
//! restores any one page of a stripe. A node thus repairs a flipped bit or a bad sector alone, even if every other
//! replica has damage too.

use super::block::Handle;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
const STRIPE_PAGES: u64 = 64;
const BUFFER_BYTES: usize = 256 * 1024;
/// A writer syncs after this many bytes. An fsync of the journal would otherwise wait for a whole file.
const SYNC_BYTES: u64 = 512 * 1024;

/// What the manifest records about a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileSummary {
    /// Size of the blocks, without padding and parity.
    pub(crate) bytes: u64,
    /// Checksum of the whole file.
    pub(crate) checksum: u32,
    /// Each table of the file holds a clone. The file may be deleted once no other clone exists.
    #[serde(skip)]
    pub(crate) users: Arc<()>,
}

/// A table file that is being written.
pub(crate) struct FileWriter {
    pub(crate) number: u64,
    pub(super) users: Arc<()>,
    file: BufWriter<File>,
    length: u64,
    parity: Vec<u8>,
    checksum: crc32fast::Hasher,
}

impl FileWriter {
    pub(crate) fn create(path: &Path, number: u64) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create_new(true).open(path)?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Self { number, users: Arc::default(), file, length: 0, parity: Vec::new(), checksum: Default::default() })
    }

    /// Number of bytes written so far.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    pub(super) fn append(&mut self, block: &[u8]) -> io::Result<Handle> {
        let handle = Handle { offset: self.length, length: block.len() as u32, checksum: crc32fast::hash(block) };
        self.write(block)?;
        let mut rest = block;
        while !rest.is_empty() {
            let (page, within) = (self.length / PAGE_BYTES as u64, self.length as usize % PAGE_BYTES);
            let start = (page / STRIPE_PAGES) as usize * PAGE_BYTES;
            self.parity.resize(start + PAGE_BYTES, 0);
            let (part, after) = rest.split_at(rest.len().min(PAGE_BYTES - within));
            xor(&mut self.parity[start + within..], part);
            (rest, self.length) = (after, self.length + part.len() as u64);
        }
        if handle.offset / SYNC_BYTES != self.length / SYNC_BYTES {
            self.file.flush()?;
            self.file.get_ref().sync_data()?;
        }
        Ok(handle)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.file.write_all(bytes)
    }

    /// Writes the parity and syncs the file. The caller must sync the folder.
    pub(crate) fn finish(mut self) -> io::Result<(File, FileSummary)> {
        let padding = self.length.next_multiple_of(PAGE_BYTES as u64) - self.length;
        self.write(&[0; PAGE_BYTES][..padding as usize])?;
        let parity = std::mem::take(&mut self.parity);
        self.write(&parity)?;
        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        Ok((file, FileSummary { bytes: self.length, checksum: self.checksum.finalize(), users: self.users }))
    }
}

/// Restores a block of which one page is wrong or unreadable. It tries each page, until the checksum matches.
pub(super) fn repair(file: &File, handle: Handle) -> Option<Vec<u8>> {
    let pages = file.metadata().ok()?.len() / PAGE_BYTES as u64;
    let first_parity = pages - pages.div_ceil(STRIPE_PAGES + 1);
    let read = |page: u64| {
        let mut bytes = vec![0; PAGE_BYTES];
        file.read_exact_at(&mut bytes, page * PAGE_BYTES as u64).map_or_else(|_| vec![0; PAGE_BYTES], |()| bytes)
    };
    let (first, end) = (handle.offset / PAGE_BYTES as u64, handle.end().div_ceil(PAGE_BYTES as u64));
    let mut bytes: Vec<u8> = (first..end).flat_map(read).collect();
    let skipped = handle.offset as usize % PAGE_BYTES;
    let block = skipped..skipped + handle.length as usize;
    for stripe in first / STRIPE_PAGES..end.div_ceil(STRIPE_PAGES) {
        let members = stripe * STRIPE_PAGES..first_parity.min((stripe + 1) * STRIPE_PAGES);
        let mut difference = read(first_parity + stripe);
        members.clone().for_each(|page| xor(&mut difference, &read(page)));
        for page in members.filter(|page| (first..end).contains(page)) {
            let start = (page - first) as usize * PAGE_BYTES;
            xor(&mut bytes[start..], &difference);
            if handle.matches(&bytes[block.clone()]) {
                return Some(bytes[block].to_vec());
            }
            xor(&mut bytes[start..], &difference);
        }
    }
    None
}

fn xor(target: &mut [u8], other: &[u8]) {
    target.iter_mut().zip(other).for_each(|(target, other)| *target ^= other);
}
