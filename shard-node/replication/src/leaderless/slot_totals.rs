//! The totals of each slot. A split divides the totals of a replica without reading an object.
//!
//! Each slot has its own record in [`Table::Clock`], so a flush journals only the slots whose totals have changed.

use super::contract::{Fault, Store, Table, Totals};
use fulcrum_types::{DataSize, Direction, SLOTS, Slot, SlotSet, codec};
use std::collections::{BTreeMap, BTreeSet};

/// The first byte of a record's key. The slot follows.
const PREFIX: u8 = b't';

/// The totals of the slots that have had objects.
#[derive(Debug, Default)]
pub(super) struct SlotTotals {
    by_slot: BTreeMap<Slot, Totals>,
    /// The slots whose records the next flush must stage.
    changed: BTreeSet<Slot>,
}

impl SlotTotals {
    pub fn open(store: &mut dyn Store) -> Result<Self, Fault> {
        let mut rows = Vec::new();
        store.scan(Table::Clock, &[PREFIX], &[PREFIX + 1], Direction::Forward, &mut |key, record| {
            rows.extend(record.map(|record| decode(key, &record)));
            true
        })?;
        let by_slot = rows.into_iter().collect::<Option<_>>().ok_or(Fault::Damaged(Table::Clock))?;
        Ok(Self { by_slot, changed: BTreeSet::new() })
    }

    /// Replaces the share of one object.
    pub fn replace(&mut self, slot: Slot, old: Totals, new: Totals) {
        self.by_slot.entry(slot).or_default().replace(old, new);
        self.changed.insert(slot);
    }

    /// Removes the totals of all other slots, and returns their sum.
    pub fn retain(&mut self, slots: &SlotSet) -> Totals {
        let mut removed = Totals::default();
        for (slot, totals) in self.by_slot.extract_if(.., |slot, _| !slots.contains(*slot)) {
            removed.replace(Totals::default(), totals);
            self.changed.insert(slot);
        }
        removed
    }

    pub fn largest(&self) -> DataSize {
        self.by_slot.values().map(|totals| totals.size()).max_by_key(|size| size.with_overhead()).unwrap_or_default()
    }

    pub fn flush(&mut self, store: &mut dyn Store) {
        while let Some(slot) = self.changed.pop_first() {
            let [high, low] = slot.0.to_be_bytes();
            let totals = self.by_slot.get(&slot).filter(|totals| totals.bytes > 0);
            store.set(Table::Clock, &[PREFIX, high, low], totals.map(codec::encode));
        }
    }
}

fn decode(key: &[u8], record: &[u8]) -> Option<(Slot, Totals)> {
    let slot = u16::from_be_bytes(*key.last_chunk()?);
    let totals = codec::decode(record).ok()?;
    (slot < SLOTS).then_some((Slot(slot), totals))
}
