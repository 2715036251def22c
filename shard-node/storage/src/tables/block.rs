//! Blocks: the unit in which tables are read, checked and cached.
//!
//! ```text
//! block:   | records in key order | offset of each record: u32 | number of records: u32 |
//! record:  | key length: u16 | 1 for a value, 0 for a tombstone: u8 | key | value |
//! on disk: | block, plain or compressed | PLAIN or LZ4: u8 |
//! ```
//!
//! These numbers are little-endian. A *position* is the number of a record in its block. An index block has the same
//! format. Each of its values is the [`Handle`] of a child block, optionally followed by a Bloom filter.

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Size of a record without its key and value.
const RECORD_HEADER_BYTES: usize = 3;
/// Size of the offset of a record, and of the number of records.
const OFFSET_BYTES: usize = size_of::<u32>();
/// The last byte of a stored block names its compression.
const PLAIN: u8 = 0;
const LZ4: u8 = 1;
/// One byte of LZ4 stands for at most this many bytes.
const LZ4_RATIO_MAX: usize = 255;
/// After this many incompressible blocks in a row, a writer tries to compress only one in this many.
const PROBE_EVERY: usize = 16;
/// With these two numbers, a Bloom filter wrongly reports about 0.1 % of the absent keys. A lookup checks up to 24.
const FILTER_BITS_PER_KEY: usize = 14;
const FILTER_PROBES: u64 = 8;

/// How a writer stores blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    None,
    /// Applies only to blocks that become at least an eighth smaller.
    Lz4,
}

/// The place of a block in its table or its file. It holds the checksum, so a misplaced block is detected too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handle {
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) checksum: u32,
}

impl Handle {
    /// Encodes the value of an index record: the handle, and a Bloom filter of the keys below it if `hashes` has any.
    pub(super) fn encode(self, hashes: &[u64]) -> Vec<u8> {
        let mut value = Vec::new();
        value.put_u64(self.offset);
        value.put_u32(self.length);
        value.put_u32(self.checksum);

        // The filter consists of whole words of 64 bits.
        let start = value.len();
        value.put_bytes(0, (hashes.len() * FILTER_BITS_PER_KEY).div_ceil(64) * 8);
        let filter = &mut value[start..];
        for hash in hashes {
            for bit in filter_bits(*hash, filter.len()) {
                filter[bit / 8] |= 1 << (bit % 8);
            }
        }
        value
    }

    /// Decodes the value of an index record into the handle and the filter.
    pub(super) fn decode(mut value: &[u8]) -> Option<(Self, &[u8])> {
        let offset = value.try_get_u64().ok()?;
        let length = value.try_get_u32().ok()?;
        let checksum = value.try_get_u32().ok()?;
        Some((Self { offset, length, checksum }, value))
    }

    pub(super) fn end(self) -> u64 {
        self.offset.saturating_add(u64::from(self.length))
    }

    pub(super) fn matches(self, stored: &[u8]) -> bool {
        crc32fast::hash(stored) == self.checksum
    }
}

/// Decompresses bytes that begin with their original size. Returns `None` if they are malformed.
pub(super) fn decompress(stored: &[u8]) -> Option<Vec<u8>> {
    // A false size must not cause a huge allocation.
    let size = u32::from_le_bytes(*stored.first_chunk()?) as usize;
    if size / LZ4_RATIO_MAX > stored.len() {
        return None;
    }
    lz4_flex::block::decompress_size_prepended(stored).ok()
}

/// Whether a block with this filter can hold the key with this hash.
pub(super) fn may_hold(filter: &[u8], hash: u64) -> bool {
    filter.is_empty() || filter_bits(hash, filter.len()).all(|bit| filter[bit / 8] & (1 << (bit % 8)) != 0)
}

/// Returns the bits of a Bloom filter that stand for a key. They come from the two halves of its hash (double hashing).
fn filter_bits(hash: u64, filter_bytes: usize) -> impl Iterator<Item = usize> {
    let bits = 8 * filter_bytes as u64;
    let stride = hash >> 32;
    (0..FILTER_PROBES).map(move |number| {
        let probe = hash.wrapping_add(number * stride) as u32;
        // Scales the probe to `0..bits` without a division.
        ((u64::from(probe) * bits) >> 32) as usize
    })
}

/// A block in memory.
#[derive(Clone)]
pub(super) struct Block {
    bytes: Bytes,
    /// Where the offsets begin.
    offsets: usize,
}

impl Block {
    /// Decodes a block as it is stored. Returns `None` if it is malformed. The other methods rely on these checks.
    pub(super) fn decode(stored: impl Into<Bytes>) -> Option<Self> {
        let stored = stored.into();
        let bytes = match stored.split_last()? {
            (&PLAIN, content) => stored.slice_ref(content),
            (&LZ4, content) => decompress(content)?.into(),
            _ => return None,
        };

        // The block ends with the offsets of its records and their number.
        let count = u32::from_le_bytes(*bytes.last_chunk()?) as usize;
        let offsets = bytes.len().checked_sub(OFFSET_BYTES * (count + 1))?;
        let block = Self { bytes, offsets };
        let is_valid = count > 0 && (0..count).all(|position| block.is_whole(position));
        is_valid.then_some(block)
    }

    /// Whether a record lies within the block, and is long enough for its key.
    fn is_whole(&self, position: usize) -> bool {
        let Some(record) = self.bytes.get(self.start(position)..self.start(position + 1)) else {
            return false;
        };
        record.len() >= RECORD_HEADER_BYTES && record.len() >= RECORD_HEADER_BYTES + key_length(record)
    }

    /// Number of records.
    pub(super) fn len(&self) -> usize {
        (self.bytes.len() - self.offsets) / OFFSET_BYTES - 1
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the position of the record with the byte at `offset`, modulo the size of all records.
    pub(super) fn position_at(&self, offset: usize) -> usize {
        self.partition_point(|position| self.start(position + 1) <= offset % self.offsets)
    }

    /// Returns the offset of a record. The position after the last record gives its end.
    fn start(&self, position: usize) -> usize {
        if position == self.len() {
            return self.offsets;
        }
        u32::from_le_bytes(self.bytes[self.offsets..].as_chunks().0[position]) as usize
    }

    pub(super) fn key(&self, position: usize) -> &[u8] {
        let record = &self.bytes[self.start(position)..];
        &record[RECORD_HEADER_BYTES..][..key_length(record)]
    }

    /// Returns `None` for a tombstone.
    pub(super) fn value(&self, position: usize) -> Option<&[u8]> {
        let (_, place) = self.record(position);
        place.map(|place| &self.bytes[place])
    }

    /// Returns the key of a record, and the place of its value in [`Block::bytes`].
    pub(super) fn record(&self, position: usize) -> (&[u8], Option<Range<usize>>) {
        let start = self.start(position);
        let record = &self.bytes[start..];
        let key_end = RECORD_HEADER_BYTES + key_length(record);
        let has_value = record[RECORD_HEADER_BYTES - 1] != 0;
        (&record[RECORD_HEADER_BYTES..key_end], has_value.then(|| start + key_end..self.start(position + 1)))
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns a key or a value of this block without copying it.
    pub(super) fn share(&self, part: &[u8]) -> Bytes {
        self.bytes.slice_ref(part)
    }

    /// Returns the position of the first record for which `is_before` is false.
    pub(super) fn partition_point(&self, is_before: impl Fn(usize) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if is_before(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the position of the first record whose key is at least `key`.
    pub(super) fn seek(&self, key: &[u8]) -> usize {
        self.partition_point(|position| self.key(position) < key)
    }
}

fn key_length(record: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([record[0], record[1]]))
}

/// A block that is being written.
#[derive(Default)]
pub(super) struct BlockBuilder {
    bytes: Vec<u8>,
    starts: Vec<u32>,
    /// Number of blocks since the last compressed one.
    plain_blocks: usize,
}

impl BlockBuilder {
    /// Adds a record. Its key must be above all earlier keys, and shorter than 64 KiB.
    pub(super) fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.starts.push(self.bytes.len() as u32);
        self.bytes.put_u16_le(u16::try_from(key.len()).expect("admission limits the size of keys"));
        self.bytes.put_u8(u8::from(value.is_some()));
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value.unwrap_or_default());
    }

    pub(super) fn len(&self) -> usize {
        self.starts.len()
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the last key, or an empty one if the block has no record.
    pub(super) fn last_key(&self) -> &[u8] {
        let Some(start) = self.starts.last() else { return &[] };
        let record = &self.bytes[*start as usize..];
        &record[RECORD_HEADER_BYTES..][..key_length(record)]
    }

    /// Passes the block as it is stored to `write`, and empties the builder.
    pub(super) fn finish<T>(&mut self, compression: Compression, write: impl FnOnce(&[u8]) -> T) -> T {
        let count = self.len() as u32;
        for start in self.starts.drain(..) {
            self.bytes.put_u32_le(start);
        }
        self.bytes.put_u32_le(count);

        let is_worth_trying = self.plain_blocks < PROBE_EVERY || self.plain_blocks.is_multiple_of(PROBE_EVERY);
        if compression == Compression::Lz4 && is_worth_trying {
            let mut compressed = lz4_flex::block::compress_prepend_size(&self.bytes);
            if compressed.len() <= self.bytes.len() / 8 * 7 {
                compressed.push(LZ4);
                self.plain_blocks = 0;
                self.bytes.clear();
                return write(&compressed);
            }
        }

        self.plain_blocks += 1;
        self.bytes.push(PLAIN);
        let result = write(&self.bytes);
        self.bytes.clear();
        result
    }
}

/// A block ends at this size. A value of this size has a block of its own.
pub(super) const BLOCK_BYTES: usize = 4096;
