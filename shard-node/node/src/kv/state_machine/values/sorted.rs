//! Finds the old records of sorted writes with one walk.
//!
//! An import, a restore or a range delete writes keys in order that lie close together. A walk passes each of them in a
//! fraction of the time of a lookup, and leaves the cache to the keys that clients read.

use super::Values;
use crate::kv::state_machine::value::Summary;
use fulcrum_storage::{Reader, STATE_PREFIX, Space, Store};
use fulcrum_types::range::successor;
use fulcrum_types::{Condition, WriteOp};

/// The start of a walk costs as much as a few lookups, so fewer keys are not worth it.
pub(super) const KEYS_MIN: usize = 16;
/// The walk gives up when its work on other records exceeds this much, plus [`SKIPPED_PER_KEY`] for each passed key.
const SKIPPED_AT_START: usize = 8;
const SKIPPED_PER_KEY: usize = 2;

impl Values {
    /// Returns the headers of the records of the first writes, as far as a walk finds them cheaply. It finds none unless
    /// the keys ascend, so no write can change the record of another. Errors end the walk, and the lookups report them.
    pub(super) fn walk_headers(&self, store: &Store, ops: &[&WriteOp]) -> Vec<Summary> {
        // The lookups must load the values that a write reads.
        let needs_value =
            |op: &&WriteOp| op.is_increment() || op.is_renewal() || matches!(op.condition, Condition::ValueIs(_));
        let [first, .., last] = ops else { return Vec::new() };
        if !ops.is_sorted_by(|op, next| op.key < next.key) || ops.iter().any(needs_value) {
            return Vec::new();
        }

        let mut headers = Vec::with_capacity(ops.len());
        let mut skipped = 0;
        let mut records =
            store.records(Space::State, &self.value_key(&first.key), &self.value_key(&successor(&last.key)));
        while headers.len() < ops.len() && skipped <= SKIPPED_AT_START + SKIPPED_PER_KEY * headers.len() {
            match records.advance() {
                Ok(true) => {}
                Ok(false) => {
                    headers.resize(ops.len(), Summary::default());
                    break;
                }
                Err(_) => break,
            }

            // Only a malformed block can have a key beyond the range.
            let record = records.record();
            let Some(key) = record.key.get(STATE_PREFIX..).filter(|key| *key <= &last.key[..]) else { break };

            // The keys before this record have none.
            while &ops[headers.len()].key[..] < key {
                headers.push(Summary::default());
            }
            if ops[headers.len()].key != key {
                skipped += record.work();
                continue;
            }
            let Ok(header) = record.value.map(Summary::decode_header).transpose() else { break };
            headers.push(header.unwrap_or_default());
        }
        headers
    }
}
