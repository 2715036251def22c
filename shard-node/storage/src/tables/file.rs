//! The layout of a table file: blocks, then parity.
//!
//! The blocks are divided into stripes of 64 pages, and the parity has one page per stripe: the XOR of its pages. It
//! restores any one page of a stripe. A node thus repairs a flipped bit or a bad sector alone, even if every other
//! replica has damage too.
//!
//! ```text
//! | stripe 0 | stripe 1 | ... | last stripe, padded to a whole page | parity page 0 | parity page 1 | ... |
//! ```

use super::block::Handle;
use crate::directory::is_full;
use crate::os::{File, OpenMode, os, scaled};
use crate::reserve::{Claim, Reserve};
use serde::{Deserialize, Serialize};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
const STRIPE_PAGES: u64 = 64;
const BUFFER_BYTES: u64 = 256 * 1024;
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

impl FileSummary {
    /// Whether no table and no other copy of this summary refers to the file.
    pub(crate) fn is_unused(&self) -> bool {
        Arc::strong_count(&self.users) == 1
    }
}

/// A table file that is being written.
pub(crate) struct FileWriter {
    pub(crate) number: u64,
    pub(super) users: Arc<()>,
    file: BufWriter<Appender>,
    length: u64,
    /// One page for each stripe so far.
    parity: Vec<u8>,
    checksum: crc32fast::Hasher,
}

impl FileWriter {
    /// Creates the file. On a full disk, its writes take space from `reserve`, as far as `claim` allows.
    pub(crate) fn create(path: &Path, number: u64, reserve: Arc<Reserve>, claim: Claim) -> io::Result<Self> {
        let file = with_reserve(&reserve, claim, 0, || os().open(path, OpenMode::CreateNew))?;
        let appender = Appender { file, offset: 0, reserve, claim };
        let file = BufWriter::with_capacity(scaled(BUFFER_BYTES) as usize, appender);
        Ok(Self { number, users: Arc::default(), file, length: 0, parity: Vec::new(), checksum: Default::default() })
    }

    /// Number of bytes written so far.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Writes a block, and returns its place.
    pub(super) fn append(&mut self, block: &[u8]) -> io::Result<Handle> {
        let handle = Handle { offset: self.length, length: block.len() as u32, checksum: crc32fast::hash(block) };
        self.write(block)?;
        self.add_to_parity(handle.offset, block);
        self.length = handle.end();

        let is_sync_due = handle.offset / SYNC_BYTES != self.length / SYNC_BYTES;
        if is_sync_due {
            self.file.flush()?;
            self.file.get_ref().file.sync_data()?;
        }
        Ok(handle)
    }

    /// Adds the bytes at `offset` to the parity of their stripes, one page at a time.
    fn add_to_parity(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let stripe = offset / PAGE_BYTES as u64 / STRIPE_PAGES;
            let parity_start = stripe as usize * PAGE_BYTES;
            self.parity.resize(parity_start + PAGE_BYTES, 0);

            let within_page = offset as usize % PAGE_BYTES;
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - within_page));
            xor(&mut self.parity[parity_start + within_page..], part);
            offset += part.len() as u64;
            bytes = rest;
        }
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

        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?.file;
        file.sync_all()?;
        Ok((file, FileSummary { bytes: self.length, checksum: self.checksum.finalize(), users: self.users }))
    }
}

/// Writes a file from its start to its end.
struct Appender {
    file: File,
    offset: u64,
    reserve: Arc<Reserve>,
    claim: Claim,
}

impl Write for Appender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        with_reserve(&self.reserve, self.claim, bytes.len(), || self.file.write_all_at(bytes, self.offset))?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Repeats an operation that needs `bytes` while it finds no space, and the reserve releases some.
fn with_reserve<T>(
    reserve: &Reserve,
    claim: Claim,
    bytes: usize,
    operation: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match operation() {
            Err(error) if is_full(&error) && reserve.release(claim, bytes as u64) => {}
            result => return result,
        }
    }
}

/// Restores a block of which one page is wrong or unreadable. It tries each page, until the checksum matches.
pub(super) fn repair(file: &File, handle: Handle) -> Option<Vec<u8>> {
    // Each stripe adds one parity page, so the length of the file tells where the parity begins.
    let pages = file.length().ok()? / PAGE_BYTES as u64;
    let first_parity = pages - pages.div_ceil(STRIPE_PAGES + 1);

    // Read all pages that the block touches.
    let first = handle.offset / PAGE_BYTES as u64;
    let end = handle.end().div_ceil(PAGE_BYTES as u64);
    let mut bytes: Vec<u8> = (first..end).flat_map(|page| read_page(file, page)).collect();
    let skipped = handle.offset as usize % PAGE_BYTES;
    let block = skipped..skipped + handle.length as usize;

    for stripe in first / STRIPE_PAGES..end.div_ceil(STRIPE_PAGES) {
        // The XOR of a stripe and its parity shows the wrong bits, but not their page.
        let members = stripe * STRIPE_PAGES..first_parity.min((stripe + 1) * STRIPE_PAGES);
        let mut difference = read_page(file, first_parity + stripe);
        for page in members.clone() {
            xor(&mut difference, &read_page(file, page));
        }

        // Flip these bits in each page in turn, and undo a wrong guess.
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

/// Returns zeros if the page is unreadable. The parity then restores it like any other wrong page.
fn read_page(file: &File, page: u64) -> Vec<u8> {
    let mut bytes = vec![0; PAGE_BYTES];
    match file.read_exact_at(&mut bytes, page * PAGE_BYTES as u64) {
        Ok(()) => bytes,
        Err(_) => vec![0; PAGE_BYTES],
    }
}

fn xor(target: &mut [u8], other: &[u8]) {
    for (target, other) in target.iter_mut().zip(other) {
        *target ^= other;
    }
}
