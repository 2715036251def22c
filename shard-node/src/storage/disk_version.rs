//! The disk version: a number that both the disk and the metadata store keep. It reveals that a disk was replaced by an
//! older copy.
//!
//! The node increments the version on disk first, then in the metadata store. A disk with a lower version than the
//! metadata store is therefore an older copy.

use super::backend::{Reader, Space};
use super::error::StorageError;
use super::record::{seal, unseal};
use super::store::Store;
use bytes::Bytes;
use fulcrum_common::record::{Decoder, put_varint};

/// Key of the disk version record. It is shorter than the 8-byte group id that starts every group's keys, so the node
/// never deletes it as a leftover of a removed group. It sorts after all group records, because group ids begin with
/// zero bytes.
const KEY: &[u8] = b"disk";

/// Returns the version of this disk, or 0 before the first increment.
///
/// # Errors
/// The disk cannot be read, or the record is damaged.
pub fn disk_version(store: &Store) -> Result<u64, StorageError> {
    let Some(record) = store.get(Space::Meta, KEY)? else {
        return Ok(0);
    };
    let decoded = unseal(&record).and_then(|content| Decoder::new(content).varint());
    decoded.map_err(|malformed| StorageError::Io {
        path: "the disk version record".to_owned(),
        reason: format!("the disk version record is damaged: {malformed}"),
    })
}

/// Stages a new version.
pub fn put_disk_version(store: &mut Store, version: u64) {
    let record = seal(10, |buffer| put_varint(buffer, version));
    store.put(Space::Meta, Bytes::from_static(KEY), record);
}
