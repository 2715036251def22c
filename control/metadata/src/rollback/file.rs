//! The file with a shard-node's copy of the metadata. It also holds the node's canary, a counter that the node
//! increments in the store to detect rollbacks.
//!
//! Content of the [checked file](checked_file): canary (8 bytes, little-endian), encoded copy.

use super::copy::StoreCopy;
use crate::checked_file;
use std::io;
use std::path::Path;

const NAME: &str = "metadata-copy";

/// Reads the canary and the copy. Returns `None` if the directory does not have a copy yet.
pub(super) fn read(data_dir: &Path) -> io::Result<Option<(u64, StoreCopy)>> {
    let Some(content) = checked_file::read(data_dir, NAME)? else {
        return Ok(None);
    };
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "this release cannot decode it");
    decode(&content).ok_or_else(invalid).map(Some)
}

fn decode(content: &[u8]) -> Option<(u64, StoreCopy)> {
    let (canary, copy) = content.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*canary), StoreCopy::decode(copy)?))
}

/// Replaces the copy atomically and durably.
pub(super) fn write(data_dir: &Path, canary: u64, copy: &StoreCopy) -> io::Result<()> {
    let mut content = canary.to_le_bytes().to_vec();
    content.extend(copy.encode());
    checked_file::replace(data_dir, NAME, &content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store_file::{self, StoreFile};
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_test_support::encodings::Encodings;

    #[test]
    fn the_files_of_the_copy_and_of_the_embedded_store_keep_their_bytes() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), 7, &StoreCopy::default()).unwrap();
        StoreFile::open(directory.path(), Some(&ClusterId::new("test").unwrap())).unwrap();
        let add = |all: Encodings, name| all.with_bytes(name, &std::fs::read(directory.path().join(name)).unwrap());
        let files = [NAME, store_file::NAME].into_iter().fold(Encodings::default(), add);
        files.assert_golden(env!("CARGO_MANIFEST_DIR"), "files");
    }
}
