//! Estimates the cost of writes before they are applied. A write stores its whole object again and sends it to every
//! peer, including the siblings that it does not replace.

use super::Core;
use crate::leaderless::context::Context;
use crate::leaderless::contract::{Fault, Store, Table};
use crate::leaderless::records::decode_stored;
use bytes::Bytes;
use fulcrum_types::{Conflicts, WriteOp};
use std::collections::btree_map::{BTreeMap, Entry};

/// A record up to this size counts fully, which saves decoding it.
const SMALL_RECORD_BYTES: usize = 4 * 1024;
/// An object counts with at most this size, the limit for the siblings after a put. Merges can make an object larger,
/// and a restore must still be able to write it in a batch with other keys.
const OBJECT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The stored data that a batch of writes has to handle.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoredBytes {
    /// Size of the records of all keys.
    pub read: usize,
    /// Size of the siblings that the writes leave in place.
    pub rewritten: usize,
}

impl Core {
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

        // Only a context of this keyspace and timeline covers values by their dots.
        let context = match Context::decode(&op.key, &op.context) {
            Some(context) if context.root == self.replica.options.root && context.timeline == self.timeline() => {
                context
            }
            _ => return Ok(record.len()),
        };

        let object = decode_stored(record)?;
        let covered = object.versions.iter().filter(|version| context.covers(version.dot));
        let replaced: usize = covered.filter_map(|version| Some(version.value()?.bytes.len())).sum();
        Ok(record.len().saturating_sub(replaced))
    }
}
