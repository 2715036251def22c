//! Format of records on disk: version, checksum and content.
//!
//! ```text
//! | format version: 1 byte | CRC-32 of the content: 4 bytes, big-endian | content |
//! ```

use bytes::Bytes;
use fulcrum_types::codec::{self, FORMAT, Malformed};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Length of the format version and the checksum, in bytes.
const HEADER_BYTES: usize = 1 + 4;

/// Encodes a value as a record.
pub(super) fn encode_record(value: &(impl Serialize + ?Sized)) -> Bytes {
    build_record(codec::size(value), |record| codec::put(record, value))
}

/// Creates a record with content that is already encoded.
pub(super) fn add_checksum(content: &[u8]) -> Bytes {
    build_record(content.len(), |record| record.extend_from_slice(content))
}

/// Creates a record from about `size` bytes that `fill` appends.
pub(super) fn build_record(size: usize, fill: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut record = Vec::with_capacity(HEADER_BYTES + size);
    // The checksum later overwrites all but the first byte of the header.
    record.resize(HEADER_BYTES, FORMAT);
    fill(&mut record);

    let checksum = crc32fast::hash(&record[HEADER_BYTES..]);
    record[1..HEADER_BYTES].copy_from_slice(&checksum.to_be_bytes());
    record.into()
}

/// Checks a record and decodes its value.
pub(super) fn decode_record<T: DeserializeOwned>(record: &Bytes) -> Result<T, Malformed> {
    codec::decode(&strip_checksum(record)?)
}

/// Checks a record and returns its content.
pub(super) fn strip_checksum(record: &Bytes) -> Result<Bytes, Malformed> {
    let ([format, checksum @ ..], content) = record.split_first_chunk::<HEADER_BYTES>().ok_or(Malformed::TooShort)?;
    if crc32fast::hash(content).to_be_bytes() != *checksum {
        return Err(Malformed::Checksum);
    }
    if *format != FORMAT {
        return Err(Malformed::Format(*format));
    }
    Ok(record.slice(HEADER_BYTES..))
}

/// Whether a record is as its writer has made it, in any format.
pub(super) fn has_valid_checksum(record: &Bytes) -> bool {
    matches!(strip_checksum(record), Ok(_) | Err(Malformed::Format(_)))
}

/// Computes the checksum of `content`. The checksum includes `tag`, which identifies the store, so records of another
/// store do not validate.
pub(super) fn checksum(tag: u64, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&tag.to_be_bytes());
    hasher.update(content);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_or_missing_byte_in_a_record_is_detected() {
        let record = encode_record("some command");
        assert_eq!(decode_record(&record), Ok("some command".to_owned()));
        for bit in 0..record.len() * 8 {
            let mut damaged = record.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(strip_checksum(&damaged.into()).is_err(), "flipped bit {bit} was not detected");
            assert!(strip_checksum(&record.slice(..bit / 8)).is_err());
        }
    }
}
