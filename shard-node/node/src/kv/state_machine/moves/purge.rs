//! Deletes what a group no longer needs after a move. Each step deletes a bounded number of records, the same on every
//! replica.

use super::listed::LIST_BUDGET_MIN;
use super::ownership::{PurgeCursor, Task};
use super::{STEP_BYTES_MAX, skip_cost};
use crate::kv::state_machine::StateMachine;
use crate::kv::state_machine::value::Summary;
use bytes::Bytes;
use fulcrum_storage::{Reader, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range};

/// Estimated work to delete a record, in the unit of `MovePage::cost`.
const DELETE_COST: usize = 64;

/// The records that one step of a purge deletes, and the key at which the next step starts.
type PurgeStep = (Vec<(Bytes, Bytes)>, Option<Bytes>);

impl StateMachine {
    /// Reads the records that the next step of the purge will examine.
    pub(in crate::kv::state_machine) fn prefetch_purge(&self, store: &Store, budget: usize) {
        if let Task::Purge(cursor) = &self.ownership.task {
            drop(self.select_doomed(store, cursor, budget));
        }
    }

    fn select_doomed(&self, store: &Store, cursor: &PurgeCursor, budget: usize) -> Result<PurgeStep, StorageError> {
        let (kind, budget) = if cursor.in_values {
            (StateKind::Value, budget)
        } else {
            (StateKind::Touched, budget.max(LIST_BUDGET_MIN))
        };
        let start = state_key(self.group, self.generation, kind, &cursor.key);
        let (_, end) = state_range(self.group, self.generation, kind);
        let (mut doomed, mut doomed_cost, mut cost) = (Vec::new(), 0, 0);
        for record in store.range(Space::State, &start, &end) {
            let (key, value) = record?;
            if cost > budget || doomed_cost > STEP_BYTES_MAX {
                return Ok((doomed, Some(Bytes::copy_from_slice(&key[STATE_PREFIX..]))));
            }
            cost += skip_cost(&key, &value);
            if !cursor.in_values || !self.serves(self.slot_of(&key[STATE_PREFIX..])) {
                cost += DELETE_COST;
                doomed_cost += DELETE_COST + skip_cost(&key, &value);
                doomed.push((key, value));
            }
        }
        Ok((doomed, None))
    }

    /// Continues the purge, if there is one.
    pub(super) fn purge(&mut self, store: &mut Store, budget: usize) -> Result<(), StorageError> {
        let Task::Purge(cursor) = &self.ownership.task else {
            return Ok(());
        };
        let (in_values, (doomed, next)) = (cursor.in_values, self.select_doomed(store, cursor, budget)?);
        for (key, value) in doomed {
            if in_values {
                self.delete_record(store, &key[STATE_PREFIX..], &Summary::decode(value)?)
            } else {
                store.delete(Space::State, key)
            }
        }
        self.ownership.task = match next {
            Some(key) => Task::Purge(PurgeCursor { in_values, key }),
            None if in_values => Task::Idle,
            None => Task::Purge(PurgeCursor { in_values: true, key: Bytes::new() }),
        };
        Ok(())
    }
}
