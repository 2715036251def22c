//! Deletes what a group no longer needs after a move. Each step deletes a bounded number of records, the same on every
//! replica.

use super::listed::LIST_BUDGET_MIN;
use super::ownership::{PurgeCursor, Task};
use super::{STEP_BYTES_MAX, skip_cost};
use crate::kv::state_machine::StateMachine;
use crate::kv::state_machine::value::Summary;
use crate::storage::{Reader, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range};
use bytes::Bytes;

/// Estimated work to delete a record, in the unit of `MovePage::cost`.
const DELETE_COST: usize = 64;

impl StateMachine {
    /// Reads the records that the next step of the purge will examine.
    pub(in crate::kv::state_machine) fn prefetch_purge(&self, store: &Store, budget: usize) {
        if let Task::Purge(PurgeCursor { in_values: true, key }) = &self.ownership.task {
            let (_, end) = state_range(self.group, self.generation, StateKind::Value);
            let (records, mut cost) = (store.range(Space::State, &self.value_key(key), &end), 0);
            let exceeds_budget = |(key, value): (Bytes, Bytes)| {
                cost += skip_cost(&key, &value);
                cost > budget
            };
            records.map_while(Result::ok).any(exceeds_budget);
        }
    }

    /// Continues the purge, if there is one.
    pub(super) fn purge(&mut self, store: &mut Store, budget: usize) -> Result<(), StorageError> {
        let Task::Purge(PurgeCursor { in_values, key }) = &self.ownership.task else {
            return Ok(());
        };
        let in_values = *in_values;
        let (kind, budget) =
            if in_values { (StateKind::Value, budget) } else { (StateKind::Touched, budget.max(LIST_BUDGET_MIN)) };
        let start = state_key(self.group, self.generation, kind, key);
        let (_, end) = state_range(self.group, self.generation, kind);
        let (mut doomed, mut doomed_cost, mut cost, mut next) = (Vec::new(), 0, 0, None);
        for record in store.range(Space::State, &start, &end) {
            let (key, value) = record?;
            if cost > budget || doomed_cost > STEP_BYTES_MAX {
                next = Some(Bytes::copy_from_slice(&key[STATE_PREFIX..]));
                break;
            }
            cost += skip_cost(&key, &value);
            if !in_values || !self.serves(self.slot_of(&key[STATE_PREFIX..])) {
                cost += DELETE_COST;
                doomed_cost += DELETE_COST + skip_cost(&key, &value);
                doomed.push((key, value));
            }
        }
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
