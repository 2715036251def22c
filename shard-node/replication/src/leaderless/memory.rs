//! A store in memory, for tests and simulations.

use super::codec::mix_bytes;
use super::contract::{Fault, Store, Table, Visitor};
use bytes::Bytes;
use fulcrum_types::{Direction, SLOTS, Slot};
use std::collections::BTreeMap;
use std::ops::Bound;

/// A [`Store`] in memory. A clone is a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStore {
    /// Indexed by [`Table`].
    tables: [BTreeMap<Vec<u8>, Bytes>; 5],
}

impl MemoryStore {
    /// The records of one table.
    #[must_use]
    pub fn table(&self, table: Table) -> &BTreeMap<Vec<u8>, Bytes> {
        &self.tables[table as usize]
    }
}

impl Store for MemoryStore {
    fn get(&mut self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        Ok(self.table(table).get(key).cloned())
    }

    fn scan(
        &mut self,
        table: Table,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), Fault> {
        let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) };
        let records = self.table(table).range::<[u8], _>((Bound::Included(start), end));
        for (key, value) in direction.order(records) {
            if !visit(key, Some(value.clone())) {
                break;
            }
        }
        Ok(())
    }

    fn set(&mut self, table: Table, key: &[u8], value: Option<Bytes>) {
        match value {
            Some(value) => self.tables[table as usize].insert(key.to_vec(), value),
            None => self.tables[table as usize].remove(key),
        };
    }

    fn slot_of(&self, key: &[u8]) -> Slot {
        Slot((mix_bytes(0, key) % u64::from(SLOTS)) as u16)
    }
}
