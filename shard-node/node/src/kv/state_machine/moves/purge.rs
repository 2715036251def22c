//! Deletes what a group no longer needs after a move. Each step deletes a bounded number of records, the same on every
//! replica.
//!
//! The purge has two phases, which `PurgeCursor::in_values` tells apart. It first deletes the `Touched` index, which
//! listed the changes during the move. It then walks over all values, and deletes those in slots that the group does
//! not serve.

use super::listed::LIST_BUDGET_MIN;
use super::ownership::{PurgeCursor, Task};
use super::{Moves, STEP_BYTES_MAX, skip_cost};
use crate::kv::state_machine::value::Summary;
use crate::kv::state_machine::values::Values;
use bytes::Bytes;
use fulcrum_storage::{Reader, STATE_PREFIX, Space, StateKind, StorageError, Store};

/// Estimated work to delete a record, in the unit of `MovePage::cost`.
const DELETE_COST: usize = 64;

/// What one step of a purge deletes.
struct PurgeStep {
    /// Keys in the store, with their values.
    records: Vec<(Bytes, Bytes)>,
    /// The key at which the next step starts. `None` if no record of this kind is left.
    next: Option<Bytes>,
}

impl Moves {
    /// Continues the purge, if there is one. It deletes the `Touched` index first, and then the keys of other groups.
    pub(super) fn purge(&mut self, store: &mut Store, values: &mut Values, budget: usize) -> Result<(), StorageError> {
        let Task::Purge(cursor) = &self.ownership.task else {
            return Ok(());
        };
        let in_values = cursor.in_values;
        let step = self.next_purge_step(store, cursor, budget)?;

        // Values go through `Values`, which also keeps their sizes and expiry times.
        for (key, value) in step.records {
            if in_values {
                values.delete_record(store, &key[STATE_PREFIX..], &Summary::decode(value)?);
            } else {
                store.delete(Space::State, key);
            }
        }

        // Continue in this phase, go on to the values, or finish.
        self.ownership.task = match step.next {
            Some(key) => Task::Purge(PurgeCursor { in_values, key }),
            None if in_values => Task::Idle,
            None => Task::Purge(PurgeCursor { in_values: true, key: Bytes::new() }),
        };
        Ok(())
    }

    /// Reads the records that the next step of the purge will examine.
    pub(crate) fn prefetch_purge(&self, store: &Store, budget: usize) {
        if let Task::Purge(cursor) = &self.ownership.task {
            // The step repeats the read, and reports any error.
            drop(self.next_purge_step(store, cursor, budget));
        }
    }

    /// Finds the records that the next step deletes, within `budget` in the unit of `MovePage::cost`.
    fn next_purge_step(&self, store: &Store, cursor: &PurgeCursor, budget: usize) -> Result<PurgeStep, StorageError> {
        let kind = if cursor.in_values { StateKind::Value } else { StateKind::Touched };
        let budget = if cursor.in_values { budget } else { budget.max(LIST_BUDGET_MIN) };
        let mut records = Vec::new();
        let mut total_cost = 0;
        let mut delete_cost = 0;

        for record in store.range(Space::State, &self.place.key(kind, &cursor.key), &self.place.end(kind)) {
            let (key, value) = record?;
            if total_cost > budget || delete_cost > STEP_BYTES_MAX {
                return Ok(PurgeStep { records, next: Some(Bytes::copy_from_slice(&key[STATE_PREFIX..])) });
            }

            // Each record costs its read. The values of served slots stay, and all other records cost a delete too.
            total_cost += skip_cost(&key, &value);
            let is_needed = cursor.in_values && self.serves(self.slot_of(&key[STATE_PREFIX..]));
            if !is_needed {
                total_cost += DELETE_COST;
                delete_cost += DELETE_COST + skip_cost(&key, &value);
                records.push((key, value));
            }
        }
        Ok(PurgeStep { records, next: None })
    }
}
