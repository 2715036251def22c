//! Distinguishes a torn tail from lost data in the engine's journals, before the engine opens them.
//!
//! **Reason.** The engine reads a journal up to the first invalid byte and silently truncates the rest. The truncated
//! part can be a torn last batch, but also everything after a damaged sector. If the end of a torn batch reached the
//! disk before its middle, the engine fails to open. This check leaves only whole batches, which prevents both the
//! silent loss and the failed open.
//!
//! **Protocol.** Every batch carries a [`Mark`] with its own number and the number of the last batch known to be
//! synced. After each sync, the [`Watermark`] file also stores the number of the last synced batch. That file is not
//! synced itself. It is exact after a crash of the process. After a crash of the machine it can be too low, but never
//! too high.
//!
//! At each open, all batches are read and checked. L is the number of the last whole batch before any damage. S is the
//! highest synced number in the watermark or in a mark after the damage.
//!
//! - L >= S: the damaged part was never synced. It is the torn tail and is truncated.
//! - L < S: acknowledged data is missing. The open fails, and nothing is changed.
//!
//! Older journals were synced completely, so damage in them is always lost data. A gap in the batch numbers counts as
//! damage. Once the engine is open, [`Mark::check`] compares the last batch number that the engine recovered with S
//! again.
//!
//! **Limits.** After a power loss, the watermark can be outdated. Damage to the last synced batches then looks like a
//! torn tail. A missing journal goes unnoticed if it was the oldest journal. A stored value may contain bytes that form
//! a valid mark of this store with a future batch number. Such a value could make the open fail, but cannot cause data
//! loss.
//!
//! The file format is that of `fjall` 3.

use super::directory::Directory;
use super::error::StorageError;
use super::watermark::Watermark;
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_common::record::Decoder;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// Key of the mark in a batch. It is long enough not to occur by chance.
pub(super) const MARK_KEY: &[u8; 16] = b"fulcrum:batch:01";
const MARK_BYTES: usize = 8 + 8 + 8 + 4;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const START_BYTES: usize = 1 + 4 + 8;
const END_BYTES: usize = 1 + 8 + TRAILER.len();
const TRAILER: &[u8; 4] = b"FJL\x03";
const PAGE: usize = 4096;

/// A record in every batch that holds the batch's number and the number of the last synced batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    /// Number of the batch, one more than that of the previous batch.
    pub(super) number: u64,
    /// Number of the last batch known to be synced when this one was written.
    pub(super) synced: u64,
    /// Lower bound of the engine's own sequence number for this batch.
    pub(super) sequence: u64,
}

impl Mark {
    /// Encodes the mark. `tag` binds it to this store.
    pub(super) fn encode(&self, tag: u64) -> Bytes {
        let mut buffer = BytesMut::with_capacity(MARK_BYTES);
        buffer.put_u64(self.number);
        buffer.put_u64(self.synced);
        buffer.put_u64(self.sequence);
        let checksum = checksum(tag, &buffer);
        buffer.put_u32(checksum);
        buffer.freeze()
    }

    /// Decodes the mark at the start of `bytes`, if it belongs to this store.
    pub(super) fn decode(bytes: &[u8], tag: u64) -> Option<Self> {
        let record = bytes.get(..MARK_BYTES)?;
        let (content, stored) = record.split_at(MARK_BYTES - 4);
        if checksum(tag, content).to_be_bytes() != stored {
            return None;
        }
        let mut decoder = Decoder::new(Bytes::copy_from_slice(content));
        Some(Mark {
            number: decoder.u64().ok()?,
            synced: decoder.u64().ok()?,
            sequence: decoder.u64().ok()?,
        })
    }

    /// Fails if the engine recovered fewer batches than were synced. Returns the number of the last batch.
    pub(super) fn check(found: Option<Mark>, synced: u64, directory: &Directory) -> Result<u64, StorageError> {
        let last = found.unwrap_or_default().number;
        if last < synced {
            let reason = format!("the last stored batch is {last}, but batch {synced} was already synced");
            return Err(directory.corrupt(&directory.engine(), reason));
        }
        Ok(last)
    }
}

/// Computes the checksum of a record in the store with this tag.
pub(super) fn checksum(tag: u64, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&tag.to_be_bytes());
    hasher.update(content);
    hasher.finalize()
}

/// Checks all journals and truncates a torn tail.
pub(super) fn repair(directory: &Directory, watermark: &mut Watermark) -> Result<(), StorageError> {
    let journals = list(&directory.engine()).map_err(|e| directory.io_error(e))?;
    let mut chain = Chain::default();
    for (position, path) in journals.iter().enumerate() {
        let bytes = fs::read(path).map_err(|e| directory.io_error(e))?;
        let end = chain.follow(&bytes, directory.tag());
        let rest = &bytes[end..];
        if is_blank(rest) {
            continue;
        }
        let refuse = |reason: String| Err(directory.corrupt(path, format!("at byte {end}: {reason}")));
        if position + 1 < journals.len() {
            return refuse("invalid data in a journal other than the newest".into());
        }
        let marks = marks_in(rest, directory.tag());
        let synced = marks.iter().map(|mark| mark.synced).max().unwrap_or_default();
        let synced = synced.max(watermark.through());
        let lost = match (chain.last, marks.first()) {
            (Some(last), _) => last < synced,
            (None, Some(first)) => first.number <= synced,
            // The journals hold no batch, so they cannot show whether synced data is missing. [`Mark::check`] later
            // compares the engine's tables with the watermark, which is synced below before the truncation.
            (None, None) => false,
        };
        if lost {
            return refuse(format!(
                "batches up to {synced} were synced, but some are damaged or missing"
            ));
        }
        watermark.settle(synced).map_err(|e| directory.io_error(e))?;
        truncate(path, end).map_err(|e| directory.io_error(e))?;
        tracing::warn!(
            journal = %path.display(),
            at = end,
            "truncated the torn tail of a journal; it was never synced"
        );
    }
    Ok(())
}

/// Returns the journals of a store, oldest first.
fn list(store: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(store) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    let mut journals = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        if let (Some("jnl"), Some(number)) = (path.extension().and_then(|e| e.to_str()), number) {
            journals.push((number, path));
        }
    }
    journals.sort();
    Ok(journals.into_iter().map(|(_, path)| path).collect())
}

fn truncate(path: &Path, end: usize) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(end as u64)?;
    file.sync_all()
}

/// Whether all bytes are zero. The engine preallocates its journals, so zeros indicate unwritten space.
fn is_blank(bytes: &[u8]) -> bool {
    bytes.chunks(PAGE).all(|chunk| *chunk == [0; PAGE][..chunk.len()])
}

/// Returns all batch marks in `bytes`, including the marks of incomplete batches. These marks are still reliable,
/// because their numbers were correct when they were written.
fn marks_in(bytes: &[u8], tag: u64) -> Vec<Mark> {
    let mut marks = Vec::new();
    let mut from = 0;
    while let Some(found) = find(&bytes[from..], MARK_KEY) {
        from += found + MARK_KEY.len();
        marks.extend(Mark::decode(&bytes[from..], tag));
    }
    marks
}

/// Returns the position of `key` in `bytes`.
fn find(bytes: &[u8], key: &[u8; 16]) -> Option<usize> {
    let mut from = 0;
    loop {
        from += bytes[from..].iter().position(|byte| *byte == key[0])?;
        if bytes[from..].starts_with(key) {
            return Some(from);
        }
        from += 1;
    }
}

/// Tracks the position in the sequence of batches across all journals.
#[derive(Default)]
struct Chain {
    /// Number of the last batch, if there was any.
    last: Option<u64>,
    /// The engine's sequence number of the last batch.
    sequence: u64,
}

impl Chain {
    /// Reads the batches at the start of `bytes` that are whole and in order. Returns the position of their end.
    fn follow(&mut self, bytes: &[u8], tag: u64) -> usize {
        let mut end = 0;
        while let Some(batch) = RawBatch::read(&bytes[end..], tag) {
            if let Some(mark) = batch.mark {
                let due = self.last.map_or(mark.number, |last| last + 1);
                if mark.number != due || batch.sequence < mark.sequence.max(self.sequence) {
                    break;
                }
                self.last = Some(mark.number);
                self.sequence = batch.sequence;
            }
            end += batch.length;
        }
        end
    }
}

/// A batch in the journal format of the engine.
struct RawBatch {
    length: usize,
    sequence: u64,
    mark: Option<Mark>,
}

impl RawBatch {
    /// Reads the batch at the start of `bytes`, if it is whole.
    fn read(bytes: &[u8], tag: u64) -> Option<Self> {
        let mut rest = bytes;
        let mut start = rest.split_off(..START_BYTES)?;
        if number::<1>(&mut start)? != u64::from(START) {
            return None;
        }
        let count = number::<4>(&mut start)?;
        let sequence = number::<8>(&mut start)?;
        let items = rest;
        let mut mark = None;
        for _ in 0..count {
            let (key, value) = read_item(&mut rest)?;
            if key == MARK_KEY {
                mark = Some(Mark::decode(value, tag)?);
            }
        }
        let items = &items[..items.len() - rest.len()];
        let mut end = rest.split_off(..END_BYTES)?;
        let whole = number::<1>(&mut end)? == u64::from(END)
            && number::<8>(&mut end)? == xxh3_64(items)
            && end == TRAILER
            && sequence >> 63 == 0;
        whole.then_some(RawBatch {
            length: bytes.len() - rest.len(),
            sequence,
            mark,
        })
    }
}

/// Reads the key and value of the next item. Both are empty for an item that clears a keyspace.
fn read_item<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let kind = *rest.split_off_first()?;
    if kind == CLEAR {
        rest.split_off(..8)?;
        return Some((&[], &[]));
    }
    if kind != ITEM {
        return None;
    }
    // Skip the value type, the compression and the id of the engine's keyspace.
    rest.split_off(..1 + 1 + 8)?;
    let key_length = usize::try_from(number::<2>(rest)?).ok()?;
    let _uncompressed = number::<4>(rest)?;
    let value_length = usize::try_from(number::<4>(rest)?).ok()?;
    Some((rest.split_off(..key_length)?, rest.split_off(..value_length)?))
}

/// Reads a little-endian number of `N` bytes.
fn number<const N: usize>(rest: &mut &[u8]) -> Option<u64> {
    let bytes = rest.split_off(..N)?;
    Some(bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}
