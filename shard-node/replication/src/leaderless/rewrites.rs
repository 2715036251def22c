//! Estimates the cost of writes before they are applied. A write stores its whole object again and sends it to every
//! peer, including the siblings that it does not replace.

use super::context::Context;
use super::contract::{Fault, Store, Table};
use super::core::Core;
use super::records::decode_stored;
use bytes::Bytes;
use fulcrum_types::{Conflicts, WriteOp};
use std::collections::BTreeMap;

/// A record up to this size counts fully, which saves decoding it.
const SMALL_RECORD_BYTES: usize = 4 * 1024;

impl Core {
    /// Returns the size of the siblings that these writes leave in place. Stops counting above `limit`.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn rewritten_bytes<'a>(
        &self,
        ops: impl Iterator<Item = &'a WriteOp>,
        limit: usize,
        store: &mut dyn Store,
    ) -> Result<usize, Fault> {
        let (mut total, mut added) = (0, BTreeMap::<&Bytes, usize>::new());
        if self.options.conflicts != Conflicts::Siblings {
            return Ok(total);
        }
        for op in ops {
            let record = store.get(Table::Objects, &op.key)?.unwrap_or_default();
            let earlier = added.entry(&op.key).or_default();
            total += *earlier + self.remaining_bytes(op, &record)?;
            *earlier += op.context.len() + op.mutation.value().map_or(0, Bytes::len);
            if total > limit {
                break;
            }
        }
        Ok(total)
    }

    /// Size of a record without the values that the context of `op` covers.
    fn remaining_bytes(&self, op: &WriteOp, record: &Bytes) -> Result<usize, Fault> {
        let context = (record.len() > SMALL_RECORD_BYTES).then(|| Context::decode(&op.key, &op.context));
        let is_own = |context: &Context| context.group == self.options.group && context.timeline == self.timeline();
        let Some(context) = context.flatten().filter(is_own) else {
            return Ok(record.len());
        };
        let object = decode_stored(record)?;
        let covered = object.versions.iter().filter(|version| context.covers(version.dot));
        let replaced: usize = covered.filter_map(|version| Some(version.value()?.bytes.len())).sum();
        Ok(record.len().saturating_sub(replaced))
    }
}
