//! Estimates the cost of writes before they are applied. A write stores its whole object again and sends it to every
//! peer, including the siblings that it does not replace.

use super::Core;
use crate::leaderless::context::Context;
use crate::leaderless::contract::{Fault, Store, Table};
use crate::leaderless::object::Version;
use crate::leaderless::records::decode_stored;
use crate::leaderless::request::Request;
use bytes::Bytes;
use fulcrum_types::{Conflicts, WriteOp, WriteRequest};
use std::collections::btree_map::{BTreeMap, Entry};

/// A record up to this size counts fully, which saves decoding it.
const SMALL_RECORD_BYTES: usize = 4 * 1024;
/// An object counts with at most this size, the limit for the siblings after a put. Merges can make an object larger,
/// and a restore must still be able to write it in a batch with other keys.
const OBJECT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Approximate size of the record of a mark.
const MARK_BYTES: u64 = 40;
/// The total of a counter counts like the longest number.
const TOTAL_BYTES: usize = 20;

/// The stored data that a batch of writes has to handle.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoredBytes {
    /// Size of the records of all keys.
    pub read: usize,
    /// Size of the siblings that the writes leave in place.
    pub rewritten: usize,
}

/// What a write would replace at this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteTarget {
    /// Nothing, because an earlier attempt was applied.
    Repeated,
    /// Values of this size, including their key.
    Values(u64),
    /// Nothing, because the key has no value.
    Absent,
    /// Nothing here, but the key has values that the client or this replica has not seen.
    Unseen,
}

impl Core {
    /// Approximate size of the marks and the dot index. Both stay while any replica is away.
    #[must_use]
    pub fn retained_bytes(&self) -> u64 {
        let state = &self.replica.state;
        state.index_bytes.saturating_add(state.marks.saturating_mul(MARK_BYTES))
    }

    /// Returns what one write of a request would replace.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn target_of(&self, request: &WriteRequest, op: &WriteOp, store: &mut dyn Store) -> Result<WriteTarget, Fault> {
        let object = decode_stored(&store.get(Table::Objects, &op.key)?.unwrap_or_default())?;
        if let Some(key) = request.idempotency {
            let name = Request::new(key, request.fingerprint, &op.key, 0);
            if object.has_request(name) || store.get(Table::Marks, &name.table_key())?.is_some() {
                return Ok(WriteTarget::Repeated);
            }
        }

        // A write replaces only the siblings that its context covers. Under the other rules, it replaces all values.
        let conflicts = self.replica.options.conflicts;
        let context = self.own_context(op);
        let is_replaced = |version: &&Version| {
            conflicts != Conflicts::Siblings || context.as_ref().is_some_and(|context| context.covers(version.dot))
        };
        let replaced = object.versions.iter().filter(|version| version.has_data()).filter(is_replaced);
        let value_bytes =
            replaced.map(|version| version.value().map_or(TOTAL_BYTES, |value| value.bytes.len())).reduce(|a, b| a + b);

        let has_values = object.value_count(conflicts) > 0;
        let lacks_writes = context.is_some_and(|context| !self.clock().base().covers_all(&context.seen));
        Ok(match value_bytes {
            Some(bytes) if has_values => WriteTarget::Values((op.key.len() + bytes) as u64),
            _ if has_values || lacks_writes => WriteTarget::Unseen,
            _ => WriteTarget::Absent,
        })
    }

    /// The context of a write. Only one of this keyspace and timeline covers values by their dots.
    fn own_context(&self, op: &WriteOp) -> Option<Context> {
        Context::decode(&op.key, &op.context)
            .filter(|context| context.root == self.replica.options.root && context.timeline == self.timeline())
    }

    /// Returns the stored data that these writes handle. Stops counting above either `limit`.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn stored_bytes<'a>(
        &self,
        ops: impl Iterator<Item = &'a WriteOp>,
        limit: StoredBytes,
        store: &mut dyn Store,
    ) -> Result<StoredBytes, Fault> {
        let mut total = StoredBytes::default();
        // The size of each object after the writes so far.
        let mut sizes = BTreeMap::<&Bytes, usize>::new();

        for op in ops {
            // Only the first write of a key reads its record. Later ones continue with the estimate.
            let size = match sizes.entry(&op.key) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    let record = store.get(Table::Objects, &op.key)?.unwrap_or_default();
                    total.read += record.len();
                    unknown.insert(self.remaining_bytes(op, &record)?)
                }
            };

            // With siblings, each write stores the remaining ones again, and adds its own value.
            if self.replica.options.conflicts == Conflicts::Siblings {
                total.rewritten += OBJECT_BYTES_MAX.min(*size);
                *size += op.context.len() + op.mutation.value().map_or(0, Bytes::len);
            }
            if total.read > limit.read || total.rewritten > limit.rewritten {
                break;
            }
        }
        Ok(total)
    }

    /// Size of a record without the values that the context of `op` covers.
    fn remaining_bytes(&self, op: &WriteOp, record: &Bytes) -> Result<usize, Fault> {
        if record.len() <= SMALL_RECORD_BYTES {
            return Ok(record.len());
        }

        let Some(context) = self.own_context(op) else { return Ok(record.len()) };
        let object = decode_stored(record)?;
        let covered = object.versions.iter().filter(|version| context.covers(version.dot));
        let replaced: usize = covered.filter_map(|version| Some(version.value()?.bytes.len())).sum();
        Ok(record.len().saturating_sub(replaced))
    }
}
