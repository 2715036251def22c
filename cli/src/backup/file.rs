//! Binary format of a data file. All numbers are little endian.
//!
//! The file header has [`MAGIC`], the group id (8 bytes) and the file's number within the group (4 bytes). Blocks
//! follow. Each block has these fields:
//!
//! - kind (1 byte)
//! - length of the content as stored (4 bytes)
//! - length of the records before compression (4 bytes)
//! - number of records (4 bytes)
//! - CRC-32 of the fields above and of the content (4 bytes)
//! - content
//!
//! The last block is of kind `END`. Its content is the total number of records in the file (8 bytes).

use super::KeyValueRecord;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use fulcrum_cluster::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use std::io::{self, Read};

/// First bytes of every data file.
pub const MAGIC: &[u8; 8] = b"FULCBAK1";
/// Length of the file header in bytes.
pub const HEADER_BYTES: usize = 8 + 8 + 4;
/// Length of a block header in bytes.
pub const BLOCK_HEADER_BYTES: usize = 1 + 4 + 4 + 4 + 4;
/// The writer closes a block when its uncompressed records reach this many bytes.
pub const BLOCK_BYTES: usize = 256 * 1024;
/// Maximum uncompressed size of a block's records. A block can exceed `BLOCK_BYTES` by its last record.
const BLOCK_BYTES_MAX: usize =
    BLOCK_BYTES + RECORD_HEADER_BYTES + CHANGE_PREFIX_BYTES + MAX_KEY_BYTES + MAX_VALUE_BYTES;
/// The record of a change has a keyspace id before its key, and a kind before its value.
const CHANGE_PREFIX_BYTES: usize = 8 + 1;
/// Length of a record's header: the lengths of key and value, and the expiry time.
const RECORD_HEADER_BYTES: usize = 4 + 4 + 8;

// The kinds of blocks.
const RECORDS: u8 = 1;
const END: u8 = 2;
const COMPRESSED_RECORDS: u8 = 3;

/// The kind of the error for a read of an archived object.
pub const ARCHIVED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// Damage found in a data file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The file ends too early, or a length in it is wrong.
    #[error("the file is truncated")]
    Truncated,
    /// Data follows the end block.
    #[error("the file contains data after its end block")]
    TrailingData,
    /// The file does not start with [`MAGIC`].
    #[error("the file does not start with the header of a backup data file")]
    Header,
    /// The file header names a different group or file number than the file name does.
    #[error("this is file {number} of group {group}, stored under another file's name")]
    Misplaced {
        /// Group id in the file header.
        group: u64,
        /// File number in the file header.
        number: u32,
    },
    /// The checksum of a block does not match, or its header has impossible lengths.
    #[error("block {0} does not match its checksum")]
    Block(u64),
    /// The content of a block cannot be decoded.
    #[error("block {0} cannot be decoded")]
    Content(u64),
    /// The file does not exist.
    #[error("the file is missing")]
    Missing,
    /// The storage has failed. The file itself may be intact.
    #[error("cannot read the file: {0}")]
    Io(String),
    /// The storage has moved the file to its archive. The file may be intact.
    #[error("cannot read the file: {0}")]
    Archived(String),
}

/// Returns the name of a group's file. Numbers start at 1.
#[must_use]
pub fn name(group: u64, number: u32) -> String {
    format!("group-{group}-{number:05}.data")
}

/// Whether [`name`] can return this text.
#[must_use]
pub fn is_name(text: &str) -> bool {
    parse_name(text).is_some_and(|(group, number)| name(group, number) == text)
}

/// Returns the group and the file number in a name.
fn parse_name(text: &str) -> Option<(u64, u32)> {
    let (group, number) = text.strip_prefix("group-")?.strip_suffix(".data")?.split_once('-')?;
    Some((group.parse().ok()?, number.parse().ok()?))
}

/// Encodes a file header.
#[must_use]
pub fn encode_header(group: u64, number: u32) -> Bytes {
    let mut header = BytesMut::with_capacity(HEADER_BYTES);
    header.put_slice(MAGIC);
    header.put_u64_le(group);
    header.put_u32_le(number);
    header.freeze()
}

/// Checks that a file header belongs to this group and file number.
pub fn check_header(mut header: &[u8], group: u64, number: u32) -> Result<(), Damage> {
    if header.len() < HEADER_BYTES {
        return Err(Damage::Truncated);
    }
    if !header.starts_with(MAGIC) {
        return Err(Damage::Header);
    }

    header.advance(MAGIC.len());
    let found_group = header.get_u64_le();
    let found_number = header.get_u32_le();
    if found_group != group || found_number != number {
        return Err(Damage::Misplaced { group: found_group, number: found_number });
    }
    Ok(())
}

/// Appends an encoded record to the content of a block.
pub fn put_record(content: &mut BytesMut, record: &KeyValueRecord) {
    content.put_u32_le(u32::try_from(record.key.len()).unwrap_or(u32::MAX));
    content.put_u32_le(u32::try_from(record.value.len()).unwrap_or(u32::MAX));
    content.put_u64_le(record.expires_at_ms);
    content.put_slice(&record.key);
    content.put_slice(&record.value);
}

/// Appends a block header and `content`. `records_bytes` is the size of the records before compression.
fn put_block(file: &mut Vec<u8>, kind: u8, content: &[u8], records_bytes: usize, count: u32) {
    let start = file.len();
    file.put_u8(kind);
    file.put_u32_le(u32::try_from(content.len()).unwrap_or(u32::MAX));
    file.put_u32_le(u32::try_from(records_bytes).unwrap_or(u32::MAX));
    file.put_u32_le(count);

    let checksum = checksum(&file[start..], content);
    file.put_u32_le(checksum);
    file.put_slice(content);
}

fn checksum(header: &[u8], content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    hasher.update(content);
    hasher.finalize()
}

/// Appends a block of encoded records. Compresses them if that saves at least an eighth.
pub fn put_records(file: &mut Vec<u8>, records: &[u8], count: u32) {
    let compressed = lz4_flex::block::compress(records);
    if compressed.len() <= records.len() / 8 * 7 {
        put_block(file, COMPRESSED_RECORDS, &compressed, records.len(), count);
    } else {
        put_block(file, RECORDS, records, records.len(), count);
    }
}

/// Encodes the end block with the total number of records.
#[must_use]
pub fn encode_end(total: u64) -> Bytes {
    let mut block = Vec::new();
    put_block(&mut block, END, &total.to_le_bytes(), 0, 0);
    block.into()
}

/// A decoded block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Block {
    /// A block of records.
    Records(Vec<KeyValueRecord>),
    /// The end block, with the number of records in the file.
    End(u64),
}

/// Reads a block. `number` counts from 1 and is used in errors.
pub fn read_block(input: &mut impl Read, number: u64) -> Result<Block, Damage> {
    let mut header = [0; BLOCK_HEADER_BYTES];
    input.read_exact(&mut header)?;
    let mut fields = &header[..];
    let kind = fields.get_u8();
    let length = fields.get_u32_le() as usize;
    let records_bytes = fields.get_u32_le() as usize;
    let count = fields.get_u32_le();
    let stored_checksum = fields.get_u32_le();

    // A damaged length must not cause a huge allocation.
    if length > BLOCK_BYTES_MAX || records_bytes > BLOCK_BYTES_MAX {
        return Err(Damage::Block(number));
    }

    let mut content = vec![0; length];
    input.read_exact(&mut content)?;
    if checksum(&header[..BLOCK_HEADER_BYTES - size_of_val(&stored_checksum)], &content) != stored_checksum {
        return Err(Damage::Block(number));
    }

    decode_block(kind, content, records_bytes, count).ok_or(Damage::Content(number))
}

impl From<io::Error> for Damage {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Damage::Truncated,
            io::ErrorKind::NotFound => Damage::Missing,
            ARCHIVED => Damage::Archived(error.to_string()),
            _ => Damage::Io(error.to_string()),
        }
    }
}

/// Decompresses and decodes the content of a block. Returns `None` if it contradicts the block's header.
fn decode_block(kind: u8, content: Vec<u8>, records_bytes: usize, count: u32) -> Option<Block> {
    let plain = match kind {
        RECORDS => content,
        COMPRESSED_RECORDS => lz4_flex::block::decompress(&content, records_bytes).ok()?,
        END => return Some(Block::End(u64::from_le_bytes(content.try_into().ok()?))),
        _ => return None,
    };
    if plain.len() != records_bytes {
        return None;
    }

    // Check each length before using it, because the accessors of `Bytes` panic at the end of the data.
    let mut plain = Bytes::from(plain);
    let mut records = Vec::new();
    while plain.has_remaining() {
        if plain.remaining() < RECORD_HEADER_BYTES {
            return None;
        }
        let key_length = plain.get_u32_le() as usize;
        let value_length = plain.get_u32_le() as usize;
        let expires_at_ms = plain.get_u64_le();
        if key_length.checked_add(value_length)? > plain.remaining() {
            return None;
        }

        let key = plain.split_to(key_length);
        let value = plain.split_to(value_length);
        records.push(KeyValueRecord { key, value, expires_at_ms });
    }

    if records.len() == count as usize { Some(Block::Records(records)) } else { None }
}
