//! The records of a page between two leaderless groups, and the limit for the work of one step.
//!
//! A slot move copies its data in pages. A page is a sequence of two kinds of records:
//!
//! | record | encoding |
//! | --- | --- |
//! | object: the state of a key | the key, then its values. Without values, the destination deletes the key |
//! | mark: a request that was applied | an empty key, then the request |

use bytes::{Bytes, BytesMut};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::{PortableValue, Request, Table};
use fulcrum_types::Slot;
use fulcrum_types::codec::{self, Malformed};

/// The most that one step copies or deletes, whatever its budget. With one more object, a page still fits in a message.
const TAKEN_MAX: usize = 1 << 20;
/// Cost of a record that a step copies or deletes, in addition to its size.
const TAKE_COST: usize = 64;
/// Cost of a record that a step only reads, in addition to 1 per [`SKIPPED_BYTES_PER_COST`].
const SKIP_COST: usize = 32;
const SKIPPED_BYTES_PER_COST: usize = 8;

/// The first byte of a [`record_id`] names its table.
const OBJECTS_TAG: u8 = 0;
const MARKS_TAG: u8 = 1;

/// Counts the work of one step, in the unit of `MovePage::cost`.
pub(super) struct Budget {
    spent: usize,
    /// The part of `spent` for copies and deletes.
    taken: usize,
    limit: usize,
}

impl Budget {
    pub(super) fn new(limit: u32) -> Self {
        Self { spent: 0, taken: 0, limit: limit as usize }
    }

    pub(super) fn spent(&self) -> u32 {
        u32::try_from(self.spent).unwrap_or(u32::MAX)
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.spent > self.limit || self.taken > TAKEN_MAX
    }

    /// Counts a record of this size that the step only reads.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.spent += SKIP_COST + bytes / SKIPPED_BYTES_PER_COST;
    }

    /// Counts an object of this size that the step copies or deletes.
    pub(super) fn take(&mut self, bytes: usize) {
        self.spent += TAKE_COST + bytes;
        self.taken += TAKE_COST + bytes;
    }
}

/// The content of a page.
#[derive(Default)]
pub(super) struct Content {
    pub(super) objects: Vec<(Bytes, Vec<PortableValue>)>,
    /// Requests that the source has applied. The destination must not apply their retries.
    pub(super) marks: Vec<Request>,
}

/// Identifies a record by its table and key. The ids of all objects sort before those of all marks.
pub(super) fn record_id(table: Table, key: &[u8]) -> Bytes {
    let tag = if table == Table::Marks { MARKS_TAG } else { OBJECTS_TAG };
    [&[tag], key].concat().into()
}

/// Decodes a [`record_id`]. No bytes mean the first object.
pub(super) fn split_record_id(id: &Bytes) -> (Table, Bytes) {
    match id.first() {
        None => (Table::Objects, Bytes::new()),
        Some(&OBJECTS_TAG) => (Table::Objects, id.slice(1..)),
        Some(_) => (Table::Marks, id.slice(1..)),
    }
}

/// The slot of an object or a mark.
pub(super) fn slot_of(keyspace: &Keyspace, table: Table, key: &[u8]) -> Slot {
    match Request::from_key(key) {
        Some(request) if table == Table::Marks => request.slot(),
        _ => keyspace.slot_of(key),
    }
}

/// Adds a mark to the records of a page. It has the empty key.
pub(super) fn put_mark(records: &mut BytesMut, request: Request) {
    codec::put(records, &(Bytes::new(), request));
}

/// Adds a key with all its values to the records of a page.
pub(super) fn put_object(records: &mut BytesMut, key: &Bytes, values: &[PortableValue]) {
    codec::put(records, &(key, values));
}

/// Reads the records that [`put_object`] and [`put_mark`] have written.
pub(super) fn decode_records(mut records: Bytes) -> Result<Content, Malformed> {
    let mut content = Content::default();
    while !records.is_empty() {
        match codec::take_bytes(&mut records)? {
            key if key.is_empty() => content.marks.push(codec::take(&mut records)?),
            key => content.objects.push((key, codec::take(&mut records)?)),
        }
    }
    Ok(content)
}
