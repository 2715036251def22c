//! The records of a page between two leaderless groups, and the limit for the work of one step.

use bytes::{Bytes, BytesMut};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::{Imported, Request, Table};
use fulcrum_types::Slot;
use fulcrum_types::codec::{self, Malformed};

/// The most that one step copies or deletes, whatever its budget. With one more object, a page still fits in a message.
const TAKEN_MAX: usize = 1 << 20;

/// Counts the work of one step, in the unit of `MovePage::cost`.
pub(super) struct Budget {
    pub(super) spent: usize,
    taken: usize,
    limit: usize,
}

impl Budget {
    pub(super) fn new(limit: u32) -> Self {
        Self { spent: 0, taken: 0, limit: limit as usize }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.spent > self.limit || self.taken > TAKEN_MAX
    }

    /// Counts a record of this size that the step only reads.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.spent += 32 + bytes / 8;
    }

    /// Counts an object of this size that the step copies or deletes.
    pub(super) fn take(&mut self, bytes: usize) {
        self.spent += 64 + bytes;
        self.taken += 64 + bytes;
    }
}

/// The content of a page.
#[derive(Default)]
pub(super) struct Content {
    pub(super) objects: Vec<(Bytes, Vec<Imported>)>,
    /// Requests that the source has applied. The destination must not apply their retries.
    pub(super) marks: Vec<Request>,
}

/// Encodes a position in the records of a move: all objects, followed by all marks.
pub(super) fn position(table: Table, key: &[u8]) -> Bytes {
    [&[u8::from(table == Table::Marks)], key].concat().into()
}

/// Decodes a [`position`]. No bytes mean the first object.
pub(super) fn split_position(position: &Bytes) -> (Table, Bytes) {
    match position.first() {
        None => (Table::Objects, Bytes::new()),
        Some(0) => (Table::Objects, position.slice(1..)),
        Some(_) => (Table::Marks, position.slice(1..)),
    }
}

/// The slot of an object or a mark.
pub(super) fn slot_of(keyspace: &Keyspace, table: Table, key: &[u8]) -> Slot {
    let request = Request::from_key(key).filter(|_| table == Table::Marks);
    request.map_or_else(|| keyspace.slot_of(key), Request::slot)
}

/// Adds a mark to the records of a page. It has the empty key.
pub(super) fn put_mark(records: &mut BytesMut, request: Request) {
    codec::put(records, &(Bytes::new(), request));
}

/// Adds a key with all its values to the records of a page.
pub(super) fn put_object(records: &mut BytesMut, key: &Bytes, values: &[Imported]) {
    codec::put(records, &(key, values));
}

/// Reads the records that [`put_object`] and [`put_mark`] have written.
pub(super) fn content(mut records: Bytes) -> Result<Content, Malformed> {
    let mut content = Content::default();
    while !records.is_empty() {
        match codec::take_bytes(&mut records)? {
            key if key.is_empty() => content.marks.push(codec::take(&mut records)?),
            key => content.objects.push((key, codec::take(&mut records)?)),
        }
    }
    Ok(content)
}
