//! The file with a shard-node's copy of the metadata. It also holds the node's witness, a counter that the node
//! increments in the store to detect rollbacks.
//!
//! Content of the [checked file](checked_file): witness (8 bytes, little-endian), encoded copy.

use super::super::checked_file;
use super::copy::StoreCopy;
use std::io;
use std::path::Path;

const NAME: &str = "metadata-copy";

/// Reads the witness and the copy. Returns `None` if the directory does not have a copy yet.
pub(super) fn read(data_dir: &Path) -> io::Result<Option<(u64, StoreCopy)>> {
    let Some(content) = checked_file::read(data_dir, NAME)? else {
        return Ok(None);
    };
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "this release cannot decode it");
    decode(&content).ok_or_else(invalid).map(Some)
}

fn decode(content: &[u8]) -> Option<(u64, StoreCopy)> {
    let (witness, copy) = content.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*witness), StoreCopy::decode(copy)?))
}

/// Replaces the copy atomically and durably.
pub(super) fn write(data_dir: &Path, witness: u64, copy: &StoreCopy) -> io::Result<()> {
    let mut content = witness.to_le_bytes().to_vec();
    content.extend(copy.encode());
    checked_file::replace(data_dir, NAME, &content)
}
