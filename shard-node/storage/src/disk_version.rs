//! The disk version: a number that both the disk and the metadata store keep. It reveals that a disk was replaced by an
//! older copy.
//!
//! The node increments the version on disk first, then in the metadata store. A disk with a lower version than the
//! metadata store is therefore an older copy.
//!
//! A second record tells the replicas that a recovery has dropped an unreadable tail of the [journal](super::journal).

use super::batch::Batch;
use super::error::StorageError;
use super::keys::group_of;
use super::reader::Reader;
use super::record::{decode_record, encode_record};
use super::space::Space;
use super::store::Store;
use bytes::Bytes;
use fulcrum_types::range::successor;
use fulcrum_types::{GroupId, KeyRange};

/// Key of the disk version record. It is shorter than the 8-byte group id that starts every group's keys, so the node
/// never deletes it as a leftover of a removed group. It sorts after all group records, because group ids begin with
/// zero bytes.
const VERSION_KEY: &[u8] = b"disk";
/// Key of the record about the last dropped tail. It is chosen like [`VERSION_KEY`].
pub(super) const TAIL_KEY: &[u8] = b"tail";

/// The version of a disk from which a [salvage](super::salvage()) has removed acknowledged writes.
pub const LOST_WRITES: u64 = u64::MAX - 1;

/// Returns the version of this disk, or 0 before the first increment.
///
/// # Errors
/// The disk cannot be read, or the record is damaged.
pub fn disk_version(store: &Store) -> Result<u64, StorageError> {
    read_number(store, VERSION_KEY, "the disk version record")
}

/// Returns the id of the last recovery that dropped a tail of the journal, or 0 if none did.
///
/// # Errors
/// The disk cannot be read, or the record is damaged.
pub fn dropped_tail(store: &Store) -> Result<u64, StorageError> {
    read_number(store, TAIL_KEY, "the record of dropped journal tails")
}

/// Adds the record of a dropped tail to `changes`. `id` must differ from the ids of earlier recoveries.
pub(super) fn note_dropped_tail(changes: &mut Batch, id: u64) {
    changes.set(Space::Meta, Bytes::from_static(TAIL_KEY), Some(encode_record(&id.max(1))));
}

/// Adds the version [`LOST_WRITES`] to `changes`.
pub(super) fn note_lost_writes(changes: &mut Batch) {
    changes.set(Space::Meta, Bytes::from_static(VERSION_KEY), Some(encode_record(&LOST_WRITES)));
}

fn read_number(store: &Store, key: &[u8], name: &str) -> Result<u64, StorageError> {
    let Some(record) = store.get(Space::Meta, key)? else {
        return Ok(0);
    };
    decode_record(&record).map_err(|malformed| StorageError::Io {
        path: name.to_owned(),
        reason: format!("{name} is damaged: {malformed}"),
    })
}

/// Stages a new version.
pub fn put_disk_version(store: &mut Store, version: u64) {
    store.put(Space::Meta, Bytes::from_static(VERSION_KEY), encode_record(&version));
}

/// Whether a report of damage concerns one of the two records. Such a report takes the first 8 bytes of a table's keys
/// as its group id, although these records belong to no group.
pub fn is_node_record(group: GroupId) -> bool {
    [VERSION_KEY, TAIL_KEY].map(group_of).contains(&group.0)
}

/// Stages both records, and removes their old tables. `recovery_id` is what [`dropped_tail`] then returns.
pub fn replace_node_records(store: &mut Store, version: u64, recovery_id: u64) {
    for (key, number) in [(VERSION_KEY, version), (TAIL_KEY, recovery_id)] {
        store.clear(Space::Meta, KeyRange::new(Bytes::from_static(key), successor(key)));
        store.put(Space::Meta, Bytes::from_static(key), encode_record(&number));
    }
}
