//! The space of pins on a simulated disk, which loses them in a restart.
//!
//! A pin costs those of its records that no state shares. As in the real engine, the rewrite after a split gives its
//! group new copies of all records, once the node allows that.

use super::{Disk, Map, MemorySnapshot};
use crate::batch::Batch;
use crate::kept_slots::SlotFilters;
use crate::keys::group_range;
use crate::layers::{StoreSnapshot, records_through};
use crate::pins::{PinCosts, PinId};
use crate::space::Space;
use fulcrum_types::{Direction, GroupId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct MemoryPins {
    by_id: BTreeMap<PinId, MemoryPin>,
    /// See [`Backend::allow_pinned_copies`](crate::Backend::allow_pinned_copies).
    pub(super) copy_bytes_max: u64,
}

struct MemoryPin {
    records: Arc<Map>,
    is_written: bool,
    rewrite: Option<Rewrite>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rewrite {
    Waiting,
    Done,
}

/// A stored copy of a record. States and pins that share the copy have the same allocation of its value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StoredCopy {
    address: usize,
    is_rewritten: bool,
    bytes: u64,
}

pub(super) fn copies(records: &Map) -> impl Iterator<Item = StoredCopy> {
    records.iter().map(|(key, value)| {
        let allocation = if value.is_empty() { key } else { value };
        StoredCopy { address: allocation.as_ptr().addr(), is_rewritten: false, bytes: (key.len() + value.len()) as u64 }
    })
}

pub(super) fn distinct_bytes(copies: impl Iterator<Item = StoredCopy>) -> u64 {
    BTreeSet::from_iter(copies).iter().map(|copy| copy.bytes).sum()
}

impl MemoryPins {
    pub(super) fn release(&mut self, group: GroupId, label: Option<&[u8]>) {
        self.by_id.retain(|id, _| id.group != group || label.is_some_and(|label| id.label != label));
    }

    pub(super) fn note_split(&mut self, group: GroupId) {
        for (_, pin) in self.by_id.iter_mut().filter(|(id, _)| id.group == group) {
            pin.rewrite.get_or_insert(Rewrite::Waiting);
        }
    }

    pub(super) fn note_checkpoint(&mut self) {
        self.by_id.values_mut().for_each(|pin| pin.is_written = true);
    }

    /// Does the waiting rewrites, if the node allows them. Returns whether one has happened.
    pub(super) fn rewrite(&mut self) -> bool {
        let waiting = Vec::from_iter(self.by_id.values_mut().filter(|pin| pin.rewrite == Some(Rewrite::Waiting)));
        if waiting.is_empty()
            || distinct_bytes(waiting.iter().flat_map(|pin| copies(&pin.records))) > self.copy_bytes_max
        {
            return false;
        }
        waiting.into_iter().for_each(|pin| pin.rewrite = Some(Rewrite::Done));
        true
    }

    pub(super) fn written(&self, id: &PinId) -> Option<StoreSnapshot> {
        let pin = self.by_id.get(id).filter(|pin| pin.is_written)?;
        let mut filters = SlotFilters::default();
        for (key, value) in pin.records.iter() {
            filters.note_put(key, value);
        }

        let mut snapshot = MemorySnapshot { spaces: Default::default(), unreadable: Vec::new() };
        snapshot.spaces[Space::State as usize] = pin.records.clone();
        Some(StoreSnapshot::new(Vec::new(), Box::new(snapshot), filters))
    }

    /// The copies that the same pins hold form one space. No address affects the order of the spaces.
    pub(super) fn costs(&self, state: &Map) -> PinCosts {
        let mut costs = PinCosts::default();
        if self.by_id.is_empty() {
            return costs;
        }

        let live = BTreeSet::from_iter(copies(state));
        let mut holders: BTreeMap<StoredCopy, Vec<&PinId>> = BTreeMap::new();
        for (id, pin) in &self.by_id {
            let is_rewritten = pin.rewrite == Some(Rewrite::Done);
            let held = copies(&pin.records).map(|copy| StoredCopy { is_rewritten, ..copy });
            held.filter(|copy| !live.contains(copy)).for_each(|copy| holders.entry(copy).or_default().push(id));
        }

        let mut spaces: BTreeMap<Vec<&PinId>, u64> = BTreeMap::new();
        for (copy, ids) in holders {
            *spaces.entry(ids).or_default() += copy.bytes;
        }
        for (ids, bytes) in spaces {
            ids.into_iter().for_each(|id| costs.by_pin.entry(id.clone()).or_default().push(costs.spaces.len()));
            costs.spaces.push(bytes);
        }
        costs
    }
}

impl Disk {
    pub(super) fn pin(&mut self, id: PinId, newer: &[Batch]) {
        // Only a limited disk writes its pins, and with them the changes in memory.
        let submitted = self.queue.iter().flat_map(|queued| &queued.batches).rev().map(Arc::as_ref);
        let layers = newer.iter().chain(submitted).filter(|_| self.volume.is_some());
        let range = group_range(id.group);
        let intact = MemorySnapshot { spaces: self.spaces.clone(), unreadable: Vec::new() };
        let state = records_through(layers, &intact, Space::State, &range.start, &range.end, Direction::Forward);
        let records = Arc::new(state.flatten().filter_map(|record| Some((record.key, record.value?))).collect());
        self.pins.by_id.insert(id, MemoryPin { records, is_written: false, rewrite: None });
        self.note_change();
    }

    /// Pins cost nothing on a disk without a size or a capacity.
    pub(super) fn pin_costs(&self) -> Arc<PinCosts> {
        match &self.volume {
            Some(volume) => volume.pin_costs(),
            None if self.capacity.is_some() => Arc::new(self.pins.costs(&self.spaces[Space::State as usize])),
            None => Arc::default(),
        }
    }
}
