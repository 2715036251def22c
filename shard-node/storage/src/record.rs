//! Format of records on disk: version, checksum and content.

use bytes::Bytes;
use fulcrum_types::codec::{self, FORMAT, Malformed};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Length of the format version and the checksum, in bytes.
const HEADER: usize = 1 + 4;

/// Encodes a value as a record.
pub(super) fn seal(value: &(impl Serialize + ?Sized)) -> Bytes {
    seal_with(codec::size(value), |record| codec::put(record, value))
}

/// Creates a record with content that is already encoded.
pub(super) fn seal_bytes(content: &[u8]) -> Bytes {
    seal_with(content.len(), |record| record.extend_from_slice(content))
}

fn seal_with(size: usize, fill: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut record = Vec::with_capacity(HEADER + size);
    record.resize(HEADER, FORMAT);
    fill(&mut record);

    let checksum = crc32fast::hash(&record[HEADER..]);
    record[1..HEADER].copy_from_slice(&checksum.to_be_bytes());
    record.into()
}

/// Checks a record and decodes its value.
pub(super) fn unseal<T: DeserializeOwned>(record: &Bytes) -> Result<T, Malformed> {
    codec::decode(&unseal_bytes(record)?)
}

/// Checks a record and returns its content.
pub(super) fn unseal_bytes(record: &Bytes) -> Result<Bytes, Malformed> {
    let ([format, checksum @ ..], content) = record.split_first_chunk::<HEADER>().ok_or(Malformed::TooShort)?;
    if *format != FORMAT {
        return Err(Malformed::Format(*format));
    }
    if crc32fast::hash(content).to_be_bytes() != *checksum {
        return Err(Malformed::Checksum);
    }
    Ok(record.slice(HEADER..))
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
        let record = seal("some command");
        assert_eq!(unseal(&record), Ok("some command".to_owned()));
        for bit in 0..record.len() * 8 {
            let mut damaged = record.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(unseal_bytes(&damaged.into()).is_err(), "flipped bit {bit} was not detected");
            assert!(unseal_bytes(&record.slice(..bit / 8)).is_err());
        }
    }
}
