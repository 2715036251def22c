//! Format of records on disk: version, checksum and content.

use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::Malformed;

/// Version of the record format.
const FORMAT: u8 = 1;
const HEADER: usize = 1 + 4;

/// Creates a record. `fill` writes its content.
pub(super) fn seal(capacity: usize, fill: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut buffer = BytesMut::with_capacity(HEADER + capacity);
    buffer.put_u8(FORMAT);
    buffer.put_u32(0);
    fill(&mut buffer);
    let checksum = crc32fast::hash(&buffer[HEADER..]);
    buffer[1..HEADER].copy_from_slice(&checksum.to_be_bytes());
    buffer.freeze()
}

/// Checks a record and returns its content.
pub(super) fn unseal(record: &Bytes) -> Result<Bytes, Malformed> {
    if record.len() < HEADER {
        return Err(Malformed::TooShort);
    }
    if record[0] != FORMAT {
        return Err(Malformed::Format(record[0]));
    }
    let content = record.slice(HEADER..);
    let stored = u32::from_be_bytes([record[1], record[2], record[3], record[4]]);
    if crc32fast::hash(&content) != stored {
        return Err(Malformed::Checksum);
    }
    Ok(content)
}
